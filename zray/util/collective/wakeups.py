"""Sockets through which the ranks of one node wake each other and detect a death.

Each pair of ranks has one socket. A byte wakes a sleeping rank, which then checks shared memory.
End of file means that the peer is gone, however it exited.
"""

import select
import socket

from zray.protocol import knobs
from zray.util.collective.process_vm import peer_pid

_READ_BYTES = knobs.tunes(256)
"""The size of a read, which also drains the wakeups that arrived while the rank was awake."""
_SLEEP_S_MAX = knobs.tunes(3600.0)
"""epoll counts milliseconds in 32 bits."""


class Wakeups:
    """One rank's sockets to the other ranks of its node, by rank."""

    def __init__(self, streams: dict[int, socket.socket]) -> None:
        self._streams = streams
        self._poller = select.epoll()
        self._ranks = {stream.fileno(): rank for rank, stream in streams.items()}
        self.disconnected: set[int] = set()
        """The ranks whose socket has closed."""
        for stream in streams.values():
            stream.setblocking(False)
            self._poller.register(stream, select.EPOLLIN)

    def pid_of(self, rank: int) -> int:
        """Return the pid of a rank on this node."""
        return peer_pid(self._streams.get(rank))

    def wake(self, rank: int) -> None:
        try:
            self._streams[rank].send(b"\0")
        except BlockingIOError:
            pass  # The buffer is full of pending wakeups.
        except OSError:
            pass  # The rank is gone, which the next wait for it detects.

    def sleep(self, timeout_s: float) -> None:
        """Sleep until a wakeup arrives, a rank disconnects or the timeout expires."""
        for fd, _events in self._poller.poll(min(timeout_s, _SLEEP_S_MAX)):
            rank = self._ranks[fd]
            try:
                if self._streams[rank].recv(_READ_BYTES):
                    continue
            except BlockingIOError:
                continue
            except OSError:
                pass  # The peer closed with unread wakeups.
            self.disconnected.add(rank)
            self._poller.unregister(fd)

    def close(self) -> None:
        """Shut down all sockets, so that peers notice even if a forked child still holds them."""
        for stream in self._streams.values():
            try:
                stream.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # The peer has already closed it.
            stream.close()
        self._poller.close()
