"""The expiry times of actor leases, in shared memory that a node writes and its zygote reads.

The table is used for fencing. Each slot holds the expiry of one lease in monotonic seconds. The
node extends the leases, and the zygote pauses the workers whose lease has expired. The zygote is a
separate process, so this works even while the node process is stalled.
"""

import mmap
import os

from zray.protocol import knobs

from .memfd import memory_file, reopen_read_only

SLOTS = knobs.raises(4096)
"""The number of nodes that may have actors on one node, including itself. The worker of a further
node's actor is killed, so that actor restarts or fails with ActorDiedError."""

_SLOT_BYTES = 8


class LeaseTable:
    """One process's mapping of the table.

    Args:
        descriptor: the memory file. The constructor closes it, because the mapping keeps its own.
        writable: if False, the mapping is read-only and forked children do not inherit it.
    """

    def __init__(self, descriptor: int, *, writable: bool) -> None:
        self.read_only_fd = reopen_read_only(descriptor) if writable else -1
        """A descriptor to pass to the reader."""
        protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        self._mapping = mmap.mmap(descriptor, SLOTS * _SLOT_BYTES, mmap.MAP_SHARED, protection)
        os.close(descriptor)
        if not writable and hasattr(mmap, "MADV_DONTFORK"):
            self._mapping.madvise(mmap.MADV_DONTFORK)
        # The slots are aligned, so a reader never sees a torn value.
        self._expiries = memoryview(self._mapping).cast("d")

    @classmethod
    def create(cls) -> LeaseTable:
        """Create a table in which all leases are expired."""
        descriptor = memory_file()
        os.ftruncate(descriptor, SLOTS * _SLOT_BYTES)
        return cls(descriptor, writable=True)

    def set_expiry(self, slot: int, expiry: float) -> None:
        """Set the expiry of a slot's lease, in monotonic seconds."""
        self._expiries[slot] = expiry

    def expiry(self, slot: int) -> float:
        return self._expiries[slot]

    def close(self) -> None:
        self._expiries.release()
        self._mapping.close()
        if self.read_only_fd >= 0:
            os.close(self.read_only_fd)
            self.read_only_fd = -1
