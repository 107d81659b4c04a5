"""Makes each pending call_later() or call_at() of user code count as background work.

An asyncio task waits beside the callback, so the rules of tasks apply (stop_hook.py). A stop waits
for the callback or is refused, a key stays in memory, and it commits what the callback has changed.
The timers of asyncio and of libraries get no task, because they serve a wait or a connection.
"""

import asyncio
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from zray.serialization.module_sources import is_library


class _Handle(asyncio.TimerHandle):
    """Cancels a callback and its task together."""

    def __init__(self, timer: asyncio.TimerHandle, task: asyncio.Task[None]) -> None:
        super().__init__(timer.when(), bool, (), task.get_loop())
        self._timer, self._task = timer, task
        task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        super().cancel()
        self._timer.cancel()
        self._task.cancel()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self.cancel()


class ActorLoop(asyncio.SelectorEventLoop):
    """An event loop that gives each delayed callback of user code a task."""

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, **options: Any
    ) -> asyncio.TimerHandle:
        timer = super().call_at(when, callback, *args, **options)  # call_later() comes here too.
        function = callback.func if isinstance(callback, partial) else callback
        if _is_library_module(getattr(function, "__module__", None)):
            return timer
        waiting: Any = _wait_until(when, getattr(function, "__self__", None))
        waiting.__qualname__ = f"call_later({getattr(function, '__qualname__', 'callback')})"
        return _Handle(timer, self.create_task(waiting))


def new_actor_loop() -> asyncio.AbstractEventLoop:
    """Return an ActorLoop, unless the program has selected another kind of loop, such as uvloop."""
    if type(loop := asyncio.new_event_loop()) is not asyncio.SelectorEventLoop:
        return loop
    loop.close()
    return ActorLoop()


@cache
def _is_library_module(module: str | None) -> bool:
    """Return False for the user's modules, and for None, which the methods of containers have."""
    package = (module or "__main__").partition(".")[0]
    return package == "zray" or is_library(package)


async def _wait_until(when: float, _owner: object) -> None:
    """Sleep until a callback has run. `_owner` shows owned_by() to whom the task belongs."""
    await asyncio.sleep(when - asyncio.get_running_loop().time())
