"""Threads that wait while another thread of their process reads the inbox.

Each thread waits on a lock of its own, so that a message wakes only the threads that it concerns,
and the reader hands its role to one successor. With one condition variable for all, 64 threads
that called one actor paid seven times as much for a call as four did.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Container

from zray.session.reference_counter import Key


class Turns:
    """The waiting threads, and what each waits for."""

    def __init__(self) -> None:
        self.waiting: dict[int, tuple[threading.Lock, Key | None]] = {}
        """In order of arrival. Each operation on the dict is atomic under the GIL."""
        self._numbers = itertools.count()

    def wait(self, key: Key | None, timeout_s: float, over: Callable[[], bool]) -> None:
        """Wait to be woken, unless `over` is true after the thread has registered.

        Args:
            key: the only outcome that matters, or None if any message may.
            timeout_s: the longest wait.
            over: returns whether there is nothing to wait for.
        """
        gate = threading.Lock()
        gate.acquire()
        number = next(self._numbers)
        self.waiting[number] = (gate, key)
        try:
            if not over():
                gate.acquire(timeout=timeout_s)
        finally:
            self.waiting.pop(number, None)

    def news(self, results: Container[Key]) -> None:
        """A message was handled: wake the threads that it may concern."""
        for number, (_gate, key) in list(self.waiting.items()):
            if key is None or key in results:
                self._wake(number)

    def pass_on(self) -> bool:
        """Wake the longest waiter to become the reader; return False if no thread waits."""
        return any(map(self._wake, list(self.waiting)))

    def wake_all(self) -> None:
        """Wake every waiting thread."""
        for number in list(self.waiting):
            self._wake(number)

    def _wake(self, number: int) -> bool:
        entry = self.waiting.pop(number, None)
        if entry is None:
            return False  # It has timed out, or another thread has woken it.
        gate, _key = entry
        gate.release()
        return True
