"""What waits to be written to a stream socket, and how much of it the kernel has taken.

What    A piece is queued in one step and forgotten when all of it has left. How much the kernel
        took is noted by the very step that gives it: an exception from outside, at whatever place,
        neither repeats bytes nor leaves any out.
Never   waits by itself: a socket that blocks does.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Sequence
from functools import partial

from zray.signals.steps import at_once

from .rings import RingWriter
from .zmtp import MORE, frame, prefix

READ_BYTES = 64 * 1024
"""Asked for at a time. For 128 KiB or more malloc() may ask the kernel: 4 us became 20."""
READ_LONG_BYTES = 1024 * 1024
"""The same where that much has just come, and more seems to follow: what comes in small pieces is
copied more often."""
_PIECE_BYTES = 256 * 1024
"""So much of a long message goes one way: through a ring, or through the kernel."""


class Frames:
    """Frames that others follow in their message. They are joined only where no ring has room."""

    __slots__ = ("bodies", "nbytes")

    def __init__(self, bodies: Sequence[bytes], nbytes: int) -> None:
        self.bodies = bodies
        self.nbytes = nbytes

    def __len__(self) -> int:
        return self.nbytes

    def joined(self) -> bytes:
        """Return them as they are on the wire."""
        return b"".join([part for body in self.bodies for part in (prefix(MORE, len(body)), body)])


Piece = tuple[bytes | Frames, list[int]]
"""Bytes, and how many of them were taken each time."""


def pieces_of(header: bytes, payloads: Sequence[bytes]) -> list[Piece]:
    """Return a message with many long payloads."""
    pieces: list[Piece] = []
    bodies, nbytes = [header], len(header)
    for payload in payloads[:-1]:
        if nbytes >= _PIECE_BYTES:
            pieces.append((Frames(bodies, nbytes), []))
            bodies, nbytes = [], 0
        bodies.append(payload)
        nbytes += len(payload)
    return [*pieces, (Frames(bodies, nbytes), []), (frame(0, payloads[-1]), [])]


class Outflow:
    """The bytes on their way into one socket. One thread at a time."""

    __slots__ = ("long_bytes", "pieces", "ring", "socket")

    def __init__(self, sock: socket.SocketType) -> None:
        self.socket = sock
        self.pieces: deque[Piece] = deque()
        self.ring: RingWriter | None = None
        self.long_bytes = 0
        """Of messages that a ring could have carried."""

    def push(self) -> None:
        """Give the kernel all there is.

        Raises OSError as socket.send() does, BlockingIOError where the rest has to wait.
        """
        pieces, send = self.pieces, self.socket.send
        while pieces:
            data, taken = pieces[0]
            if isinstance(data, Frames):
                data = self._on_the_wire(data, taken)
            at = sum(taken) if taken else 0
            if at < len(data):
                taken.extend(map(send, (memoryview(data)[at:] if at else data,)))
            if sum(taken) == len(data):
                pieces.popleft()

    def _on_the_wire(self, frames: Frames, taken: list[int]) -> bytes:
        """Replace the first piece by the bytes that are sent for it, and return these."""
        ring = self.ring
        written = None if ring is None else ring.write(frames.bodies)
        if written is None:
            data = frames.joined()
            self.pieces[0] = data, taken
            return data
        command, end = written
        replaced = partial(self.pieces.__setitem__, 0, (command, taken))
        at_once(replaced, partial(setattr, ring, "written", end))
        return command

    @property
    def nbytes(self) -> int:
        """The bytes that have not left."""
        return sum(len(data) - sum(taken) for data, taken in self.pieces)
