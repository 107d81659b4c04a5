"""The messages that a process has written to a direct link, in memory that its node can read.

A direct link may break, and its sender may be killed. The node therefore resends the unacknowledged
messages through the relay, so a message in this log is as safe as one that the node has received.

The log is a double buffer. The process appends to one half, and restarts at the beginning of the
other as soon as all messages there are acknowledged. A caller that waits for each reply thus
touches only a few pages. The node reads without a lock: a checksum exposes a torn record, and the
number of the previous record exposes a missed one. Each field of the header has only one writer.
"""

import ctypes
import struct
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh3_64_intdigest

from zray.interrupts.atomic import called, run_all
from zray.protocol import knobs

if TYPE_CHECKING:
    from mmap import mmap

WINDOW_BYTES = knobs.waits(1 << 20, tiny=1024)
"""The size of each half of a direct link's resend log. A message that does not fit takes the relay,
which has its own backpressure."""
_RECORD = struct.Struct("<QQQI")
"""The checksum, the message's number, the number of the previous record, and the length."""
_RECORD_BYTES = _RECORD.size


class Header(ctypes.Structure):
    """The state that a process and its node share for one link."""

    _fields_ = (
        ("seed", ctypes.c_uint64),
        ("resent", ctypes.c_uint64),
        ("output_reads", ctypes.c_uint64),
        ("is_revoked", ctypes.c_uint64),
        ("last", ctypes.c_uint64),
        ("acked", ctypes.c_uint64),
        ("received", ctypes.c_uint64),
    )

    # The node writes these.
    seed: int
    """The secret seed of the checksums, so that no payload can pass for a record."""
    resent: int
    """The last message that the node has resent."""
    output_reads: int
    """Counts the start and the end of each read of the worker's output, as a seqlock does."""
    is_revoked: int
    """The node has ended the link, and reads this log no more."""
    # The process writes these.
    last: int
    """The last message in the log."""
    acked: int
    """The last message that the peer has acknowledged, with all earlier ones."""
    received: int
    """The number of messages that have arrived on the link."""


_HEADER_BYTES = ctypes.sizeof(Header)


def log_bytes() -> int:
    """Return the size of a new log. Its users derive the layout from that."""
    return _HEADER_BYTES + 2 * WINDOW_BYTES


class LogWriter:
    """The process's side of a log."""

    def __init__(self, memory: mmap | bytearray) -> None:
        self.header = Header.from_buffer(memory)
        self._memory = memory
        self.window_bytes = (len(memory) - _HEADER_BYTES) // 2
        self._start = self._end = _HEADER_BYTES
        """The bounds of the records in the current half."""
        self._last_in_other = 0
        self._set_last = partial(setattr, self.header, "last")

    def append(self, number: int, data: bytes, on_written: Callable[[int], object]) -> bool:
        """Add a message, or return False if the log is full. After an interrupt, add no more.

        Args:
            on_written: a C function, called with 0 in the atomic step that makes the record valid.
        """
        header = self.header
        previous = header.last
        if header.acked >= self._last_in_other:
            self._start = self._end = 2 * _HEADER_BYTES + self.window_bytes - self._start
            self._last_in_other = previous
        at = self._end
        end = at + _RECORD_BYTES + len(data)
        if end > self._start + self.window_bytes:
            knobs.reached("WINDOW_BYTES")
            return False
        self._memory[at + _RECORD_BYTES : end] = data
        checksum = xxh3_64_intdigest(data, header.seed ^ number ^ previous << 32)
        seal = partial(_RECORD.pack_into, self._memory, at, checksum, number, previous)
        run_all(map(called, (seal, self._set_last, on_written), (len(data), number, 0)))
        self._end = end
        return True


class Record(NamedTuple):
    """A message in the log."""

    number: int
    previous: int
    data: bytes


class LogReader:
    """The node's side of a log."""

    def __init__(self, memory: mmap | bytearray, seed: int) -> None:
        self.header = Header.from_buffer(memory)
        self.header.seed = seed
        self._memory = memory
        self._window_bytes = (len(memory) - _HEADER_BYTES) // 2

    @property
    def settled(self) -> int:
        """The last message that need not be resent, with all earlier ones."""
        return max(self.header.acked, self.header.resent)

    def take_unacknowledged(self) -> list[Record]:
        """Return the messages to resend, in order, and count them as resent."""
        halves = _HEADER_BYTES, _HEADER_BYTES + self._window_bytes
        records = sorted(each for start in halves for each in self._scan(start, self.settled))
        # The process may have overwritten some during the scan, but only acknowledged ones.
        settled = self.settled
        taken: list[Record] = []
        for record in records:
            if record.previous <= settled < record.number:
                taken.append(record)
                self.header.resent = settled = record.number
        return taken

    def _scan(self, start: int, after: int) -> Iterator[Record]:
        at = start
        last = 0
        while at + _RECORD_BYTES <= start + self._window_bytes:
            checksum, number, previous, nbytes = _RECORD.unpack_from(self._memory, at)
            at += _RECORD_BYTES + nbytes
            if number <= last or at > start + self._window_bytes:
                return  # These bytes are left from an earlier pass.
            last = number
            if number > after:
                data = bytes(self._memory[at - nbytes : at])
                if xxh3_64_intdigest(data, self.header.seed ^ number ^ previous << 32) != checksum:
                    return
                yield Record(number, previous, data)
