"""Defers RPCs that name an unknown object or actor until all streams have been read again.

Another process may have announced the object on its own stream just before. Deferred RPCs keep
their order, and each is deferred only once. Those of a dead process are handled before its death is
announced; otherwise they would add a reference or a wait for a process that is gone.
"""

from collections.abc import Callable

from .registry import Process

Call = tuple[Process, bytes]
"""The calling process and the packed message."""


class DeferredRpcs:
    """The deferred RPCs of one node.

    Args:
        handle: handles an RPC. It may call defer().
    """

    def __init__(self, handle: Callable[[Process, bytes], None]) -> None:
        self._handle = handle
        self.waiting: list[Call] = []
        """The RPCs that wait for the next read of the streams."""
        self._due: list[Call] = []
        """The RPCs that are handled after the read that is in progress."""
        self._is_retrying = False

    def defer(self, process: Process, packed: bytes) -> bool:
        """Defer an RPC. Return False if it was deferred before and must be handled now."""
        if self._is_retrying:
            return False
        self.waiting.append((process, packed))
        return True

    def retry(self, read: Callable[[], None]) -> None:
        """Read the streams, then handle the RPCs that waited for that."""
        self._due, self.waiting = self.waiting, []
        read()
        due, self._due = self._due, []
        self._handle_now(due)

    def flush_process(self, process: Process) -> None:
        """Handle the deferred RPCs of a dead process while it still counts as alive."""
        own = [call for call in (*self._due, *self.waiting) if call[0] is process]
        if own:
            self._due = [call for call in self._due if call[0] is not process]
            self.waiting = [call for call in self.waiting if call[0] is not process]
            self._handle_now(own)

    def _handle_now(self, calls: list[Call]) -> None:
        before, self._is_retrying = self._is_retrying, True
        for process, packed in calls:
            self._handle(process, packed)
        self._is_retrying = before
