"""A process's end of its RPC stream to the node.

The stream is interrupt-safe: whenever an asynchronous exception strikes, requests are sent once and
in order, and replies stay queued until the caller takes them.
"""

from __future__ import annotations

import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import at_once
from zray.protocol.limits import CHANNEL_MESSAGE_BYTES_MAX

from .poller import is_readable
from .retry import patiently
from .send_buffer import READ_BYTES, Outflow

_LENGTH = struct.Struct("<I")
_TOGETHER_MAX = 64
"""The messages joined for one write. Joining copies them, and they may be large."""


class Calls:
    """A blocking RPC stream. One thread may send while another receives."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.answers: deque[bytes] = deque()
        """Complete replies that the caller has not taken yet."""
        self._outflow = Outflow(sock)
        self.unsent = self._outflow.pieces
        """The remainder of an interrupted send. The next send() writes it first."""
        self._received: list[bytes] = []
        """The bytes read since the last complete message."""
        self._wanted = 0
        """The size that ``_received`` must reach before it is parsed again."""

    def send(self, messages: Sequence[bytes], then: Callable[[], object] = bool) -> None:
        """Send packed messages with few system calls, so that the node wakes only once.

        Args:
            on_queued: a C function, called in the same atomic step that queues the messages. It
                should remove them from their source.

        Raises OSError if the node has died.
        """
        parts: list[bytes] = []
        for message in messages:
            parts += (_LENGTH.pack(len(message)), message)
        pieces = [
            (b"".join(parts[start : start + 2 * _TOGETHER_MAX]), list[int]())
            for start in range(0, len(parts), 2 * _TOGETHER_MAX)
        ]
        at_once(partial(self._outflow.pieces.extend, pieces), then)
        patiently(self._outflow.push)

    def receive(self) -> bool:
        """Wait until a reply is available. Return False at the end of the stream.

        Raises OSError on a timeout, or if the node died with unread requests.
        """
        received = self._received
        while not self.answers:
            self._take_apart()
            if self.answers:
                break
            patiently(partial(_read_into, received, self.socket))
            if not received[-1]:
                received.pop()
                return False
        return True

    @property
    def has_come(self) -> bool:
        """Whether the next reply has started to arrive, or the stream has ended."""
        return bool(self.answers or self._received) or is_readable(self.socket.fileno(), 0.0)

    def _take_apart(self) -> None:
        """Move the complete replies from the input to ``replies``, in one atomic step."""
        received = self._received
        if sum(map(len, received)) < self._wanted:
            return  # A large reply is joined only once.
        data = b"".join(received)
        replies: list[bytes] = []
        at = needed = 0
        while len(data) - at >= 4:
            (length,) = _LENGTH.unpack_from(data, at)
            if length > CHANNEL_MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(f"a reply of {length} bytes")
            if len(data) - at - 4 < length:
                needed = 4 + length
                break
            replies.append(data[at + 4 : at + 4 + length])
            at += 4 + length
        rest = partial(received.__setitem__, slice(None), [data[at:]] if at < len(data) else [])
        at_once(
            partial(self.answers.extend, replies), rest, partial(setattr, self, "_wanted", needed)
        )

    def close(self) -> None:
        self.socket.close()


def _read_into(received: list[bytes], sock: socket.socket) -> None:
    received.extend(map(sock.recv, (READ_BYTES,)))
