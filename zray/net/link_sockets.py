"""The TLS connections of a process's direct links: the I/O layer of link_table.py."""

import contextlib
import fcntl
import select
import socket
import ssl
import sys
import termios
from collections import deque
from collections.abc import Callable

from zray.errors import RemoteProtocolError
from zray.interrupts.locks import OwnedRLock
from zray.protocol import knobs

from .link_table import Link, LinkTable
from .poller import READABLE, WRITABLE
from .resend_log import log_bytes
from .retry import is_transient
from .send_buffer import SEND_BYTES
from .tls import TlsSession

_READ_BYTES = knobs.tunes(256 * 1024, tiny=100)
"""The size of one read of a direct link."""
_WRITE_BYTES = knobs.tunes(128 * 1024)
"""The size of one write to a direct link. The peer decrypts a part while the next is encrypted."""
_SEND_BUFFER_BYTES = 400 * 1024
"""The least send buffer. Linux grants that by default, but gives a new connection only 85 KiB."""
_PACKET_BYTES = 1024
"""The kernel's overhead for one write."""


class LinkSockets:
    """The connections in one transport's poll set.

    Args:
        lock: the transport's lock. OpenSSL lets only one thread at a time use a connection.
        on_backlog: called if bytes are left over, so a thread must poll soon.
    """

    def __init__(
        self,
        table: LinkTable,
        epoll: select.epoll,
        lock: OwnedRLock,
        on_backlog: Callable[[], None],
    ) -> None:
        self.table = table
        self.epoll = epoll
        self.lock = lock
        self.on_backlog = on_backlog
        self.by_fd: dict[int, TlsWire] = {}
        self.backlogged: set[int] = set()
        """The descriptors with bytes that the kernel has not accepted. The resend log has those
        too, so a process need not wait for them."""
        self.scratch = memoryview(bytearray(_READ_BYTES))

    def open(self, link: Link, sock: socket.SocketType, tls: TlsSession) -> None:
        """Start the handshake on a connected socket. After an OSError, close the link."""
        link.wire = wire = TlsWire(self, link, sock, tls)
        with self.lock:
            # From here on, the reading thread may find the link and close it.
            self.table.by_id[link.id] = link
            self.by_fd[wire.descriptor] = wire
            self.epoll.register(wire.descriptor, READABLE)
            if sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < _SEND_BUFFER_BYTES:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES * 2)
            wire.shake_hands()

    def on_event(self, descriptor: int, event: int) -> None:
        if (wire := self.by_fd.get(descriptor)) is not None:
            if event & WRITABLE:
                with self.lock:
                    wire.flush()
            if event & ~WRITABLE:
                wire.read()

    def resume(self) -> None:
        """Finish the work that an asynchronous exception has interrupted."""
        for link in list(self.table.by_id.values()):
            assert isinstance(link.wire, TlsWire)
            if link.wire.is_reading:
                self.table.close(link)
                link.wire.is_reading = False
            self.table.deliver_early(link)
        self.table.sort_relayed()

    def close(self) -> None:
        for wire in list(self.by_fd.values()):
            wire.close()
        self.table.by_peer.clear()
        self.table.by_id.clear()
        self.table.closed.clear()


class TlsWire:
    """The connection of one link."""

    def __init__(
        self, sockets: LinkSockets, link: Link, sock: socket.SocketType, tls: TlsSession
    ) -> None:
        self._sockets = sockets
        self._link: Link | None = link
        """None after close(), which frees the log without a garbage collection."""
        self._socket = sock
        self.descriptor = sock.fileno()
        self._lock = sockets.lock
        self._tls = tls
        self._unsent: deque[bytes | memoryview] = deque()
        self._can_write = True
        self._room_bytes = 0
        """A lower bound on the free space in the socket's send buffer."""
        self._is_in_message = False
        """An exception has cut a message short, and the peer would take any bytes for its rest."""
        self.is_reading = False
        """If this is still set after a poll, an exception may have lost some of the bytes."""

    def shake_hands(self) -> None:
        """Continue the handshake. The caller holds the lock."""
        self._send(self._tls.shake_hands())
        if self._tls.is_secured and self._link is not None:
            self._sockets.table.on_secured(self._link)

    def reserve(self, nbytes: int) -> bool:
        nbytes += _PACKET_BYTES
        if nbytes > self._room_bytes:
            with self._lock:
                if not self._can_write or self._unsent:
                    return False
                size = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
                queued = fcntl.ioctl(self.descriptor, termios.TIOCOUTQ, bytes(4))
            self._room_bytes = size * 7 // 8 - int.from_bytes(queued, sys.byteorder) * 9 // 8
            if nbytes > self._room_bytes:
                return False
        self._room_bytes -= nbytes
        return True

    def write(self, data: bytes) -> None:
        # If an exception loses or repeats some ciphertext, the peer's check of a record fails.
        with self._lock:
            if self._is_in_message:
                if self._can_write:
                    self._stop_writing()
            elif len(data) <= _WRITE_BYTES:
                self._encrypt(data)
            else:
                self._is_in_message = True
                view = memoryview(data)
                for at in range(0, len(data), _WRITE_BYTES):
                    self._encrypt(view[at : at + _WRITE_BYTES])
                self._is_in_message = False

    def _encrypt(self, data: bytes | memoryview) -> None:
        if self._can_write:
            try:
                ciphertext = self._tls.encrypt(data)
            except ssl.SSLError:
                self._stop_writing()
            else:
                self._send(ciphertext)

    def _send(self, ciphertext: bytes) -> None:
        self._unsent.append(ciphertext)
        if self.descriptor not in self._sockets.backlogged and not self._send_buffered():
            self._sockets.epoll.modify(self.descriptor, READABLE | WRITABLE)
            self._sockets.backlogged.add(self.descriptor)
            self._sockets.on_backlog()

    def _send_buffered(self) -> bool:
        """Return False if the socket is full."""
        unsent = self._unsent
        try:
            while unsent:
                sent = self._socket.send(unsent[0], socket.MSG_NOSIGNAL)
                if sent < len(unsent[0]):
                    unsent[0] = memoryview(unsent[0])[sent:]
                    return False
                unsent.popleft()
        except OSError as error:
            if error.errno is None:
                raise  # It comes from a signal handler.
            if is_transient(error):
                return False
            self._stop_writing()
        return True

    def flush(self) -> None:
        """Write the buffered bytes. The caller holds the lock."""
        if self._can_write and self._send_buffered() and self._can_write:
            self._sockets.backlogged.discard(self.descriptor)
            self._sockets.epoll.modify(self.descriptor, READABLE)

    def _stop_writing(self) -> None:
        """Have a thread read what has arrived. The end of that input closes the link."""
        self._can_write = False
        self._unsent.clear()
        with contextlib.suppress(OSError):  # The peer has reset the connection.
            self._socket.shutdown(socket.SHUT_RDWR)
        self._sockets.backlogged.add(self.descriptor)
        self._sockets.on_backlog()

    def read(self) -> int:
        """Read once, and return the number of bytes."""
        link = self._link
        if link is None:
            return 0
        self.is_reading = True
        try:
            with self._lock:
                count = self._socket.recv_into(self._sockets.scratch)
                chunks = self._decrypt(count)
            if chunks:
                self._sockets.table.on_data(link, chunks)
        except (OSError, RemoteProtocolError) as error:
            if isinstance(error, OSError) and error.errno is None:
                raise  # It comes from a signal handler.
            count = 0
            if not isinstance(error, BlockingIOError):
                self._sockets.table.close(link)
        self.is_reading = False
        return count

    def _decrypt(self, count: int) -> list[bytes]:
        if not count:
            raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the peer has closed the link")
        tls = self._tls
        tls.incoming.write(self._sockets.scratch[:count])
        if not tls.is_secured:
            self.shake_hands()
        return tls.decrypt() if tls.is_secured else []

    def drain(self) -> None:
        left_bytes = 2 * log_bytes()  # More than a peer can have unacknowledged.
        while left_bytes > 0 and (count := self.read()):
            left_bytes -= count

    def close(self) -> None:
        with self._lock:
            self._can_write = False
            if self._sockets.by_fd.get(self.descriptor) is self:
                with contextlib.suppress(FileNotFoundError):  # An attempt has failed before.
                    self._sockets.epoll.unregister(self.descriptor)
                self._sockets.backlogged.discard(self.descriptor)
                del self._sockets.by_fd[self.descriptor]
            self._link = None
            self._unsent.clear()
            self._socket.close()
