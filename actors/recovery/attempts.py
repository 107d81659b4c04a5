"""The recorded inputs, output checksums and failure counts of the attempts of unfinished calls.

A call runs again if its worker dies, or if it raises an exception that the RestartPolicy lists.
Other processes may have seen outputs of the earlier attempt. So the new attempt gets the values
that preceded those outputs, and its own outputs are compared with them.

Values and outputs are in *sequences*: one for each source of values, one for each actor that the
call has called, and one for the items of a generator. Code that runs once per process, or that
calls several actors in the order of a set, therefore disturbs no other sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from zray.journal.checkpoints import AttemptRecord
from zray.protocol import knobs
from zray.protocol.method_names import idempotency_bytes_of

from ..actor_call import ActorCall

POISON_CRASHES = 3
"""A call that has killed this many incarnations does not run again."""
REFUSED = POISON_CRASHES + 1
"""The count of a poison call that has got its error."""
_RETAINED_S = knobs.raises(3600.0)
"""The time for which a journaled actor keeps the recorded values and outputs of an interrupted call
that its caller has not sent again."""
_VALUES_MAX = knobs.raises(100_000)
"""The number of clock readings or random values of one kind that a journal records for a call that
may run again. If the call reads more, sends something and runs again, it ends with
CallRecoveryError."""
_ID_MODULUS = 0x9E3779B97F4A7C15
_ITEMS = b""


def call_id_of(call: ActorCall) -> int:
    """Return a 64-bit hash that all attempts of a call share, even if its caller is retried."""
    if type(call.method) is bytes and (packed := idempotency_bytes_of(call.method)):
        return int.from_bytes(packed, "big") % _ID_MODULUS
    return (int.from_bytes(call.client, "big") << 64 | call.number) % _ID_MODULUS


class Attempts:
    """The attempts of one call, of which the last may be running."""

    __slots__ = (
        *("_difference", "_positions", "_sequences", "call_id", "crashes", "failures"),
        *("unlogged", "written_at"),
    )

    def __init__(self, call_id: int) -> None:
        self.call_id, self.written_at = call_id, 0.0
        self.crashes = self.failures = 0
        """The number of attempts that ended with their worker, and with a listed exception."""
        self.unlogged: list[tuple[str | bytes, Any]] = []
        """The new entries of the sequences. They must be in the journal before the next output."""
        self._sequences: dict[str | bytes, list[Any]] = {}
        """The values under the names of their sources, and the outputs under bytes."""
        self._positions: dict[str | bytes, int] = {}
        self._difference = ""

    def read(self, name: str | bytes, source: Callable[[], Any]) -> Any:
        """Return the next entry of a sequence: that of an earlier attempt, or else a new one."""
        sequence, position = self._sequences.setdefault(name, []), self._positions.get(name, 0)
        if position >= _VALUES_MAX and type(name) is str:
            if position == _VALUES_MAX:
                self._overflow(name, sequence)
            return source()
        if position == len(sequence):
            sequence.append(value := source())
            self.unlogged.append((name, value))
        self._positions[name] = position + 1
        return sequence[position]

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

    def first_of(self, name: str) -> Any:
        return next(iter(self._sequences.get(name, ())), None)

    def rewind(self) -> None:
        """Begin another attempt in the same process, after a listed exception."""
        for name, _entry in self.unlogged:
            self._sequences[name].pop()
        self.unlogged, self._positions, self._difference = [], {}, ""
        self.failures += 1

    def add_call(self, target: bytes, method: str, checksum: int) -> None:
        """Compare an outgoing call with the one whose idempotency key it has."""
        earlier_method, earlier_checksum = self.read(target, lambda: (method, checksum))
        if earlier_method != method:
            self._difference = self._difference or f"called {method} in place of {earlier_method}"
        elif earlier_checksum != checksum:
            self._difference = self._difference or f"called {method} with other arguments"

    def add_item(self, index: int, checksum: int) -> str:
        """Return how a generator's item differs from that of an earlier attempt, or ""."""
        self._positions[_ITEMS] = index
        is_same = self.read(_ITEMS, lambda: checksum) == checksum
        return "" if is_same else f"yielded another value as item {index}"

    def difference(self, items: int = 0) -> str:
        """Return how an attempt that has returned differs from the earlier ones, or ""."""
        if items < len(self._sequences.get(_ITEMS, ())):
            return f"yielded only {items} items"
        method = self.unrepeated_call()
        return self._difference or (method and f"left out a call of {method}")

    def unrepeated_call(self) -> str:
        """Return the method of a call that only an earlier attempt has made so far, or ""."""
        for name, sequence in self._sequences.items():
            position = self._positions.get(name, 0)
            if type(name) is bytes and name != _ITEMS and position < len(sequence):
                return str(sequence[position][0])
        return ""

    def add_record(self, record: AttemptRecord) -> None:
        self.written_at, self.crashes, self.failures = record.time, record.crashes, record.failures
        for name, entry in record.entries:
            self._sequences.setdefault(name, []).append(entry)

    def take_record(self, now: float) -> AttemptRecord:
        """Return what the journal lacks."""
        entries, self.unlogged, self.written_at = self.unlogged, [], now
        return AttemptRecord(self.call_id, now, self.crashes, self.failures, entries)

    def snapshot(self) -> AttemptRecord:
        """Return a record that replaces all earlier ones."""
        sequences = self._sequences.items() if self.crashes < POISON_CRASHES else ()
        entries = [(name, entry) for name, sequence in sequences for entry in sequence]
        self.unlogged = []
        return AttemptRecord(self.call_id, self.written_at, self.crashes, self.failures, entries)


class AttemptTable(dict[int, Attempts]):
    """The attempts of the calls that are neither running nor finished, by call id."""

    def __missing__(self, call_id: int) -> Attempts:
        self[call_id] = attempts = Attempts(call_id)
        return attempts

    def load(self, records: Iterable[AttemptRecord]) -> None:
        for record in records:
            self[record.call_id].add_record(record)

    def forget_refused(self) -> None:
        """Let the poison calls run again if they are repeated, because the code has changed."""
        for each in [each for each in self.values() if each.crashes >= REFUSED]:
            del self[each.call_id]

    def snapshot(self, now: float) -> list[AttemptRecord]:
        """Forget the calls that nobody has sent again, and return the records of the others."""
        for each in [each for each in self.values() if now - each.written_at > _RETAINED_S]:
            knobs.reached("_RETAINED_S")
            del self[each.call_id]
        return [each.snapshot() for each in self.values()]
