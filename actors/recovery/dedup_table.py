"""The deduplication table: the outcomes of an actor's calls that may be repeated.

A call with an idempotency key (idempotency_keys.py) is kept until its parent has finished for good.
If any process repeats the call, it is answered from the table. Arguments are not compared. If a
retried parent calls a different method than before, its calls from there on count as new.

No such parent is forgotten, because it may still repeat its calls. The object store spills the
large outcomes to disk. But one task may read a gigabyte a minute, so beyond a limit its oldest
outcomes give way to a *low-water mark*: the last position in each lane whose outcome is gone. A
repeat of such a call fails, and does not run.

The journal has the table up to some call, and a replay rebuilds the later entries. So most calls
need no record of their own.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any

from msgspec import Struct

from zray.journal import journal_reader
from zray.protocol import knobs, outcome
from zray.protocol.method_names import IdempotencyKey, MethodField, ParentId, key_of, name_of
from zray.protocol.packing import packb, unpackb

from .idempotency_keys import LANE_LEN

BYTES_MAX = knobs.raises(256 << 20)
"""The size of the results that a journaled actor keeps for one unfinished task or call. Those in
shared memory, which spill to disk, count a quarter. A repeat of an older call raises
CallRecoveryError."""
_HEAP_BYTES_MAX = knobs.raises(1 << 30)
"""The same limit for all callers together. It leaves out the results in shared memory, and
takes from the caller that has been silent longest."""
_UNWRITTEN_MAX = knobs.tunes(4096, tiny=1)
"""The most entries of one parent that wait for a record of the journal."""
_REMOTE_BYTES = 1 << 20
"""The assumed size of an outcome that is stored on its caller's node."""
_END = 1 << 62
"""The range from 0 to this position stands for all calls of a parent."""
ENTRY_BYTES = 150
"""The overhead of one entry."""
IN_MEMORY = (outcome.STORED, outcome.REMOTE)
"""The tags of outcomes that are in shared memory."""
_FULL_ENTRY = 0x94
"""The first byte of a full entry, a MessagePack list of four. A short entry is the method's name, a
zero byte and a plain outcome, which needs no owner."""
_NONE: dict[int, bytes] = {}
_Calls = dict[ParentId, dict[int, bytes]]
_LOST = True
"""Ends a removed range whose calls may still be repeated."""


class FinishedCall(Struct):
    """A finished call in the table."""

    parent: ParentId
    position: int
    method: MethodField
    client: bytes
    """The owner of those outcomes that are in shared memory."""
    number: int
    outcomes: list[bytes]
    """Its return values, or the end of its stream and then the items."""


class DedupTable:
    """The deduplication table of one actor.

    Args:
        append: writes a journal record, given its kind and content.
        dropped: called with the parent and position of a removed call that may hold objects.
    """

    def __init__(
        self, append: Callable[[int, Any], int], dropped: Callable[[ParentId, int], None]
    ) -> None:
        self.parents: OrderedDict[ParentId, dict[int, bytes]] = OrderedDict()
        """The entries by parent and position, least recently used parent first. They are bytes
        because a task may make a million calls, and the garbage collector must not scan them."""
        self.marks: dict[ParentId, dict[int, int]] = {}
        """The low-water marks by parent and lane."""
        self.nbytes = 0
        """The size of the entries in this process."""
        self._sizes: dict[ParentId, int] = {}
        """The size of each parent's entries, with their outcomes in shared memory."""
        self.written_up_to = 0
        """The last call up to which the journal has the table."""
        self._last_added = 0
        """The last call that was added."""
        self._unwritten: dict[ParentId, list[int]] = {}
        """The positions of the entries that are not in the journal yet."""
        self._latest: ParentId = b""
        self._latest_calls: dict[int, bytes] = {}
        self._latest_unwritten: list[int] = []
        self._large: dict[tuple[ParentId, int], int] = {}
        """The sizes of the outcomes that are in shared memory."""
        self._append = append
        self._dropped = dropped

    def find(self, idempotency_key: IdempotencyKey, method: MethodField) -> FinishedCall | None:
        """Return the call that this one repeats, or None if it is new."""
        finished_call = self.get(idempotency_key)
        if finished_call is not None and _callee_of(finished_call.method) != _callee_of(method):
            parent, position = idempotency_key.parent, idempotency_key.position
            self._remove_and_write([[parent, position, (position | LANE_LEN - 1) + 1]])
            return None
        return finished_call

    def get(self, idempotency_key: IdempotencyKey) -> FinishedCall | None:
        parent, position = idempotency_key.parent, idempotency_key.position
        entry = self.parents.get(parent, _NONE).get(position)
        return None if entry is None else _decode_entry(parent, position, entry)

    def has_entry(self, idempotency_key: IdempotencyKey, method: MethodField) -> bool:
        """Return whether find() would find a call, without changing the table."""
        found = self.get(idempotency_key)
        return found is not None and _callee_of(found.method) == _callee_of(method)

    def is_lost(self, idempotency_key: IdempotencyKey) -> bool:
        """Return whether a call without an entry may have run."""
        marks, position = self.marks.get(idempotency_key.parent, {}), idempotency_key.position
        return position <= marks.get(position // LANE_LEN, 0)

    def parent_ids(self) -> list[ParentId]:
        """Return the parents with entries or marks (any thread)."""
        return sorted({*self._sizes, *self.marks})

    def with_objects(self) -> Iterator[FinishedCall]:
        """Yield the calls whose outcomes may refer to objects."""
        for parent, calls in self.parents.items():
            for position, entry in calls.items():
                if entry[0] == _FULL_ENTRY:
                    yield _decode_entry(parent, position, entry)

    # -- Adding calls ----------------------------------------------------------------------------

    def add_plain(
        self, idempotency_key: IdempotencyKey, method: str, result: bytes, call: int
    ) -> None:
        """Add a call whose single outcome refers to no objects. This is the fast path.

        The entry reaches the journal later. Until then, a replay would rebuild it.
        """
        parent, position = idempotency_key.parent, idempotency_key.position
        calls = self._latest_calls if parent == self._latest else self._calls_of(parent)
        calls[position] = entry = _entry_prefix(method) + result
        self.nbytes += (nbytes := ENTRY_BYTES + len(entry))
        self._sizes[parent] = size = self._sizes[parent] + nbytes
        self._last_added = call
        unwritten = self._latest_unwritten
        unwritten.append(position)
        if size > BYTES_MAX or self.nbytes > _HEAP_BYTES_MAX or len(unwritten) > _UNWRITTEN_MAX:
            self._shrink(parent)
            self.write_update()

    def add(self, finished_call: FinishedCall, *, call: int) -> None:
        """Add a finished call, and write it to the journal at once.

        Args:
            call: its sequence number in the journal. The record is valid only if that call commits.
        """
        self.replace(finished_call)
        self._latest_unwritten.append(finished_call.position)
        self._last_added = call
        self._shrink(finished_call.parent)
        self.write_update()

    def add_lost(self, idempotency_key: IdempotencyKey, *, call: int) -> None:
        """Do as add() does for a call whose outcomes are too large to keep."""
        parent, position = idempotency_key.parent, idempotency_key.position
        knobs.reached("BYTES_MAX")
        self._last_added = call
        self._remove_and_write([[parent, position, position + 1, _LOST]])

    def replace(self, finished_call: FinishedCall) -> None:
        """Replace an entry in memory only. A snapshot must follow."""
        self._insert(finished_call.parent, finished_call.position, _encode_entry(finished_call))

    def _calls_of(self, parent: ParentId) -> dict[int, bytes]:
        """Return a parent's entries, and make it the most recently used one."""
        calls = self.parents.get(parent)
        if calls is None:
            calls = self.parents[parent] = {}
            self._sizes[parent] = 0
        else:
            self.parents.move_to_end(parent)
        self._latest, self._latest_calls = parent, calls
        self._latest_unwritten = self._unwritten.setdefault(parent, [])
        return calls

    def _insert(self, parent: ParentId, position: int, entry: bytes) -> None:
        if position in self.parents.get(parent, _NONE):
            self._remove([[parent, position, position + 1]])
        self._calls_of(parent)[position] = entry
        self.nbytes += ENTRY_BYTES + len(entry)
        self._sizes[parent] += ENTRY_BYTES + len(entry)
        if entry[0] != _FULL_ENTRY:
            return
        if nbytes := sum(map(stored_size, _decode_entry(parent, position, entry).outcomes)):
            self._large[parent, position] = nbytes
            self._sizes[parent] += nbytes

    # -- Removing calls --------------------------------------------------------------------------

    def remove_parents(self, parents: Iterable[ParentId]) -> None:
        """Remove the calls of parents that have finished for good."""
        ranges = [[each, 0, _END] for each in parents if each in self.parents or each in self.marks]
        if ranges:
            self._remove_and_write(ranges)

    def _shrink(self, latest: ParentId) -> None:
        """Replace old entries with marks until the table is within its limits."""
        if self._sizes[latest] > BYTES_MAX and len(self.parents[latest]) > 1:
            knobs.reached("BYTES_MAX")
            self._lose_oldest(latest, BYTES_MAX - BYTES_MAX // 8)  # One record covers many.
        while self.nbytes > _HEAP_BYTES_MAX:
            knobs.reached("_HEAP_BYTES_MAX")
            self._lose_oldest(next(iter(self.parents)), 0)

    def _lose_oldest(self, parent: ParentId, kept_bytes: int) -> None:
        """Shrink a parent's entries to a size. Unless that is 0, the newest one stays."""
        size, ranges = self._sizes[parent], list[list[Any]]()
        calls = self.parents[parent]
        for position, entry in islice(calls.items(), len(calls) - bool(kept_bytes)):
            if size <= kept_bytes:
                break
            size -= ENTRY_BYTES + len(entry) + self._large.get((parent, position), 0)
            if ranges and ranges[-1][2] == position:
                ranges[-1][2] += 1
            else:
                ranges.append([parent, position, position + 1, _LOST])
        self._remove_and_write(ranges)

    def _remove_and_write(self, calls: list[list[Any]]) -> None:
        self._remove(calls)
        self.write_update(calls)

    def _remove(self, forgotten: list[list[Any]]) -> None:
        for parent, first, end, *is_lost in forgotten:
            calls = self.parents.get(parent, {})
            if is_lost:
                marks, lane = self.marks.setdefault(parent, {}), first // LANE_LEN
                marks[lane] = max(marks.get(lane, 0), end - 1)
            elif first == 0 and end == _END:  # Fast path: many entries, most of them plain.
                self.nbytes -= ENTRY_BYTES * len(calls) + sum(map(len, calls.values()))
                for position in [each for each, entry in calls.items() if entry[0] == _FULL_ENTRY]:
                    self._large.pop((parent, position), None)
                    self._dropped(parent, position)
                self.marks.pop(parent, None)
                self._remove_parent(parent)
                continue
            is_short = end - first <= len(calls)
            for position in range(first, end) if is_short else [*calls]:
                # The call of a missing entry has never committed.
                if first <= position < end and (entry := calls.pop(position, None)) is not None:
                    self.nbytes -= (nbytes := ENTRY_BYTES + len(entry))
                    self._sizes[parent] -= nbytes + self._large.pop((parent, position), 0)
                    self._dropped(parent, position)
            if not calls:
                self._remove_parent(parent)

    def _remove_parent(self, parent: ParentId) -> None:
        self.parents.pop(parent, None)
        self._sizes.pop(parent, None)
        self._unwritten.pop(parent, None)
        self._latest = b""

    # -- the journal -------------------------------------------------------------------------------

    def write_update(self, forgotten: Iterable[list[Any]] = ()) -> None:
        """Write the new entries and the removed ranges to the journal."""
        if not self._unwritten and not forgotten:
            return
        rows: _Calls = {}
        for parent in reversed([*islice(reversed(self.parents), len(self._unwritten))]):
            calls, positions = self.parents[parent], self._unwritten[parent]
            rows[parent] = {each: calls[each] for each in positions if each in calls}
        self._mark_written()
        self.written_up_to = max(self.written_up_to, self._last_added)
        if rows or forgotten:
            self._append(journal_reader.DEDUP_UPDATE, (self.written_up_to, rows, forgotten))

    def _mark_written(self) -> None:
        self._unwritten.clear()
        self._latest = b""

    def read(self, records: Iterable[tuple[int, Any]], *, finished: int) -> None:
        """Rebuild the table from the journal records of earlier incarnations.

        Args:
            finished: the last committed call. Records of later calls are ignored.
        """
        is_complete = True
        for kind, (call, rows, *forgotten) in records:
            if call > finished:
                is_complete = False
                continue
            if kind == journal_reader.DEDUP_SNAPSHOT:
                self._remove([[parent, 0, _END] for parent in {*self.parents, *self.marks}])
            for each in forgotten:
                self._remove(each)
            for parent, calls in rows.items():
                if parent in self.parents:
                    self._calls_of(parent)  # It has called since, but that entry was removed.
                for position, entry in calls.items():
                    self._insert(parent, position, entry)
            self.written_up_to = call
        self._mark_written()
        if not is_complete:  # Another call will reuse that sequence number.
            self.write_snapshot()

    def write_snapshot(self) -> None:
        """Write a snapshot of the whole table, which replaces all earlier records."""
        self._mark_written()
        self.written_up_to = max(self.written_up_to, self._last_added)
        lasts = ((parent, last) for parent, marks in self.marks.items() for last in marks.values())
        lost = [[parent, last, last + 1, _LOST] for parent, last in lasts]
        self._append(journal_reader.DEDUP_SNAPSHOT, (self.written_up_to, dict(self.parents), lost))


def stored_size(result: bytes) -> int:
    """Return how much an outcome's value in shared memory counts towards BYTES_MAX."""
    if result[0] not in IN_MEMORY:
        return 0
    is_here = result[0] == outcome.STORED
    _offset, nbytes = outcome.stored_location(result) if is_here else (0, _REMOTE_BYTES)
    return nbytes // 4


def _callee_of(method: MethodField) -> tuple[str, bytes | None]:
    """Leave out a call's options, which an earlier release may have encoded differently."""
    return name_of(method), key_of(method)


@lru_cache(maxsize=knobs.memoized(256))
def _entry_prefix(method: str) -> bytes:
    return method.encode() + b"\0"


def _encode_entry(call: FinishedCall) -> bytes:
    packed: bytes = packb((call.method, call.client, call.number, call.outcomes))
    return packed


def _decode_entry(parent: ParentId, position: int, entry: bytes) -> FinishedCall:
    if entry[0] == _FULL_ENTRY:
        return FinishedCall(parent, position, *unpackb(entry))
    method, _zero, result = entry.partition(b"\0")
    return FinishedCall(parent, position, method.decode(), b"", 0, [result])
