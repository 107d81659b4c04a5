"""Keeps the views that a forked child inherits alive in the parent until the child has exited.

The parent may drop its own arrays right after the fork, which would free their extents while the
child still reads them. The child and its descendants therefore inherit a file lock, and a thread of
the parent waits for that lock. A mapping holds the lock, so it survives a child that closes all of
its descriptors. If the parent exits first, the node retains the extents (see client_locks.py).
"""

from __future__ import annotations

import os
import threading

from .client_locks import reopen_locked, wait_unlocked
from .cow_mapping import keep_open
from .memfd import memory_file

_kept: list[object] = []
"""Kept until this process exits: inherited locks, and views whose child cannot be waited for."""


class ForkedViews:
    """The views that are alive at one fork. The forking thread creates this just before it."""

    def __init__(self) -> None:
        self.views: list[object] = []
        self._file = -1
        self._lock: object = None
        try:
            self._file = memory_file()
            locked = reopen_locked(self._file, 0)
            if locked is not None:
                try:
                    self._lock = keep_open(locked)
                finally:
                    os.close(locked)
        except OSError:
            self._close()  # The fork must not fail: in_parent() keeps the views for good.

    def in_parent(self) -> None:
        """Release the views when the child has exited, or at once if the fork failed."""
        can_wait, self._lock = self._lock is not None, None
        if can_wait and self.views:
            try:
                threading.Thread(target=self._wait, name="zray-forked", daemon=True).start()
                return
            except RuntimeError:
                pass  # No thread can be started, so the views are kept for good.
        _kept.extend(self.views)
        self._close()

    def in_child(self) -> None:
        """Hold the lock until this process exits or calls exec."""
        _kept.append(self._lock)
        self.views.clear()
        self._close()

    def _wait(self) -> None:
        wait_unlocked(self._file, 0)
        self._close()
        self.views.clear()

    def _close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
