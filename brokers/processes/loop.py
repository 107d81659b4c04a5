"""The poller, clock, timers and coroutines of a node's event loop.

brokers/node.py runs the loop itself, and futures.py explains when a coroutine runs.
"""

import heapq
import itertools
import math
import select
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from zray.net.poller import READABLE
from zray.net.wakeup_fd import WakeupFd

from .futures import Future, resume, start

SWEEP_S = 0.5
"""The interval of the components' periodic work, which thus shares one wakeup."""


class Loop:
    """The descriptors that a node polls, its timers, and the time of the current iteration.

    Args:
        poller: a poller from new_poller().
        wakeup: interrupts a poll from another thread or from a signal handler.
        now: the value of time.monotonic().
        boot_clock: a clock that also counts a suspend. By default it is `now`.
    """

    def __init__(
        self,
        poller: select.epoll,
        wakeup: WakeupFd,
        now: float,
        boot_clock: Callable[[], float] | None = None,
    ) -> None:
        self.boot_clock = boot_clock or (lambda: self.now)
        self.now: float = now
        """The time at which this iteration began. All parts of the node use it as their clock."""
        self.stopping: str | None = None
        """The reason why the node stops after this iteration, or None."""
        self.is_stop_requested = False
        """Whether the node stops because of a command or a signal, rather than a failure."""
        self.is_dirty = False
        """Whether an iteration that only relayed messages has changed local state after all."""
        self.relay_descriptors: set[int] = set()
        """The descriptors whose events usually only relay messages. See watch()."""
        self.wakeup = wakeup
        self.poll = poller.poll
        self.register, self.modify = poller.register, poller.modify
        self.callbacks: dict[int, Callable[[], None]] = {}
        self._poller = poller
        self._heap: list[tuple[float, int]] = []
        """The (time, id) of each timer. A cancelled timer stays until it reaches the top."""
        self._timers: dict[int, Callable[[], None]] = {}
        self._timer_ids = itertools.count()
        self._from_threads: deque[Callable[[], None]] = deque()
        self.watch(wakeup.fileno(), wakeup.clear)

    def watch(
        self, descriptor: int, callback: Callable[[], None], *, may_only_relay: bool = False
    ) -> None:
        """Call back whenever the descriptor is readable. The callback must not block.

        Args:
            may_only_relay: the callback sets ``is_dirty`` if it does anything but relay messages
                between the processes of two nodes. That lets the node skip the rest of the
                iteration.
        """
        self.callbacks[descriptor] = callback
        if may_only_relay:
            self.relay_descriptors.add(descriptor)
        self._poller.register(descriptor, READABLE)

    def unwatch(self, descriptor: int) -> None:
        """Stop watching a descriptor that is about to be closed."""
        if self.callbacks.pop(descriptor, None) is not None:
            self._poller.unregister(descriptor)
            self.relay_descriptors.discard(descriptor)

    def run_callbacks(self, ready: list[tuple[int, int]]) -> None:
        """Run the callbacks of the descriptors that poll() has returned."""
        for descriptor, _events in ready:
            callback = self.callbacks.get(descriptor)
            if callback is not None:
                callback()

    def stop(self, reason: str, *, is_requested: bool = False) -> None:
        """Stop the node after this iteration."""
        self.stopping, self.is_stop_requested = reason, is_requested

    def close(self) -> None:
        self._poller.close()

    # -- timers ----------------------------------------------------------------------------------

    def call_at(self, when: float, callback: Callable[[], None]) -> int:
        """Start a timer, and return its id. Timers with the same time fire in FIFO order."""
        timer = next(self._timer_ids)
        self._timers[timer] = callback
        heapq.heappush(self._heap, (when, timer))
        return timer

    def cancel(self, timer: int) -> None:
        self._timers.pop(timer, None)

    def call_every(self, interval_s: float, callback: Callable[[], None]) -> None:
        """Start a periodic timer. A late node does not make up for the calls that it missed."""

        def fire() -> None:
            self.call_every(interval_s, callback)
            callback()

        self.call_at(self.now + interval_s, fire)

    def call_from_thread(self, callback: Callable[[], None]) -> None:
        """Have the loop's own thread call back with its next timers."""
        self._from_threads.append(callback)
        self.wakeup.set()

    @property
    def next_timer_at(self) -> float:
        heap = self._heap
        while heap and heap[0][1] not in self._timers:
            heapq.heappop(heap)
        return heap[0][0] if heap else math.inf

    def run_timers(self) -> None:
        """Fire the due timers. A timer that they start waits at least for the next iteration."""
        while self._from_threads:
            self._from_threads.popleft()()
        heap, due = self._heap, []
        while heap and heap[0][0] <= self.now:
            due.append(heapq.heappop(heap))
        for _when, timer in due:
            if (callback := self._timers.pop(timer, None)) is not None:
                callback()

    # -- coroutines ------------------------------------------------------------------------------

    def spawn(self, coroutine: Coroutine[Any, None, None]) -> None:
        """Start a coroutine that nobody awaits.

        The coroutine must handle the errors that it expects. Any other exception propagates into
        the handler or timer that has resumed it.
        """
        resume(coroutine)

    async def sleep(self, seconds: float) -> None:
        """Wait for a timer. With 0, the node first handles the messages of this iteration."""
        future: Future[None] = Future()
        self.call_at(self.now + seconds, future.complete)
        await future

    async def wait_for[T](self, work: Awaitable[T], timeout_s: float, error: Exception) -> T:
        """Return the result of some work, or raise `error` and leave the work running."""
        if timeout_s == math.inf:
            return await work
        future = start(work)
        timer = self.call_at(self.now + timeout_s, lambda: future.complete(error=error))
        try:
            return await future
        finally:
            self.cancel(timer)


class Condition:
    """A condition variable. Its waiters resume after the notifier has finished its own step."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._waiters: list[Future[None]] = []

    async def wait(self) -> None:
        self._waiters.append(future := Future[None]())
        await future

    def notify_all(self) -> None:
        for waiter in self._waiters:
            self._loop.call_at(self._loop.now, waiter.complete)
        self._waiters.clear()
