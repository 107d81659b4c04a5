"""Takes the direct links that the node passes to this process (zray/net/link_table.py)."""

import contextlib
import mmap
import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from zray.net.fds import is_scarce
from zray.net.link_table import Link
from zray.net.resend_log import LogWriter
from zray.protocol import messages
from zray.protocol.limits import LINKS_RESERVE

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.sender import Sender
    from zray.net.tls import TlsSession


class Endpoint(NamedTuple):
    """One end of a link before its TLS handshake. The socket is non-blocking."""

    link: bytes
    socket: socket.SocketType
    tls: TlsSession


class DirectLinks:
    """Handles the node's messages about links."""

    def __init__(self, connection: Connection, sender: Sender) -> None:
        self._connection = connection
        self._sender = sender
        self._table = sender.links
        self.expected: dict[bytes, Callable[[Endpoint | None], None]] = {}
        """The function that gets the connection with each label, or None if there will be none. It
        must not block. Its owner later closes the socket, and sends CLOSE_LINK."""
        connection.control_handlers[messages.LinkOpened] = self._on_opened
        connection.control_handlers[messages.LinkClosed] = self._on_closed

    def _on_opened(self, message: messages.LinkOpened) -> None:
        expecting = self.expected.pop(message.label, None)
        endpoint = log = None
        # Any failure leaves the pair on the relay. The lack of descriptors is the likely one.
        with contextlib.suppress(OSError, ImportError, MemoryError, ValueError):
            endpoint, log = self._adopt(message)
        if endpoint is not None and not message.label and log is not None:
            self._open(Link(message.link, message.peer, log), endpoint)
            return
        if endpoint is None or expecting is None:
            if endpoint is not None:
                endpoint.socket.close()
            self._sender.notify(messages.CloseLink(message.link, has_ended=True))
        if expecting is not None:
            expecting(endpoint)

    def _adopt(self, message: messages.LinkOpened) -> tuple[Endpoint, LogWriter | None]:
        # The kernel drops the descriptors that do not fit, so their position proves nothing.
        received = self._connection.control.descriptors
        own: list[int] = []
        try:
            for inode in message.inodes:
                if received and os.fstat(received[0]).st_ino == inode:
                    own.append(received.popleft())
            if len(own) < len(message.inodes) or is_scarce(max(own), LINKS_RESERVE):
                raise OSError("the program needs its descriptors")
            from zray.net.tls import TlsSession, new_context

            is_server = message.is_server
            context = new_context(message.identity, message.certificate, is_server=is_server)
            tls = TlsSession(context, message.certificate)
            log = None if message.label else LogWriter(mmap.mmap(own[1], 0))
            sock = socket.SocketType(fileno=own[0])
            del own[0]
            sock.setblocking(False)
            return Endpoint(message.link, sock, tls), log
        finally:
            for descriptor in own:
                os.close(descriptor)

    def _open(self, link: Link, endpoint: Endpoint) -> None:
        sockets = self._connection.transport.link_sockets(self._table)
        try:
            sockets.open(link, endpoint.socket, endpoint.tls)
        except OSError:
            self._table.close(link)

    def _on_closed(self, message: messages.LinkClosed) -> None:
        if (link := self._table.by_id.get(message.link)) is not None:
            self._table.close(link)
        elif (expecting := self.expected.pop(message.label, None)) is not None:
            expecting(None)
