"""The poller, clock and wakeup of a node's event loop. brokers/node.py runs the loop itself."""

from __future__ import annotations

import select
from collections.abc import Callable

from zray.net.poller import READABLE
from zray.net.wakeup_fd import WakeupFd


class Loop:
    """The descriptors that a node polls, and the time of the current iteration.

    Args:
        poller: a poller from new_poller().
        wakeup: interrupts a poll from another thread or from a signal handler.
        now: the value of time.monotonic().
    """

    def __init__(self, poller: select.epoll, wakeup: WakeupFd, now: float) -> None:
        self.now = now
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
