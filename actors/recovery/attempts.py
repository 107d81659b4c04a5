"""The recorded inputs, output checksums and failure counts of the attempts of unfinished calls.

A call runs again if its worker dies, or if it raises an exception that the RestartPolicy lists.
Other processes may have seen outputs of the earlier attempt. So the new attempt gets the values
that preceded those outputs, and its own outputs are compared with them. If they differ, the call is
*refused*: it fails, and its state does not commit.

Values and outputs are in *sequences*: one for each source of values, one for each actor that the
call has called, and one for the items of a generator. Code that runs once per process, or that
calls several actors in the order of a set, therefore disturbs no other sequence. The calls
to one actor may come in any order too: each takes the idempotency key of the earlier call with its
method and arguments, and so gets that call's reply.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from functools import partial
from math import inf
from typing import Any, NamedTuple

from msgspec import Struct

from zray.compat.legacy_calls import RETIRED_CALL
from zray.journal.checkpoints import AttemptRecord
from zray.protocol import knobs
from zray.protocol.method_names import idempotency_bytes_of, public_name
from zray.protocol.specs import OLD_CHECKSUMS

from ..actor_call import ActorCall
from ..fingerprints import Mark
from .idempotency_keys import origin_of
from .step_table import SEQUENCE as _STEPS
from .step_table import Start, StepTable, kind_of_format

POISON_CRASHES = 3
"""A call that has killed this many incarnations does not run again."""
REFUSED = POISON_CRASHES + 1
"""The count of a poison call that has got its error."""
_POISON_S = knobs.tunes(3600.0)
"""The time after which a poison call gets new attempts if it is repeated."""
_VALUES_MAX = knobs.raises(100_000)
"""The number of clock readings or random values of one kind that a journal records for a call that
may run again. If the call reads more, sends something and runs again, it ends with
CallRecoveryError."""
_ID_MODULUS = 0x9E3779B97F4A7C15
LOST_RESULT = "the actor no longer has its result"
"""The reason of the CallRecoveryError for a repeat that its receiver cannot answer."""
_ITEMS = b""
_REFUSAL, _EPOCH = "the refusal", "the epoch of the monotonic clock"
_TASK = "the first task"
_UNSAVED = "the reason for the rollback"
HANDLES = "the handles in the arguments"
NEW_CALL = "a new call"
"""Marks a record after which the id belongs to another call of a retried task."""
IN_STEP = b"\xc1step\xc1"
"""Begins the name of the sequence of a step's calls, which a repeat need not make."""
QUERY = -1
"""The branch of zray's own query to a shard, as in get_actor(). A query has no effect, so a repeat
may add it or leave it out."""
_DRIFT_S = 1.0
"""Monotonic clocks whose epochs are this close are taken to be the same clock."""


class SteadyClock(Struct, frozen=True):
    """A monotonic or CPU clock, whose zero differs after a reboot or in another process."""

    name: str
    read: Callable[[], Any]
    epoch: Callable[[], float] | None
    """Returns the time.time() of the monotonic clock's zero. It is None for CPU time."""

    def __call__(self) -> Any:
        return self.read()


class SentCall(NamedTuple):
    """An entry in the sequence of one actor."""

    method: str
    checksum: int
    position: int
    """The position in its idempotency key."""
    branch: int = 0
    """The asyncio task that has made it. It tells apart the calls that look the same."""
    marks: Sequence[Mark] = ()
    """Those of the references in its arguments. Only two checksums can contradict each other."""
    kind: int = OLD_CHECKSUMS
    """The kind of its checksums. An entry of release 0.4 lacks this field."""


class SentItem(NamedTuple):
    """An entry in the sequence of items. That of release 0.4 is only the checksum."""

    checksum: int
    marks: Sequence[Mark] = ()
    kind: int = OLD_CHECKSUMS


def call_id_of(call: ActorCall) -> int:
    """Return a 64-bit hash that all attempts of a call share, even if its caller is retried."""
    if type(call.method) is bytes and (packed := idempotency_bytes_of(call.method)):
        return int.from_bytes(packed, "big") % _ID_MODULUS
    return (int.from_bytes(call.client, "big") << 64 | call.number) % _ID_MODULUS


def origin_of_call(call: ActorCall) -> bytes:
    """Return the process or actor after whose end no caller repeats a call, or b"" for none."""
    idempotency_key = call.target.idempotency_key
    return call.client if idempotency_key is None else origin_of(idempotency_key.parent)


def _are_alike(first: Sequence[Mark], second: Sequence[Mark]) -> bool:
    origins = ([each if type(each) is int else None for each in marks] for marks in (first, second))
    return all(a == b or None in (a, b) for a, b in zip(*origins, strict=False))


def _names_of(call: SentCall) -> list[tuple[Any, ...]]:
    """Return the names under which a repeat finds a call, the most specific one first."""
    names = [(call.method, call.checksum, call.branch), (call.method, call.checksum)]
    return [*((*name, (*call.marks,)) for name in names if call.marks), *names]


def _call_of(index: int, entry: Sequence[Any]) -> SentCall:
    method, checksum, *stored = entry
    return SentCall(method, checksum, *stored or [~index])  # Release 0.3 kept the order.


def _item_of(entry: Any) -> SentItem:
    return SentItem(entry) if type(entry) is int else SentItem(*entry)


class _EarlierCalls:
    """The calls that earlier attempts have sent to one actor."""

    def __init__(self, entries: Iterable[Sequence[Any]]) -> None:
        self.missing: dict[int, str] = {}
        """The method of each call that the running attempt has not repeated, by position."""
        self._positions = defaultdict[tuple[Any, ...], deque[int]](deque)
        """By each of _names_of()."""
        self.marks: dict[int, Sequence[Mark]] = {}
        self._queries: set[int] = set()
        for index, entry in enumerate(entries):
            call = _call_of(index, entry)
            for name in _names_of(call):
                self._positions[name].append(call.position)
            self.missing[call.position], self.marks[call.position] = call.method, call.marks
            if call.branch == QUERY:
                self._queries.add(call.position)
        self.is_of_old_release = any(each < 0 for each in self.missing)
        self._used, self._count = {*self.missing}, 0
        self._spare: list[int] = []
        """The unused positions that repeated calls have left."""

    def left_out(self) -> Iterator[str]:
        """Yield the methods of the program's own calls among the missing ones."""
        return (method for each, method in self.missing.items() if each not in self._queries)

    def _find(self, call: SentCall) -> int | None:
        for name in _names_of(call):
            positions = self._positions.get(name)
            while positions and positions[0] not in self.missing:
                positions.popleft()
            for each in positions or ():
                if each in self.missing and _are_alike(self.marks[each], call.marks):
                    return None if 0 > each != ~self._count else each
        return None

    def match(self, call: SentCall) -> int | None:
        """Return the position of the earlier call that this one repeats, if there is one."""
        position = self._find(call)
        return call.position if position is not None and position < 0 else position

    def free_position(self, call: SentCall) -> int | None:
        """Return a position for a new call, or None if it takes the place of an earlier one."""
        if call.position not in self._used and ~self._count not in self.missing:
            return call.position
        if call.branch != QUERY and any(self.left_out()):
            return None
        if self._spare:
            return self._spare[-1]
        return None if self.is_of_old_release else max(self._used) + 1  # A query has shifted it.

    def take(self, call: SentCall, position: int) -> None:
        """Note that a call has been submitted at the position that one of those has returned."""
        if (earlier := self._find(call)) is not None:
            del self.missing[earlier]
            if call.position not in self._used and position != call.position:
                self._spare.append(call.position)
        else:
            if self._spare and position == self._spare[-1]:
                self._spare.pop()
            self._used.add(position)
        self._count += 1


class Attempts:
    """The attempts of one call, of which the last may be running."""

    __slots__ = (
        *("_difference", "_earlier", "_offsets", "_positions", "_sequences", "call_id", "crashes"),
        *("_steps", "failures", "origin", "outputs", "unlogged", "written_at"),
        *("_unlogged_notes", "notes"),
    )

    def __init__(self, call_id: int) -> None:
        self.call_id, self.written_at = call_id, 0.0
        self.origin = b""
        """origin_of_call(), if it is known."""
        self.outputs: Any = None
        """The OutputChecksums of the running attempt."""
        self.crashes = self.failures = 0
        """The number of attempts that ended with their worker, and with a listed exception."""
        self.unlogged: list[tuple[str | bytes, Any]] = []
        """The new entries of the sequences. They must be in the journal before the next output."""
        self._sequences: dict[str | bytes, list[Any]] = {}
        """The values under the names of their sources, and the outputs under bytes."""
        self._positions: dict[str | bytes, int] = {}
        self._difference = ""
        self._earlier: dict[bytes, _EarlierCalls] = {}
        self._offsets: dict[str, Any] = {}
        """The amount that is added to each SteadyClock, so that it continues the recorded one."""
        self._steps: StepTable | None = None
        self.notes: dict[str, Any] = {}
        """The last value of each note of the running attempt."""
        self._unlogged_notes: list[tuple[str, Any]] = []

    def begin_repeat(self) -> None:
        """Start an attempt that must repeat the outputs of the earlier ones."""
        self._positions, self._difference, self._offsets = {}, "", {}
        self.outputs, self.notes, self._unlogged_notes = None, {}, []
        self._earlier = {name: _EarlierCalls(calls) for name, calls in self._calls().items()}
        self.rewind_steps()

    @property
    def steps(self) -> StepTable:
        if self._steps is None:
            self._steps = StepTable(self._sequences.get(_STEPS, ()), partial(self._add, _STEPS))
        return self._steps

    def rewind_steps(self) -> None:
        self._steps = None

    def add_task(self) -> bool | None:
        """Return whether an earlier attempt has submitted a task, or None if asked again."""
        if _TASK in self._positions:
            return None
        is_repeat = bool(self.first_of(_TASK))
        self.read(_TASK, lambda: True)
        return is_repeat

    def _calls(self) -> dict[bytes, list[Any]]:
        """Return the recorded calls to each actor."""
        sequences = self._each_sequence()
        return {name: each for name, each in sequences if type(name) is bytes and name != _ITEMS}

    def _each_sequence(self) -> Iterator[tuple[str | bytes, list[Any]]]:
        """Iterate over a copy of the names, because a finalizer that reads a clock adds one."""
        return ((name, self._sequences[name]) for name in [*self._sequences])

    # -- Values ----------------------------------------------------------------------------------

    def read(self, name: str | bytes, source: Callable[[], Any]) -> Any:
        """Return the next entry of a sequence: that of an earlier attempt, or else a new one."""
        sequence, position = self._sequences.setdefault(name, []), self._positions.get(name, 0)
        if position >= _VALUES_MAX and type(name) is str:
            if position == _VALUES_MAX:
                self._overflow(name, sequence)
            return self._new_value(source)
        if position == len(sequence):
            sequence.append(value := self._new_value(source))
            self.unlogged.append((name, value))
        self._positions[name] = position + 1
        return sequence[position]

    def _new_value(self, source: Callable[[], Any]) -> Any:
        if not isinstance(source, SteadyClock):
            return source()
        if source.name not in self._offsets:
            self._offsets[source.name] = self._offset_of(source)
        return source() + self._offsets[source.name]

    def _offset_of(self, clock: SteadyClock) -> Any:
        """Let a clock go on from its last recorded value, plus the time that has passed since."""
        offset, prefix = 0, f"{clock.name} in "
        if clock.epoch is not None:
            epoch = clock.epoch()
            self._positions[_EPOCH] = 0
            if abs(shift_s := epoch - self.read(_EPOCH, lambda: epoch)) > _DRIFT_S:
                offset = round(shift_s * 1e9) if clock.name.endswith("_ns") else shift_s
        recorded = (
            sequence[min(len(sequence), _VALUES_MAX) - 1]
            for name, sequence in self._each_sequence()
            if sequence and type(name) is str and name.startswith(prefix)
        )
        now = clock()
        return max(offset, max(recorded, default=now + offset) - now)

    def _overflow(self, name: str, sequence: list[Any]) -> None:
        """End a full sequence with an extra entry, which tells later attempts that it has gaps."""
        knobs.reached("_VALUES_MAX")
        self._positions[name] = _VALUES_MAX + 1
        if len(sequence) > _VALUES_MAX:
            unrecorded = f"read more than the {_VALUES_MAX} recorded values of {name}"
            self._difference = self._difference or unrecorded
        else:
            sequence.append(None)
            self.unlogged.append((name, None))

    def note(self, name: str, value: Any) -> None:
        """Keep a value that is not worth a record of its own. The next record has the first one."""
        if name not in self.notes:
            self._unlogged_notes.append((name, value))
        self.notes[name] = value

    def first_of(self, name: str) -> Any:
        return next(iter(self._sequences.get(name, ())), None)

    def rewind(self) -> None:
        """Begin another attempt in the same process, after a listed exception."""
        for name, _entry in self.unlogged:
            self._sequences[name].pop()
        self.unlogged = []
        self._sequences.pop(_REFUSAL, None)
        self.failures += 1
        self.begin_repeat()

    # -- Outputs ---------------------------------------------------------------------------------

    def place_call(self, target: bytes, call: SentCall) -> tuple[int, bool]:
        """Return the position of an outgoing call, and whether the call is new.

        `call` has the next position in the running attempt's own order. The result is 0 if the
        call must not be sent, and difference() then says why.
        """
        if (earlier := self._earlier.get(target)) is None:
            return call.position, True
        if (position := earlier.match(call)) is not None:
            return position, False
        if (position := earlier.free_position(call)) is not None:
            return position, True
        name = public_name(call.method)
        names = [*map(public_name, earlier.left_out())] or [name]
        how = "with other arguments" if name in names else f"in place of {names[0]}"
        self._difference = self._difference or f"called {name} {how}"
        return 0, True

    def kind_of_checksums(self) -> int | None:
        """Return the kind that the recorded outputs have, which all further ones must have too."""
        for name, entries in self._each_sequence():
            if type(name) is bytes and entries:
                if name == _ITEMS:
                    return _item_of(entries[0]).kind
                return SentCall(*entries[0]).kind if len(entries[0]) > 2 else OLD_CHECKSUMS
        return None

    def kind_of_steps(self) -> int | None:
        """Return the kind of fingerprint of the recorded steps, or None if there are none."""
        entries = self._sequences.get(_STEPS)
        return kind_of_format(Start(*entries[0]).format) if entries else None

    def earlier_marks(self, target: bytes, position: int) -> Sequence[Mark]:
        return self._earlier[target].marks.get(position, ())

    def has_old_checksums(self, target: bytes) -> bool:
        """Return whether release 0.3 has recorded the calls to an actor."""
        return target in self._earlier and self._earlier[target].is_of_old_release

    def _sent_methods(self) -> list[str]:
        """Return the method of each of the program's calls that has left in any attempt."""
        calls = (_call_of(*each) for calls in self._calls().values() for each in enumerate(calls))
        return [public_name(each.method) for each in calls if each.branch != QUERY]

    def count_calls(self) -> int:
        return len(self._sent_methods())

    def count_queries(self) -> int:
        return sum(map(len, self._calls().values())) - self.count_calls()

    def standing_outputs(self) -> str:
        """Describe the calls that have left and the steps that have begun, or return ""."""
        calls = (f"a call of {each}" for each in self._sent_methods())
        steps = (f"the step {each.name}" for each in self.steps.starts.values())
        counts = Counter((*calls, *steps)).items()
        return ", ".join(
            each if count == 1 else f"{each} ({count} times)" for each, count in counts
        )

    def count_steps(self) -> int:
        return len(self.steps.starts)

    @property
    def has_earlier_calls(self) -> bool:
        return bool(self._earlier)

    def on_submitted(self, target: bytes, call: SentCall, position: int) -> None:
        """Use up the position that place_call() has returned."""
        if (earlier := self._earlier.get(target)) is not None:
            earlier.take(call, position)

    def add_call(self, target: bytes, call: SentCall) -> None:
        """Record a new call, which is about to leave."""
        self._add(target, call[:-1] if call.kind == OLD_CHECKSUMS else call)

    def _add(self, name: str | bytes, entry: Any) -> None:
        self._sequences.setdefault(name, []).append(entry)
        self.unlogged.append((name, entry))

    def add_value(self, name: str, entry: Any) -> None:
        """Record an entry that last_of() returns to later attempts."""
        self._add(name, entry)

    def last_of(self, name: str) -> Any:
        return next(reversed(self._sequences.get(name, ())), None)

    def earlier_item(self, index: int) -> SentItem | None:
        items = self._sequences.get(_ITEMS, ())
        return _item_of(items[index]) if index < len(items) else None

    def add_item(self, index: int, item: SentItem) -> str:
        """Return how a generator's item differs from that of an earlier attempt, or ""."""
        self._positions[_ITEMS] = index
        entry = item.checksum if item.kind == OLD_CHECKSUMS else item
        first = _item_of(self.read(_ITEMS, lambda: entry))
        is_same = first.checksum == item.checksum and _are_alike(first.marks, item.marks)
        return "" if is_same else f"yielded another value as item {index}"

    def difference(self) -> str:
        """Return how an attempt that has ended differs from the earlier ones, or ""."""
        if self._difference:
            return self._difference
        if (items := self._positions.get(_ITEMS, 0)) < len(self._sequences.get(_ITEMS, ())):
            return f"yielded only {items} items"
        output = self.unrepeated_call()
        return output and f"left out {output}"

    def unrepeated_call(self) -> str:
        """Describe a call or a step that only an earlier attempt has made so far, or return ""."""
        for target, each in self._earlier.items():
            if (method := next(each.left_out(), "")) and not target.startswith(IN_STEP):
                return f"a call of {public_name(method)}"
        name = self.steps.left_out() if _STEPS in self._sequences else ""
        return name and f"the step {name}"

    @property
    def refusal(self) -> str:
        """The difference for which the call has been refused, or ""."""
        return self.first_of(_REFUSAL) or ""

    def refuse(self, difference: str) -> None:
        self._add(_REFUSAL, difference)

    @property
    def unsaved(self) -> str:
        """The reason why the state after an earlier attempt could not be saved, or ""."""
        return self.first_of(_UNSAVED) or ""

    def fail_unsaved(self, reason: str) -> None:
        self._add(_UNSAVED, reason)

    # -- The journal -----------------------------------------------------------------------------

    @property
    def has_entries(self) -> bool:
        return any(self._sequences.values())

    def forget_values(self) -> None:
        """Drop all sequences, because no process will repeat the call."""
        self._sequences, self._steps = {}, None

    def add_record(self, record: AttemptRecord) -> None:
        self.written_at, self.crashes, self.failures = record.time, record.crashes, record.failures
        self.origin, self._steps = record.origin or self.origin, None
        for name, entry in record.entries:
            is_call = type(name) is bytes and name != _ITEMS
            if is_call and len(entry) == 2 and entry[0] == RETIRED_CALL:
                continue  # Only the entries of release 0.3 have no position.
            self._sequences.setdefault(name, []).append(entry)

    def take_record(self, now: float) -> AttemptRecord:
        """Return what the journal lacks."""
        while self._unlogged_notes:
            self._add(*self._unlogged_notes.pop())
        entries, self.unlogged, self.written_at = self.unlogged, [], now
        return AttemptRecord(self.call_id, now, self.crashes, self.failures, entries, self.origin)

    def snapshot(self) -> AttemptRecord:
        """Return a record that replaces all earlier ones."""
        entries = [(name, entry) for name, each in self._each_sequence() for entry in each]
        self.unlogged = []
        counts = self.crashes, self.failures
        return AttemptRecord(self.call_id, self.written_at, *counts, entries, self.origin)


class AttemptTable(dict[int, Attempts]):
    """The attempts of the calls that are neither running nor finished, by call id.

    A durable caller may repeat its call years later, so an attempt with an output stays until its
    origin has ended.
    """

    is_changed = False
    """Whether the last snapshot is out of date."""

    def __init__(self) -> None:
        self._superseded: dict[int, Attempts | None] = {}
        """Those of the logged calls whose ids a later call has taken."""

    def __missing__(self, call_id: int) -> Attempts:
        self[call_id] = attempts = Attempts(call_id)
        return attempts

    def load(self, records: Iterable[AttemptRecord]) -> None:
        for record in records:
            if record.entries and record.entries[0][0] == NEW_CALL:
                self._superseded.setdefault(record.call_id, self.pop(record.call_id, None))
            else:
                self[record.call_id].add_record(record)

    def take_finished(self, call_id: int) -> Attempts | None:
        """Remove the attempts of a call that is being replayed."""
        return (self._superseded if call_id in self._superseded else self).pop(call_id, None)

    def forgive(self, now: float = inf) -> None:
        """Give the poison calls new attempts after a while, or at once if the code has changed."""
        for each in [*self.values()]:
            if each.crashes >= REFUSED and now - each.written_at > _POISON_S:
                each.crashes, self.is_changed = 0, True
                if not each.has_entries:
                    del self[each.call_id]

    def expire_counts(self, now: float) -> None:
        """Drop the old crash counts of calls that were never repeated, and so have no origin."""
        for each in [*self.values()]:
            is_old = each.call_id < _ID_MODULUS and now - each.written_at > _POISON_S
            if is_old and not (each.origin or each.failures or each.has_entries):
                del self[each.call_id]

    def forget(self, gone: Set[bytes]) -> None:
        """Drop the attempts of the calls whose origins have ended."""
        for each in [each for each in self.values() if each.origin in gone]:
            del self[each.call_id]
            self.is_changed = True

    def snapshot(self) -> list[AttemptRecord]:
        self.is_changed = False
        return [each.snapshot() for each in self.values()]
