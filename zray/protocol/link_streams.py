"""The two ends of a resumable stream: a sliding window with go-back-N retransmission.

The sender numbers its messages, and keeps each until the receiver has acknowledged it. The receiver
accepts only the next number. So no message is lost, repeated or reordered, whatever happens to the
connections in between.

A route delivers packets in order until it breaks, so the sender needs no retransmission timer. It
goes back to its oldest unacknowledged message if it changes the route, or if the receiver reports a
gap. Each such step starts a new epoch, which lets the sender ignore further reports of the same
gap. A periodic probe reveals the loss of the last messages.

The classes are state machines without I/O. link_packets.py defines the packets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from msgspec import Struct

from . import knobs
from .link_packets import ACK, GAP, Lane

WINDOW_BYTES = knobs.waits(8 * 1024 * 1024, tiny=4096)
"""The limit on unacknowledged data, which fills a link of 1 Gbit/s at a round trip of 60 ms. The
last message may exceed it."""
OVERHEAD_BYTES = 512
"""Each message is charged this much more than its frames, which also bounds their number."""
ACKS_PER_WINDOW = 8
"""The receiver acknowledges this often in a full window, without waiting for a probe."""
FRAGMENTED_BYTES_MAX = knobs.raises(1 << 30)
"""The size of the fragments of large messages at each end of a link between nodes. Beyond it, the
link ends."""
ROUND_TRIP_WINDOW_S = 1.0
"""A sample of the round trip counts until there is one that is this much newer."""
_SAMPLES_MAX = knobs.rebuilds(32, tiny=1)
"""The number of samples of the round trip. A new one replaces the oldest."""


class Message(Struct, gc=False):
    """A peer message, and the size that it is charged."""

    header: bytes
    payloads: Sequence[bytes | memoryview]
    nbytes: int


class SendStream:
    """The sending end of one stream.

    Args:
        backlog_bytes_max: the limit on the messages of one lane that wait for the window.
    """

    def __init__(self, backlog_bytes_max: int, window_bytes: int | None = None) -> None:
        self._backlog_bytes_max = backlog_bytes_max
        self.headroom_bytes = 0
        """The amount by which a lane may exceed that limit."""
        self._fragment_bytes = 0
        """The size of the queued fragments, which have a limit of their own."""
        self._window_bytes = window_bytes or WINDOW_BYTES
        self.epoch = 0
        self.acked = 0
        """The number of acknowledged messages, and so the number of the first in ``unacked``."""
        self.sent = 0
        """The number of messages that have entered the window."""
        self.unacked: deque[Message] = deque()
        self._unacked_bytes = 0
        self._backlogs: dict[Lane, deque[Message]] = {}
        """The lanes that wait, in the order of their turns."""
        self._backlog_bytes = dict.fromkeys(Lane, 0)

    def admit(self, message: Message) -> bool:
        """Put a message into the window, as number ``sent - 1``. Return False if that is full."""
        if self._unacked_bytes >= self._window_bytes:
            return False
        self.unacked.append(message)
        self._unacked_bytes += message.nbytes
        self.sent += 1
        return True

    def enqueue(self, message: Message, lane: Lane) -> bool:
        """Queue a message that admit() has refused. Return False if its lane is full too."""
        if (
            self._backlog_bytes[lane] + message.nbytes
            > self._backlog_bytes_max + self.headroom_bytes + self._fragment_bytes
        ):
            return False
        knobs.reached("WINDOW_BYTES")
        self._backlogs.setdefault(lane, deque()).append(message)
        self._backlog_bytes[lane] += message.nbytes
        return True

    def enqueue_fragments(self, fragments: list[Message], lane: Lane) -> bool:
        """Queue all fragments of a message for fill_window(), or none if they exceed the limit."""
        nbytes = sum(each.nbytes for each in fragments)
        if self._fragment_bytes + nbytes > FRAGMENTED_BYTES_MAX:
            knobs.reached("FRAGMENTED_BYTES_MAX")
            return False
        self._backlogs.setdefault(lane, deque()).extend(fragments)
        self._backlog_bytes[lane] += nbytes
        self._fragment_bytes += nbytes
        return True

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlogs)

    def queued(self, lane: Lane) -> tuple[int, int]:
        """Return the (messages, bytes) of a lane that wait for the window."""
        return len(self._backlogs.get(lane, ())), self._backlog_bytes[lane]

    def on_ack(self, received: int) -> list[tuple[int, Message]]:
        """Slide the window, and return the messages that have entered it, with their numbers."""
        while self.acked < min(received, self.sent):
            self._unacked_bytes -= self.unacked.popleft().nbytes
            self.acked += 1
        return self.fill_window()

    def fill_window(self) -> list[tuple[int, Message]]:
        """Admit the queued messages that fit, and return them with their numbers."""
        admitted: list[tuple[int, Message]] = []
        while self._backlogs:
            lane, backlog = next(iter(self._backlogs.items()))
            if not self.admit(backlog[0]):
                break
            message = backlog.popleft()
            admitted.append((self.sent - 1, message))
            self._backlog_bytes[lane] -= message.nbytes
            if not message.header and message.payloads:
                self._fragment_bytes -= message.nbytes
            del self._backlogs[lane]
            if backlog:
                self._backlogs[lane] = backlog
        return admitted

    def on_gap(self, epoch: int, received: int) -> list[tuple[int, Message]] | None:
        """Return the messages to transmit, or None if the receiver has forgotten the stream."""
        if epoch != self.epoch:
            return self.on_ack(received)
        if self.acked and not received:
            return None
        self.on_ack(received)
        return self.go_back()

    def go_back(self) -> list[tuple[int, Message]]:
        """Start a new epoch, and return the messages to retransmit, with their numbers."""
        self.epoch += 1
        return list(enumerate(self.unacked, self.acked))

    def check(self) -> None:
        assert self.acked + len(self.unacked) == self.sent
        assert self._unacked_bytes == sum(message.nbytes for message in self.unacked)
        assert (
            not self.unacked or self._unacked_bytes - self.unacked[-1].nbytes < self._window_bytes
        )
        assert not self._backlogs or self._unacked_bytes >= self._window_bytes, "a lane is stuck"
        for lane, nbytes in self._backlog_bytes.items():
            assert nbytes == sum(message.nbytes for message in self._backlogs.get(lane, ()))
            assert nbytes <= self._backlog_bytes_max + self._fragment_bytes


class ReceiveStream:
    """The receiving end of one stream. A reply is ACK or GAP, and carries ``received``."""

    def __init__(self) -> None:
        self.received = 0
        self._ack_bytes = WINDOW_BYTES // ACKS_PER_WINDOW
        # The first message is acknowledged at once, because datagrams wait for that.
        self._unacked_bytes = self._ack_bytes
        self._gap_epoch = -1

    def on_data(self, epoch: int, number: int, nbytes: int) -> tuple[bool, int | None]:
        """Return whether to deliver a message, and the reply, if one is due."""
        if number > self.received:
            is_reported, self._gap_epoch = epoch == self._gap_epoch, epoch
            return False, None if is_reported else GAP
        is_next = number == self.received
        self.received += is_next
        self._unacked_bytes += nbytes
        if self._unacked_bytes < self._ack_bytes:
            return is_next, None
        self._unacked_bytes = 0
        return is_next, ACK

    def on_probe(self, sent: int) -> int:
        """Return the reply to a probe."""
        return GAP if sent > self.received else ACK


class RoundTrip:
    """The windowed minimum of a link's round trip, which excludes most queueing, as in BBR."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._samples: deque[tuple[float, float]] = deque(maxlen=_SAMPLES_MAX)

    def on_echo(self, sent_at: float, now: float) -> None:
        """Record the reply to a probe."""
        if not 0 <= sent_at <= now:
            return
        if len(self._samples) == _SAMPLES_MAX:
            knobs.reached("_SAMPLES_MAX")
        self._samples.append((sent_at, now - sent_at))
        oldest = sent_at - ROUND_TRIP_WINDOW_S
        self.seconds = min(seconds for at, seconds in self._samples if at >= oldest)
