"""The loop of a node, as its rooms see it: descriptors to watch, the time, a way to wake it.

What    Calls back who watches a descriptor that is readable. The order of a wake is node.py's.
Never   knows what a descriptor brings; blocks but in poll().
"""

from __future__ import annotations

import select
from collections.abc import Callable

from zray.net.poller import READABLE
from zray.net.wakeup_fd import Wake


class Loop:
    """What one node polls, and the time of its present wake.

    Args:
        poller: of new_poller().
        wake: its set() ends a poll from another thread, or from the handler of a signal.
        now: as time.monotonic() has it.
    """

    def __init__(self, poller: select.epoll, wake: Wake, now: float) -> None:
        self.now = now
        """When this wake began: whoever has to do with time takes it from here."""
        self.stopping: str | None = None
        """Why the node ends after this wake."""
        self.stirred = False
        """Whether a wake of ``carriers`` alone has changed something after all, see watch()."""
        self.carriers: set[int] = set()
        """Descriptors of which most wakes change nothing here."""
        self.wake = wake
        self.poll = poller.poll
        self.register, self.modify = poller.register, poller.modify
        self.callbacks: dict[int, Callable[[], None]] = {}
        self._poller = poller
        self.watch(wake.fileno(), wake.clear)

    def watch(
        self, descriptor: int, callback: Callable[[], None], *, carries: bool = False
    ) -> None:
        """Call back whenever the descriptor is readable.

        Args:
            descriptor: to poll.
            callback: never blocks.
            carries: it sets ``stirred`` where it does anything but pass on what processes of two
                nodes say to each other.
        """
        self.callbacks[descriptor] = callback
        if carries:
            self.carriers.add(descriptor)
        self._poller.register(descriptor, READABLE)

    def unwatch(self, descriptor: int) -> None:
        """Stop watching a descriptor that is about to be closed."""
        if self.callbacks.pop(descriptor, None) is not None:
            self._poller.unregister(descriptor)
            self.carriers.discard(descriptor)

    def call_back(self, ready: list[tuple[int, int]]) -> None:
        """Call those who watch what poll() has found readable."""
        for descriptor, _events in ready:
            callback = self.callbacks.get(descriptor)
            if callback is not None:
                callback()

    def stop(self, reason: str) -> None:
        """End after this wake."""
        self.stopping = reason

    def close(self) -> None:
        """Watch nothing any more."""
        self._poller.close()
