"""Sends a bridge's messages through a PUB or PUSH socket, bounds their memory and counts losses.

libzmq's high-water mark counts messages, so large messages are also tracked by size. libzmq tells
neither which peer holds them nor what it drops for a peer. The kernel does tell which connection is
not writable, and only such a connection has a queue in libzmq. The counts are upper bounds.
"""

import math
import select
import time
from collections import deque
from collections.abc import Callable, Sequence

import zmq

from zray.protocol import knobs

from .curve_router import Socket
from .tcp_connections import Connection, unsent_bytes
from .topic_sockets import (
    PUB_MESSAGES_MAX,
    PUSH_MESSAGES_MAX,
    STEP_MESSAGES_MAX,
    BoundSocket,
    ConnectedSocket,
)

Frames = Sequence[bytes | memoryview]
OnLoss = Callable[[int, str], None]
"""Takes the number of lost messages and the reason."""

_LARGE_BYTES_MIN = knobs.tunes(16 * 1024)
"""Messages of at least this size are tracked until libzmq has sent them."""
_PUB_BYTES_MAX = knobs.counts(256 * 1024 * 1024)
"""The unsent bytes of a PUB socket. Beyond it, the slowest SUB socket is disconnected, and its
losses are counted."""
_PUSH_BYTES_MAX = knobs.waits(64 * 1024 * 1024, tiny=65536)
"""The unsent bytes of a PUSH socket. The bridge then applies backpressure."""
_ABSENCE_S = knobs.rebuilds(300.0)
"""How long a disconnected SUB socket counts as missing messages, unless one connects."""
_CAUGHT_UP_S = 0.05
"""A slow reader's connection is writable after each read, until libzmq has filled it again."""
_RELEASE_S = 1.0
"""The time that libzmq gets to free the messages of a disconnected SUB socket."""
_BATCH_BYTES = 8192
"""libzmq moves this much from a peer's queue into a buffer before it writes."""
_PUB_LINGER_S, _PUSH_LINGER_S = 1.0, 5.0


class _Unsent:
    """Sends messages, and tracks the size of the large ones that libzmq still holds."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self._large: deque[tuple[zmq.MessageTracker, int]] = deque()
        self._nbytes = 0

    def send(self, frames: Frames, nbytes: int) -> bool:
        """Send a message, or return False at the high-water mark."""
        socket, (*leading, last) = self._socket, frames
        # A copy, because the frame may be a view of memory that its owner reuses.
        is_large = nbytes >= _LARGE_BYTES_MIN
        tracked = zmq.Frame(bytes(last), track=True, copy=False) if is_large else None
        try:
            for frame in leading:
                socket.send(frame, zmq.SNDMORE | zmq.DONTWAIT)
            socket.send(last if tracked is None else tracked, zmq.DONTWAIT)
        except zmq.Again:
            return False
        if tracked is not None and tracked.tracker is not None:
            self._large.append((tracked.tracker, nbytes))
            self._nbytes += nbytes
        return True

    def exceeds(self, bytes_max: int) -> bool:
        while self._large and self._large[0][0].done:
            self._nbytes -= self._large.popleft()[1]
        if self._nbytes > bytes_max:  # The peers get different messages, at different speeds.
            self._large = deque(each for each in self._large if not each[0].done)
            self._nbytes = sum(nbytes for _tracker, nbytes in self._large)
        return self._nbytes > bytes_max


class _Reader:
    """The progress of one SUB socket."""

    def __init__(self, sent: int) -> None:
        self.caught_up = sent
        """The number of messages that had been sent when it last had no queue."""
        self.is_skipped = False
        """libzmq drops its messages until it has caught up."""
        self.kernel_bytes = 0
        self.writable_since: float | None = None
        self.blocked_share = 0.0
        """The share of the bytes that were published while it was not writable, as an
        exponentially weighted moving average."""
        self.stalled_bytes = 0
        """The bytes that were published since it last read anything."""

    def observe(self, kernel_bytes: int | None, nbytes: int, sent: int, now: float) -> None:
        """Take a sample: the length of the kernel's queue, or None if the queue has room."""
        decay = math.exp(-4 * nbytes / _PUB_BYTES_MAX)
        self.blocked_share *= decay
        if kernel_bytes is None:
            self.stalled_bytes = 0
            if self.writable_since is None:
                self.writable_since = now
            elif now - self.writable_since >= _CAUGHT_UP_S:
                self.caught_up = sent
                self.is_skipped = False
                self.blocked_share = 0.0
        else:
            self.writable_since = None
            self.blocked_share += 1 - decay
            has_read = kernel_bytes != self.kernel_bytes
            self.stalled_bytes = 0 if has_read else self.stalled_bytes + nbytes
        self.kernel_bytes = kernel_bytes or 0

    @property
    def is_blocked(self) -> bool:
        return self.writable_since is None


class PubSender:
    """Publishes to SUB sockets. One that is too far behind loses messages, and no other does.

    The caller stops at `is_full`, which means that libzmq is late to send or free messages.
    """

    def __init__(self, bound: BoundSocket, on_loss: OnLoss) -> None:
        self._bound, self._on_loss = bound, on_loss
        self._unsent = _Unsent(bound.socket)
        self._readers: dict[Connection, _Reader | None] = {}
        """None stands for a connection that is being disconnected."""
        self._sent = 0
        self._sent_at_sample = 0
        self._skipped = 0
        self._absent_until: deque[float] = deque()
        """For each SUB socket that was disconnected, the time until which its losses count."""
        self._released_by = 0.0
        """Until then, the unsent bytes may belong to a SUB socket that was disconnected."""
        self.is_full = False
        bound.socket.setsockopt(zmq.XPUB_NODROP, 1)

    def send(self, frames: Frames) -> None:
        nbytes, socket = sum(map(len, frames)), self._bound.socket
        if nbytes >= _LARGE_BYTES_MIN:
            self._sample(nbytes)
            self._limit_bytes()
        if not self._unsent.send(frames, nbytes):
            knobs.reached("PUB_MESSAGES_MAX")
            # libzmq now skips the full subscriber, without notice, until it has caught up.
            self._mark_skipped()
            socket.setsockopt(zmq.XPUB_NODROP, 0)
            self._unsent.send(frames, nbytes)
            socket.setsockopt(zmq.XPUB_NODROP, 1)
        self._sent += 1
        if self._skipped:
            behind = PUB_MESSAGES_MAX
            self._on_loss(self._skipped, f"a SUB socket is {behind} messages behind")
        if self._absent_until:
            self._on_loss(len(self._absent_until), _TOO_FAR_BEHIND)

    def flush(self) -> None:
        """Notice the SUB sockets that have come or gone, and the messages that libzmq has freed."""
        has_subscriptions = bool(self._bound.receive(STEP_MESSAGES_MAX))
        if has_subscriptions or self.is_full or len(self._readers) != len(self._bound.connections):
            self._sample(0)
        if self.is_full:
            self._limit_bytes()

    def tick(self) -> None:
        self._sample(0)
        while self._absent_until and self._absent_until[0] < time.monotonic():
            knobs.reached("_ABSENCE_S")
            self._absent_until.popleft()

    def _live(self) -> dict[Connection, _Reader]:
        return {each: reader for each, reader in self._readers.items() if reader is not None}

    def _sample(self, nbytes: int) -> None:
        known, poll = self._readers, select.poll()
        self._readers = {}
        for connection in self._bound.connections.values():
            if connection not in known and self._absent_until:
                self._absent_until.popleft()
            self._readers[connection] = known.get(connection, _Reader(self._sent))
            poll.register(connection.descriptor, select.POLLOUT)
        writable, now = dict(poll.poll(0)), time.monotonic()
        for connection, reader in self._live().items():
            descriptor = connection.descriptor
            queued = None if descriptor in writable else unsent_bytes(descriptor) or None
            # libzmq's thread may not have seen the messages since the previous sample.
            reader.observe(queued, nbytes, self._sent_at_sample, now)
        self._sent_at_sample = self._sent
        self._skipped = sum(reader.is_skipped for reader in self._live().values())

    def _mark_skipped(self) -> None:
        self._sample(0)
        readers = self._live().values()
        oldest = min((reader.caught_up for reader in readers), default=0)
        for reader in readers:
            is_behind = self._sent - reader.caught_up >= PUB_MESSAGES_MAX // 2
            reader.is_skipped = reader.is_skipped or is_behind or reader.caught_up == oldest
        self._skipped = max(1, sum(reader.is_skipped for reader in readers))

    def _culprits(self) -> list[Connection]:
        """Return the connections that evidently hold the unsent bytes."""
        live = self._live()
        stalled = [each for each in live if live[each].stalled_bytes >= _PUB_BYTES_MAX // 2]
        if stalled or not live or time.monotonic() < self._released_by:
            return stalled
        slowest = max(live, key=lambda each: (live[each].blocked_share, live[each].is_blocked))
        return [slowest] if live[slowest].is_blocked else []

    def _limit_bytes(self) -> None:
        self.is_full = self._unsent.exceeds(_PUB_BYTES_MAX * 3 // 2)
        if not self._unsent.exceeds(_PUB_BYTES_MAX):
            self._released_by = 0.0
            return
        live = self._live()
        for connection in self._culprits():
            knobs.reached("_PUB_BYTES_MAX")
            self._released_by = time.monotonic() + _RELEASE_S
            self._bound.disconnect(connection)
            self._readers[connection] = None
            self._absent_until.append(time.monotonic() + _ABSENCE_S)
            in_kernel = live[connection].kernel_bytes // _LARGE_BYTES_MIN
            self._on_loss(self._queued_for(live[connection]) + in_kernel, _TOO_FAR_BEHIND)
        self._skipped = sum(reader.is_skipped for reader in self._live().values())

    def _queued_for(self, reader: _Reader) -> int:
        return min(self._sent - reader.caught_up, PUB_MESSAGES_MAX + _BATCH_BYTES // 2)

    def close(self) -> None:
        self._sample(0)
        queued = sum(self._queued_for(each) for each in self._live().values())
        if not self._bound.close(_PUB_LINGER_S) and queued:
            self._on_loss(queued, "the gateway has stopped before a SUB socket had read them")


_TOO_FAR_BEHIND = "a SUB socket was disconnected, because it had left too many bytes unread"


class PushSender:
    """Pushes to PULL sockets, and queues what they do not take. The caller stops at `is_full`."""

    def __init__(self, socket: BoundSocket | ConnectedSocket, on_loss: OnLoss) -> None:
        self._socket, self._on_loss = socket, on_loss
        self._unsent = _Unsent(socket.socket)
        self._queue: deque[list[bytes]] = deque()
        self.sent = 0
        self._message_bytes_min = _BATCH_BYTES

    @property
    def is_full(self) -> bool:
        return bool(self._queue)

    def send(self, frames: Frames) -> None:
        if self._queue or not self._try_send(frames):
            self._queue.append([bytes(frame) for frame in frames])

    def _try_send(self, frames: Frames) -> bool:
        nbytes = sum(map(len, frames))
        if self._unsent.exceeds(_PUSH_BYTES_MAX):
            knobs.reached("_PUSH_BYTES_MAX")
            return False
        if not self._unsent.send(frames, nbytes):
            knobs.reached("PUSH_MESSAGES_MAX")
            return False
        self.sent += 1
        self._message_bytes_min = min(self._message_bytes_min, nbytes + 2 * len(frames))
        return True

    def flush(self) -> None:
        self._socket.receive(0)
        while self._queue and self._try_send(self._queue[0]):
            self._queue.popleft()

    def tick(self) -> None:
        """Do nothing, because flush() runs at least as often."""

    def close(self) -> None:
        """Send the queue for as long as a peer takes it, within a limit, and count the rest."""
        deadline = time.monotonic() + _PUSH_LINGER_S
        self.flush()
        while self._queue and time.monotonic() < deadline:
            select.select(self._socket.descriptors, (), (), 0.01)
            self.flush()
        lost, peers = len(self._queue), max(1, len(self._socket))
        if not self._socket.close(max(deadline - time.monotonic(), _PUB_LINGER_S)):
            for_each = PUSH_MESSAGES_MAX + _BATCH_BYTES // self._message_bytes_min + 1
            lost += min(self.sent, peers * for_each)
        if lost:
            self._on_loss(lost, "the gateway has stopped before a PULL socket had taken them")
