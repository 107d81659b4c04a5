"""Delivers messages from the processes of other nodes to the processes of this node.

The node opens a direct channel to each recipient, so that the recipient's waiting thread reads the
messages itself. Sending them through the node's DEALER would add a hop through ZeroMQ's I/O thread.
Sending never blocks: messages are buffered while the socket is full or the node has no free
descriptor.
"""

import errno
import socket
from collections.abc import Callable, Sequence

from zray.protocol import knobs

from . import tokens
from .endpoints import listener_path
from .peer_router import Payload
from .poller import WRITABLE, new_poller
from .retry import is_transient
from .send_buffer import SEND_BYTES
from .unix_stream import Channel, connect
from .zmtp import MORE, frame, prefix, ready

_READ_BYTES = knobs.tunes(4096)
"""The size of one read."""
_NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)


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
        self._streams: dict[bytes, Channel] = {}
        self._by_descriptor: dict[int, bytes] = {}
        self._unconnected: dict[bytes, tuple[str, bytearray]] = {}
        """The endpoint and the messages of each process for which no descriptor was free."""
        self._on_flushed: dict[bytes, list[Callable[[], None]]] = {}
        self._poller = new_poller()
        self.descriptor = self._poller.fileno()

    def send(self, process: bytes, endpoint: str, envelopes: Sequence[Payload]) -> bool:
        """Send a message for each envelope in a single write. Return False if the process is dead.

        Args:
            endpoint: the process's "ipc://" endpoint.
            envelopes: the envelopes as received (zray/protocol/relay.py).
        """
        parts: list[Payload] = []
        for envelope in envelopes:
            parts += (self._first, prefix(0, len(envelope)), envelope)
        stream = self._streams.get(process)
        if stream is not None:
            stream.write_buffers(parts)
            return True
        _endpoint, unsent = self._unconnected.setdefault(process, (endpoint, bytearray()))
        unsent += b"".join(parts)
        return self._connect(process)

    def _connect(self, process: bytes) -> bool:
        """Open a stream if a descriptor is free. Return False if the process is dead."""
        endpoint, unsent = self._unconnected[process]
        try:
            sock = connect(listener_path(endpoint)).socket
        except OSError as error:
            if error.errno not in _NO_DESCRIPTORS:
                self.drop(process)  # Its control channel is about to report its death.
            return process in self._unconnected
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES)
        del self._unconnected[process]
        self._streams[process] = stream = Channel(sock, poller=self._poller)
        self._by_descriptor[sock.fileno()] = process
        stream.write(self._hello + unsent)
        self._flush(process)
        return True

    def retry(self) -> None:
        """Retry the connects that found no free descriptor. Call it several times a second."""
        for process in list(self._unconnected):
            if process in self._unconnected:  # A callback may have sent to it.
                self._connect(process)

    def serve(self) -> None:
        """Flush the writable streams, and drop those of dead processes."""
        for descriptor, events in self._poller.poll(0):
            process = self._by_descriptor.get(descriptor)
            if process is None:
                continue
            if events & ~WRITABLE and not _is_open(self._streams[process]):
                self.drop(process)
            else:
                self._flush(process)

    def _flush(self, process: bytes) -> None:
        stream = self._streams[process]
        if stream.flush() and not stream.is_broken:
            for callback in self._on_flushed.pop(process, ()):
                callback()

    def drop(self, process: bytes) -> None:
        self._unconnected.pop(process, None)
        self._on_flushed.pop(process, None)
        stream = self._streams.pop(process, None)
        if stream is not None:
            del self._by_descriptor[stream.fileno()]
            stream.close()

    def call_when_flushed(self, process: bytes, callback: Callable[[], None]) -> None:
        """Call back once the kernel has accepted everything sent to a process so far.

        That is usually immediately. The callback is dropped if the process dies first.
        """
        if self.backlog_bytes(process):
            self._on_flushed.setdefault(process, []).append(callback)
        else:
            callback()

    def backlog_bytes(self, process: bytes) -> int:
        if process in self._streams:
            return self._streams[process].outbound_bytes
        _endpoint, unsent = self._unconnected.get(process, ("", b""))
        return len(unsent)

    def close(self) -> None:
        for process in list(self._streams):
            self.drop(process)
        self._poller.close()


def _is_open(stream: Channel) -> bool:
    """Discard the process's READY command, and return False at the end of the stream."""
    try:
        return bool(stream.socket.recv(_READ_BYTES))
    except OSError as error:
        return is_transient(error)
