"""The unix stream between the GCS process and the node that runs it.

GcsEndpoint is the server side. GcsPeer is the node's side, which also carries the frames of all
other nodes. The thread that uses an end also reads and writes it, because a ZeroMQ socket would
pass each message through an I/O thread on both sides and add four wakeups per request. Neither end
blocks. Each offers a poll loop a stable descriptor, and has_message() must be checked before each
wait.

Only the same user on the same host can connect: the directory's mode restricts access, and the
listener checks the peer's credentials.

On the wire, a message consists of its frame count, the length of each frame (all 32-bit
little-endian) and the frames. The first message on a connection names the client.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence

from zray.errors import NodeStartError, RemoteProtocolError

from .poller import READABLE, WRITABLE, new_poller
from .unix_stream import Listener

FRAME_BYTES_MAX = 80 << 20
"""The size limit of a message: a value of 64 MiB plus overhead."""

_FRAMES_MAX = 4
_UNSENT_BYTES_MAX = 64 << 20
"""The send buffer limit of a connection. Beyond it, send() returns False."""

_UNSENT_LEN_MAX = 2048
_SMALL_BYTES = 64 << 10
_LARGE_BYTES = 1 << 20
_READS_MAX = 32
"""The reads from one connection before the others get their turn."""

_RECONNECT_S = 0.02
_DESCRIPTOR_RESERVE = 16
_HELLO = b"zray gcs 1"
_COUNT = struct.Struct("<I")
_LENGTHS = tuple(struct.Struct(f"<{count}I") for count in range(_FRAMES_MAX + 1))


def check_local(endpoint: str) -> None:
    """Raise NodeStartError if other hosts could reach an endpoint."""
    if not endpoint.startswith("ipc://"):
        raise NodeStartError(
            f"{endpoint!r} is refused: the GCS trusts every peer, so it binds only ipc://"
            " in a private directory. Other nodes reach it through the head's port"
        )


def pack_message(frames: Sequence[bytes]) -> bytes:
    lengths = _LENGTHS[len(frames)].pack(*map(len, frames))
    return b"".join((_COUNT.pack(len(frames)), lengths, *frames))


class Unpacker:
    """An incremental parser of the wire format."""

    def __init__(self) -> None:
        self._inbound = bytearray()
        self._needed_bytes = 0

    @property
    def is_mid_message(self) -> bool:
        """Whether a large message has partly arrived."""
        return self._needed_bytes > _SMALL_BYTES

    @property
    def read_bytes(self) -> int:
        return _LARGE_BYTES if self._needed_bytes > _SMALL_BYTES else _SMALL_BYTES

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Consume received bytes, and return the complete messages.

        Raises RemoteProtocolError if a message is malformed or too large.
        """
        if self._inbound:
            self._inbound += data
            if len(self._inbound) < self._needed_bytes:
                return []
            data = bytes(self._inbound)
            self._inbound.clear()
        messages: list[list[bytes]] = []
        at, end = 0, len(data)
        while end - at >= 4:
            (count,) = _COUNT.unpack_from(data, at)
            if not 0 < count <= _FRAMES_MAX:
                raise RemoteProtocolError(f"a message of {count} frames on the GCS stream")
            begin = at + 4 + 4 * count
            if end < begin:
                break
            lengths = _LENGTHS[count].unpack_from(data, at + 4)
            stop = begin + sum(lengths)
            if stop - begin > FRAME_BYTES_MAX:
                raise RemoteProtocolError(
                    f"a message of {stop - begin} bytes on the GCS stream exceeds the limit"
                    f" of {FRAME_BYTES_MAX}"
                )
            if end < stop:
                self._needed_bytes = stop - at
                self._inbound += data[at:]
                return messages
            frames: list[bytes] = []
            for length in lengths:
                frames.append(data[begin : begin + length])
                begin += length
            messages.append(frames)
            at = stop
        self._needed_bytes = 0
        self._inbound += data[at:]
        return messages


class _Stream:
    """A polled connection and its send buffer.

    If the peer has disconnected, receive() reports it and the other methods raise OSError.
    """

    def __init__(self, sock: socket.socket, poller: select.epoll) -> None:
        self.socket = sock
        self._poller = poller
        poller.register(sock.fileno(), READABLE)
        self.name = b""
        self.unpacker = Unpacker()
        self.unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self.has_received = False
        self.has_flushed = False
        """The peer has read buffered bytes. Like received bytes, this shows that it is alive."""

    @property
    def is_full(self) -> bool:
        return self.unsent_bytes > _UNSENT_BYTES_MAX or len(self.unsent) >= _UNSENT_LEN_MAX

    @property
    def accepts_priority(self) -> bool:
        """Whether short priority messages are still accepted."""
        return len(self.unsent) < 2 * _UNSENT_LEN_MAX

    def send(self, data: bytes, *, first: bool = False) -> None:
        """Send a message, and buffer the rest for flush() if the kernel does not accept it all.

        Args:
            first: whether it overtakes all buffered messages except the one being written.
        """
        if first and len(self.unsent) > 1:
            self.unsent.insert(1, memoryview(data))
            self.unsent_bytes += len(data)
            return
        sent = 0
        if not self.unsent:
            with contextlib.suppress(BlockingIOError, InterruptedError):
                sent = self.socket.send(data)
        if sent < len(data):
            if not self.unsent:
                self._poller.modify(self.socket.fileno(), READABLE | WRITABLE)
            self.unsent.append(memoryview(data)[sent:])
            self.unsent_bytes += len(data) - sent

    def flush(self) -> None:
        """Write as many buffered bytes as the kernel accepts."""
        if not self.unsent:
            return
        while self.unsent:
            try:
                sent = self.socket.send(self.unsent[0])
            except (BlockingIOError, InterruptedError):
                return
            self.unsent_bytes -= sent
            self.has_flushed = True
            if sent < len(self.unsent[0]):
                self.unsent[0] = self.unsent[0][sent:]
            else:
                self.unsent.popleft()
        self._poller.modify(self.socket.fileno(), READABLE)

    def close(self) -> None:
        """Close the connection, and drop the buffered messages."""
        self._poller.unregister(self.socket.fileno())
        self.socket.close()

    def receive(self) -> tuple[list[list[bytes]], bool]:
        """Return the received messages, and whether the connection is still open."""
        messages: list[list[bytes]] = []
        try:
            for _ in range(_READS_MAX):
                size = self.unpacker.read_bytes
                data = self.socket.recv(size)
                if not data:
                    return messages, False
                self.has_received = True
                messages += self.unpacker.feed(data)
                if len(data) < size:
                    break
        except (BlockingIOError, InterruptedError):
            pass
        except (OSError, RemoteProtocolError):
            return messages, False
        return messages, True


class GcsEndpoint:
    """The server side of the GCS stream. It is not thread-safe.

    Args:
        endpoint: ipc://PATH, in a directory that other users cannot enter.
        is_priority: decides from a message's last frame whether it may overtake buffered messages.

    Raises NodeStartError if the endpoint cannot be bound, or other hosts could reach it.
    """

    def __init__(
        self, endpoint: str, *, is_priority: Callable[[bytes], bool] = lambda _frame: False
    ) -> None:
        check_local(endpoint)
        self._is_priority = is_priority
        self.endpoint = endpoint
        self._path = endpoint.removeprefix("ipc://")
        try:
            self._listener = Listener(self._path, descriptor_reserve=_DESCRIPTOR_RESERVE)
        except OSError as error:
            raise NodeStartError(
                f"the GCS can't bind {endpoint!r} ({error.strerror or error}); choose a"
                " shorter directory that exists and is yours"
            ) from error
        self._poller = new_poller()
        self._poller.register(self._listener.fileno(), READABLE)
        self._streams: dict[int, _Stream] = {}
        self._by_client: dict[bytes, _Stream] = {}
        self._received: deque[tuple[bytes, list[bytes]]] = deque()
        self._disconnected: list[bytes] = []

    @property
    def descriptors(self) -> tuple[int, ...]:
        return (self._poller.fileno(),)

    def has_message(self) -> bool:
        """Return whether receive() or poll_disconnects() has something buffered."""
        return bool(self._received or self._disconnected)

    def receive(self) -> tuple[bytes, list[bytes]] | None:
        """Return (client, frames) of the next message that poll_disconnects() read, or None."""
        return self._received.popleft() if self._received else None

    def poll_disconnects(self) -> list[bytes]:
        """Read all connections, and return the clients that disconnected since the last call."""
        for descriptor, events in self._poller.poll(0):
            if descriptor == self._listener.fileno():
                self._accept()
            else:
                self._serve(descriptor, events)
        broken, self._disconnected = self._disconnected, []
        return broken

    def _accept(self) -> None:
        while (sock := self._listener.accept_socket()) is not None:
            self._streams[sock.fileno()] = _Stream(sock, self._poller)

    def _serve(self, descriptor: int, events: int) -> None:
        stream = self._streams.get(descriptor)
        if stream is not None and events & WRITABLE:
            self._flush(stream)
        if stream is not None and events & ~WRITABLE:
            self._read(stream)

    def _read(self, stream: _Stream) -> None:
        messages, is_open = stream.receive()
        for frames in messages:
            if stream.name:
                self._received.append((stream.name, frames))
            elif len(frames) == 2 and frames[0] == _HELLO and frames[1]:
                stream.name = frames[1]
                previous = self._by_client.get(stream.name)
                self._by_client[stream.name] = stream
                if previous is not None:
                    self._close(previous)  # The client reconnected before its EOF was read.
            else:
                is_open = False
                break
        if not is_open:
            self._on_disconnect(stream)

    def _flush(self, stream: _Stream) -> None:
        try:
            stream.flush()
        except OSError:
            self._on_disconnect(stream)

    def _on_disconnect(self, stream: _Stream) -> None:
        if self._by_client.get(stream.name) is stream:
            del self._by_client[stream.name]
            self._disconnected.append(stream.name)
        self._close(stream)

    def _close(self, stream: _Stream) -> None:
        if self._streams.pop(stream.socket.fileno(), None) is not None:
            stream.close()

    def send(self, peer: bytes, *frames: bytes) -> bool:
        """Send a message. Return False if the client has disconnected or its buffer is full."""
        stream = self._by_client.get(peer)
        first = bool(stream and stream.unsent and self._is_priority(frames[-1]))
        if stream is None or (stream.is_full and not (first and stream.accepts_priority)):
            return False
        try:
            stream.send(pack_message(frames), first=first)
        except OSError:
            self._on_disconnect(stream)
            return False
        return True

    def can_send(self, peer: bytes) -> bool:
        """Return False only if the client is connected and its send buffer is full."""
        stream = self._by_client.get(peer)
        return stream is None or not stream.is_full

    def close(self, linger_ms: int = 0) -> None:
        """Close the endpoint, waiting up to `linger_ms` for buffered messages to be sent."""
        self._poller.unregister(self._listener.fileno())
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        deadline = time.monotonic() + linger_ms / 1000
        while any(each.unsent for each in self._streams.values()):
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            for descriptor, events in self._poller.poll(left_s):
                self._serve(descriptor, events)
        for stream in list(self._streams.values()):
            self._close(stream)
        self._poller.close()


class GcsPeer:
    """The client side of the GCS stream. It reconnects automatically and is not thread-safe.

    Args:
        client_id: this process's id, at least one byte long.
        is_priority: as for GcsEndpoint.
    """

    def __init__(
        self,
        endpoint: str,
        client_id: bytes,
        *,
        is_priority: Callable[[bytes], bool] = lambda _frame: False,
    ) -> None:
        check_local(endpoint)
        self._is_priority = is_priority
        self._path = endpoint.removeprefix("ipc://")
        self._hello = pack_message((_HELLO, client_id))
        self._poller = new_poller()
        self._stream: _Stream | None = None
        self._received: deque[list[bytes]] = deque()
        self._connect_at = 0.0
        self._connect()

    @property
    def descriptor(self) -> int:
        return self._poller.fileno()

    @property
    def is_mid_message(self) -> bool:
        """Whether a large message has partly arrived."""
        return self._stream is not None and self._stream.unpacker.is_mid_message

    def take_activity(self) -> tuple[bool, bool]:
        """Return whether the GCS has sent any bytes, and has read any, since the last call.

        This shows that the GCS is alive while a large message is still in transit.
        """
        stream = self._stream
        if stream is None:
            return False, False
        activity = stream.has_received, stream.has_flushed
        stream.has_received = stream.has_flushed = False
        return activity

    def has_message(self) -> bool:
        """Return whether a message is buffered, without reading the socket."""
        return bool(self._received)

    def _connect(self) -> None:
        now = time.monotonic()
        if now < self._connect_at:
            return
        self._connect_at = now + _RECONNECT_S
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            sock.connect(self._path)
        except OSError:
            sock.close()  # The GCS is down or still starting. The next send tries again.
            return
        self._stream = _Stream(sock, self._poller)
        self._send(self._stream, self._hello)

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _send(self, stream: _Stream, data: bytes, *, first: bool = False) -> bool:
        try:
            stream.send(data, first=first)
        except OSError:
            self._disconnect()
            return False
        return True

    def send(self, *frames: bytes) -> bool:
        """Send a message. Return False if the GCS is not connected or the buffer is full."""
        if self._stream is None:
            self._connect()
        stream = self._stream
        first = bool(stream and stream.unsent and self._is_priority(frames[-1]))
        if stream is None or (stream.is_full and not (first and stream.accepts_priority)):
            return False
        return self._send(stream, pack_message(frames), first=first)

    def receive(self) -> list[bytes] | None:
        if not self._received:
            self._read()
        return self._received.popleft() if self._received else None

    def _read(self) -> None:
        stream = self._stream
        if stream is None:
            return
        try:
            stream.flush()
        except OSError:
            self._disconnect()
            return
        messages, is_open = stream.receive()
        self._received.extend(messages)
        if not is_open:
            self._disconnect()

    def close(self, linger_ms: int = 0) -> None:
        """Close the stream, waiting up to `linger_ms` for buffered messages to be sent."""
        deadline = time.monotonic() + linger_ms / 1000
        while self._stream is not None and self._stream.unsent:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not self._poller.poll(left_s):
                break
            self._read()
        self._disconnect()
        self._poller.close()
