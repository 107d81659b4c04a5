"""The hold with which a node pauses the output of its durable actors for a backup.

The hold is a lease: a symbolic link in the directory of the journals, whose target is a deadline on
the host's monotonic clock. It needs no message and no acknowledgement, so it also covers a worker
that is busy, stopped or not started yet. Each worker ends its own wait at the deadline, so a pause
ends even if the node hangs. brokers/journals/backup_cut.py explains the protocol.
"""

import contextlib
import os
import time

HOLD_S = 3.0
"""The duration of the lease. A node normally releases it after a few milliseconds."""
_POLL_S = 0.001


class OutputHold:
    """The hold of one directory of journals."""

    def __init__(self, directory: str) -> None:
        self._path = os.path.join(directory, "backup.hold")
        self._staged = os.path.join(directory, "new.backup.hold")

    def set(self, deadline: float) -> None:
        """Replace the deadline atomically. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._staged)
        os.symlink(repr(deadline), self._staged)
        os.replace(self._staged, self._path)

    def clear(self) -> None:
        with contextlib.suppress(OSError):  # The lease expires anyway.
            os.unlink(self._path)

    def wait(self) -> None:
        """Block while the output is held (any thread)."""
        while True:
            try:
                left_s = float(os.readlink(self._path)) - time.monotonic()
            except FileNotFoundError:
                return
            if not 0 < left_s <= HOLD_S:  # A later deadline is from an earlier boot.
                return
            time.sleep(_POLL_S)
