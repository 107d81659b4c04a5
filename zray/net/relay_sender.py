"""Delivers messages from the processes of other nodes to the processes of this node.

The node opens a direct channel to each recipient, so that the recipient's waiting thread reads the
messages itself. Sending them through the node's DEALER would add a hop through ZeroMQ's I/O thread.
Sending never blocks: messages are buffered while the socket is full or the node has no free
descriptor.
"""

from __future__ import annotations

import errno
import socket
from collections import deque
from collections.abc import Callable, Sequence

from . import tokens
from .endpoints import listener_path
from .peer_router import Payload
from .poller import READABLE, WRITABLE, new_poller
from .zmtp import MORE, frame, prefix, ready

_READ_BYTES = 4096
_PIECE_BYTES = 128 * 1024
_PIECES_MAX = 32
"""The buffers written to one process before the others get their turn."""
_NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)


class _RelayStream:
    """The stream to one process."""

    __slots__ = ("endpoint", "nbytes", "on_flushed", "outbound", "process", "socket")

    def __init__(self, process: bytes, endpoint: str, sock: socket.socket | None) -> None:
        self.endpoint = endpoint
        self.process = process
        self.socket = sock
        """None until a descriptor is free."""
        self.outbound: deque[bytearray] = deque()
        """The unsent bytes, in several buffers because a busy process may have a large backlog."""
        self.nbytes = 0
        """The total size of ``outbound``."""
        self.on_flushed: list[Callable[[], None]] = []
        """The callbacks to run once ``outbound`` is empty."""

    def buffer(self, data: bytes | memoryview) -> None:
        if not self.outbound or len(self.outbound[-1]) >= _PIECE_BYTES:
            self.outbound.append(bytearray())
        self.outbound[-1] += data
        self.nbytes += len(data)


class RelaySender:
    """The relay streams to the processes of this node.

    Poll ``descriptor`` for reading, and call serve() when it is readable.

    Args:
        node: this node's id.
        secret: the node's secret, from which its token is derived.
        header: the packed header that precedes every envelope.
    """

    def __init__(self, node: bytes, secret: bytes, header: bytes) -> None:
        self._first = frame(MORE, header)
        self._hello = ready(node, tokens.token(secret, node))
        self._streams: dict[bytes, _RelayStream] = {}
        self._by_descriptor: dict[int, _RelayStream] = {}
        self._poller = new_poller()
        self.descriptor = self._poller.fileno()

    def send(self, process: bytes, endpoint: str, envelopes: Sequence[Payload]) -> bool:
        """Send a message for each envelope in a single write. Return False if the process is dead.

        Args:
            endpoint: the process's "ipc://" endpoint.
            envelopes: the envelopes as received (zray/protocol/relay.py).
        """
        stream = self._streams.get(process) or self._open(process, endpoint)
        if stream is None:
            return False
        if len(envelopes) == 1:  # This is the common case.
            (envelope,) = envelopes
            parts: list[Payload] = [self._first, prefix(0, len(envelope)), envelope]
        else:
            parts = []
            for envelope in envelopes:
                parts += (self._first, prefix(0, len(envelope)), envelope)
        self._write(stream, b"".join(parts))
        return True

    def _open(self, process: bytes, endpoint: str) -> _RelayStream | None:
        stream = _RelayStream(process, endpoint, None)
        try:
            self._connect(stream)
        except OSError as error:
            if error.errno not in _NO_DESCRIPTORS:
                return None  # The process has died, and its control channel is about to report it.
        self._streams[process] = stream
        self._write(stream, self._hello)
        return stream

    def _connect(self, stream: _RelayStream) -> None:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.connect(listener_path(stream.endpoint))
        except OSError:
            sock.close()
            raise
        sock.setblocking(False)
        stream.socket = sock
        self._by_descriptor[sock.fileno()] = stream
        self._poller.register(sock.fileno(), READABLE)

    def retry(self) -> None:
        """Retry the connects that found no free descriptor. Call it several times a second."""
        for stream in [each for each in self._streams.values() if each.socket is None]:
            try:
                self._connect(stream)
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    self.drop(stream.process)
                continue
            if stream.socket is not None and stream.outbound:
                self._poller.modify(stream.socket.fileno(), READABLE | WRITABLE)
                self._flush(stream)

    def _write(self, stream: _RelayStream, data: bytes) -> None:
        if stream.outbound or stream.socket is None:
            stream.buffer(data)
            return
        try:
            sent = stream.socket.send(data)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError:
            self.drop(stream.process)
            return
        if sent < len(data):
            stream.buffer(memoryview(data)[sent:])
            self._poller.modify(stream.socket.fileno(), READABLE | WRITABLE)

    def serve(self) -> None:
        """Flush the writable streams, and drop those of dead processes."""
        for descriptor, events in self._poller.poll(0):
            stream = self._by_descriptor.get(descriptor)
            if stream is None:
                continue
            if events & WRITABLE:
                self._flush(stream)
            if events & ~WRITABLE:
                self._read(stream)

    def _flush(self, stream: _RelayStream) -> None:
        assert stream.socket is not None
        outbound = stream.outbound
        for _ in range(_PIECES_MAX):
            try:
                sent = stream.socket.send(outbound[0])
            except (BlockingIOError, InterruptedError):
                return
            except OSError:
                self.drop(stream.process)
                return
            stream.nbytes -= sent
            if sent < len(outbound[0]):
                del outbound[0][:sent]
                return
            outbound.popleft()
            if not outbound:
                self._poller.modify(stream.socket.fileno(), READABLE)
                callbacks, stream.on_flushed = stream.on_flushed, []
                for callback in callbacks:
                    callback()
                return

    def _read(self, stream: _RelayStream) -> None:
        """Discard the process's READY command, or detect the end of the stream."""
        assert stream.socket is not None
        try:
            data = stream.socket.recv(_READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            data = b""
        if not data:
            self.drop(stream.process)

    def drop(self, process: bytes) -> None:
        stream = self._streams.pop(process, None)
        if stream is not None and stream.socket is not None:
            descriptor = stream.socket.fileno()
            del self._by_descriptor[descriptor]
            self._poller.unregister(descriptor)
            stream.socket.close()

    def call_when_flushed(self, process: bytes, callback: Callable[[], None]) -> None:
        """Call back once the kernel has accepted everything sent to a process so far.

        That is usually immediately. The callback is dropped if the process dies first.
        """
        stream = self._streams.get(process)
        if stream is None or not stream.outbound:
            callback()
        else:
            stream.on_flushed.append(callback)

    def backlog_bytes(self, process: bytes) -> int:
        stream = self._streams.get(process)
        return 0 if stream is None else stream.nbytes

    def close(self) -> None:
        for process in list(self._streams):
            self.drop(process)
        self._poller.close()
