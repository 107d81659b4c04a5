"""A direct channel: one ZMTP stream between two processes of a node.

The channel is interrupt-safe. It buffers bytes until they form complete messages, then delivers the
messages and discards the bytes in one atomic step, so an asynchronous exception neither loses nor
repeats a message. direct_transport.py authenticates the peer.
"""

import socket
from collections import deque
from collections.abc import Callable
from functools import partial

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import atomically, called, run_all
from zray.protocol import knobs
from zray.protocol.buffers import LONG_BYTES, Buffer
from zray.protocol.limits import DIRECT_MESSAGE_BYTES_MAX

from .retry import is_transient
from .send_buffer import READ_BYTES, READ_LONG_BYTES, SendBuffer
from .zmtp import COMMAND, LENGTH, LONG, MORE, Message

_GREETING_BYTES = 64
_READY_BYTES_MAX = knobs.raises(512)
"""The size of the first frame of a direct channel. A larger one closes the channel."""
_FRAMES_MAX = knobs.raises(1024)
"""The number of frames of one message on a direct channel. More close the channel."""

Step = Callable[[], object]
MessageBuilder = Callable[["DirectChannel", list[bytes], Buffer], Message | None]
"""Builds a message from its leading frames and its last frame, or returns None to drop it."""


class Inbound:
    """The undelivered input of a channel. It is replaced as a whole, in one atomic step."""

    __slots__ = ("counts", "flags", "frames", "large", "received")

    def __init__(
        self,
        received: list[bytes],
        frames: list[bytes],
        flags: int = 0,
        large: bytearray | None = None,
        initial_bytes: int = 0,
    ) -> None:
        self.received = received
        """The results of recv(), unparsed."""
        self.frames = frames
        """The leading frames of an incomplete message."""
        self.flags = flags
        self.large = large
        """An incomplete large frame. It is read in place, which avoids a copy for each read."""
        self.counts = [initial_bytes]
        """The number of bytes that each read has added to ``large``."""


class DirectChannel:
    """A stream to one peer.

    Args:
        sock: a connected non-blocking socket.
        peer: the expected peer, or None for an accepted connection.
    """

    __slots__ = (
        "descriptor",
        "inbound",
        "is_direct",
        "is_node_socket",
        "is_relay",
        "peer",
        "progress_at",
        "read_bytes",
        "receive",
        "send",
        "send_buffer",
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
        """The peer's READY command has authenticated it."""
        self.is_direct = False
        """The peer is an authenticated process of this node."""
        self.is_relay = False
        """The peer is the node, which relays messages from processes of other nodes."""
        self.is_node_socket = False
        """The peer is the node's ZeroMQ socket, which carries the node's own messages."""
        self.inbound = Inbound([], [])
        self.send_buffer = SendBuffer(sock)
        self.progress_at = 0.0
        """The time at which the backlog began, or at which the kernel last took a part of it."""

    def read(self, arrived: deque[Message]) -> bool | None:
        """Read the available bytes, and return False at the end of the stream.

        None means that the fast path has appended a single short message to ``arrived``, which is
        the common case. After True, the caller must call greeting() or parse().
        """
        inbound = self.inbound
        received = inbound.received
        try:
            if inbound.large is not None:
                rest = memoryview(inbound.large)[sum(inbound.counts) :]
                if not rest:
                    return True  # An interrupt came before parse(). An empty read looks like EOF.
                inbound.counts.extend(map(self.socket.recv_into, (rest,)))
                return bool(inbound.counts[-1])
            received.extend(map(self.receive, (self.read_bytes,)))
        except OSError as error:
            return is_transient(error)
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

    def peek_single_message(self, first: bytes) -> Buffer | None:
        """Return the last frame if the input is exactly one message, without consuming it.

        Args:
            first: the expected leading frames, in wire format.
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
            return memoryview(data)[at + 9 :]
        return None

    def greeting(self) -> bytes | None:
        """Return the body of the peer's first frame, if it is complete, without consuming it."""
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
            knobs.reached("_READY_BYTES_MAX")
            raise RemoteProtocolError(f"a first frame of {length} bytes")
        if len(data) < start + length:
            return None
        if not flags & COMMAND:
            raise RemoteProtocolError("a message before READY")
        return data[start : start + length]

    def mark_trusted(self, ready: bytes) -> None:
        """Consume the greeting, and mark the peer as authenticated."""
        data = b"".join(self.inbound.received)
        offset = _GREETING_BYTES + (9 if data[_GREETING_BYTES] & LONG else 2) + len(ready)
        rest = Inbound([data[offset:]], [])
        atomically(partial(setattr, self, "inbound", rest), partial(setattr, self, "trusted", True))

    def parse(self, arrived: deque[Message], deliver: MessageBuilder, commit: Step) -> None:
        """Append the complete messages to ``arrived``, and keep the remaining bytes.

        ``commit`` is a C function that runs atomically with the consumption of the input.

        Raises RemoteProtocolError if the input is not ZMTP or exceeds a limit.
        """
        inbound = self.inbound
        if inbound.large is not None:
            self._parse_large(inbound, arrived, deliver, commit)
            return
        received = inbound.received
        messages: list[Message] = []
        frames = inbound.frames
        data, at, end = b"", 0, 0
        for data, at in _join_reads(received):
            end = len(data)
            while end - at >= 2:
                flags, length, start = data[at], data[at + 1], at + 2
                if flags & LONG:
                    if end - at < 9:
                        break
                    (length,) = LENGTH.unpack_from(data, at + 1)
                    start = at + 9
                    if length > DIRECT_MESSAGE_BYTES_MAX:
                        knobs.reached("DIRECT_MESSAGE_BYTES_MAX")
                        raise RemoteProtocolError(f"a frame of {length} bytes on a direct channel")
                if end - start < length:
                    if length > READ_BYTES:
                        large = bytearray(length)
                        large[: end - start] = data[start:]
                        self._commit(
                            commit,
                            arrived,
                            messages,
                            Inbound([], frames, flags, large, end - start),
                        )
                        return
                    break
                at = start + length
                if flags & MORE:
                    if len(frames) >= _FRAMES_MAX:
                        raise _too_many_frames()
                    if frames is inbound.frames:
                        frames = [*frames]  # The original must stay unchanged until the commit.
                    frames.append(data[start:at])
                elif not flags & COMMAND:
                    body = data[start:at] if length < LONG_BYTES else memoryview(data)[start:at]
                    message = deliver(self, frames, body)
                    if message is not None:
                        messages.append(message)
                    if frames:
                        frames = []
        if at == end and not frames and not inbound.frames:
            atomically(partial(arrived.extend, messages), received.clear, commit)
        else:
            self._commit(
                commit, arrived, messages, Inbound([data[at:]] if at < end else [], frames)
            )

    def close(self) -> None:
        self.socket.close()

    def _parse_large(
        self, inbound: Inbound, arrived: deque[Message], deliver: MessageBuilder, commit: Step
    ) -> None:
        assert inbound.large is not None
        if sum(inbound.counts) < len(inbound.large):
            return
        body = memoryview(inbound.large)
        if inbound.flags & MORE:
            if len(inbound.frames) >= _FRAMES_MAX:
                raise _too_many_frames()
            self._commit(commit, arrived, [], Inbound([], [*inbound.frames, bytes(body)]))
            return
        message = deliver(self, inbound.frames, body)
        self._commit(commit, arrived, [] if message is None else [message], Inbound([], []))

    def _commit(
        self, commit: Step, arrived: deque[Message], messages: list[Message], rest: Inbound
    ) -> None:
        atomically(
            partial(arrived.extend, messages), partial(setattr, self, "inbound", rest), commit
        )


def _too_many_frames() -> RemoteProtocolError:
    knobs.reached("_FRAMES_MAX")
    return RemoteProtocolError(f"a message of more than {_FRAMES_MAX} frames")


def _join_reads(received: list[bytes]) -> list[tuple[bytes, int]]:
    """Join the reads so that no frame spans two buffers. Return (buffer, start offset) pairs.

    The second read usually holds the end of one frame and many complete ones. Joining everything
    would copy all of them once more.
    """
    if len(received) == 2:
        first, rest = received
        head = first if len(first) >= 9 else first + rest[:9]
        if len(head) >= 9 and head[0] & LONG:
            offset = 9 + LENGTH.unpack_from(head, 1)[0] - len(first)
            if 0 < offset < len(rest):
                return [(first + rest[:offset], 0), (rest, offset)]
    return [(received[0] if len(received) == 1 else b"".join(received), 0)]


class RouterChannel(DirectChannel):
    """The stream to the node's ROUTER, which sends nothing but its greeting."""

    __slots__ = ()

    def __init__(self, sock: socket.SocketType, peer: bytes) -> None:
        super().__init__(sock, peer)
        self.trusted = True

    def parse(self, arrived: deque[Message], deliver: MessageBuilder, commit: Step) -> None:
        """Discard the input. Only the end of this stream matters."""
        self.inbound.received.clear()
