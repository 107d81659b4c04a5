"""The deduplication table: the outcomes of an actor's calls that may be repeated.

A call with an idempotency key (idempotency_keys.py) is kept until its parent has finished for good.
If any process repeats the call, it is answered from the table. A task's calls are matched by their
fingerprints (call_matching.py). A journaled sender matches its calls itself, and gives a repeat the
position of the first call.

No such parent is forgotten, because it may still repeat its calls. But one task may read a gigabyte
a minute, so the table has one bound, and evicts from the parent that uses most (max-min fairness).
Large and small entries can each claim half of the bound. A task's large entry leaves a *tombstone*
with its claims. Any other gives way to a *low-water mark*: the last position in each lane whose
outcome is gone. A repeat of an evicted call fails, and does not run.

The journal has the table up to some call, and a replay rebuilds the later entries. So most calls
need no record of their own.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from heapq import heapify, heappop, heapreplace
from typing import Any, NamedTuple

from msgspec import Struct

from zray.journal import journal_reader
from zray.protocol import knobs, outcome
from zray.protocol.attempts import split_attempt
from zray.protocol.ids import ObjectId, object_id, return_number
from zray.protocol.method_names import (
    ATTEMPT_BYTES,
    KEEP_TIMER,
    KEPT_TIMER,
    TAG,
    IdempotencyKey,
    KeptTimer,
    MethodField,
    ParentId,
    key_of,
    name_of,
    options_of,
)
from zray.protocol.packing import packb, unpackb

from .call_matching import MOVED, Callee, CallMatcher, Claim
from .idempotency_keys import LANE_LEN

BYTES_MAX = knobs.raises(1 << 30)
"""The size of the results that a journaled actor keeps for all unfinished tasks and calls, or
half of its node's object store if that is less. A repeat of an evicted call raises
CallRecoveryError."""
_SMALL_BYTES = 4096
"""An entry is large if it is longer, or if it has an outcome in shared memory."""
_UNWRITTEN_MAX = knobs.tunes(4096, tiny=1)
"""The most entries of one parent that wait for a record of the journal."""
_REMOTE_BYTES = 1 << 20
"""The assumed size of an outcome for another node, in an entry without sizes."""
_END = 1 << 62
"""The range from 0 to this position stands for all calls of a parent."""
ENTRY_BYTES = 150
"""The overhead of one entry."""
IN_MEMORY = (outcome.STORED, outcome.REMOTE)
"""The tags of outcomes that are in shared memory."""
_FULL_ENTRIES = (0x94, 0x96)
"""The first bytes of a full entry, a MessagePack list of four, or of six with claims and sizes. A
short entry is the method's name, a zero byte and a plain outcome, which needs no owner."""
_TAGGED = b"\1"
"""This byte and a TAG precede the short entry of a task's call."""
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
    """Its return values, or the end of its stream and then the items. A tombstone has none."""
    claims: Sequence[Claim] = ()
    sizes: Sequence[int] = ()
    """The size of each outcome in shared memory."""

    def result_id(self, index: int) -> ObjectId:
        """Return the id of a stored outcome. An outcome that is shared or rebound contains it."""
        result = self.outcomes[index]
        other = split_attempt(result)[0][1:] if result[0] == outcome.REMOTE else b""
        return other or object_id(self.client, return_number(self.number, index))

    def objects(self) -> dict[ObjectId, int]:
        """Return the size of each stored outcome."""
        return {
            self.result_id(index): self.sizes[index] if self.sizes else stored_size(result)
            for index, result in enumerate(self.outcomes)
            if result[0] in IN_MEMORY
        }


class _Large(NamedTuple):
    entry_bytes: int
    objects: dict[ObjectId, int]


class _LargeUsage:
    """The size of some large entries. An object that several of them share counts once."""

    def __init__(self) -> None:
        self.nbytes = 0
        self.sizes: dict[ObjectId, int] = {}
        self._counts = Counter[ObjectId]()

    def add(self, large: _Large) -> None:
        self.nbytes += large.entry_bytes
        for each, size in large.objects.items():
            self._counts[each] += 1
            if each not in self.sizes:
                self.sizes[each] = size
                self.nbytes += size

    def remove(self, large: _Large) -> None:
        self.nbytes -= large.entry_bytes
        for each in large.objects:
            self._counts[each] -= 1
            if not self._counts[each]:
                del self._counts[each]
                self.nbytes -= self.sizes.pop(each)


class DedupTable:
    """The deduplication table of one actor.

    Args:
        append: writes a journal record, given its kind and content.
        dropped: called with the parent and position of a removed call that may hold objects.
        store_bytes: the capacity of the node's object store.
    """

    def __init__(
        self,
        append: Callable[[int, Any], int],
        dropped: Callable[[ParentId, int], None],
        store_bytes: int,
    ) -> None:
        self.parents: _Calls = {}
        """The entries by parent and position, oldest first. They are bytes because a task may make
        a million calls, and the garbage collector must not scan them."""
        self.marks: dict[ParentId, dict[int, int]] = {}
        """The low-water marks by parent and lane."""
        self.bytes_max = min(BYTES_MAX, store_bytes // 2)
        self._small_bytes = 0
        self._small_bytes_of: dict[ParentId, int] = {}
        self._large: dict[ParentId, dict[int, _Large]] = {}
        self._large_usage = _LargeUsage()
        self._large_usage_of: dict[ParentId, _LargeUsage] = {}
        self._sole_attempts: dict[ParentId, bytes] = {}
        """The attempt that has made all of a task's entries, and so needs no matcher."""
        self._matchers: dict[ParentId, dict[bytes, CallMatcher]] = {}
        self._uncertain: dict[ParentId, set[bytes]] = {}
        """The attempts that have not repeated all the calls below the marks."""
        self.written_up_to = 0
        """The last call up to which the journal has the table."""
        self._last_added = 0
        """The last call that was added."""
        self._unwritten: dict[ParentId, list[int]] = {}
        """The positions of the entries that are not in the journal yet."""
        self._latest: ParentId = b""
        self._latest_calls: dict[int, bytes] = {}
        self._latest_unwritten: list[int] = []
        self._append = append
        self._dropped = dropped

    @property
    def nbytes(self) -> int:
        return self._small_bytes + self._large_usage.nbytes

    @property
    def objects(self) -> dict[ObjectId, int]:
        """The size of each stored outcome."""
        return self._large_usage.sizes

    def find(self, idempotency_key: IdempotencyKey, method: MethodField) -> FinishedCall | None:
        """Return the call at this position. After another method, the later calls count as new."""
        finished_call = self.get(idempotency_key)
        if finished_call is not None and callee_of(finished_call.method) != callee_of(method):
            parent, position = idempotency_key.parent, idempotency_key.position
            self._remove_and_write([[parent, position, (position | LANE_LEN - 1) + 1]])
            return None
        return finished_call

    def get(self, idempotency_key: IdempotencyKey) -> FinishedCall | None:
        return self.at(idempotency_key.parent, idempotency_key.position)

    def at(self, parent: ParentId, position: int) -> FinishedCall | None:
        entry = self.parents.get(parent, _NONE).get(position)
        return None if entry is None else _decode_entry(parent, position, entry)

    def is_lost(self, idempotency_key: IdempotencyKey) -> bool:
        """Return whether a call without an entry may have run."""
        marks, position = self.marks.get(idempotency_key.parent, {}), idempotency_key.position
        return position <= marks.get(position // LANE_LEN, 0)

    def parent_ids(self) -> list[ParentId]:
        """Return the parents with entries or marks (any thread)."""
        return sorted({*self.parents, *self.marks})

    def with_objects(self) -> Iterator[FinishedCall]:
        """Yield the calls whose outcomes may refer to objects."""
        for parent, calls in self.parents.items():
            for position, entry in calls.items():
                if entry[0] in _FULL_ENTRIES:
                    yield _decode_entry(parent, position, entry)

    # -- The attempts of tasks -------------------------------------------------------------------

    def is_first(self, idempotency_key: IdempotencyKey) -> bool:
        """Return whether a tagged call is certainly new. This is the fast path."""
        parent = idempotency_key.parent
        if self.marks and parent in self.marks and self.may_repeat_lost(idempotency_key):
            return False
        calls = self.parents.get(parent)
        return calls is None or (
            self._sole_attempts.get(parent) == idempotency_key.tag[:ATTEMPT_BYTES]
            and idempotency_key.position not in calls
        )

    def may_repeat_lost(self, idempotency_key: IdempotencyKey) -> bool:
        """Return whether a tagged call may repeat one whose fingerprint is gone."""
        parent, attempt = idempotency_key.parent, idempotency_key.tag[:ATTEMPT_BYTES]
        if self.is_lost(idempotency_key):
            self._uncertain.setdefault(parent, set()).add(attempt)
        return attempt in self._uncertain.get(parent, ())

    def matcher(self, idempotency_key: IdempotencyKey) -> CallMatcher:
        """Return the matcher for the attempt of a tagged call."""
        parent, attempt = idempotency_key.parent, idempotency_key.tag[:ATTEMPT_BYTES]
        matchers = self._matchers.setdefault(parent, {}) if parent in self.parents else {}
        if attempt not in matchers:
            matchers[attempt] = CallMatcher(attempt)
            for position, entry in self.parents.get(parent, _NONE).items():
                _index(_decode_entry(parent, position, entry), [matchers[attempt]])
        return matchers[attempt]

    def answer_to(self, idempotency_key: IdempotencyKey) -> FinishedCall | None:
        """Return the entry that this very call has made or claimed, or that has no fingerprint."""
        found = self.get(idempotency_key)
        if not idempotency_key.tag or (found is not None and not found.claims):
            return found
        if position := self.matcher(idempotency_key).claimed.get(idempotency_key.position):
            return self.at(idempotency_key.parent, position)
        return found if found and idempotency_key.tag.startswith(found.claims[0].attempt) else None

    def claim(self, finished_call: FinishedCall, claim: Claim) -> None:
        """Journal a further claim to an entry."""
        finished_call.claims = [*finished_call.claims, claim]
        self.add(finished_call, call=self._last_added)

    # -- Adding calls ----------------------------------------------------------------------------

    def add_plain(
        self, idempotency_key: IdempotencyKey, method: MethodField, result: bytes, call: int
    ) -> None:
        """Add a call whose single outcome refers to no objects. This is the fast path.

        The entry reaches the journal later. Until then, a replay would rebuild it. A method with
        options needs a full entry, so its call must have no tag, and commit by a checkpoint.
        """
        parent, position = idempotency_key.parent, idempotency_key.position
        calls = self._latest_calls if parent == self._latest else self._calls_of(parent)
        if isinstance(method, str):
            entry = _entry_prefix(method) + result
        else:
            entry = packb((method, b"", 0, (result,)))
        if tag := idempotency_key.tag:
            entry = _TAGGED + tag + entry
            if not calls:
                self._sole_attempts[parent] = tag[:ATTEMPT_BYTES]
        is_sole = self._sole_attempts.get(parent, b"") == tag[:ATTEMPT_BYTES]
        if is_sole and len(entry) <= _SMALL_BYTES and parent not in self._matchers:
            calls[position] = entry
            self._small_bytes += (nbytes := ENTRY_BYTES + len(entry))
            self._small_bytes_of[parent] += nbytes
        else:
            self._insert(_decode_entry(parent, position, entry), entry)
        self._last_added = call
        unwritten = self._latest_unwritten
        unwritten.append(position)
        is_full = self._small_bytes + self._large_usage.nbytes > self.bytes_max
        if is_full or len(unwritten) > _UNWRITTEN_MAX:
            self.write_update(self._shrink((parent, position)))

    def add(self, finished_call: FinishedCall, *, call: int) -> None:
        """Add a finished call, and write it to the journal at once.

        Args:
            call: its sequence number in the journal. The record is valid only if that call commits.
        """
        self.replace(finished_call)
        self._last_added = call
        self.write_update(self._shrink((finished_call.parent, finished_call.position)))

    def add_lost(self, finished_call: FinishedCall, *, call: int) -> None:
        """Do as add() does for a call whose outcomes are too large to keep."""
        knobs.reached("BYTES_MAX")
        self._last_added = call
        self.write_update(self._drop_outcomes(finished_call))

    def replace(self, finished_call: FinishedCall) -> None:
        """Replace an entry in memory. The next record has it."""
        self._insert(finished_call, _encode_entry(finished_call))
        self._latest_unwritten.append(finished_call.position)

    def _calls_of(self, parent: ParentId) -> dict[int, bytes]:
        """Return a parent's entries, and make it the latest one."""
        calls = self.parents.get(parent)
        if calls is None:
            calls = self.parents[parent] = {}
            self._small_bytes_of[parent] = 0
        self._latest, self._latest_calls = parent, calls
        self._latest_unwritten = self._unwritten.setdefault(parent, [])
        return calls

    def _insert(self, call: FinishedCall, entry: bytes) -> None:
        parent, position = call.parent, call.position
        calls, attempts = self._calls_of(parent), [each.attempt for each in call.claims]
        if not calls and len(attempts) == 1:
            self._sole_attempts[parent] = attempts[0]
        elif attempts != [self._sole_attempts.get(parent)]:
            self._sole_attempts.pop(parent, None)
        if position in calls:
            self._uncount(parent, position, calls[position])
        calls[position], nbytes = entry, ENTRY_BYTES + len(entry)
        if (objects := call.objects()) or (len(entry) > _SMALL_BYTES and call.outcomes):
            if parent not in self._large:
                self._large[parent], self._large_usage_of[parent] = {}, _LargeUsage()
            self._large[parent][position] = large = _Large(nbytes, objects)
            self._large_usage.add(large)
            self._large_usage_of[parent].add(large)
        else:
            self._small_bytes += nbytes
            self._small_bytes_of[parent] += nbytes
        if parent in self._matchers:
            _index(call, self._matchers[parent].values())

    def _uncount(self, parent: ParentId, position: int, entry: bytes) -> None:
        if (large := self._large.get(parent, {}).pop(position, None)) is not None:
            self._large_usage.remove(large)
            self._large_usage_of[parent].remove(large)
        else:
            self._small_bytes -= ENTRY_BYTES + len(entry)
            self._small_bytes_of[parent] -= ENTRY_BYTES + len(entry)

    # -- Removing calls --------------------------------------------------------------------------

    def remove_parents(self, parents: Iterable[ParentId]) -> None:
        """Remove the calls of parents that have finished for good."""
        ranges = [[each, 0, _END] for each in parents if each in self.parents or each in self.marks]
        if ranges:
            self._remove_and_write(ranges)

    def _shrink(self, newest: tuple[ParentId, int]) -> list[list[Any]]:
        """Evict entries, except the newest, until the table fits. Return the removed ranges."""
        ranges: list[list[Any]] = []
        if self.nbytes <= self.bytes_max:
            return ranges
        knobs.reached("BYTES_MAX")
        goal = self.bytes_max - self.bytes_max // 8  # One record covers many entries.
        for each in _victims(self._large, lambda parent: self._large_usage_of[parent].nbytes):
            if self.nbytes <= goal or self._large_usage.nbytes <= goal // 2:
                break
            if each != newest and (call := self.at(*each)) is not None:
                ranges += self._drop_outcomes(call)
        if self.nbytes > goal and self._small_bytes > goal // 2:
            for each in _victims(self.parents, self._small_bytes_of.__getitem__):
                if self.nbytes <= goal or self._small_bytes <= goal // 2:
                    break
                if each != newest:
                    ranges += self._leave_mark(*each)
        return ranges

    def _drop_outcomes(self, call: FinishedCall) -> list[list[Any]]:
        if not call.claims:
            return self._leave_mark(call.parent, call.position)
        call.outcomes, call.sizes = [], ()
        self.replace(call)
        self._dropped(call.parent, call.position)
        return []

    def _leave_mark(self, parent: ParentId, position: int) -> list[list[Any]]:
        for attempt, matcher in self._matchers.get(parent, {}).items():
            if matcher.has_unmatched:
                self._uncertain.setdefault(parent, set()).add(attempt)
        # The older entry that has taken the position of a moved one has left the mark.
        ranges = [[parent, position, position + 1, *(() if position & MOVED else (_LOST,))]]
        self._remove(ranges)
        return ranges

    def _remove_and_write(self, calls: list[list[Any]]) -> None:
        self._remove(calls)
        self.write_update(calls)

    def _remove(self, forgotten: list[list[Any]]) -> None:
        for parent, first, end, *is_lost in forgotten:
            calls = self.parents.get(parent, {})
            self._matchers.pop(parent, None)
            if is_lost:
                marks, lane = self.marks.setdefault(parent, {}), first // LANE_LEN
                marks[lane] = max(marks.get(lane, 0), end - 1)
            elif first == 0 and end == _END:  # Fast path: many entries, most of them plain.
                for position, entry in calls.items():
                    if entry[0] in _FULL_ENTRIES:
                        self._dropped(parent, position)
                self.marks.pop(parent, None)
                self._uncertain.pop(parent, None)
                self._remove_parent(parent)
                continue
            is_short = end - first <= len(calls)
            for position in range(first, end) if is_short else [*calls]:
                # The call of a missing entry has never committed.
                if first <= position < end and position in calls:
                    self._uncount(parent, position, calls.pop(position))
                    self._dropped(parent, position)
            if not calls:
                self._remove_parent(parent)

    def _remove_parent(self, parent: ParentId) -> None:
        self._small_bytes -= self._small_bytes_of.pop(parent, 0)
        for large in self._large.pop(parent, {}).values():
            self._large_usage.remove(large)
        for each in (self.parents, self._large_usage_of, self._sole_attempts, self._unwritten):
            each.pop(parent, None)
        self._latest = b""

    # -- the journal -------------------------------------------------------------------------------

    def write_update(self, forgotten: Iterable[list[Any]] = ()) -> None:
        """Write the new entries and the removed ranges to the journal."""
        if not self._unwritten and not forgotten:
            return
        rows: _Calls = {}
        for parent, positions in self._unwritten.items():
            calls = self.parents[parent]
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
                for position, entry in calls.items():
                    self._insert(_decode_entry(parent, position, entry), entry)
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
    """Return the size of an outcome's value in shared memory, as far as the outcome shows it."""
    if result[0] not in IN_MEMORY:
        return 0
    return outcome.stored_location(result)[1] if result[0] == outcome.STORED else _REMOTE_BYTES


def _victims(
    entries: dict[ParentId, dict[int, Any]], size_of: Callable[[ParentId], int]
) -> Iterator[tuple[ParentId, int]]:
    """Yield the oldest entry of the largest parent again and again, while the caller evicts."""
    heap = [(-size_of(parent), parent) for parent, calls in entries.items() if calls]
    heapify(heap)
    remaining: dict[ParentId, list[int]] = {}
    while heap:
        _size, parent = heap[0]
        if parent not in remaining:
            remaining[parent] = [*reversed(entries[parent])]
        yield parent, remaining[parent].pop()
        if remaining[parent]:
            heapreplace(heap, (-size_of(parent), parent))
        else:
            heappop(heap)


def _index(call: FinishedCall, matchers: Iterable[CallMatcher]) -> None:
    for matcher in matchers if call.claims else ():
        matcher.update(call.position, callee_of(call.method), call.claims)


@lru_cache(maxsize=knobs.memoized(256))
def callee_of(method: MethodField) -> Callee:
    """Leave out a call's options, which an earlier release may have encoded differently."""
    name = name_of(method)
    if name == KEEP_TIMER:
        name += name_of(KeptTimer(*options_of(method)[KEPT_TIMER]).method)
    return Callee(name, key_of(method))


def claim_of(tag: bytes, position: int) -> Claim:
    attempt, fingerprint, _has_refs = TAG.unpack(tag)
    return Claim(attempt, position, fingerprint)


@lru_cache(maxsize=knobs.memoized(256))
def _entry_prefix(method: str) -> bytes:
    return method.encode() + b"\0"


def _encode_entry(call: FinishedCall) -> bytes:
    later = (call.claims, call.sizes) if call.claims or call.sizes else ()
    packed: bytes = packb((call.method, call.client, call.number, call.outcomes, *later))
    return packed


def _decode_entry(parent: ParentId, position: int, entry: bytes) -> FinishedCall:
    if entry[0] in _FULL_ENTRIES:
        call = FinishedCall(parent, position, *unpackb(entry))
        # Release 0.6 has stored two more fields.
        call.claims = [Claim(*each[:3]) for each in call.claims]
        return call
    claims = []
    if entry.startswith(_TAGGED):
        claims, entry = [claim_of(entry[1 : 1 + TAG.size], position)], entry[1 + TAG.size :]
    method, _zero, result = entry.partition(b"\0")
    return FinishedCall(parent, position, method.decode(), b"", 0, [result], claims)
