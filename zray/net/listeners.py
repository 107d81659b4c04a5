"""The listening sockets of a TCP port, which allow its key to rotate without a disconnect.

libzmq fixes the key of a listening socket when it binds, and closing the socket closes all its
connections. A new key therefore gets an additional listening socket at the same address
(SO_REUSEPORT), and a BPF program (SO_ATTACH_REUSEPORT_CBPF) directs new connections to it. The
older sockets keep their connections. libzmq receives each socket through ZMQ_USE_FD.
"""

from __future__ import annotations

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
                self._steer_to_newest(listener)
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

        Return False if the system cannot do that; the options then apply after a restart.
        """
        if sys.platform != "linux":
            return False
        # Setting this only now keeps the user's other processes from binding the port before.
        self._first.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEPORT, 1)
        self._attach(socket, self._bind(reuse=True))
        self._count += 1
        return True

    def _steer_to_newest(self, listening: sockets.socket) -> None:
        """Make the kernel direct all new connections to the newest listener."""
        instruction = ctypes.create_string_buffer(
            _BPF_INSTRUCTION.pack(_BPF_RETURN_CONSTANT, 0, 0, self._count)
        )
        program = struct.pack("@HP", 1, ctypes.addressof(instruction))
        listening.setsockopt(sockets.SOL_SOCKET, _ATTACH_REUSEPORT_CBPF, program)

    def close(self) -> None:
        """Release the port. libzmq closes the descriptors that it was given."""
        self._first.close()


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
