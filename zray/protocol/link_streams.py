"""The two ends of a resumable stream: a sliding window with go-back-N retransmission.

The sender numbers its messages, and keeps each until the receiver has acknowledged it. The receiver
accepts only the next number. So no message is lost, repeated or reordered, whatever happens to the
connections in between.

A route delivers packets in order until it breaks, so the sender needs no retransmission timer. It
goes back to its oldest unacknowledged message if it changes the route, or if the receiver reports a
gap. Each such step starts a new epoch, which lets the sender ignore further reports of the same
gap. A periodic probe reveals the loss of the last messages.

No message can overtake those in the window, so the window is no larger than the link's rate needs.
The other messages take turns for it (link_queue.py).

The classes are state machines without I/O. link_packets.py defines the packets.
"""

from collections import deque
from collections.abc import Callable, Sequence

from msgspec import Struct

from . import knobs
from .link_packets import ACK, GAP, Lane
from .link_queue import FairQueue, FlowId

WINDOW_BYTES = knobs.waits(8 * 1024 * 1024, tiny=4096)
"""The limit on unacknowledged data, which fills a link of 1 Gbit/s at a round trip of 60 ms. The
last message may exceed it."""
_FIRST_WINDOW_BYTES = 256 * 1024
_LEAST_WINDOW_BYTES = 32 * 1024
_QUEUE_DELAY_S = 0.1
"""The window holds what the link delivers in this time and two round trips."""
_PROBES_MAX = knobs.tunes(32)
"""The number of unanswered probes that a window remembers. It needs all that are in flight."""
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


class Window:
    """Sizes a window by the delay of probes, as FAST TCP does.

    A probe returns after the bytes ahead of it have arrived, which gives the link's rate.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.nbytes = min(_FIRST_WINDOW_BYTES, bytes_max)
        self._unprobed_bytes = 0
        self._base_s = 0.0
        """The round trip without a queue."""
        self._probes: deque[tuple[float, int]] = deque(maxlen=_PROBES_MAX)
        """The time of each unanswered probe, and the bytes that were ahead of it."""

    def on_transmit(self, nbytes: int) -> bool:
        """Return whether a probe is due. The receiver cannot tell when the window needs an ACK."""
        self._unprobed_bytes += nbytes
        return self._unprobed_bytes >= self.nbytes // 2

    def on_probe(self, ahead_bytes: int, now: float) -> None:
        self._unprobed_bytes = 0
        self._probes.append((now, ahead_bytes))

    def on_echo(self, sent_at: float, now: float) -> None:
        while self._probes and self._probes[0][0] <= sent_at:
            probed_at, ahead_bytes = self._probes.popleft()
            if probed_at == sent_at:
                self._resize(ahead_bytes, now - sent_at)
                return

    def _resize(self, ahead_bytes: int, delay_s: float) -> None:
        # If the path gets longer, the window shrinks until it measures the new round trip.
        if ahead_bytes <= 2 * _LEAST_WINDOW_BYTES or delay_s < self._base_s:
            self._base_s = delay_s
        target_s = 2 * self._base_s + _QUEUE_DELAY_S
        # A token bucket lets a burst pass, and a peer may stall, so a step is at most twofold.
        estimate = int(ahead_bytes * target_s / min(max(delay_s, target_s / 2), 2 * target_s))
        if delay_s <= target_s:
            self.nbytes = min(max(self.nbytes, estimate), self.bytes_max)
        elif ahead_bytes >= self.nbytes // 2:  # Otherwise the window has not caused the delay.
            self.nbytes = min(self.nbytes, max(estimate, _LEAST_WINDOW_BYTES))


class SendStream:
    """The sending end of one stream.

    Args:
        backlog_bytes_max: the limit on the messages of one lane that wait for the window.
        split: fragments a message on a channel, in pieces of a size. If it is given, a message that
            exceeds the window is sent in pieces, so that others can pass between them.
    """

    def __init__(
        self,
        backlog_bytes_max: int,
        window_bytes: int | None = None,
        split: Callable[[Message, int, int], list[Message]] | None = None,
    ) -> None:
        self._backlog_bytes_max = backlog_bytes_max
        self.headroom_bytes = 0
        """The amount by which a lane may exceed that limit."""
        self._fragment_bytes = 0
        """The size of the queued fragments, which have a limit of their own."""
        self.window = Window(window_bytes or WINDOW_BYTES)
        self._split = split
        self._channels = bytearray(range(len(Lane), 256))
        """The channels that no message in pieces has. The lower ones belong to the lanes."""
        self.epoch = 0
        self.acked = 0
        """The number of acknowledged messages, and so the number of the first in ``unacked``."""
        self.sent = 0
        """The number of messages that have entered the window."""
        self.unacked: deque[Message] = deque()
        self.unacked_bytes = 0
        self.backlog = FairQueue()

    def admit(self, message: Message) -> bool:
        """Put a message into the window, as number ``sent - 1``. Return False if it must queue."""
        if self.unacked_bytes >= self.window.nbytes or message.nbytes > self.window.nbytes:
            return False
        self._append(message)
        return True

    def _append(self, message: Message) -> None:
        self.unacked.append(message)
        self.unacked_bytes += message.nbytes
        self.sent += 1

    def enqueue(self, message: Message, lane: Lane, sender: bytes = b"") -> bool:
        """Queue a refused message for fill_window(). Return False if its lane is full."""
        if (
            self.backlog.lane_bytes[lane] + message.nbytes
            > self._backlog_bytes_max + self.headroom_bytes + self._fragment_bytes
        ):
            return False
        knobs.reached("WINDOW_BYTES")
        self.backlog.push(sender or lane, message)
        return True

    def enqueue_fragments(self, fragments: list[Message], lane: Lane) -> bool:
        """Queue all fragments of a message for fill_window(), or none if they exceed the limit."""
        nbytes = sum(each.nbytes for each in fragments)
        if self._fragment_bytes + nbytes > FRAGMENTED_BYTES_MAX:
            knobs.reached("FRAGMENTED_BYTES_MAX")
            return False
        for each in fragments:
            self.backlog.push(lane, each)
        self._fragment_bytes += nbytes
        return True

    @property
    def has_backlog(self) -> bool:
        return bool(self.backlog)

    def queued(self, lane: Lane) -> tuple[int, int]:
        """Return the (messages, bytes) of a lane that wait for the window."""
        return self.backlog.lane_len[lane], self.backlog.lane_bytes[lane]

    def on_ack(self, received: int) -> list[tuple[int, Message]]:
        """Slide the window, and return the messages that have entered it, with their numbers."""
        while self.acked < min(received, self.sent):
            self.unacked_bytes -= self.unacked.popleft().nbytes
            self.acked += 1
        return self.fill_window()

    def fill_window(self) -> list[tuple[int, Message]]:
        """Admit the queued messages that fit, and return them with their numbers."""
        admitted: list[tuple[int, Message]] = []
        while self.unacked_bytes < self.window.nbytes and self.backlog:
            flow, message = self.backlog.first()
            self._split_if_long(flow, message)
            self._append(message := self.backlog.pop(flow))
            admitted.append((self.sent - 1, message))
            if not message.header and message.payloads:
                self._fragment_bytes -= message.nbytes
                channel, has_more = message.payloads[0]
                if channel >= len(Lane) and not has_more:
                    self._channels.append(channel)
        return admitted

    def _split_if_long(self, flow: FlowId, message: Message) -> None:
        bytes_max = max(self.window.nbytes, _LEAST_WINDOW_BYTES)
        if message.nbytes > bytes_max and message.header and self._split and self._channels:
            fragments = self._split(message, self._channels.pop(), bytes_max // 4)
            self.backlog.split_first(flow, fragments)
            self._fragment_bytes += sum(each.nbytes for each in fragments)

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
        assert self.unacked_bytes == sum(message.nbytes for message in self.unacked)
        window = self.window
        assert not self.unacked or self.unacked_bytes - self.unacked[-1].nbytes < window.bytes_max
        assert not self.backlog or self.unacked_bytes >= window.nbytes, "a lane is stuck"
        self.backlog.check()
        for nbytes in self.backlog.lane_bytes.values():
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
