"""Relays the bytes of unix socket connections, so that a PULL socket misses none of them.

If libzmq has paused a connection at the high-water mark and the peer closes it, epoll reports a
hang-up, and libzmq discards the bytes that the kernel still holds. TCP reports only an end of file.
The relay turns a hang-up into such an end of file, which libzmq reads after the last message.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading

from .listeners import check_path_is_free

_CHUNK_BYTES = 64 * 1024
_RETRY_S = 0.1


class IpcRelay:
    """Accepts connections at one path, and joins each to a new connection to another path.

    A connection has a thread for each direction, whose blocking write applies the backpressure.

    Raises OSError if `path` cannot be bound.
    """

    def __init__(self, path: str, target: str) -> None:
        self._path, self._target = path, target
        self._closed = threading.Event()
        check_path_is_free(path)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        self._listener = socket.socket(socket.AF_UNIX)
        try:
            self._listener.bind(path)
            self._listener.listen()
        except OSError:
            self._listener.close()
            raise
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
        with accepted, socket.socket(socket.AF_UNIX) as dialled:
            if dialled.connect_ex(self._target) != 0:
                return  # libzmq connects again.
            backward = threading.Thread(target=_copy, args=(dialled, accepted), daemon=True)
            backward.start()
            _copy(accepted, dialled)
            backward.join()

    def close(self) -> None:
        """Stop accepting. A connection ends when libzmq closes its side."""
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):  # One side has closed, which ends this direction.
        while chunk := source.recv(_CHUNK_BYTES):
            target.sendall(chunk)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
