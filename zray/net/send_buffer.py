"""What waits to be written to a stream socket, and how much of it the kernel has taken.

What    A piece is queued in one step and forgotten when all of it has left. How much the kernel
        took is noted by the very step that gives it: an exception from outside, at whatever place,
        neither repeats bytes nor leaves any out.
Never   waits by itself: a socket that blocks does.
"""

from __future__ import annotations

import socket
from collections import deque

READ_BYTES = 64 * 1024
"""Asked for at a time. For 128 KiB or more malloc() may ask the kernel: 4 us became 20."""
READ_LONG_BYTES = 1024 * 1024
"""The same where that much has just come, and more seems to follow: what comes in small pieces is
copied more often."""

Piece = tuple[bytes, list[int]]
"""Bytes, and how many of them were taken each time."""


class Outflow:
    """The bytes on their way into one socket. One thread at a time."""

    __slots__ = ("pieces", "socket")

    def __init__(self, sock: socket.SocketType) -> None:
        self.socket = sock
        self.pieces: deque[Piece] = deque()

    def push(self) -> None:
        """Give the kernel all there is.

        Raises OSError as socket.send() does, BlockingIOError where the rest has to wait.
        """
        pieces, send = self.pieces, self.socket.send
        while pieces:
            data, taken = pieces[0]
            at = sum(taken) if taken else 0
            if at < len(data):
                taken.extend(map(send, (memoryview(data)[at:] if at else data,)))
            if sum(taken) == len(data):
                pieces.popleft()

    @property
    def nbytes(self) -> int:
        """The bytes that have not left."""
        return sum(len(data) - sum(taken) for data, taken in self.pieces)
