"""One stream between two processes of a host, and what is on its way in it.

What    Bytes read lie in the edge until they are whole messages, and those are handed over in the
        step that forgets the bytes: an exception from outside, wherever it comes, loses none and
        repeats none. What is to leave lies in its outflow.
Never   says who the peer is: its edges do, by the token it shows.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from functools import partial

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import at_once, called, run_all
from zray.protocol.limits import EDGE_MESSAGE_BYTES_MAX

from .retry import is_for_now
from .send_buffer import READ_BYTES, READ_LONG_BYTES, Outflow
from .zmtp import COMMAND, LENGTH, LONG, MORE, Message

_GREETING_BYTES = 64
_READY_BYTES_MAX = 512
"""Longest frame of a peer that has not shown its token."""
_FRAMES_MAX = 1024
"""Frames of one message."""

Deliver = Callable[["Edge", list[bytes], bytes], Message | None]
"""Given a message's first frames and its last one: returns the message, None where it is none."""


class Inbound:
    """What an edge has read and nobody has been given yet: replaced as a whole, in one step."""

    __slots__ = ("counts", "flags", "frames", "large", "received")

    def __init__(
        self,
        received: list[bytes],
        frames: list[bytes],
        flags: int = 0,
        large: bytearray | None = None,
        begun: int = 0,
    ) -> None:
        self.received = received
        """Pieces as the kernel gave them."""
        self.frames = frames
        """Of a message whose last frame is not here."""
        self.flags = flags
        self.large = large
        """A long frame on its way: read into place, so that it is not copied with each piece."""
        self.counts = [begun]
        """How many of its bytes came each time."""


class Edge:
    """One stream to one peer.

    Args:
        sock: connected, and not blocking.
        peer: whom we wanted, None where it has come to us.
    """

    __slots__ = (
        "brings",
        "descriptor",
        "inbound",
        "is_direct",
        "is_mailbox",
        "outflow",
        "peer",
        "read_bytes",
        "receive",
        "send",
        "socket",
        "trusted",
    )

    def __init__(self, sock: socket.SocketType, peer: bytes | None) -> None:
        self.socket = sock
        self.send = sock.send
        self.receive = sock.recv
        self.read_bytes = READ_BYTES
        self.descriptor = sock.fileno()
        self.peer = peer
        self.trusted = False
        """Its READY has shown that it is who it says, or whom we wanted."""
        self.is_direct = False
        """It is of a process of this node that speaks for itself, and has shown that it is one."""
        self.brings = False
        """It is the node's, for what processes of other nodes say."""
        self.is_mailbox = False
        """The node speaks here for itself, through a ZeroMQ socket."""
        self.inbound = Inbound([], [])
        self.outflow = Outflow(sock)

    def read(self, arrived: deque[Message]) -> bool | None:
        """Read what there is; False at the stream's end.

        None: that was one short frame, or a header and a payload, and lies in ``arrived`` already.
        So it is mostly. Else greeting() or take_apart() has to look at it.
        """
        inbound = self.inbound
        received = inbound.received
        try:
            if inbound.large is not None:
                rest = memoryview(inbound.large)[sum(inbound.counts) :]
                inbound.counts.extend(map(self.socket.recv_into, (rest,)))
                return bool(inbound.counts[-1])
            received.extend(map(self.receive, (self.read_bytes,)))
        except OSError as error:
            return is_for_now(error)
        data = received[-1]
        end = len(data)
        if end >= READ_BYTES or self.read_bytes > READ_BYTES:
            self.read_bytes = READ_LONG_BYTES if end >= READ_BYTES else READ_BYTES
        if end < 3 or not self.is_direct or len(received) > 1 or inbound.frames:
            return end > 0
        flags, at = data[0], data[1] + 2
        if flags == 0 and at == end:
            message: Message = (self.peer or b"", data[2:], [])
        elif flags == MORE and at + 1 < end and data[at] == 0 and data[at + 1] == end - at - 2:
            message = (self.peer or b"", data[2:at], [data[at + 2 :]])
        else:
            return True
        run_all(map(called, (arrived.append, received.pop), (message, 0)))
        return None

    def only_message(self, first: bytes) -> bytes | None:
        """Return the last frame of a message that is all there is; it stays here.

        Args:
            first: the frames before it, as they are on the wire.
        """
        inbound = self.inbound
        received = inbound.received
        if len(received) != 1 or inbound.frames or not received[0].startswith(first):
            return None
        data, at = received[0], len(first)
        left = len(data) - at
        if left > 2 and data[at] == 0 and data[at + 1] == left - 2:
            return data[at + 2 :]
        if left > 9 and data[at] == LONG and LENGTH.unpack_from(data, at + 1)[0] == left - 9:
            return data[at + 9 :]
        return None

    def greeting(self) -> bytes | None:
        """Return the body of the peer's first frame once it is here; it stays here."""
        data = b"".join(self.inbound.received)
        if len(data) < _GREETING_BYTES + 2:
            return None
        if data[0] != 0xFF or data[9] != 0x7F or data[12:16] != b"NULL":
            raise RemoteProtocolError("not a ZMTP 3 NULL greeting")
        flags, length = data[_GREETING_BYTES], data[_GREETING_BYTES + 1]
        start = _GREETING_BYTES + 2
        if flags & LONG:
            if len(data) < _GREETING_BYTES + 9:
                return None
            (length,) = LENGTH.unpack_from(data, _GREETING_BYTES + 1)
            start = _GREETING_BYTES + 9
        if length > _READY_BYTES_MAX:
            raise RemoteProtocolError(f"a first frame of {length} bytes")
        if len(data) < start + length:
            return None
        if not flags & COMMAND:
            raise RemoteProtocolError("a message before READY")
        return data[start : start + length]

    def believe(self, ready: bytes) -> None:
        """The peer has greeted as it should: its messages follow."""
        data = b"".join(self.inbound.received)
        behind = _GREETING_BYTES + (9 if data[_GREETING_BYTES] & LONG else 2) + len(ready)
        rest = Inbound([data[behind:]], [])
        at_once(partial(setattr, self, "inbound", rest), partial(setattr, self, "trusted", True))

    def take_apart(self, arrived: deque[Message], deliver: Deliver) -> None:
        """Append the messages that are complete to ``arrived``, and keep the rest.

        Raises RemoteProtocolError where it is no ZMTP, or too long.
        """
        inbound = self.inbound
        if inbound.large is not None:
            self._take_large(inbound, arrived, deliver)
            return
        received = inbound.received
        found: list[Message] = []
        frames = inbound.frames
        data, at, end = b"", 0, 0
        for data, at in _joined(received):
            end = len(data)
            while end - at >= 2:
                flags, length, start = data[at], data[at + 1], at + 2
                if flags & LONG:
                    if end - at < 9:
                        break
                    (length,) = LENGTH.unpack_from(data, at + 1)
                    start = at + 9
                    if length > EDGE_MESSAGE_BYTES_MAX:
                        raise RemoteProtocolError(f"a frame of {length} bytes on an edge")
                if end - start < length:
                    if length > READ_BYTES:
                        large = bytearray(length)
                        large[: end - start] = data[start:]
                        self._go_on(arrived, found, Inbound([], frames, flags, large, end - start))
                        return
                    break
                at = start + length
                body = data[start:at]
                if flags & MORE:
                    if len(frames) >= _FRAMES_MAX:
                        raise RemoteProtocolError(f"a message of more than {_FRAMES_MAX} frames")
                    if frames is inbound.frames:
                        frames = [*frames]  # Those stay as they are until we are through.
                    frames.append(body)
                elif not flags & COMMAND:
                    message = deliver(self, frames, body)
                    if message is not None:
                        found.append(message)
                    if frames:
                        frames = []
        if at == end and not frames and not inbound.frames:
            at_once(partial(arrived.extend, found), received.clear)
        else:
            self._go_on(arrived, found, Inbound([data[at:]] if at < end else [], frames))

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()

    def _take_large(self, inbound: Inbound, arrived: deque[Message], deliver: Deliver) -> None:
        assert inbound.large is not None
        if sum(inbound.counts) < len(inbound.large):
            return
        body = bytes(inbound.large)
        if inbound.flags & MORE:
            self._go_on(arrived, [], Inbound([], [*inbound.frames, body]))
            return
        message = deliver(self, inbound.frames, body)
        self._go_on(arrived, [] if message is None else [message], Inbound([], []))

    def _go_on(self, arrived: deque[Message], found: list[Message], rest: Inbound) -> None:
        at_once(partial(arrived.extend, found), partial(setattr, self, "inbound", rest))


def _joined(received: list[bytes]) -> list[tuple[bytes, int]]:
    """Return pieces of a stream so that each frame that is here lies in one: (bytes, its start).

    Mostly the second has the rest of one frame and many others. To join all would copy each of a
    hundred results once more.
    """
    if len(received) == 2:
        begun, rest = received
        head = begun if len(begun) >= 9 else begun + rest[:9]
        if len(head) >= 9 and head[0] & LONG:
            behind = 9 + LENGTH.unpack_from(head, 1)[0] - len(begun)
            if 0 < behind < len(rest):
                return [(begun + rest[:behind], 0), (rest, behind)]
    return [(received[0] if len(received) == 1 else b"".join(received), 0)]


class ToRouter(Edge):
    """The stream to the node's ROUTER, which greets and says nothing else."""

    __slots__ = ()

    def __init__(self, sock: socket.SocketType, peer: bytes) -> None:
        super().__init__(sock, peer)
        self.trusted = True

    def take_apart(self, arrived: deque[Message], deliver: Deliver) -> None:
        """Only its end would be news."""
        self.inbound.received.clear()
