"""A node's replica of the subscriptions of all topics, so that publishers need not ask the GCS.

The first read starts the replica, and a long time without reads ends it. gcs/read_leases.py
describes the protocol. Its messages are soft state, so this side repeats them.
"""

from collections.abc import Callable
from typing import NamedTuple

from zray.errors import GcsUnavailableError
from zray.protocol.limits import TOPIC_READ_LEASE_S

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command
from ..gcs.read_leases import TOPIC_ROWS
from .topic_index import TopicIndex
from .watches import RangeUpdate, WatchedRanges

IDLE_S = 600.0
_REPEAT_S = TOPIC_READ_LEASE_S / 4
_USABLE_S = 0.9 * TOPIC_READ_LEASE_S
"""The rest of the lease is a margin for clock drift."""


_Done = Callable[[None, GcsUnavailableError | None], None]


class _PendingBarrier(NamedTuple):
    deadline: float
    done: _Done


class TopicReplica:
    """The replica, its read lease, and the barriers of this node's writers.

    Args:
        ranges: the session's watches.
        send_soft: sends a command without a sequence number.
    """

    def __init__(
        self, ranges: WatchedRanges, send_soft: Callable[[Command], None], now: float
    ) -> None:
        self._ranges, self._send_soft = ranges, send_soft
        self._now = self._repeat_at = now
        self.index = TopicIndex()
        self._read_at: float | None = None
        """The time of the last read, or None if the replica is not running."""
        self._valid_until = 0.0
        self._barriers: dict[int, _PendingBarrier] = {}
        self._barrier_count = 0

    # -- reading ---------------------------------------------------------------------------------

    def begin_read(self, now: float) -> bool:
        """Start the replica if necessary, and return whether it may answer a read now."""
        if self._read_at is None:
            self._ranges.add("kv", TOPIC_ROWS, self._on_update)
        self._read_at = now
        return now < self._valid_until

    def _on_update(self, update: RangeUpdate) -> None:
        if update.reset:
            self.index.clear()
        for change in update.changes:
            self.index.apply(change.key.removeprefix(TOPIC_ROWS), change.value)
        self._request_lease()  # A barrier may be waiting for this acknowledgement.

    # -- the lease -------------------------------------------------------------------------------

    def _revision(self) -> int:
        return self._ranges.positions().get(("kv", TOPIC_ROWS), -1)

    def _request_lease(self) -> None:
        if (revision := self._revision()) >= 0:
            self._send_soft(gcs_commands.ReadLease(self._now, revision))

    def on_granted(self, stamp: float, revision: int) -> None:
        """Count a lease from the sending of its request, unless the replica is behind."""
        if self._revision() >= revision:
            self._valid_until = max(self._valid_until, stamp + _USABLE_S)

    def drop_lease(self) -> None:
        self._valid_until = 0.0

    # -- barriers --------------------------------------------------------------------------------

    def request_barrier(self, deadline: float, done: _Done) -> None:
        """Call `done` once no node can answer a read without the writes committed so far."""
        self._barrier_count += 1
        self._barriers[self._barrier_count] = _PendingBarrier(deadline, done)
        self._send_soft(gcs_commands.ReadBarrier(self._barrier_count))

    def on_barrier_passed(self, number: int) -> None:
        """Complete a barrier and the earlier ones, which it implies."""
        for passed in [each for each in self._barriers if each <= number]:
            self._barriers.pop(passed).done(None, None)

    def tick(self, now: float) -> None:
        self._now = now
        if now < self._repeat_at:
            return
        self._repeat_at = now + _REPEAT_S
        if self._read_at is not None and now - self._read_at > IDLE_S:
            self._read_at = None
            self.index.clear()
            self.drop_lease()
            self._ranges.remove("kv", TOPIC_ROWS)
            self._send_soft(gcs_commands.Unwatch("kv", TOPIC_ROWS))
        self._request_lease()
        for late in [number for number, each in self._barriers.items() if each.deadline <= now]:
            text = (
                "the GCS has stored a change of subscriptions, but has not confirmed in time that"
                " all publishers know it; look at the GCS process and its log, then try again"
            )
            self._barriers.pop(late).done(None, GcsUnavailableError(text))
        if self._barriers:
            self._send_soft(gcs_commands.ReadBarrier(self._barrier_count))
