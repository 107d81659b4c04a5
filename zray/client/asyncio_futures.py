"""Futures of asyncio that get the value or the error of a ref: what `await ref` waits for.

The reading thread wakes the loop once for all outcomes that have arrived since the last wake.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from zray.client.parts import Ref
    from zray.client.sender import Sender


def awaited(ref: Ref, loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Future[Any]:
    """Return a future of a loop, the running one by default, that gets a ref's value or error."""
    if loop is None:
        loop = asyncio.get_running_loop()
    future: asyncio.Future[Any] = loop.create_future()
    client = ref.client
    if client.waiter.is_ready(ref.key):
        client.waiter.goes_on()
        _settle(future, ref)
        return future
    awaits = _awaits_in(loop)
    waiting = _Waiting(ref, future, awaits)
    if client.waiter.when_ready(ref.key, waiting, send_soon=awaits.send_soon):
        waiting.settle()
    return future


class _Awaits:
    """The state that all awaits of one event loop share."""

    __slots__ = ("__weakref__", "_here", "_is_called", "_sends", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._here: deque[_Waiting] = deque()
        self._is_called = False
        self._sends = False

    def send_soon(self, sender: Sender) -> None:
        """Send what has gathered once all have run who are ready to: they may submit more."""
        if not self._sends:
            self._sends = True
            self.loop.call_soon(self._send, sender)

    def _send(self, sender: Sender) -> None:
        self._sends = False
        sender.flush_submissions()

    def came(self, waiting: _Waiting) -> None:
        """In whichever thread reads: what this one awaits is here."""
        self._here.append(waiting)
        if not self._is_called or self.loop.is_closed():
            self._is_called = True
            self._call()

    def _call(self) -> None:
        try:
            if asyncio._get_running_loop() is self.loop:
                self.loop.call_soon(self._settle)  # A call from elsewhere costs a system call.
            else:
                self.loop.call_soon_threadsafe(self._settle)
        except RuntimeError:  # The loop is closed: nobody waits any more.
            while self._here:
                ref = self._here.popleft().ref
                ref.client.getter.heard(ref.key)

    def _settle(self) -> None:
        """In the loop: hand over what has come so far. What comes now waits for other work."""
        self._is_called = False  # First: whoever comes from here on may not be among these.
        here = self._here
        try:
            for _ in range(len(here)):
                here.popleft().settle()
        finally:
            if here:
                self._is_called = True
                self._call()


def _no_awaits() -> _Awaits | None:
    return None


_last: Callable[[], _Awaits | None] = _no_awaits
"""Of the loop that awaited last. A weak reference: a loop that has ended is not kept."""


def _awaits_in(loop: asyncio.AbstractEventLoop) -> _Awaits:
    global _last
    awaits = _last()
    if awaits is None or awaits.loop is not loop:
        awaits = _Awaits(loop)
        _last = weakref.ref(awaits)
    return awaits


class _Waiting:
    """An await, from the reading thread to its loop."""

    __slots__ = ("awaits", "future", "ref")

    def __init__(self, ref: Ref, future: asyncio.Future[Any], awaits: _Awaits) -> None:
        self.ref = ref
        self.future = future
        self.awaits = awaits

    def __call__(self) -> None:
        self.awaits.came(self)

    @property
    def is_over(self) -> bool:
        """Whether it was given up."""
        return self.future.done()

    def settle(self) -> None:
        """In the loop: hand over what is here."""
        self.ref.client.waiter.goes_on()
        if not self.future.done():
            _settle(self.future, self.ref)
        else:
            self.ref.client.getter.heard(
                self.ref.key
            )  # It was awaited with others, and one has failed.


def _settle(future: asyncio.Future[Any], ref: Ref) -> None:
    try:
        value = ref.client.getter.get_one(ref, None)
    except BaseException as error:
        # A future refuses StopIteration, and a loop would take another's cancel or interrupt for
        # its own: they come as the plain TaskError. Whoever gets the ref itself sees the type.
        if isinstance(error, (StopIteration, asyncio.CancelledError, KeyboardInterrupt)):
            error = vars(error).get("task_error", error)
        future.set_exception(error)
    else:
        future.set_result(value)
