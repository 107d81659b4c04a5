"""zray.embed(), which starts a session that the program's own event loop drives.

Unlike zray.init(), it starts no I/O thread, and leaves signal handlers, logging handlers and the
environment alone. Its exit hook only hands over unanswered calls, and runs no callback.
"""

from typing import Any

from zray import errors
from zray.client import global_state
from zray.client.function_table import loading_code
from zray.launch import config

from .embedded import Embedded


def embed(
    address: str | None = None,
    *,
    reconnect: bool = False,
    max_in_flight: int | None = None,
    **options: Any,
) -> Embedded:
    """Connect to a node, or start one, for a program that runs its own event loop.

    Args:
        address: the same as for zray.init().
        reconnect: if true, the session outlives its node. It connects again with backoff and serves
            its objects again. It never starts a private node, so the default address is "auto", and
            a node must be running now.
        max_in_flight: the limit on this program's unfinished tasks and actor calls. A call beyond
            it is not sent, and its reference holds a PendingCallsLimitError. See has_capacity.
        options: the options of zray.init(). By default the namespace is "default", and
            log_to_driver is False. Unhandled errors go to the logger "zray".

    Returns an Embedded, which the program's loop must watch.

    Raises:
        OptionError: this process already has a session, or an option is not supported.
        NodeStartError: no node runs at the address, the node fails to start, or it rejects this
            driver.
        SecurityError: the keys are missing, or other users can read them.
    """
    if global_state.in_worker:
        reason = "a task or an actor uses zray without it"
        raise errors.OptionError(
            "zray.embed() is for programs that start on their own:"
            f" {loading_code.EXPLANATION if loading_code.is_active else reason}",
            option="address",
        )
    if type(reconnect) is not bool:
        raise errors.OptionTypeError(
            f"reconnect={reconnect!r}: it must be True or False", option="reconnect"
        )
    if max_in_flight is not None and (type(max_in_flight) is not int or max_in_flight < 1):
        raise errors.OptionError(
            f"max_in_flight={max_in_flight!r}: it must be a positive integer, or None for no limit",
            option="max_in_flight",
        )
    if reconnect:
        address = _lasting_address(address)
    settings: dict[str, Any] = {"log_to_driver": False, **options}
    settings["ignore_reinit_error"] = False  # An existing session has its own thread or loop.
    global_state.init(address, **settings, _has_thread=False)
    try:
        return Embedded(global_state.runtime(), reconnect=reconnect, max_in_flight=max_in_flight)
    except BaseException:
        global_state.shutdown()  # For example, no descriptor was free.
        raise


def _lasting_address(address: str | None) -> str:
    """Return the given or configured address, provided that it cannot mean a private node."""
    resolved: str = config.resolve({"address": address}).values.get("address") or "auto"
    if resolved == "local":
        raise errors.OptionError(
            'reconnect=True needs a node that outlives this program, and address="local" starts a'
            ' private one: run `zray-node start`, and pass "auto" or its directory',
            option="reconnect",
        )
    return resolved
