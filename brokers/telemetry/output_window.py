"""Delay-based flow control of a job's printed lines on a peer link, as in LEDBAT.

Lines share the link with results, so only a window of them may be unacknowledged. The window
doubles while acknowledgements come quickly, and halves if they are late. The other lines wait in a
queue, which drops and counts its oldest lines if it stays long, as CoDel does.

Results overtake queued lines. The window therefore does not apply while the link keeps up: the
whole queue leaves at once if the measured bandwidth delivers it within _CATCH_UP_S.

The class is a state machine without I/O. remote_output.py is its I/O layer.
"""

from collections import deque
from typing import NamedTuple

from zray.protocol import knobs
from zray.protocol.limits import OUTPUT_BACKLOG_BYTES_MAX

CHUNK_BYTES = knobs.tunes(16 << 10)
"""The size of one message with printed lines, and of the smallest window."""
_WINDOW_BYTES_MAX = knobs.tunes(2 << 20)
"""The largest window of printed lines."""
_QUEUED_BYTES_MAX = knobs.counts(64 << 20)
"""The printed lines of one job that wait for a link. Older ones are dropped and counted."""
_DELAY_S = 0.2
"""The target for the time that lines add to the round trip of a link."""
_CATCH_UP_S = 1.0
_UNMEASURED_BYTES = knobs.tunes(1 << 20)
"""The printed lines that leave at once on a link that has shown no delay."""
_BURST_S = 5.0
"""A line is dropped after this wait, if the queue exceeds OUTPUT_BACKLOG_BYTES_MAX."""


class Chunk(NamedTuple):
    """A packed OUTPUT message."""

    packed: bytes
    line_count: int
    queued_at: float


class OutputWindow:
    """The lines of one job that the node of its driver has not acknowledged."""

    def __init__(self) -> None:
        self.queue: deque[Chunk] = deque()
        self._queued_bytes = self.in_flight_bytes = 0
        self._window_bytes = 4 * CHUNK_BYTES
        self._acked_bytes = self._acked_s = 0.0
        """Exponentially weighted sums, whose ratio estimates the bandwidth."""
        self.dropped_lines = 0
        """The I/O layer reports this count ahead of the next chunk, and resets it."""
        self._late_bytes: int | None = None
        """During a flush, the size of the lines that were queued after it began."""

    @property
    def is_flushing(self) -> bool:
        """Whether a line from before begin_flush() is still queued."""
        return self._late_bytes is not None and self._queued_bytes > self._late_bytes

    def begin_flush(self) -> None:
        """Mark the lines that an exiting driver waits for. Later ones do not make them expire."""
        self._late_bytes = 0

    def put(self, chunk: Chunk) -> None:
        self.queue.append(chunk)
        self._queued_bytes += len(chunk.packed)
        if self._late_bytes is not None:
            self._late_bytes += len(chunk.packed)
        while self._queued_bytes > _QUEUED_BYTES_MAX:
            knobs.reached("_QUEUED_BYTES_MAX")
            self.dropped_lines += self._pop().line_count

    def take(self, now: float) -> list[bytes]:
        """Return the messages that fit into the window."""
        queue, taken = self.queue, list[bytes]()
        limit_bytes = OUTPUT_BACKLOG_BYTES_MAX + (self._late_bytes or 0)
        while self._queued_bytes > limit_bytes and now > queue[0].queued_at + _BURST_S:
            self.dropped_lines += self._pop().line_count
        keeps_up = self.in_flight_bytes + self._queued_bytes <= self._catch_up_bytes()
        while queue and (keeps_up or self.in_flight_bytes < self._window_bytes):
            taken.append(self._pop().packed)
            self.in_flight_bytes += len(taken[-1])
        return taken

    def _catch_up_bytes(self) -> float:
        # A short sample may show only the burst of a token bucket.
        measured = self._acked_bytes / max(self._acked_s, _DELAY_S / 4) * _CATCH_UP_S
        assumed = _UNMEASURED_BYTES if self._acked_s < _DELAY_S else 0
        return min(max(measured, assumed), OUTPUT_BACKLOG_BYTES_MAX)

    def take_last(self) -> list[bytes]:
        """Return one window of the newest messages, and drop the others. This ends a flush."""
        self._late_bytes = None
        while self._queued_bytes > self._window_bytes and len(self.queue) > 1:
            self.dropped_lines += self._pop().line_count
        self.in_flight_bytes += self._queued_bytes
        return [self._pop().packed for _ in range(len(self.queue))]

    def on_ack(self, nbytes: int, delay_s: float) -> None:
        """Free a part of the window. `delay_s` excludes the round trip of the idle link."""
        self.in_flight_bytes -= nbytes
        self._acked_bytes = self._acked_bytes / 2 + nbytes
        self._acked_s = self._acked_s / 2 + max(0.0, delay_s)
        if delay_s > _DELAY_S:
            self._window_bytes = max(self._window_bytes // 2, CHUNK_BYTES)
        elif 2 * delay_s < _DELAY_S and 2 * nbytes >= self._window_bytes:
            self._window_bytes = min(2 * self._window_bytes, _WINDOW_BYTES_MAX)

    def _pop(self) -> Chunk:
        self._queued_bytes -= len(self.queue[0].packed)
        return self.queue.popleft()
