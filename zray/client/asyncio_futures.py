"""The asyncio futures behind `await ref`.

The reader thread wakes the loop once for all outcomes that have arrived since the last wakeup. The
next calls of the coroutines that resume together leave in one message for each actor.
"""

import asyncio
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from zray.client.sender import Sender
    from zray.refs import ObjectRef


def asyncio_future_of(
    ref: ObjectRef[Any], loop: asyncio.AbstractEventLoop | None = None
) -> asyncio.Future[Any]:
    """Return a future for a ref's value, on the given loop or the running one."""
    if loop is None:
        loop = asyncio.get_running_loop()
    future: asyncio.Future[Any] = loop.create_future()
    client = ref.client
    # A refused call fails at once. A coroutine that retries it must let its loop reconnect.
    must_yield = client.hooks.embedding is not None and client.waiter.has_error(ref.key)
    if client.waiter.is_ready(ref.key) and not must_yield:
        client.waiter.notify_resumed()
        _settle(future, ref)
        return future
    loop_state = _state_of(loop)
    waiter = _Waiter(ref, future, loop_state)
    if client.waiter.when_ready(ref.key, waiter, send_soon=loop_state.send_soon):
        waiter()
    return future


def settle_arrived() -> None:
    """Resolve the running loop's futures whose outcomes have arrived, before the store closes."""
    loop_state = _last_state()
    if loop_state is not None and loop_state.loop is asyncio._get_running_loop():
        loop_state.settle()


class _LoopState:
    """The state that all awaits of one event loop share."""

    __slots__ = ("__weakref__", "_is_flush_scheduled", "_is_scheduled", "_ready", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._ready: deque[_Waiter] = deque()
        self._is_scheduled = False
        self._is_flush_scheduled = False

    def send_soon(self, sender: Sender) -> None:
        """Flush after the loop's ready callbacks have run, because they may submit more."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self.loop.call_soon(self._flush, sender)

    def _flush(self, sender: Sender) -> None:
        self._is_flush_scheduled = False
        sender.flush_submissions()

    def on_ready(self, waiter: _Waiter) -> None:
        """Queue a waiter whose outcome has arrived (any thread)."""
        self._ready.append(waiter)
        if not self._is_scheduled or self.loop.is_closed():
            self._is_scheduled = True
            self._schedule()

    def _schedule(self) -> None:
        try:
            if asyncio._get_running_loop() is self.loop:
                self.loop.call_soon(self.settle)  # The thread-safe variant costs a system call.
            else:
                self.loop.call_soon_threadsafe(self.settle)
        except RuntimeError:  # The loop is closed.
            while self._ready:
                ref = self._ready.popleft().ref
                ref.client.getter.mark_retrieved(ref.key)

    def settle(self) -> None:
        """Resolve the queued waiters on the loop. Later arrivals wait for its next iteration."""
        self._is_scheduled = False  # Clear this first, so that a later arrival schedules a call.
        ready = self._ready
        sender = ready[0].ref.client.sender if len(ready) > 1 else None
        try:
            for _ in range(len(ready)):
                ready.popleft().settle()
            # Each resumed coroutine may submit a call. The loop runs uncork() after the last one.
            if sender is not None and sender.cork():
                self.loop.call_soon(sender.uncork)
        finally:
            if ready:
                self._is_scheduled = True
                self._schedule()


def _no_state() -> _LoopState | None:
    return None


_last_state: Callable[[], _LoopState | None] = _no_state
"""The state of the loop that awaited last. The reference is weak, so that the loop can be freed."""


def _state_of(loop: asyncio.AbstractEventLoop) -> _LoopState:
    global _last_state
    loop_state = _last_state()
    if loop_state is None or loop_state.loop is not loop:
        loop_state = _LoopState(loop)
        _last_state = weakref.ref(loop_state)
    return loop_state


class _Waiter:
    """One pending await, which the reader thread passes to its loop."""

    __slots__ = ("future", "loop_state", "ref")

    def __init__(
        self, ref: ObjectRef[Any], future: asyncio.Future[Any], loop_state: _LoopState
    ) -> None:
        self.ref = ref
        self.future = future
        self.loop_state = loop_state

    def __call__(self) -> None:
        self.loop_state.on_ready(self)

    @property
    def is_cancelled(self) -> bool:
        """Whether the future was cancelled."""
        return self.future.done()

    def settle(self) -> None:
        """Resolve the future (on the loop)."""
        self.ref.client.waiter.notify_resumed()
        if not self.future.done():
            _settle(self.future, self.ref)
        else:
            self.ref.client.getter.mark_retrieved(
                self.ref.key
            )  # It was cancelled because another ref of the same gather() failed.


def _settle(future: asyncio.Future[Any], ref: ObjectRef[Any]) -> None:
    try:
        value = ref.client.getter.get_one(ref, None)
    except BaseException as error:
        # A future rejects StopIteration, and the loop would mistake a remote cancellation or
        # interrupt for its own. Raise those as plain TaskErrors; get() still raises their type.
        if isinstance(error, (StopIteration, asyncio.CancelledError, KeyboardInterrupt)):
            error = vars(error).get("task_error", error)
        future.set_exception(error)
    else:
        future.set_result(value)
