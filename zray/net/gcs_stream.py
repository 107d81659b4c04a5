"""The unix stream between the GCS process and the node that runs it.

GcsEndpoint is the server side. GcsPeer is the node's side, which also carries the frames of all
other nodes. The thread that uses an end also reads and writes it, because a ZeroMQ socket would
pass each message through an I/O thread on both sides and add four wakeups per request. Neither end
blocks. Each offers a poll loop a stable descriptor, and has_message() must be checked before each
wait.

Only the same user on the same host can connect: the directory's mode restricts access, and the
listener checks the peer's credentials.

A message of the Channel is a MessagePack array of frames. The first one names the client.
"""

import contextlib
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from zray.errors import NodeStartError, RemoteProtocolError
from zray.protocol import knobs

from .poller import READABLE, new_poller
from .unix_stream import Channel, Listener

FRAME_BYTES_MAX = knobs.raises(80 << 20)
"""The size of a message between the GCS and its node: a value of 64 MiB plus overhead. A larger one
closes the connection."""

_UNSENT_BYTES_MAX = knobs.waits(64 << 20, tiny=65536)
"""The send buffer limit of a connection. Beyond it, send() returns False."""

_UNSENT_LEN_MAX = knobs.waits(2048, tiny=16)
"""The same limit in messages. Priority messages may use twice as many."""
_SMALL_BYTES = knobs.tunes(64 << 10)
"""A longer message counts as a sign of life while it arrives."""

_RECONNECT_S = 0.02
_DESCRIPTOR_RESERVE = 16
_HELLO = b"zray gcs 1"
_decode = msgspec.msgpack.Decoder(
    Annotated[list[bytes], msgspec.Meta(min_length=1, max_length=4)]
).decode


def check_local(endpoint: str) -> None:
    """Raise NodeStartError if other hosts could reach an endpoint."""
    if not endpoint.startswith("ipc://"):
        raise NodeStartError(
            f"{endpoint!r} is refused: the GCS trusts every peer, so it binds only ipc://"
            " in a private directory. Other nodes reach it through the head's port"
        )


def _is_full(stream: Channel) -> bool:
    if stream.outbound_bytes > _UNSENT_BYTES_MAX:
        knobs.reached("_UNSENT_BYTES_MAX")
    elif len(stream.outbound) >= _UNSENT_LEN_MAX:
        knobs.reached("_UNSENT_LEN_MAX")
    else:
        return False
    return True


def _send(stream: Channel, frames: Sequence[bytes], is_priority: Callable[[bytes], bool]) -> bool:
    """Send or buffer a message. A full buffer still takes some short priority messages."""
    first = bool(stream.outbound) and is_priority(frames[-1])
    if len(stream.outbound) >= 2 * _UNSENT_LEN_MAX if first else _is_full(stream):
        return False
    stream.queue(msgspec.msgpack.encode(frames), first=first)
    return not stream.is_broken


def _receive(stream: Channel) -> tuple[list[list[bytes]], bool]:
    """Return the received messages, and whether the connection is still usable."""
    try:
        messages, is_open = stream.drain()
        return [*map(_decode, messages)], is_open and not stream.is_broken
    except RemoteProtocolError:
        knobs.reached("FRAME_BYTES_MAX")
        return [], False
    except msgspec.DecodeError:
        return [], False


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
        self._streams: dict[int, Channel] = {}
        self._by_client: dict[bytes, Channel] = {}
        self._names: dict[Channel, bytes] = {}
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
        for descriptor, _events in self._poller.poll(0):
            if descriptor == self._listener.fileno():
                self._accept()
            else:
                self._serve(descriptor)
        broken, self._disconnected = self._disconnected, []
        return broken

    def _accept(self) -> None:
        while (stream := self._listener.accept(self._poller)) is not None:
            stream.message_bytes_max = FRAME_BYTES_MAX
            self._streams[stream.fileno()] = stream

    def _serve(self, descriptor: int) -> None:
        stream = self._streams.get(descriptor)
        if stream is None:
            return
        stream.flush()
        messages, is_open = _receive(stream)
        for frames in messages:
            if stream in self._names:
                self._received.append((self._names[stream], frames))
            elif len(frames) == 2 and frames[0] == _HELLO and (name := frames[1]):
                previous = self._by_client.get(name)
                self._names[stream], self._by_client[name] = name, stream
                if previous is not None:
                    self._close(previous)  # The client reconnected before its EOF was read.
            else:
                is_open = False
                break
        if not is_open:
            self._close(stream)

    def _close(self, stream: Channel) -> None:
        name = self._names.pop(stream, b"")
        if self._by_client.get(name) is stream:
            del self._by_client[name]
            self._disconnected.append(name)
        del self._streams[stream.fileno()]
        stream.close()

    def send(self, peer: bytes, *frames: bytes) -> bool:
        """Send a message. Return False if the client has disconnected or its buffer is full."""
        stream = self._by_client.get(peer)
        return stream is not None and _send(stream, frames, self._is_priority)

    def can_send(self, peer: bytes) -> bool:
        """Return False only if the client is connected and its send buffer is full."""
        stream = self._by_client.get(peer)
        return stream is None or not _is_full(stream)

    def close(self, linger_ms: int = 0) -> None:
        """Close the endpoint, waiting up to `linger_ms` for buffered messages to be sent."""
        self._poller.unregister(self._listener.fileno())
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        deadline = time.monotonic() + linger_ms / 1000
        while any(each.outbound for each in self._streams.values()):
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            for descriptor, _events in self._poller.poll(left_s):
                self._serve(descriptor)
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
        self._hello = (_HELLO, client_id)
        self._poller = new_poller()
        self._stream: Channel | None = None
        self._has_received = self._has_flushed = False
        self._received: deque[list[bytes]] = deque()
        self._connect_at = 0.0
        self._connect()

    @property
    def descriptor(self) -> int:
        return self._poller.fileno()

    @property
    def is_mid_message(self) -> bool:
        """Whether a large message has partly arrived."""
        return self._stream is not None and self._stream.inbound_bytes >= _SMALL_BYTES

    def take_activity(self) -> tuple[bool, bool]:
        """Return whether the GCS has sent any bytes, and has read any, since the last call.

        This shows that the GCS is alive while a large message is still in transit.
        """
        activity = self._has_received, self._has_flushed
        self._has_received = self._has_flushed = False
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
        self._stream = Channel(sock, takes_descriptors=False, poller=self._poller)
        self._stream.message_bytes_max = FRAME_BYTES_MAX
        _send(self._stream, self._hello, self._is_priority)

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def send(self, *frames: bytes) -> bool:
        """Send a message. Return False if the GCS is not connected or the buffer is full."""
        if self._stream is None or self._stream.is_broken:
            self._disconnect()
            self._connect()
        return self._stream is not None and _send(self._stream, frames, self._is_priority)

    def receive(self) -> list[bytes] | None:
        if not self._received:
            self._read()
        return self._received.popleft() if self._received else None

    def _read(self) -> None:
        stream = self._stream
        if stream is None:
            return
        unsent_bytes, partial_bytes = stream.outbound_bytes, stream.inbound_bytes
        stream.flush()
        messages, is_open = _receive(stream)
        self._has_flushed |= is_open and stream.outbound_bytes < unsent_bytes
        self._has_received |= bool(messages) or stream.inbound_bytes > partial_bytes
        self._received.extend(messages)
        if not is_open:
            self._disconnect()

    def close(self, linger_ms: int = 0) -> None:
        """Close the stream, waiting up to `linger_ms` for buffered messages to be sent."""
        deadline = time.monotonic() + linger_ms / 1000
        while self._stream is not None and self._stream.outbound:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not self._poller.poll(left_s):
                break
            self._read()
        self._disconnect()
        self._poller.close()
