"""Futures for the node's coroutines.

The node's coroutines are eager, unlike asyncio's tasks. A coroutine runs at once until it awaits a
pending Future, and it continues inside the call that completes that Future. A reply therefore takes
effect before the node handles the next message, and the simulation stays deterministic. Nothing
cancels a coroutine, so the owner of a Future must complete it even if a peer is lost.
"""

from collections.abc import Awaitable, Coroutine, Generator
from typing import Any


class Future[T]:
    """A result or an error that one coroutine awaits. Only the first completion counts."""

    __slots__ = ("_error", "_result", "is_done", "waiter")

    def __init__(self) -> None:
        self.is_done = False
        self.waiter: Coroutine[Any, None, None] | None = None
        self._result: Any = None
        self._error: Exception | None = None

    def complete(self, result: T | None = None, error: Exception | None = None) -> None:
        """Set the result, or else the error, and resume the waiter."""
        if not self.is_done:
            self.is_done, self._result, self._error = True, result, error
            waiter, self.waiter = self.waiter, None
            if waiter is not None:
                resume(waiter)

    def __await__(self) -> Generator[Future[T], None, T]:
        if not self.is_done:
            yield self
        if self._error is not None:
            raise self._error
        result: T = self._result
        return result


def resume(coroutine: Coroutine[Any, None, None]) -> None:
    """Run a coroutine until it ends or awaits a pending Future. Its exception propagates."""
    try:
        future: Future[Any] = coroutine.send(None)
    except StopIteration:
        return
    assert future.waiter is None, "two coroutines await one future"
    future.waiter = coroutine


def start[T](work: Awaitable[T]) -> Future[T]:
    """Run work concurrently with the caller, which must await the returned Future."""
    future: Future[T] = Future()

    async def run() -> None:
        try:
            result = await work
        except Exception as error:
            future.complete(error=error)
        else:
            future.complete(result)

    resume(run())
    return future


async def gather[T](*work: Awaitable[T]) -> list[T]:
    """Run all work concurrently, and return the results in order. The first error propagates."""
    futures = [start(each) for each in work]
    return [await future for future in futures]
