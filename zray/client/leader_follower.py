"""The followers: threads that wait while another thread reads the transport.

Each thread waits on its own lock, so a message wakes only the threads that it concerns, and the
reader hands its role to a single thread. With one shared condition variable, 64 threads that called
one actor paid seven times as much per call as four threads did.
"""

import itertools
import threading
from collections.abc import Callable, Container

from zray.session.reference_counter import RefKey


class Followers:
    """The waiting threads, each with the key that it waits for."""

    def __init__(self) -> None:
        self.waiting: dict[int, tuple[threading.Lock, RefKey | None]] = {}
        """In order of arrival. Each operation on the dict is atomic under the GIL."""
        self.listener: Callable[[], None] | None = None
        """Called like a waiter that any message concerns, but that never becomes the reader."""
        self._numbers = itertools.count()

    def wait(self, key: RefKey | None, timeout_s: float, is_done: Callable[[], bool]) -> None:
        """Register the calling thread, and sleep unless `is_done` is true by then.

        Args:
            key: the only outcome that matters, or None if any message may.
        """
        gate = threading.Lock()
        gate.acquire()
        number = next(self._numbers)
        self.waiting[number] = (gate, key)
        try:
            if not is_done():
                gate.acquire(timeout=timeout_s)
        finally:
            self.waiting.pop(number, None)

    def notify(self, results: Container[RefKey]) -> None:
        """Wake the threads that a handled message may concern."""
        if (listener := self.listener) is not None:
            listener()
        for number, (_gate, key) in list(self.waiting.items()):
            if key is None or key in results:
                self._wake(number)

    def promote_next(self) -> bool:
        """Wake the longest waiter to become the reader; return False if no thread waits."""
        return any(map(self._wake, list(self.waiting)))

    def wake_all(self) -> None:
        """Wake every waiting thread."""
        if (listener := self.listener) is not None:
            listener()
        for number in list(self.waiting):
            self._wake(number)

    def _wake(self, number: int) -> bool:
        entry = self.waiting.pop(number, None)
        if entry is None:
            return False  # It has timed out, or another thread has woken it.
        gate, _key = entry
        gate.release()
        return True
