"""The listening sockets of a TCP port, which allow its key to rotate without a disconnect.

libzmq fixes the key of a listening socket when it binds, and closing the socket closes all its
connections. A new key therefore gets an additional listening socket at the same address
(SO_REUSEPORT), and a BPF program (SO_ATTACH_REUSEPORT_CBPF) directs new connections to it. The
older sockets keep their connections. libzmq receives each socket through ZMQ_USE_FD.

In the same way, an Overlay directs a port's new connections to a socket of another context.
"""

import ctypes
import errno
import os
import socket as sockets
import stat
import struct
import sys

import zmq

from .addresses import endpoint, resolve_ip
from .unix_stream import LISTEN_BACKLOG

_ATTACH_REUSEPORT_CBPF = 51
_BPF_RETURN_CONSTANT = 0x06
_BPF_INSTRUCTION = struct.Struct("=HBBI")


class Listeners:
    """The listening sockets of one port. Port 0 selects a free one.

    Raises OSError if the address is not local or is in use.
    """

    def __init__(self, host: str, port: int) -> None:
        bare = resolve_ip(host)
        self.is_ipv6 = ":" in bare
        self._family = sockets.AF_INET6 if self.is_ipv6 else sockets.AF_INET
        self._address: tuple[str | int, ...] = (bare, port)
        try:
            self._first = self._bind()
        except OSError as error:
            text = f"cannot bind {endpoint(host, port)}: {error.strerror}"
            raise OSError(error.errno, text) from None
        self._address = self._first.getsockname()
        self.port = int(self._address[1])
        self._count = 1
        self._overlay: Overlay | None = None
        self._endpoint = endpoint(str(self._address[0]), self.port)

    def _bind(self, *, reuse: bool = False) -> sockets.socket:
        listener = sockets.socket(self._family, sockets.SOCK_STREAM)
        try:
            listener.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
            if reuse:
                listener.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEPORT, 1)
            if self.is_ipv6:
                listener.setsockopt(sockets.IPPROTO_IPV6, sockets.IPV6_V6ONLY, 0)
            listener.bind(self._address)
            listener.listen(LISTEN_BACKLOG)
            if reuse:
                self._steer(listener, self._count)
            listener.setblocking(False)
        except BaseException:
            listener.close()
            raise
        return listener

    def attach(self, socket: zmq.Socket[bytes]) -> None:
        """Let a libzmq socket accept this port's connections."""
        self._attach(socket, self._first.dup())

    def _attach(self, socket: zmq.Socket[bytes], listening: sockets.socket) -> None:
        if self.is_ipv6:
            socket.setsockopt(zmq.IPV6, 1)
        descriptor = listening.detach()  # libzmq closes it.
        socket.setsockopt(zmq.USE_FD, descriptor)
        try:
            socket.bind(self._endpoint)
        finally:
            socket.setsockopt(zmq.USE_FD, -1)

    def renew(self, socket: zmq.Socket[bytes]) -> bool:
        """Apply the socket's current options to new connections.

        Return False if the system cannot do that, or while an Overlay has the new connections.
        """
        if sys.platform != "linux" or self._overlay is not None:
            return False
        self._add(socket)
        return True

    def _add(self, socket: zmq.Socket[bytes]) -> None:
        # Setting this only now keeps the user's other processes from binding the port before.
        self._first.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEPORT, 1)
        self._attach(socket, self._bind(reuse=True))
        self._count += 1

    def _steer(self, listening: sockets.socket, index: int) -> None:
        """Make the kernel direct all new connections to one listener. The oldest has index 0."""
        instruction = ctypes.create_string_buffer(
            _BPF_INSTRUCTION.pack(_BPF_RETURN_CONSTANT, 0, 0, index)
        )
        program = struct.pack("@HP", 1, ctypes.addressof(instruction))
        listening.setsockopt(sockets.SOL_SOCKET, _ATTACH_REUSEPORT_CBPF, program)

    def close(self) -> None:
        """Release the port. libzmq closes the descriptors that it was given."""
        self._first.close()


class Overlay:
    """Takes over the new connections of a port, for a while. A port has at most one at a time.

    The kernel fills the index of a closed listener with the newest one. The port adds no listener
    of its own under an overlay, so its indices stay the same.
    """

    def __init__(self, below: Listeners) -> None:
        assert below._overlay is None
        self.port, self.is_ipv6 = below.port, below.is_ipv6
        self._below = below
        self._count_below = below._count
        below._overlay = self

    def attach(self, socket: zmq.Socket[bytes]) -> None:
        self._below._add(socket)

    def renew(self, socket: zmq.Socket[bytes]) -> bool:
        self._below._add(socket)
        return True

    def close(self) -> None:
        """Give new connections back. End the overlay's context before the port is used again."""
        below = self._below
        if below._count > self._count_below:
            below._steer(below._first, self._count_below - 1)
        below._count, below._overlay = self._count_below, None


class Borrowed:
    """The listening socket of a port that outlives the libzmq socket which serves it."""

    def __init__(self, owner: Listeners) -> None:
        self.port, self.is_ipv6 = owner.port, owner.is_ipv6
        self.attach, self.renew = owner.attach, owner.renew

    def close(self) -> None:
        """Do nothing, because the owner keeps the port."""


def check_path_is_free(path: str) -> None:
    """Raise OSError unless a unix socket's path is absent or is a stale socket file.

    libzmq deletes whatever has the path before it binds, which would leave a running server
    unreachable.
    """
    try:
        is_socket = stat.S_ISSOCK(os.stat(path).st_mode)
    except FileNotFoundError:
        return
    if not is_socket:
        raise OSError(errno.EEXIST, f"{path} exists and is not a socket: choose another path")
    with sockets.socket(sockets.AF_UNIX) as probe:
        probe.setblocking(False)  # A listener with a full backlog would block the probe.
        status = probe.connect_ex(path)
    if status not in (errno.ECONNREFUSED, errno.ENOENT):
        is_in_use = status in (0, errno.EAGAIN, errno.EPROTOTYPE)
        reason = "is in use: stop its server" if is_in_use else "may be in use: remove it"
        raise OSError(
            errno.EADDRINUSE if is_in_use else status, f"{path} {reason}, or choose another path"
        )


class PathListener:
    """A unix socket that replaces a TCP port for local programs. A stale file is overwritten.

    Raises OSError if the path is in use.
    """

    port = 0
    is_ipv6 = False

    def __init__(self, path: str) -> None:
        check_path_is_free(path)
        self._path = path

    def attach(self, socket: zmq.Socket[bytes]) -> None:
        """Bind a libzmq socket to the path. libzmq removes the file when the socket closes."""
        socket.bind(f"ipc://{self._path}")

    def renew(self, _socket: zmq.Socket[bytes]) -> bool:
        """Return False, because a unix socket has no key to rotate."""
        return False

    def close(self) -> None:
        """Do nothing, because libzmq owns the socket."""
