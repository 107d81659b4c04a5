"""How ranks of one node wake each other, and notice that one is gone.

What    A stream between each two ranks. A byte on it wakes who sleeps; its end says that the other
        process is gone, however it died.
Never   says what to wake up for: that stands in shared memory.
"""

from __future__ import annotations

import select
import socket

from zray.util.collective.process_vm import process_of

_BYTES = 256
"""Read at once: rings that came while nobody slept."""
_SLEEP_S_MAX = 3600.0
"""epoll counts milliseconds in 32 bits."""


class Bells:
    """The streams of one rank.

    Args:
        streams: one to each other rank, by its number.
    """

    def __init__(self, streams: dict[int, socket.socket]) -> None:
        self._streams = streams
        self._poller = select.epoll()
        self._ranks = {stream.fileno(): rank for rank, stream in streams.items()}
        self.gone: set[int] = set()
        """Ranks whose stream has ended."""
        for stream in streams.values():
            stream.setblocking(False)
            self._poller.register(stream, select.EPOLLIN)

    def process_of(self, rank: int) -> int:
        """Return the process of a rank: that at the other end of its stream, or else this one."""
        return process_of(self._streams.get(rank))

    def ring(self, rank: int) -> None:
        """Wake a rank that sleeps."""
        try:
            self._streams[rank].send(b"\0")
        except BlockingIOError:
            pass  # So many rings wait there that it wakes up.
        except OSError:
            pass  # It is gone, which whoever waits for it next reads from its stream.

    def sleep(self, timeout_s: float) -> None:
        """Return at the next ring, when a rank goes, or when the time is over."""
        for fd, _events in self._poller.poll(min(timeout_s, _SLEEP_S_MAX)):
            rank = self._ranks[fd]
            try:
                if self._streams[rank].recv(_BYTES):
                    continue
            except BlockingIOError:
                continue
            except OSError:
                pass  # Reset: it went with rings unread.
            self.gone.add(rank)
            self._poller.unregister(fd)

    def close(self) -> None:
        """End all streams, so that the others notice; children that have them as well or not."""
        for stream in self._streams.values():
            try:
                stream.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # The other side was first.
            stream.close()
        self._poller.close()
