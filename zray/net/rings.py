"""Shared memory beside an edge, for streams of long frames.

What    The kernel takes three times as long to carry a result of 40 kB as a copy does. Who has sent
        many offers its peer a ring, and once that is accepted writes long frames there. The edge
        carries a command in their place, so the order is the edge's, and what was sent outlives its
        sender as before. The reader copies them out, and says in the ring how far it has come.
Never   waits, or is needed: what finds no room, or no ring, goes through the kernel.
Spec    Two commands of ZMTP, in network byte order. Who does not know them never accepts.
        RING, u32 descriptor, u64 inode: the offer, of a sealed file in the sender's /proc/PID/fd.
        FRAMES, u64 position, u32 lengths: frames that lie there behind each other, all with MORE.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
import threading
from collections.abc import Sequence
from itertools import accumulate, pairwise

from zray.errors import RemoteProtocolError
from zray.store.memory_file import PAGE_BYTES, commit, memory_file, seal

from .zmtp import COMMAND, frame

RING_BYTES = 8 << 20
OFFER, FRAMES = b"\x04RING", b"\x06FRAMES"
"""The names of the two commands."""
_FILE_BYTES = RING_BYTES + PAGE_BYTES
_ACCEPTED, _TAKEN = RING_BYTES // 8, RING_BYTES // 8 + 1
"""Where the reader's words lie, behind the frames."""
_OFFERED = struct.Struct(">IQ")
"""The descriptor of its file, and the inode."""


class _Ring:
    """The mapping of one end."""

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, _FILE_BYTES)
        self._words = memoryview(self._memory).cast("Q")


class RingWriter(_Ring):
    """The end that has made it. One thread at a time.

    Raises OSError where there is no descriptor or no address space for one.
    """

    def __init__(self) -> None:
        self._file = open(memory_file(), "r+b", buffering=0)  # noqa: SIM115 - until close().
        try:
            self._file.truncate(_FILE_BYTES)
            seal(self._file.fileno())
            commit(self._file.fileno(), RING_BYTES, PAGE_BYTES)
            super().__init__(self._file.fileno())
        except BaseException:
            self._file.close()
            raise
        offered = _OFFERED.pack(self._file.fileno(), os.fstat(self._file.fileno()).st_ino)
        self.offer = frame(COMMAND, OFFER + offered)
        self.written = 0
        """Bytes so far, with those left out at its end. Set by who sends a command of write()."""
        self._has_memory = False

    def write(self, bodies: Sequence[bytes]) -> tuple[bytes, int] | None:
        """Return the command that stands for these frames, and ``written`` behind them.

        None: there is no room. May be called again with the same.
        """
        lengths = list(map(len, bodies))
        begin, nbytes = self.written, sum(lengths)
        if begin % RING_BYTES + nbytes > RING_BYTES:
            begin += -begin % RING_BYTES
        if begin + nbytes - self._words[_TAKEN] > RING_BYTES:
            return None
        if not (self._has_memory or self._begin()):
            return None
        memory, at = self._memory, begin % RING_BYTES
        for body in bodies:
            end = at + len(body)
            memory[at:end] = body
            at = end
        said = struct.pack(f">Q{len(lengths)}I", begin, *lengths)
        return frame(COMMAND, FRAMES + said), begin + nbytes

    def _begin(self) -> bool:
        """Put memory behind it once it is accepted: a lack of that is no SIGBUS then."""
        if self._file.closed or not self._words[_ACCEPTED]:
            return False
        try:
            commit(self._file.fileno(), 0, RING_BYTES)
            self._has_memory = True
        except OSError:
            pass  # The kernel carries them, as it has so far.
        self._file.close()
        return self._has_memory

    def close(self) -> None:
        """Nobody will accept it any more. The mapping goes with this object."""
        self._file.close()


class RingReader(_Ring):
    """The end that it was offered to. One thread at a time."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor)
        self._read = 0

    def frames(self, command: bytes) -> list[bytes]:
        """Return the bodies that a command stands for. May be called again until settle().

        Raises RemoteProtocolError where they are not in the ring.
        """
        count = (len(command) - len(FRAMES) - 8) // 4
        begin, *lengths = struct.unpack(f">Q{count}I", command[len(FRAMES) :])
        ends = list(accumulate(lengths, initial=begin % RING_BYTES))
        if ends[-1] > RING_BYTES:
            raise RemoteProtocolError("frames beyond the end of a ring")
        memory = self._memory
        bodies = [memory[at:end] for at, end in pairwise(ends)]
        self._read = begin + ends[-1] - ends[0]
        return bodies

    def settle(self) -> None:
        """All that was read is in good hands: the writer may have its room, and may begin."""
        # A lock that is given back and taken again keeps a CPU from saying so before it has read.
        fence = threading.Lock()
        fence.acquire()
        fence.release()
        fence.acquire()
        self._words[_TAKEN], self._words[_ACCEPTED] = self._read, 1


def offered(pid: int, command: bytes) -> RingReader | None:
    """Return the ring that a process offers; None: it can't be had.

    So it is where the peer has ended or hides its descriptors, and where we have none left.
    """
    number, inode = _OFFERED.unpack(command[len(OFFER) :])
    path = f"/proc/{pid}/fd/{number}"
    try:
        found = os.stat(path)
        if (found.st_ino, found.st_size) != (inode, _FILE_BYTES):
            return None
        with open(path, "r+b", buffering=0) as file:
            # One that can shrink would be a SIGBUS here.
            is_sealed = fcntl.fcntl(file, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK
            return RingReader(file.fileno()) if is_sealed else None
    except OSError:
        return None
