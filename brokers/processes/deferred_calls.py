"""Calls that came before what they name: put off until the streams have been read once more.

What    Keeps them in the order in which they came, and has each handled a second time, which
        counts. Those of a process that has died are handled before anybody is told of its death:
        later, an object would be held or awaited for somebody who is gone.
Never   reads a stream, or puts a call off twice.
"""

from __future__ import annotations

from collections.abc import Callable

from .registry import Process

Call = tuple[Process, bytes]
"""Who calls, and the packed message."""


class EarlyCalls:
    """The early calls of one node.

    Args:
        handle: obeys a call; it may ask put_off() for more time.
    """

    def __init__(self, handle: Callable[[Process, bytes], None]) -> None:
        self._handle = handle
        self.waiting: list[Call] = []
        """Until the streams have been read once more."""
        self._due: list[Call] = []
        """While they are read."""
        self._is_second = False

    def put_off(self, process: Process, packed: bytes) -> bool:
        """Keep a call for later; False: it was put off before, and is to be obeyed now."""
        if self._is_second:
            return False
        self.waiting.append((process, packed))
        return True

    def look_again(self, read: Callable[[], None]) -> None:
        """Read the streams, then handle what has waited for that."""
        self._due, self.waiting = self.waiting, []
        read()
        due, self._due = self._due, []
        self._handle_now(due)

    def hear_out(self, process: Process) -> None:
        """A process has died: what it has called is handled as long as it counts as alive."""
        own = [call for call in (*self._due, *self.waiting) if call[0] is process]
        if own:
            self._due = [call for call in self._due if call[0] is not process]
            self.waiting = [call for call in self.waiting if call[0] is not process]
            self._handle_now(own)

    def _handle_now(self, calls: list[Call]) -> None:
        before, self._is_second = self._is_second, True
        for process, packed in calls:
            self._handle(process, packed)
        self._is_second = before
