"""Clocks and chance of the system, as an actor whose calls are replayed sees them.

What    The clocks of the module time and os.urandom, called by the module's name, say what they
        have said before where a call is replayed. So does what is made of urandom: uuid4, secrets,
        random.SystemRandom, and the seeds that numpy draws. What takes another way is listed in
        docs/explanation/recovery.md.
Never   changes what other threads than the actor's see.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable
from threading import get_ident
from types import ModuleType
from typing import Any

_CLOCKS = ("time", "monotonic", "perf_counter", "process_time", "thread_time")
_NOT_THEIRS = ("zray.", "asyncio.")
"""Modules that look at a clock to know how long to wait: in a replay they wait otherwise."""
Recorded = Callable[[Callable[[], Any]], Any]
"""Given what asks the system, returns what it has said, now or in the life before."""


def record(
    recorded: Recorded,
    is_running: Callable[[], bool],
    is_final: Callable[[], None],
    *,
    thread: Callable[[], int] | None = None,
) -> None:
    """Have what a thread asks recorded while it runs a call of its actor.

    Args:
        recorded: returns what the system says, or has said.
        is_running: whether a call runs.
        is_final: called where a call has asked what the next life must not hear again: the pid.
        thread: returns which one runs calls; None: it is always this one.
    """
    this = get_ident()
    runs = thread or (lambda: this)
    _keep_ours()

    def watched(ask: Callable[..., Any]) -> Callable[..., Any]:
        def say(*arguments: Any) -> Any:
            if get_ident() != runs() or not is_running() or not _asks_for_itself():
                return ask(*arguments)
            return recorded(lambda: ask(*arguments))

        return say

    ask_pid = os.getpid

    def getpid() -> int:
        if is_running() and _asks_for_itself():
            is_final()
        return ask_pid()

    os.getpid = getpid
    for name in _CLOCKS:
        for each in (name, f"{name}_ns"):
            setattr(time, each, watched(getattr(time, each)))
    os.urandom = watched(os.urandom)
    vars(random)["_urandom"] = os.urandom  # It has taken its own when it was imported.


def _keep_ours() -> None:
    """Leave the clocks to our own modules as they are: these look at them several times a call."""
    ours = ModuleType(time.__name__)
    vars(ours).update(vars(time))
    for name, module in list(sys.modules.items()):
        if name.startswith("zray.") and name != __name__ and vars(module).get("time") is time:
            vars(module)["time"] = ours


def _asks_for_itself() -> bool:
    """Whether who has called our caller is code of the user."""
    name: str = sys._getframe(2).f_globals.get("__name__") or ""
    return not name.startswith(_NOT_THEIRS)
