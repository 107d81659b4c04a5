"""Deletes rows in the background: expired answers, and the items of dropped collections.

A *marker* row commits with the change that makes it necessary, and names the rows and their due
time. The hub deletes them in slices, because one large deletion would hold up all keys.
"""

import struct
from collections.abc import Callable, Iterator
from itertools import islice
from math import inf

from zray.host.boot_clock import RESUME_CHECK_S
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb

from ..methods.timer_clock import TimerClock
from ..recovery.commits import Commits
from ..recovery.recorded_clocks import monotonic as _now
from .database import DELETION
from .hub import Hub
from .run_queue import RunQueue
from .shard_store import ShardStore

_TIME = struct.Struct(">d")
"""Positive times sort as these bytes do."""
_SLICE_ROWS = knobs.tunes(1024, tiny=2)
"""The rows that a shard deletes before its keys get to run."""
_MARKERS_PER_SCAN = 64
_DELAY_S = 0.05
"""The rows that come due within this time share a slice and its commit."""


class Deletions:
    """The markers of one incarnation."""

    def __init__(
        self, store: ShardStore, hub: Hub, queue: RunQueue, commits: Commits, clock: TimerClock
    ) -> None:
        self._store, self._hub, self._queue = store, hub, queue
        self._commits, self._clock = commits, clock
        self.delete_item: Callable[[bytes, bytes], None]
        """Takes the prefix of a collection, and the rest of a row's key."""
        self._unmarked: list[bytes] = []
        self._unmarked_due = 0.0
        """The answers since the last checkpoint share one marker, which has the latest time."""
        self._written_rows = 0
        if store.has_rows(DELETION):
            hub.soon(self._sweep)

    def add_row(self, row: bytes, delay_s: float) -> None:
        """Delete one row and its references after a time."""
        self._unmarked_due = self._clock.now() + delay_s
        if not self._unmarked:
            self._wake_at(self._unmarked_due)
        self._unmarked.append(row)

    def before_checkpoint(self) -> None:
        if rows := self._unmarked:
            self._store.add(DELETION + _TIME.pack(self._unmarked_due) + rows[0], packb(rows))
            self._unmarked = []

    def add_collection(self, prefix: bytes) -> None:
        """Delete all rows with a prefix soon."""
        self._store.put(DELETION + _TIME.pack(0.0) + prefix, packb([]))
        self._hub.at(_now() + _DELAY_S, self._sweep)

    def keep_pace(self, written_rows: int) -> None:
        """Let writes pay for deletions (amortization), so that the file cannot grow for ever."""
        self._written_rows += written_rows
        if self._written_rows > _SLICE_ROWS:
            self._delete_due(2 * self._written_rows)  # Each row may have a marker of its own.
            self._written_rows = 0

    def _wake_at(self, due: float) -> None:
        at = min(self._clock.to_monotonic(due) + _DELAY_S, _now() + RESUME_CHECK_S)
        self._hub.at(at, self._sweep)

    def _sweep(self) -> None:
        started_at = _now()
        self._store.before_write()
        self.before_checkpoint()
        if self._delete_due(_SLICE_ROWS):
            self._commits.add()
            self._queue.run_soon()
        first = next(self._store.scan(DELETION), None)
        due = inf if first is None else _TIME.unpack_from(first[0])[0]
        if due <= self._clock.now():
            self._hub.at(2 * _now() - started_at, self._sweep)  # The keys get as much time.
        elif due < inf:
            self._wake_at(due)

    def _markers(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the markers in the order of their times. Rows may change meanwhile."""
        start = b""
        while markers := [*islice(self._store.scan(DELETION, start), _MARKERS_PER_SCAN)]:
            yield from markers
            start = markers[-1][0] + b"\0"

    def _delete_due(self, budget: int) -> bool:
        """Delete about this many rows, and return whether any was due."""
        store, now, left = self._store, _TIME.pack(self._clock.now()), budget
        for marker, value in self._markers():
            if left <= 0 or marker[: _TIME.size] > now:
                break
            rows, prefix = unpackb(value), marker[_TIME.size :]
            for row in rows:
                store.put(row, None)
                store.refs.store(row, {})
            cells = [] if rows else [cell for cell, _data in islice(store.scan(prefix), left)]
            for cell in cells:
                self.delete_item(prefix, cell)
            if len(cells) < left:
                store.put(DELETION + marker, None)
            left -= len(rows) + len(cells) + 1
        return left < budget
