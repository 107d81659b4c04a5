"""The TCP port at which a node accepts direct links, and the connections that it dials.

A connection begins with a ticket, which the accepting node has sent to the other over their peer
link. The ticket only selects the process that gets the connection, and is valid once. TLS then
authenticates both ends inside those processes. A node reads nothing else from the port, and never
blocks on it.
"""

import contextlib
import errno
import mmap
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from zray.protocol import knobs
from zray.protocol.limits import LINK_ID_BYTES, LINKS_RESERVE, UNNAMED_CONNECTIONS_MAX
from zray.protocol.rows import TlsIdentity
from zray.store import memfd

from . import addresses
from .fds import has_room_for, is_scarce
from .poller import READABLE, WRITABLE, new_poller
from .resend_log import log_bytes
from .resolver import Resolver
from .retry import is_resource_error, is_transient
from .unix_stream import LISTEN_BACKLOG

SETUP_S = 5.0
"""The time for a connection and its ticket."""
_ACCEPTS_MAX = knobs.waits(16, tiny=1)
"""The connections that a node accepts at its port for direct links in one iteration."""
_ADMITTED = b"\x01"


class LinkSocket:
    """A node's copy of a link's connection, with which it can end the link at any time."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._files: list[int] = []

    def new_log(self) -> mmap.mmap:
        """Create the memory of the resend log. It is freed with its last reference."""
        self._files.append(file := memfd.memory_file("zray-link"))
        os.ftruncate(file, log_bytes())
        return mmap.mmap(file, 0)

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The socket and any log, for the process."""
        return self._socket.fileno(), *self._files

    @property
    def inodes(self) -> list[int]:
        return [os.fstat(each).st_ino for each in self.descriptors]

    def on_passed(self) -> None:
        while self._files:
            os.close(self._files.pop())

    def close(self) -> None:
        """End the connection in every process that has it. What has arrived stays readable."""
        with contextlib.suppress(OSError):  # The peer has reset it.
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self.on_passed()


class _Pending(NamedTuple):
    socket: socket.socket
    on_ready: Callable[[], None]
    on_failed: Callable[[OSError], None]
    until: float


class LinkPort:
    """Call serve() if ``descriptor`` is readable, and tick() a few times a second.

    Args:
        port: the number to bind, or 0 for any free one.
    """

    def __init__(self, host: str, port: int) -> None:
        try:
            self._listener = addresses.listen(host, port)
        except OSError as error:
            text = f"port {port} of {host} cannot be bound: choose another direct_port"
            raise OSError(error.errno, f"{os.strerror(error.errno or 0)}, so {text}") from None
        self._listener.listen(LISTEN_BACKLOG)
        self._listener.setblocking(False)
        self.number: int = self._listener.getsockname()[1]
        self.expected: dict[bytes, Callable[[LinkSocket], None]] = {}
        """The function that gets the connection with each valid ticket."""
        self._resolver = Resolver(bool, prefers_ipv6=":" in host)
        self._dialled: dict[int, _Pending] = {}
        self._accepted: dict[int, _Pending] = {}
        """The connections without a ticket so far, oldest first."""
        self._poller = new_poller()
        self._poller.register(self._listener.fileno(), READABLE)
        self.descriptor = self._poller.fileno()

    @staticmethod
    def has_room() -> bool:
        """Return whether a link leaves enough descriptors for the node's other work."""
        return has_room_for(3, LINKS_RESERVE)

    @staticmethod
    def make_identity(name: str, done: Callable[[TlsIdentity | Exception], None]) -> None:
        """Call back from another thread, because the library takes 50 ms to load."""

        def make() -> None:
            try:
                from .tls import new_identity

                done(new_identity(name))
            except Exception as error:
                done(error)

        try:
            threading.Thread(target=make, name="zray-tls", daemon=True).start()
        except RuntimeError:  # The process has no thread to spare.
            make()

    def serve(self) -> None:
        for descriptor, _events in self._poller.poll(0):
            if descriptor == self._listener.fileno():
                self._accept()
            elif pending := self._dialled.get(descriptor) or self._accepted.get(descriptor):
                self._advance(pending)

    def tick(self) -> None:
        """Close the connections that have taken too long, and resume accepting."""
        self._poller.modify(self._listener.fileno(), READABLE)
        now = time.monotonic()
        for pending in (*self._dialled.values(), *self._accepted.values()):
            if now > pending.until:
                self._fail(pending, TimeoutError(errno.ETIMEDOUT, "no answer"))

    def _advance(self, pending: _Pending) -> None:
        try:
            pending.on_ready()
        except OSError as error:
            if not is_transient(error):
                self._fail(pending, error)

    def _forget(self, sock: socket.socket) -> None:
        if self._dialled.pop(sock.fileno(), None) or self._accepted.pop(sock.fileno(), None):
            self._poller.unregister(sock.fileno())

    def _fail(self, pending: _Pending, error: OSError) -> None:
        self._forget(pending.socket)
        pending.socket.close()
        pending.on_failed(error)

    def _finish(self, sock: socket.socket, done: Callable[[LinkSocket], None]) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._forget(sock)
        done(LinkSocket(sock))

    # -- dialling --------------------------------------------------------------------------------

    def dial(
        self, address: str, ticket: bytes, done: Callable[[LinkSocket | OSError], None]
    ) -> None:
        """Connect to each IP address of "tcp://HOST:PORT" in turn, until one admits the ticket."""
        unknown = OSError(errno.EHOSTUNREACH, "its name is not resolved yet")
        self._dial_next(self._resolver.candidates(address), ticket, done, unknown)

    def _dial_next(
        self,
        endpoints: list[str],
        ticket: bytes,
        done: Callable[[LinkSocket | OSError], None],
        last_error: OSError,
    ) -> None:
        if not endpoints:
            done(last_error)
            return
        on_failed = partial(self._dial_next, endpoints[1:], ticket, done)
        ip = addresses.host_of(endpoints[0])
        try:
            sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
        except OSError as error:
            on_failed(error)
            return
        unsent = [ticket]

        def on_ready() -> None:
            if unsent:
                sock.sendall(ticket)  # It raises the error of a failed connect.
                unsent.clear()
                self._poller.modify(sock.fileno(), READABLE)
            elif sock.recv(len(_ADMITTED)) == _ADMITTED:
                self._finish(sock, done)
            else:
                raise ConnectionRefusedError(errno.ECONNREFUSED, "the connection was not admitted")

        pending = _Pending(sock, on_ready, on_failed, time.monotonic() + SETUP_S)
        try:
            sock.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                sock.connect((ip, int(endpoints[0].rpartition(":")[2])))
            self._poller.register(sock.fileno(), WRITABLE)
        except OSError as error:
            self._fail(pending, error)
        else:
            self._dialled[sock.fileno()] = pending

    # -- accepting -------------------------------------------------------------------------------

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_MAX):
            try:
                sock, _address = self._listener.accept()
            except OSError as error:
                if is_resource_error(error):
                    self._poller.modify(self._listener.fileno(), 0)
                return
            # A connection is welcome only while a ticket is out.
            if not self.expected or is_scarce(sock.fileno(), LINKS_RESERVE):
                sock.close()
                continue
            if len(self._accepted) >= UNNAMED_CONNECTIONS_MAX:
                knobs.reached("UNNAMED_CONNECTIONS_MAX")
                self._fail(next(iter(self._accepted.values())), OSError())
            sock.setblocking(False)
            on_ready = partial(self._read_ticket, sock, bytearray())
            pending = _Pending(sock, on_ready, lambda _error: None, time.monotonic() + SETUP_S)
            try:
                self._poller.register(sock.fileno(), READABLE)
            except OSError as error:
                self._fail(pending, error)
            else:
                self._accepted[sock.fileno()] = pending
        knobs.reached("_ACCEPTS_MAX")

    def _read_ticket(self, sock: socket.socket, ticket: bytearray) -> None:
        ticket += (data := sock.recv(LINK_ID_BYTES - len(ticket)))
        if data and len(ticket) < LINK_ID_BYTES:
            return
        if bytes(ticket) not in self.expected:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "no valid ticket")
        sock.sendall(_ADMITTED)
        self._finish(sock, self.expected.pop(bytes(ticket)))

    def close(self) -> None:
        for pending in (*self._dialled.values(), *self._accepted.values()):
            pending.socket.close()
        self._listener.close()
        self._poller.close()
