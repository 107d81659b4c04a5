"""A process's stream of calls to its node, and the answers that come back on it.

Calls leave once and in order, and answers stay until taken, wherever an exception interrupts.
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
"""Messages sent at once: they are copied for it, and may be long."""


class Calls:
    """One end of a stream whose socket blocks. One thread sends at a time, one receives."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.answers: deque[bytes] = deque()
        """Read and not taken."""
        self._outflow = Outflow(sock)
        self.unsent = self._outflow.pieces
        """What an exception has kept here; it leaves with the next send()."""
        self._received: list[bytes] = []
        """Bytes read since the last whole message."""
        self._wanted = 0
        """How many of them are worth a look."""

    def send(self, messages: Sequence[bytes], then: Callable[[], object] = bool) -> None:
        """Send messages, with few system calls: the node wakes once.

        Args:
            messages: as they are packed.
            then: a function of C for the step in which the first of them begin to leave, and with
                them all: it forgets them where they came from.

        Raises OSError where the node is gone.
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
        """Wait until there is an answer; False at the stream's end.

        Raises OSError where the node died with words of ours unread, or the time is over.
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
        """Whether the next answer has begun to come, or the stream's end."""
        return bool(self.answers or self._received) or is_readable(self.socket.fileno(), 0.0)

    def _take_apart(self) -> None:
        """Make messages of what was read, in one step with forgetting it."""
        received = self._received
        if sum(map(len, received)) < self._wanted:
            return  # Of a long answer: it is put together once.
        data = b"".join(received)
        found: list[bytes] = []
        at = wanted = 0
        while len(data) - at >= 4:
            (length,) = _LENGTH.unpack_from(data, at)
            if length > CHANNEL_MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(f"an answer of {length} bytes")
            if len(data) - at - 4 < length:
                wanted = 4 + length
                break
            found.append(data[at + 4 : at + 4 + length])
            at += 4 + length
        rest = partial(received.__setitem__, slice(None), [data[at:]] if at < len(data) else [])
        at_once(
            partial(self.answers.extend, found), rest, partial(setattr, self, "_wanted", wanted)
        )

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()


def _read_into(received: list[bytes], sock: socket.socket) -> None:
    received.extend(map(sock.recv, (READ_BYTES,)))
