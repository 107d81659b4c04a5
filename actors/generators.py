"""Runs sync and async generators, and sends each item as it is yielded.

A generator pauses while its consumer is too far behind (backpressure) and stops if the consumer has
gone. It is always closed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.ids import return_number

from .tasks.cancellation import END, advance

if TYPE_CHECKING:
    from .actor_call import ActorCall
    from .result_batcher import ResultBatcher
    from .values import ValueIO


class GeneratorRunner:
    """Runs the generators of one worker."""

    def __init__(self, values: ValueIO, outbound: ResultBatcher) -> None:
        self.values = values
        self.outbound = outbound

    def run_call(self, generator: Any, call: ActorCall, backlog: int) -> int | None:
        """Run a method's generator. A non-blocking subclass returns None, and replies later."""
        return self.run(generator, call.client, call.number, backlog, call.method)

    def run(
        self, generator: Any, client: bytes, number: int, backlog: int, method: str | bytes = ""
    ) -> int:
        """Send the items of an iterable, blocking for backpressure, and return their count."""
        outbound = self.outbound
        iterator = iterator_of(generator)
        outbound.begin_stream(client, number)
        index = 0
        try:
            while (value := advance(iterator)) is not END:
                item = return_number(number, index + 1)
                result = self.values.make_outcome(value, client, item, method)
                index += 1
                if not outbound.yield_item(client, number, index - 1, result, backlog):
                    break
        finally:
            outbound.end_stream(client, number)
            close = getattr(iterator, "close", None)
            if close is not None:
                close()
        return index

    def reconstruct(self, generator: Any, client: bytes, number: int, last: int) -> int:
        """Reconstruct the items up to the last lost one, without sending them to the consumer."""
        iterator = iterator_of(generator)
        index = 0
        try:
            while index < last and (value := advance(iterator)) is not END:
                index += 1
                self.values.make_outcome(value, client, return_number(number, index))
        finally:
            close = getattr(iterator, "close", None)
            if close is not None:
                close()
        return index

    async def run_async(
        self, generator: Any, client: bytes, number: int, backlog: int, method: str | bytes = ""
    ) -> int:
        """Send the items of a sync or async iterable without blocking the event loop."""
        outbound = self.outbound
        outbound.begin_stream(client, number)
        index = 0
        try:
            async for value in iterate_async(generator):
                item = return_number(number, index + 1)
                result = self.values.make_outcome(value, client, item, method)
                index += 1
                outbound.send_item(client, number, index - 1, result)
                if not outbound.has_credit(client, number, index, backlog):
                    await self._wait_for_credit(client, number, index, backlog)
                if outbound.is_abandoned(client, number):
                    break
        finally:
            outbound.end_stream(client, number)
            if hasattr(generator, "aclose"):
                await generator.aclose()
            elif hasattr(generator, "close"):
                generator.close()
        return index

    async def _wait_for_credit(self, client: bytes, number: int, index: int, backlog: int) -> None:
        outbound, loop = self.outbound, asyncio.get_running_loop()
        consumed = asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(consumed.set)

        outbound.on_consumed(client, number, wake)
        outbound.runtime.sender.flush()
        while not outbound.has_credit(client, number, index, backlog):
            consumed.clear()
            if not outbound.has_credit(client, number, index, backlog):
                await consumed.wait()


def iterator_of(generator: Any) -> Iterator[Any]:
    """Return an iterator over a generator. An async generator gets a private event loop."""
    return _SyncIterator(generator) if hasattr(generator, "__anext__") else iter(generator)


@calls_user_code
async def iterate_async(generator: Any) -> AsyncIterator[Any]:
    """Yield the items of a sync or async generator."""
    if hasattr(generator, "__anext__") or hasattr(generator, "__aiter__"):
        async for value in generator:
            yield value
    else:
        for value in generator:
            yield value
            await asyncio.sleep(0)  # Let other coroutines run between items.


class _SyncIterator(Iterator[Any]):
    """Iterates an async generator on a private event loop, because tasks have none."""

    def __init__(self, generator: AsyncIterator[Any]) -> None:
        self._generator = generator
        self._loop = asyncio.new_event_loop()

    @calls_user_code
    def __next__(self) -> Any:
        try:
            return self._loop.run_until_complete(self._next())
        except StopAsyncIteration:
            raise StopIteration from None

    @calls_user_code
    async def _next(self) -> Any:
        return await self._generator.__anext__()

    @calls_user_code
    def close(self) -> None:
        close = getattr(self._generator, "aclose", None)
        try:
            if close is not None:
                self._loop.run_until_complete(close())
        finally:
            self._loop.close()
