"""zray.embed(): a session of this process that the program's own loop drives.

What    embed() connects as zray.init() does, without its thread and its hook at the program's end.
Never   changes a signal handler, a logging handler or the environment, or prints.
"""

from __future__ import annotations

from typing import Any

from zray import _global_state, errors

from .embedded import Embedded


def embed(address: str | None = None, **options: Any) -> Embedded:
    """Connect to a node, or start one inside this program's life, and leave the loop to the caller.

    Args:
        address: as zray.init() takes it.
        options: those of zray.init(). Names are in the namespace "default", and nothing is printed,
            unless namespace, log_to_driver or errors_to_driver say otherwise.

    Returns what the program's loop watches: see Embedded.

    Raises:
        OptionError: this process has a session already, or an option that zray does not honour.
        NodeStartError: none at the address, or it does not come up, or lets this driver in.
        SecurityError: there are no keys, or others can read them.
    """
    if _global_state.in_worker:
        raise errors.OptionError(
            "zray.embed() is for programs that start on their own: a task or an actor uses zray"
            " without it",
            option="address",
        )
    given: dict[str, Any] = {"log_to_driver": False, "errors_to_driver": False, **options}
    given["ignore_reinit_error"] = False  # A session that is there has a thread, or another loop.
    _global_state.init(address, **given, _has_thread=False)
    try:
        return Embedded(_global_state.runtime())
    except BaseException:
        _global_state.shutdown()  # There was no descriptor left for it, say.
        raise
