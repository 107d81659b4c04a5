"""An interrupt-safe buffer of the bytes that wait to be written to a stream socket.

The same atomic step that calls send() records how many bytes the kernel accepted, so an
asynchronous exception can neither repeat nor skip bytes.
"""

import socket
from collections import deque

from zray.protocol import knobs
from zray.protocol.buffers import BufferChain

READ_BYTES = knobs.tunes(64 * 1024)
"""The size of a read. From 128 KiB, malloc() may call the kernel, which turned 4 us into 20."""
READ_LONG_BYTES = knobs.tunes(1024 * 1024)
"""The size of a read after a full one. Reading a large message in small parts costs more copies."""

SEND_BYTES = knobs.tunes(512 * 1024)
"""SO_SNDBUF. The kernel doubles it if net.core.wmem_max allows, which fits a dozen results of 40
kB. Any excess waits for the next poll, and threads that run user code poll rarely."""
GATHERED_MAX = knobs.waits(512, tiny=2)
"""The number of buffers that one system call sends. Further ones go into the next call."""

Piece = tuple[bytes | BufferChain, list[int]]
"""A buffer, and the number of bytes that each send() accepted."""


class SendBuffer:
    """The unsent bytes of one socket. One thread at a time."""

    __slots__ = ("pieces", "socket")

    def __init__(self, sock: socket.SocketType) -> None:
        self.socket = sock
        self.pieces: deque[Piece] = deque()

    def flush(self) -> None:
        """Write all buffered bytes. Raise the errors of socket.send(), such as BlockingIOError."""
        pieces, send = self.pieces, self.socket.send
        while pieces:
            data, written = pieces[0]
            at = sum(written) if written else 0
            if isinstance(data, BufferChain):
                written.extend(
                    map(self.socket.sendmsg, (data.views(at, len(data))[:GATHERED_MAX],))
                )
            elif at < len(data):
                written.extend(map(send, (memoryview(data)[at:] if at else data,)))
            if sum(written) == len(data):
                pieces.popleft()

    @property
    def nbytes(self) -> int:
        return sum(len(data) - sum(written) for data, written in self.pieces)
