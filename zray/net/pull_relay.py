"""Relays the bytes between a PULL socket and its peers, so that the socket misses none of them.

If libzmq has paused a connection at the high-water mark and epoll reports a hang-up, libzmq
discards the bytes that the kernel still holds. That happens when the peer closes a unix socket, and
when both sides have ended a TCP connection. The relay turns a hang-up into a plain end of file,
which libzmq reads after the last message.
"""

import contextlib
import os
import socket
import threading

from zray.protocol import knobs

from .addresses import resolve_ip
from .listeners import check_path_is_free

Address = tuple[str, int]
"""A host and a port, or the path of a unix socket and 0."""
_CHUNK_BYTES = knobs.tunes(64 * 1024)
"""The size of one read."""
_RETRY_S = 0.1
_CONNECT_S = 5.0
_KEEPALIVE_S = 10


class PullRelay:
    """Accepts connections at one address, and joins each to a new connection to another.

    A connection has a thread for each direction, whose blocking write applies the backpressure.

    Args:
        peers_connect: whether the peers are at `address` and libzmq at `target`, or the reverse.

    Raises OSError if `address` cannot be bound.
    """

    def __init__(self, address: Address, target: Address, *, peers_connect: bool) -> None:
        self._host, self._target, self._peers_connect = address[0], target, peers_connect
        self._closed = threading.Event()
        self._peers: set[socket.socket] = set()
        self.has_reached_target = False
        """Whether the last attempt to connect has succeeded."""
        self._listener = _listen(*address)
        self.port = 0 if self._host.startswith("/") else int(self._listener.getsockname()[1])
        self._thread = threading.Thread(target=self._accept, name="zray-relay", daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                accepted, _address = self._listener.accept()
            except OSError:  # The relay is closed, or no descriptor is free.
                self._closed.wait(_RETRY_S)
            else:
                threading.Thread(target=self._relay, args=(accepted,), daemon=True).start()

    def _relay(self, accepted: socket.socket) -> None:
        with accepted:
            try:
                dialled = _connect(*self._target)
            except OSError:
                self.has_reached_target = False
                return  # libzmq connects again.
            self.has_reached_target = True
            with dialled:
                self._peers.add(peer := accepted if self._peers_connect else dialled)
                if not self._closed.is_set():
                    backward = threading.Thread(target=_copy, args=(dialled, accepted), daemon=True)
                    backward.start()
                    _copy(accepted, dialled)
                    backward.join()
                self._peers.discard(peer)

    def close(self) -> None:
        """Stop accepting, and send the peers an end of file. The call is idempotent.

        A peer then stops sending and keeps its queue. What it has sent still reaches libzmq.
        """
        if self._closed.is_set():
            return
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        if self._host.startswith("/"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._host)
        for peer in self._peers.copy():
            with contextlib.suppress(OSError):  # It has closed.
                peer.shutdown(socket.SHUT_WR)


def _listen(host: str, port: int) -> socket.socket:
    if not host.startswith("/"):
        ip = resolve_ip(host)
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        return socket.create_server((ip, port), family=family)
    check_path_is_free(host)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(host)
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(host)
        listener.listen()
    except OSError:
        listener.close()
        raise
    return listener


def _connect(host: str, port: int) -> socket.socket:
    if not host.startswith("/"):
        connection = socket.create_connection((host.strip("[]"), port), _CONNECT_S)
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            connection.setsockopt(socket.IPPROTO_TCP, option, _KEEPALIVE_S)
        return connection
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(host)
    except OSError:
        connection.close()
        raise
    return connection


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):  # One side has closed, which ends this direction.
        while chunk := source.recv(_CHUNK_BYTES):
            target.sendall(chunk)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
