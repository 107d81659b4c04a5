"""Routes the clocks and os.urandom() through the determinant log of a journaled actor.

In a replay or a retry, the clocks of the `time` module and os.urandom() return their recorded
values. So does everything that is built on urandom: uuid4, secrets and numpy's seeds.
datetime.now() and an unseeded random.Random() bypass these functions and are not recorded. Threads
other than the actor's are unaffected. After its recorded values, a monotonic clock goes on from the
last of them, even in another boot (attempts.py).
"""

import os
import sys
import time
from collections.abc import Callable
from threading import current_thread, get_ident
from types import ModuleType
from typing import Any

from zray.host.stdlib_patches import CLOCKS, patch

from .attempts import SteadyClock

monotonic = time.monotonic
"""The unpatched clock, for the modules that are imported after install()."""
_UNRECORDED_MODULES = ("zray.", "asyncio.")
"""Modules that read clocks for their timeouts, which differ in a replay. They are not recorded."""
ReadDeterminant = Callable[[str, Callable[[], Any]], Any]
"""Takes a name for the source and a function that reads it. Returns a new or recorded value."""


def install(
    recorded: ReadDeterminant,
    is_running: Callable[[], bool],
    mark_unreplayable: Callable[[], None],
    *,
    thread: Callable[[], int] | None = None,
) -> None:
    """Patch the clocks, so that the readings of a running call are recorded.

    Args:
        is_running: returns whether a call is running.
        mark_unreplayable: called if a call reads the pid, which must not be replayed.
        thread: returns the thread that runs calls; by default it is the calling thread.
    """
    # The fingerprint of zray.step(time.time) covers the numbers in a closure, but no such object.
    installer = current_thread()
    running_thread = thread or (lambda: installer.ident or 0)
    _exempt_zray()

    wall_clock = time.time

    def watched(source: Callable[..., Any]) -> Callable[..., Any]:
        name = source.__name__
        steady: Callable[[], Any] | None = None
        if name.startswith(("monotonic", "perf_counter")):
            steady = SteadyClock(name, source, lambda: wall_clock() - monotonic())
        elif name.startswith(("process_time", "thread_time")):
            steady = SteadyClock(name, source, None)

        def patched(*arguments: Any) -> Any:
            if (
                get_ident() != running_thread()
                or not is_running()
                or not (module := _user_module())
            ):
                return source(*arguments)
            return recorded(
                f"{name}{arguments or ''} in {module}", steady or (lambda: source(*arguments))
            )

        return patched

    real_getpid = os.getpid

    def getpid() -> int:
        if is_running() and _user_module():
            mark_unreplayable()
        return real_getpid()

    _replace("os.getpid", getpid)
    for name in CLOCKS:
        _replace(name, watched(getattr(time, name.removeprefix("time."))))
    _replace("os.urandom", watched(os.urandom))
    patch("random._urandom", os.urandom)  # `random` bound the original at import.


def _replace(name: str, function: Callable[..., Any]) -> None:
    """Patch a function under its own name, so that pickle stores it by reference."""
    function.__module__, function.__name__ = name.split(".")
    function.__qualname__ = function.__name__
    patch(name, function)


def _exempt_zray() -> None:
    """Give zray's modules an unpatched `time`, because they read it several times per call."""
    unpatched = ModuleType(time.__name__)
    vars(unpatched).update(vars(time))
    for name, module in list(sys.modules.items()):
        if name.startswith("zray.") and name != __name__ and vars(module).get("time") is time:
            vars(module)["time"] = unpatched


def _user_module() -> str:
    """Return the module that has called the patched function, or "" if that is no user code."""
    name: str = sys._getframe(2).f_globals.get("__name__") or "__main__"
    return "" if name.startswith(_UNRECORDED_MODULES) else name
