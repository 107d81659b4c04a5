"""zray.embed(), which starts a session that the program's own event loop drives.

Unlike zray.init(), it starts no I/O thread, installs no exit hook, and leaves signal handlers,
logging handlers and the environment alone.
"""

from __future__ import annotations

from typing import Any

from zray import _global_state, errors

from .embedded import Embedded


def embed(address: str | None = None, **options: Any) -> Embedded:
    """Connect to a node, or start one, for a program that runs its own event loop.

    Args:
        address: the same as for zray.init().
        options: the options of zray.init(). By default the namespace is "default", and
            log_to_driver and errors_to_driver are False.

    Returns an Embedded, which the program's loop must watch.

    Raises:
        OptionError: this process already has a session, or an option is not supported.
        NodeStartError: no node runs at the address, the node fails to start, or it rejects this
            driver.
        SecurityError: the keys are missing, or other users can read them.
    """
    if _global_state.in_worker:
        raise errors.OptionError(
            "zray.embed() is for programs that start on their own: a task or an actor uses zray"
            " without it",
            option="address",
        )
    settings: dict[str, Any] = {"log_to_driver": False, "errors_to_driver": False, **options}
    settings["ignore_reinit_error"] = False  # An existing session has its own thread or loop.
    _global_state.init(address, **settings, _has_thread=False)
    try:
        return Embedded(_global_state.runtime())
    except BaseException:
        _global_state.shutdown()  # For example, no descriptor was free.
        raise
