"""What a node brings to its processes from processes of other nodes: over edges, like theirs.

What    One stream to each process that somebody elsewhere speaks to, in ZMTP like all edges, so
        that the thread that waits there reads it itself: through the mailbox every message
        would pass the node's I/O thread as well. Where there is no descriptor for one, its
        messages wait.
Never   blocks: what the kernel does not take is kept and leaves when it can. Receives.
Spec    RFC 37/ZMTP.
"""

from __future__ import annotations

import errno
import socket
from collections import deque
from collections.abc import Callable, Sequence

from . import tokens
from .endpoints import path_of
from .peer_router import Payload
from .poller import READABLE, WRITABLE, new_poller
from .zmtp import MORE, frame, prefix, ready

_READ_BYTES = 4096
_PIECE_BYTES = 128 * 1024
_PIECES_MAX = 32
"""Written to one process before the others have their turn."""
_NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)


class _Way:
    """The stream to one process."""

    __slots__ = ("behind", "endpoint", "nbytes", "outbound", "process", "socket")

    def __init__(self, process: bytes, endpoint: str, sock: socket.socket | None) -> None:
        self.endpoint = endpoint
        self.process = process
        self.socket = sock
        """None: there was no descriptor for it yet."""
        self.outbound: deque[bytearray] = deque()
        """What the kernel has not taken, in pieces: much may wait for a process that is busy."""
        self.nbytes = 0
        """Of that."""
        self.behind: list[Callable[[], None]] = []
        """Called when the kernel has taken it."""

    def keep(self, data: bytes | memoryview) -> None:
        """Keep what has to wait."""
        if not self.outbound or len(self.outbound[-1]) >= _PIECE_BYTES:
            self.outbound.append(bytearray())
        self.outbound[-1] += data
        self.nbytes += len(data)


class Deliveries:
    """Streams to the processes of this node.

    Poll ``descriptor`` for reading and call serve() when it is.

    Args:
        node: this node's id.
        secret: of the node: who has it is believed.
        header: of each message, as frames.pack() made it.
    """

    def __init__(self, node: bytes, secret: bytes, header: bytes) -> None:
        self._first = frame(MORE, header)
        self._hello = ready(node, tokens.token(secret, node))
        self._ways: dict[bytes, _Way] = {}
        self._by_descriptor: dict[int, _Way] = {}
        self._poller = new_poller()
        self.descriptor = self._poller.fileno()

    def send(self, process: bytes, endpoint: str, envelopes: Sequence[Payload]) -> bool:
        """Send a message for each envelope, all at once; False where the process is gone.

        Args:
            process: of this node.
            endpoint: of its mailbox, "ipc://…".
            envelopes: as they came (zray/protocol/relay.py).
        """
        way = self._ways.get(process) or self._open(process, endpoint)
        if way is None:
            return False
        if len(envelopes) == 1:  # As mostly.
            (envelope,) = envelopes
            parts: list[Payload] = [self._first, prefix(0, len(envelope)), envelope]
        else:
            parts = []
            for envelope in envelopes:
                parts += (self._first, prefix(0, len(envelope)), envelope)
        self._write(way, b"".join(parts))
        return True

    def _open(self, process: bytes, endpoint: str) -> _Way | None:
        way = _Way(process, endpoint, None)
        try:
            self._connect(way)
        except OSError as error:
            if error.errno not in _NO_DESCRIPTORS:
                return None  # It has died; its lifeline is about to tell.
        self._ways[process] = way
        self._write(way, self._hello)
        return way

    def _connect(self, way: _Way) -> None:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.connect(path_of(way.endpoint))
        except OSError:
            sock.close()
            raise
        sock.setblocking(False)
        way.socket = sock
        self._by_descriptor[sock.fileno()] = way
        self._poller.register(sock.fileno(), READABLE)

    def retry(self) -> None:
        """Connect those for whom there was no descriptor; a few times a second."""
        for way in [each for each in self._ways.values() if each.socket is None]:
            try:
                self._connect(way)
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    self.drop(way.process)
                continue
            if way.socket is not None and way.outbound:
                self._poller.modify(way.socket.fileno(), READABLE | WRITABLE)
                self._flush(way)

    def _write(self, way: _Way, data: bytes) -> None:
        if way.outbound or way.socket is None:
            way.keep(data)
            return
        try:
            sent = way.socket.send(data)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError:
            self.drop(way.process)
            return
        if sent < len(data):
            way.keep(memoryview(data)[sent:])
            self._poller.modify(way.socket.fileno(), READABLE | WRITABLE)

    def serve(self) -> None:
        """Send on what has waited; forget the dead."""
        for descriptor, events in self._poller.poll(0):
            way = self._by_descriptor.get(descriptor)
            if way is None:
                continue
            if events & WRITABLE:
                self._flush(way)
            if events & ~WRITABLE:
                self._read(way)

    def _flush(self, way: _Way) -> None:
        assert way.socket is not None
        outbound = way.outbound
        for _ in range(_PIECES_MAX):
            try:
                sent = way.socket.send(outbound[0])
            except (BlockingIOError, InterruptedError):
                return
            except OSError:
                self.drop(way.process)
                return
            way.nbytes -= sent
            if sent < len(outbound[0]):
                del outbound[0][:sent]
                return
            outbound.popleft()
            if not outbound:
                self._poller.modify(way.socket.fileno(), READABLE)
                behind, way.behind = way.behind, []
                for then in behind:
                    then()
                return

    def _read(self, way: _Way) -> None:
        """Its READY, which says nothing we do not know, or its end."""
        assert way.socket is not None
        try:
            data = way.socket.recv(_READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            data = b""
        if not data:
            self.drop(way.process)

    def drop(self, process: bytes) -> None:
        """A process is gone."""
        way = self._ways.pop(process, None)
        if way is not None and way.socket is not None:
            descriptor = way.socket.fileno()
            del self._by_descriptor[descriptor]
            self._poller.unregister(descriptor)
            way.socket.close()

    def call_behind(self, process: bytes, then: Callable[[], None]) -> None:
        """Call back when the kernel has all that was sent to a process: at once, mostly.

        Never where the process dies first.
        """
        way = self._ways.get(process)
        if way is None or not way.outbound:
            then()
        else:
            way.behind.append(then)

    def backlog_bytes(self, process: bytes) -> int:
        """Return how many bytes wait for a process that does not read."""
        way = self._ways.get(process)
        return 0 if way is None else way.nbytes

    def close(self) -> None:
        """Close all."""
        for process in list(self._ways):
            self.drop(process)
        self._poller.close()
