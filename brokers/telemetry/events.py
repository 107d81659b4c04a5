"""A bounded ring of one node's scheduling events, stored on disk.

An event is [kind, time, *values], and a table gives the names of each kind's values. record() and
record_batch() only queue, and flush() writes to disk. Beyond the limit the oldest batches are
dropped and counted. Batches from workers are stored as they arrive, and only queries parse them.
This module reads no clock: times are arguments, in seconds.
"""

import math
import struct
import threading
import zlib
from collections.abc import Iterator, Mapping
from itertools import accumulate
from pathlib import Path
from typing import Any, cast

import msgpack
from msgspec import Struct

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.events import EVENT_FIELDS, fields_by_name
from zray.protocol.limits import EVENTS_MAX

from ..storage.lmdb_env import Durability, LmdbEnvironment, StoreError, translate_error

# The header of a stored batch: the crc32 of the rest, the time of the flush, the number of events.
_HEAD = struct.Struct(">IdI")
_NUMBER = struct.Struct(">Q")

_RUN_LEN_MAX = knobs.waits(512, tiny=2)
"""The maximum number of events per batch, all of which a query must parse to see one."""

_PENDING_LEN_MAX = knobs.counts(100_000)
"""The events that wait for the disk. Beyond it the oldest are dropped and counted."""
_READ_BYTES = knobs.waits(64 * 1024, tiny=1)
"""A read from disk ends with the batch that exceeds this size."""

Scalar = bytes | str | int | float | bool | None


class SchedulingEvent(Struct, frozen=True):
    """One event. `number` counts all events of this node since its ring was created."""

    number: int
    kind: str
    at_s: float
    fields: dict[str, Any]


class EventStatistics(Struct, frozen=True):
    """The counters of a ring, in events unless the name says otherwise.

    `dropped` counts the events that newer ones displaced: from the disk since the ring was created,
    and from the queue since it was opened.
    """

    recorded: int
    kept: int
    dropped: int
    malformed_batches: int
    pending: int
    flushes: int


def packed_len(packed: bytes) -> int:
    """Return the number of events in a packed batch, from its header.

    Raises:
        GcsError: the batch does not start as a msgpack array.
    """
    first = packed[0] if packed else 0
    if first & 0xF0 == 0x90:
        return first & 0x0F
    if first == 0xDC and len(packed) >= 3:
        return int.from_bytes(packed[1:3], "big")
    if first == 0xDD and len(packed) >= 5:
        return int.from_bytes(packed[1:5], "big")
    raise GcsError("a batch of events must be one msgpack array of [kind, time, *values]")


class EventRing:
    """The newest events of one node, on disk.

    Args:
        path: the ring's directory, which is created if necessary. Only one process may open it.
        len_max: the limit on the number of events on disk.
        pending_len_max: the limit on the number of queued events. Beyond it the oldest are dropped
            and counted.
        fields: the names of each kind's values.
        durability: see LmdbEnvironment.

    Raises:
        GcsUnavailableError: another process holds the directory, or it can't be written.
        GcsError: the files are damaged.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        len_max: int = EVENTS_MAX,
        pending_len_max: int = _PENDING_LEN_MAX,
        fields: Mapping[str, tuple[str, ...]] = EVENT_FIELDS,
        durability: Durability = "process",
    ) -> None:
        if len_max < 1 or pending_len_max < 1:
            raise GcsError("a ring of events needs room for one event on disk and one queued")
        self._directory = LmdbEnvironment(Path(path), durability=durability)
        self._len_max = len_max
        self._pending_len_max = pending_len_max
        self._fields = fields
        self._pending: list[_Pending] = []
        self._pending_len = 0
        self._shed = 0
        self._malformed: set[int] = set()
        self._flushes = 0
        self._queue_lock = threading.Lock()
        self._disk_lock = threading.Lock()
        self._first, self._next = self._bounds()

    def _bounds(self) -> tuple[int, int]:
        """Return the number of the oldest event on disk and that of the next one."""
        try:
            with self._directory.environment().begin() as txn:
                cursor = txn.cursor()
                if not cursor.last():
                    return 0, 0
                end = _number(cursor.key()) + _event_len(cursor.value())
                cursor.first()
                return _number(cursor.key()), end
        except StoreError as error:
            raise translate_error(error, self._directory.path) from error

    # ---------------------------------------------------------------------------------- recording

    def record(self, kind: str, at_s: float, *values: Scalar) -> None:
        """Queue one event.

        Args:
            kind: a key of the table of fields.
            at_s: the event's time, in seconds on the clock that flush() and select() use.
            values: one value for each name of the kind.

        Raises:
            GcsError: the kind is unknown, or the number of values does not match it.
        """
        names = self._fields.get(kind)
        if names is None or len(names) != len(values):
            raise GcsError(f"an event {kind!r} with {len(values)} values is refused: see {names}")
        with self._queue_lock:
            self._pending.append((kind, at_s, values))
            self._pending_len += 1
            if self._pending_len > self._pending_len_max:
                self._shed_oldest()

    def record_batch(self, packed: bytes) -> None:
        """Queue a packed batch: one msgpack array of [kind, time, *values].

        Only the header is read, so the cost does not depend on the number of events.

        Raises:
            GcsError: the batch is not a msgpack array.
        """
        batch_len = packed_len(packed)
        if not batch_len:
            return
        with self._queue_lock:
            self._pending.append(packed)
            self._pending_len += batch_len
            if self._pending_len > self._pending_len_max:
                self._shed_oldest()

    def _shed_oldest(self) -> None:
        """Drop the oldest quarter of a queue that has overflowed, for example on a full disk."""
        knobs.reached("_PENDING_LEN_MAX")
        cut, rest = 0, self._pending_len
        while cut < len(self._pending) and rest > self._pending_len_max * 3 // 4:
            rest -= _pending_event_len(self._pending[cut])
            cut += 1
        self._shed += self._pending_len - rest
        self._pending_len = rest
        del self._pending[:cut]

    def flush(self, now: float) -> None:
        """Write the queued events, and drop the oldest ones beyond the limit.

        Args:
            now: the current time, which must not precede any queued event.

        Raises:
            GcsUnavailableError: the disk is full or broken. The events stay queued.
        """
        if not self._pending:
            return
        with self._disk_lock:
            with self._queue_lock:
                pending, self._pending = self._pending, []
                pending_len, self._pending_len = self._pending_len, 0
            try:
                self._first, self._next = self._write(list(_batches(pending)), now)
            except BaseException:
                with self._queue_lock:
                    self._pending = pending + self._pending
                    self._pending_len += pending_len
                raise
            self._flushes += 1

    def _write(self, batches: list[bytes], now: float) -> tuple[int, int]:
        """Commit batches, and return the new bounds of the event numbers on disk."""
        first, end = self._first, self._next
        try:
            with self._directory.environment().begin(write=True) as txn:
                for packed in batches:
                    header = _HEAD.pack(0, now, packed_len(packed))[4:]
                    checksum = zlib.crc32(packed, zlib.crc32(header)).to_bytes(4, "big")
                    value = b"".join((checksum, header, packed))
                    txn.put(_NUMBER.pack(end), value, append=True)
                    end += packed_len(packed)
                cursor = txn.cursor()
                while end - first > self._len_max and cursor.first():
                    knobs.reached("EVENTS_MAX")
                    first = _number(cursor.key()) + _event_len(cursor.value())
                    cursor.delete()
        except StoreError as error:
            raise translate_error(error, self._directory.path) from error
        return first, end

    # ------------------------------------------------------------------------------------ queries

    def select(
        self, *, kind: str | None = None, since: float | None = None, limit: int = 1000
    ) -> list[SchedulingEvent]:
        """Return the newest matching events, including unflushed ones, the oldest first.

        Args:
            kind: selects only this kind.
            since: selects only events at or after this time, in seconds.
            limit: the maximum number of events.
        """
        selected: list[SchedulingEvent] = []
        for first, flushed_at, packed in self.packed():
            if since is not None and flushed_at < since:
                break
            matching = [
                event
                for event in self.parse_batch(first, packed)
                if kind in (None, event.kind) and (since is None or event.at_s >= since)
            ]
            selected += reversed(matching)
            if len(selected) >= limit:
                break
        return selected[:limit][::-1]

    def packed(self) -> Iterator[tuple[int, float, bytes]]:
        """Yield (first event number, time of the flush, packed events), the newest batch first.

        No transaction stays open between items, so the caller may pause for any time. It then
        misses the events that the ring drops meanwhile.
        """
        with self._disk_lock, self._queue_lock:
            # This holds the lock of flush(), so each event is either queued or on disk.
            pending, end = list(_batches(self._pending)), self._next
        numbers = accumulate(map(packed_len, pending), initial=end)
        for number, packed in reversed(list(zip(numbers, pending, strict=False))):
            yield number, math.inf, packed
        while end > 0:
            batches = self._on_disk_before(end)
            for number, value in batches:
                checksum, flushed_at, _ = _HEAD.unpack_from(value)
                intact = checksum == zlib.crc32(memoryview(value)[4:])
                yield number, flushed_at, value[_HEAD.size :] if intact else b""
            end = batches[-1][0] if batches else 0

    def _on_disk_before(self, end: int) -> list[tuple[int, bytes]]:
        """Return some batches that start before event number `end`, the newest first."""
        batches: list[tuple[int, bytes]] = []
        nbytes = 0
        try:
            with self._directory.environment().begin() as txn:
                cursor = txn.cursor()
                if cursor.set_range(_NUMBER.pack(end)):
                    cursor.prev()
                else:
                    cursor.last()
                for key, value in cursor.iterprev():
                    if _number(key) >= end:  # There is no earlier batch.
                        break
                    batches.append((_number(key), value))
                    nbytes += len(value)
                    if nbytes > _READ_BYTES:
                        knobs.reached("_READ_BYTES")
                        break
        except StoreError as error:
            raise translate_error(error, self._directory.path) from error
        return batches

    def parse_batch(self, first: int, packed: bytes) -> list[SchedulingEvent]:
        """Parse a batch from packed() into its events, the oldest first."""
        return self._events(first, self._unpack(first, packed))

    def batches_since(
        self, cursor: int | None, limit: int
    ) -> tuple[int, int, list[tuple[int, bytes]]]:
        """Return the batches since a cursor without parsing them, which is cheap for any amount.

        The result is the next cursor, the number of omitted events, and (first event number, packed
        events) for each batch, the oldest first. The first batch may start before the cursor.

        Args:
            cursor: the number of the first new event, or None for all events.
            limit: the approximate number of events to return. The newest are preferred.
        """
        end = self.next_number
        oldest, batches = end, list[tuple[int, bytes]]()
        for number, _flushed_at, packed in self.packed():
            if end - oldest >= limit or (cursor is not None and oldest <= cursor):
                break
            oldest = number
            if packed:
                batches.append((number, packed))
        omitted = 0 if cursor is None else max(0, oldest - cursor)
        return end, omitted, batches[::-1]

    @property
    def next_number(self) -> int:
        """The number that the next event will get."""
        return self._next + self._pending_len

    def _unpack(self, number: int, packed: bytes) -> list[Any]:
        """Parse a batch. A malformed one yields no events and is counted once."""
        try:
            records = msgpack.unpackb(packed, strict_map_key=False)
        except ValueError, msgpack.UnpackException:
            records = None
        if isinstance(records, list) and all(map(_is_event, records)):
            return records
        # One sender's bad batch must not make the events of others unreadable.
        self._malformed.add(number)
        return []

    def _events(self, first: int, records: list[Any]) -> list[SchedulingEvent]:
        events: list[SchedulingEvent] = []
        for number, (kind, at_s, *values) in enumerate(records, start=first):
            fields = fields_by_name(self._fields.get(kind, ()), values)
            events.append(SchedulingEvent(number, kind, at_s, fields))
        return events

    # -- maintenance -----------------------------------------------------------------------------

    def statistics(self) -> EventStatistics:
        with self._disk_lock, self._queue_lock:
            return EventStatistics(
                recorded=self._next + self._shed + self._pending_len,
                kept=self._next - self._first,
                dropped=self._first + self._shed,
                malformed_batches=len(self._malformed),
                pending=self._pending_len,
                flushes=self._flushes,
            )

    def checkpoint(self) -> None:
        """Block until the flushed events are on disk, so that they survive a power loss."""
        self._directory.checkpoint()

    def close(self, now: float, *, sync: bool = True) -> None:
        """Flush, close and unlock the directory.

        Args:
            now: the current time, as for flush().
            sync: whether to wait for the disk; see LmdbStore.close.
        """
        if not self._directory.closed:
            self.flush(now)
            self._directory.close(sync=sync)


_Pending = tuple[str, float, tuple[Scalar, ...]] | bytes


def _number(key: bytes) -> int:
    return int.from_bytes(key, "big")


def _event_len(value: bytes) -> int:
    return cast("int", _HEAD.unpack_from(value)[2])


def _is_event(record: Any) -> bool:
    """Return whether a parsed record has the form [kind, time, *values]."""
    return (
        isinstance(record, list)
        and len(record) >= 2
        and isinstance(record[0], str)
        and isinstance(record[1], int | float)
    )


def _pending_event_len(item: _Pending) -> int:
    return packed_len(item) if isinstance(item, bytes) else 1


def _batches(pending: list[_Pending]) -> Iterator[bytes]:
    """Yield the queue as packed batches in order, packing the runs of single events."""
    run: list[list[Any]] = []
    for item in pending:
        if run and (isinstance(item, bytes) or len(run) == _RUN_LEN_MAX):
            if len(run) == _RUN_LEN_MAX:
                knobs.reached("_RUN_LEN_MAX")
            yield cast("bytes", msgpack.packb(run))
            run = []
        if isinstance(item, bytes):
            yield item
        else:
            kind, at_s, values = item
            run.append([kind, at_s, *values])
    if run:
        yield cast("bytes", msgpack.packb(run))
