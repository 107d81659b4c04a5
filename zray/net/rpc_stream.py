"""A process's end of its RPC stream to the node.

The stream is interrupt-safe: whenever an asynchronous exception strikes, requests are sent once and
in order, and replies stay queued until the caller takes them.
"""

import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import atomically
from zray.protocol import knobs
from zray.protocol.buffers import Buffer, BufferChain, concatenate
from zray.protocol.limits import CHANNEL_MESSAGE_BYTES_MAX

from .poller import is_readable
from .retry import retry_on_resource_error
from .send_buffer import READ_BYTES, SEND_BYTES, Piece, SendBuffer

_LENGTH = struct.Struct("<I")
_PARTS_MAX = knobs.waits(256, tiny=4)
"""The buffers that are gathered for one write. Further ones go into the next write."""


class RpcStream:
    """A blocking RPC stream. One thread may send while another receives."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES)
        self.replies: deque[bytes] = deque()
        """Complete replies that the caller has not taken yet."""
        self._send_buffer = SendBuffer(sock)
        self.unsent = self._send_buffer.pieces
        """The remainder of an interrupted send. The next send() writes it first."""
        self._received: list[bytes] = []
        """The bytes read since the last complete message."""
        self._needed_bytes = 0
        """The size that ``_received`` must reach before it is parsed again."""

    def send(
        self, messages: Sequence[bytes | BufferChain], on_queued: Callable[[], object] = bool
    ) -> None:
        """Send packed messages with few system calls, so that the node wakes only once.

        Args:
            on_queued: a C function, called in the same atomic step that queues the messages. It
                should remove them from their source.

        Raises OSError if the node has died.
        """
        pieces: list[Piece] = []
        parts: list[Buffer] = []
        for message in messages:
            if isinstance(message, BufferChain):
                parts += (_LENGTH.pack(len(message)), *message.buffers)
            else:
                parts += (_LENGTH.pack(len(message)), message)
            if len(parts) >= _PARTS_MAX:
                knobs.reached("_PARTS_MAX")
                pieces.append((concatenate(parts), []))
                parts = []
        if parts:
            pieces.append((concatenate(parts), []))
        atomically(partial(self.unsent.extend, pieces), on_queued)
        retry_on_resource_error(self._send_buffer.flush)

    def receive(self) -> bool:
        """Wait until a reply is available. Return False at the end of the stream.

        Raises OSError on a timeout, or if the node died with unread requests.
        """
        received = self._received
        while not self.replies:
            self._parse()
            if self.replies:
                break
            retry_on_resource_error(partial(_read_into, received, self.socket))
            if not received[-1]:
                received.pop()
                return False
        return True

    @property
    def has_input(self) -> bool:
        """Whether the next reply has started to arrive, or the stream has ended."""
        return bool(self.replies or self._received) or is_readable(self.socket.fileno(), 0.0)

    def _parse(self) -> None:
        """Move the complete replies from the input to ``replies``, in one atomic step."""
        received = self._received
        if sum(map(len, received)) < self._needed_bytes:
            return  # A large reply is joined only once.
        data = b"".join(received)
        replies: list[bytes] = []
        at = needed = 0
        while len(data) - at >= 4:
            (length,) = _LENGTH.unpack_from(data, at)
            if length > CHANNEL_MESSAGE_BYTES_MAX:
                knobs.reached("CHANNEL_MESSAGE_BYTES_MAX")
                raise RemoteProtocolError(f"a reply of {length} bytes")
            if len(data) - at - 4 < length:
                needed = 4 + length
                break
            replies.append(data[at + 4 : at + 4 + length])
            at += 4 + length
        rest = partial(received.__setitem__, slice(None), [data[at:]] if at < len(data) else [])
        atomically(
            partial(self.replies.extend, replies),
            rest,
            partial(setattr, self, "_needed_bytes", needed),
        )

    def close(self) -> None:
        self.socket.close()


def _read_into(received: list[bytes], sock: socket.socket) -> None:
    received.extend(map(sock.recv, (READ_BYTES,)))
