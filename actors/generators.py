"""Runs sync and async generators, and sends each item as it is yielded.

A generator pauses while its consumer is too far behind (backpressure). It stops at its next yield
if the consumer has gone or has cancelled it, and if it is stalled while other calls wait behind it.
It is always closed.

A generator also pauses while its unread items fill a share of the store (unread_items.py). That
pause must not harm the program, so it yields to any call that waits behind the generator. A
generator with a deadline, or with a backlog of the user's choice, does not pause in this way.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.ids import return_number
from zray.protocol.limits import GENERATOR_BACKLOG_MAX

from . import current_task
from .fingerprints import extended
from .method_warnings import warn_once
from .tasks.cancellation import END, advance

if TYPE_CHECKING:
    from .actor_call import ActorCall
    from .methods.instance import Method
    from .result_batcher import ResultBatcher
    from .values import ValueIO


_READ_INTERVAL_S = 0.0005
"""A generator that never waits looks for its consumer's messages at most this often."""
_STALL_CHECK_S = 1.0
_PAUSE_CHECK_S, _ASYNC_PAUSE_CHECK_S = 0.1, 0.02
"""A generator that fills its share of the store checks this often whether it may go on. A thread
also wakes for its consumer's messages."""


class ItemSender:
    """Sends the items of one stream, with their running checksum if it may be retried."""

    def __init__(
        self,
        runner: GeneratorRunner,
        client: bytes,
        number: int,
        call: ActorCall | None,
        method: Method | None,
        backlog: int,
    ) -> None:
        self._values, self._outbound = runner.values, runner.outbound
        self._client, self._number, self._call = client, number, call
        self.count = self._checksum = 0
        running = call or current_task.current()
        has_deadline = running is not None and running.deadline is not None
        self._may_pause = backlog == GENERATOR_BACKLOG_MAX and not has_deadline
        if method is None:
            work = runner.values.work
            self._is_compared = work is not None and work.task_class.is_compared
        else:
            self._is_compared = method.is_compared
            if self._is_compared:
                runner.values.fingerprints.begin()

    def send(self, value: Any) -> None:
        values, client, call, before = self._values, self._client, self._call, self._checksum
        item = return_number(self._number, self.count + 1)
        values.stored_bytes[client, item] = 0
        try:
            if call is not None:
                result = (call.items or values).make_outcome(value, client, item, call.method)
                if self._is_compared:
                    of_item = values.fingerprints.of(value, values.fingerprints.kind)
                    self._checksum = extended(before, of_item)
            elif self._is_compared:
                result, of_item = values.make_item(value, client, item)
                self._checksum = extended(before, of_item)
            else:
                result = values.make_outcome(value, client, item)
        finally:
            nbytes = values.stored_bytes.pop((client, item))
        if nbytes and self._may_pause:
            self._outbound.item_stored(client, self._number, self.count, nbytes)
        self._outbound.send_item(client, self._number, self.count, result, before, self._checksum)
        self.count += 1

    def end(self) -> None:
        """Report that the generator has returned."""
        if self._is_compared:
            self._outbound.end_items(self._client, self._number, self.count, self._checksum)


class GeneratorRunner:
    """Runs the generators of one worker."""

    def __init__(self, values: ValueIO, outbound: ResultBatcher) -> None:
        self.values = values
        self.outbound = outbound
        self.blocked_since: Callable[[ActorCall], float | None] = lambda _call: None
        """Returns the arrival time of the oldest call that waits for this running one."""

    def run_call(self, generator: Any, call: ActorCall, method: Method) -> int | None:
        """Run a method's generator. A non-blocking subclass returns None, and replies later."""

        def wait(ready: Callable[[], bool]) -> None:
            receiver, stall = self.outbound.runtime.receiver, _Stall(self, call, method)
            while not receiver.wait_until(
                lambda: call.is_cancelled or _is_orphan(call) or ready(), stall.step_s
            ):
                stall.check()

        return self.run(generator, call.client, call.number, method.backlog, call, wait, method)

    def run(
        self,
        generator: Any,
        client: bytes,
        number: int,
        backlog: int,
        call: ActorCall | None = None,
        wait: Callable[[Callable[[], bool]], object] | None = None,
        method: Method | None = None,
    ) -> int:
        """Send the items of an iterable, blocking for backpressure, and return their count."""
        outbound, receiver = self.outbound, self.outbound.runtime.receiver
        iterator = iterator_of(generator)
        items = ItemSender(self, client, number, call, method, backlog)
        outbound.begin_stream(client, number)
        unread, read_at = 0, 0.0
        try:
            while (value := advance(iterator)) is not END:
                items.send(value)
                if (now := time.monotonic()) >= read_at:
                    read_at = now + _READ_INTERVAL_S
                    receiver.read_in_background()
                if not outbound.has_credit(client, number, items.count, backlog):
                    has_credit = partial(outbound.has_credit, client, number, items.count, backlog)
                    (wait or receiver.wait_until)(has_credit)
                while outbound.fills_store(client, number) and not self._must_go_on(call):
                    receiver.wait_until(
                        lambda: not outbound.fills_store(client, number), _PAUSE_CHECK_S
                    )
                is_orphan = call is not None and _is_orphan(call)
                if (
                    is_orphan
                    or outbound.is_abandoned(client, number)
                    or (call and call.is_cancelled)
                ):
                    unread += 1
                    if call is None or not self._runs_on(call, backlog, unread):
                        break
            if value is END:
                items.end()
        finally:
            outbound.end_stream(client, number)
            close = getattr(iterator, "close", None)
            if close is not None:
                close()
        return items.count

    def _must_go_on(self, call: ActorCall | None) -> bool:
        """Return whether a pause for the store would hold up a cancellation or another call."""
        return call is not None and (call.is_cancelled or self.blocked_since(call) is not None)

    def _runs_on(self, call: ActorCall, backlog: int, unread: int) -> bool:
        """Return whether a generator without a consumer goes on. It may be endless."""
        has_died = self.outbound.has_consumer_died(call.client, call.number)
        if (call.outlives_caller or call.must_finish) and not call.is_cancelled:
            # A repeat does not know why its reader has gone.
            is_implicit = has_died or call.must_finish or _is_orphan(call)
            if is_implicit and unread <= GENERATOR_BACKLOG_MAX:
                return True
            assert call.execution is not None
            if _is_orphan(call):  # A reader whose timer is late must not see a normal end.
                call.execution.cancel(call.number)
            warn_once(
                f"{call.execution.name} has stopped at a yield, because its reader has gone, but"
                " its calls to journaled actors and its steps stand. Finish or undo them in a"
                " `finally` clause"
            )
        if call.items is None:
            return False
        # The repeat of a dead consumer needs the end, if that is near.
        call.items.is_cut = not has_died or unread > min(backlog, GENERATOR_BACKLOG_MAX)
        return not call.items.is_cut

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

    async def run_async(self, generator: Any, call: ActorCall, method: Method) -> int:
        """Send the items of a sync or async iterable without blocking the event loop."""
        outbound, client, number, backlog = self.outbound, call.client, call.number, method.backlog
        outbound.begin_stream(client, number)
        items = ItemSender(self, client, number, call, method, backlog)
        try:
            async for value in iterate_async(generator):
                items.send(value)
                if not outbound.has_credit(client, number, items.count, backlog):
                    await self._wait_for_credit(call, method, items.count)
                while outbound.fills_store(client, number) and not self._must_go_on(call):
                    await asyncio.sleep(_ASYNC_PAUSE_CHECK_S)
                if outbound.is_abandoned(client, number):
                    break
            else:
                items.end()
        finally:
            outbound.end_stream(client, number)
            if hasattr(generator, "aclose"):
                await generator.aclose()
            elif hasattr(generator, "close"):
                generator.close()
        return items.count

    async def _wait_for_credit(self, call: ActorCall, method: Method, index: int) -> None:
        outbound, loop = self.outbound, asyncio.get_running_loop()
        client, number, backlog = call.client, call.number, method.backlog
        stall = _Stall(self, call, method)
        consumed = asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(consumed.set)

        outbound.on_consumed(client, number, wake)
        outbound.runtime.sender.flush()
        while not outbound.has_credit(client, number, index, backlog):
            consumed.clear()
            if not outbound.has_credit(client, number, index, backlog):
                timer = loop.call_later(stall.step_s, consumed.set)
                try:
                    await consumed.wait()
                finally:
                    timer.cancel()
                if not outbound.has_credit(client, number, index, backlog):
                    stall.check()


def _is_orphan(call: ActorCall) -> bool:
    """Return whether a call has outlived its caller's deadline, or its caller."""
    running = call.execution
    return call.outlives_caller and running is not None and time.monotonic() >= running.abandoned_at


class _Stall:
    """One wait of a method's generator for its consumer."""

    def __init__(self, runner: GeneratorRunner, call: ActorCall, method: Method) -> None:
        self._runner = runner
        self._call = call
        self._method = method
        self._since = time.monotonic()
        self.step_s = min(_STALL_CHECK_S, method.stall_timeout_s / 2)

    def check(self) -> None:
        """Raise StreamStalledError if this wait has held up another call for too long."""
        timeout_s, now = self._method.stall_timeout_s, time.monotonic()
        if now - self._since < timeout_s:
            return
        since = self._runner.blocked_since(self._call)
        if since is not None and now - since >= timeout_s:
            raise errors.StreamStalledError(
                f"{self._method.label} was ended, because its reader has taken no item for"
                f" {timeout_s:g} s while other calls waited for the actor: read on, close the"
                " stream, or raise stall_timeout in @zray.method"
            )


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
