"""The deduplication table: the outcomes of an actor's calls that may be repeated.

A call with an idempotency key (idempotency_keys.py) is kept until its parent has finished for good.
If any process repeats the call, it is answered from the table. Arguments are not compared. If a
retried parent calls a different method than before, its calls from there on count as new.

The table is bounded and evicts the oldest entries first, because a parent may have died with its
worker, and another may read a gigabyte a minute. An evicted call runs again if it is repeated.

The journal has the table up to some call, and a replay rebuilds the later entries. So most calls
need no record of their own.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any

from zray._records import define
from zray.protocol import outcome
from zray.protocol.packing import packb, unpackb
from zray.store import journal_reader

from .idempotency_keys import Maker, Mark

MAKERS_MAX = 10_000
"""Workers report finished parents a few dozen at a time, so this many can only be dead ones."""
BYTES_MAX = 256 << 20
"""The bound on the total size of the outcomes, including those in shared memory."""
_UNSAID_MAX = 4096
_FAR_BYTES = 1 << 20
"""The assumed size of an outcome that is stored on its caller's node."""
_END = 1 << 62
_STALE_BYTES = 1 << 20
_STALE = 8
"""The table is rewritten if the journal before the checkpoint exceeds this multiple of it."""
_EACH_BYTES = 150
"""The overhead of one entry."""
IN_MEMORY = (outcome.STORED, outcome.ELSEWHERE)
"""The tags of outcomes that are in shared memory."""
_WHOLE = 0x94
"""The first byte of a full entry, a MessagePack list of four. A short entry is the method's name, a
zero byte and a plain outcome, which needs no owner."""
_NONE: dict[int, bytes] = {}
_Calls = dict[Maker, dict[int, bytes]]


@define
class KnownCall:
    """A finished call in the table."""

    maker: Maker
    position: int
    method: str | bytes
    client: bytes
    """The owner of those outcomes that are in shared memory."""
    number: int
    outcomes: list[bytes]


class KnownCalls:
    """The deduplication table of one actor.

    Args:
        append: writes a journal record, given its kind and content.
        dropped: called with the parent and position of a removed call that may hold objects.
    """

    def __init__(
        self, append: Callable[[int, Any], int], dropped: Callable[[Maker, int], None]
    ) -> None:
        self.makers: OrderedDict[Maker, dict[int, bytes]] = OrderedDict()
        """The entries by parent and position, least recently used parent first. They are bytes
        because a task may make a million calls, and the garbage collector must not scan them."""
        self.nbytes = 0
        self.said = 0
        """The last call up to which the journal has the table."""
        self._call = 0
        """The last call that was added."""
        self._unsaid: dict[Maker, list[int]] = {}
        """The positions of the entries that are not in the journal yet."""
        self.mark = Mark(b"", 0, [])
        """The key of the running call, which the Deduplicator sets."""
        self.method = ""
        self._latest: Maker = b""
        self._of_latest: dict[int, bytes] = {}
        self._unsaid_of_latest: list[int] = []
        self._large: dict[tuple[Maker, int], int] = {}
        """The sizes of the outcomes that are in shared memory."""
        self._append = append
        self._dropped = dropped

    def find(self, key: Mark, method: str | bytes) -> KnownCall | None:
        """Return the call that this one repeats, or None if it is new."""
        finished_call = self.get(key)
        if finished_call is not None and finished_call.method != method:
            self._forget_now([[key.maker, key.position, _END]])
            return None
        return finished_call

    def get(self, key: Mark) -> KnownCall | None:
        entry = self.makers.get(key.maker, _NONE).get(key.position)
        return None if entry is None else _call_of(key.maker, key.position, entry)

    def with_objects(self) -> Iterator[KnownCall]:
        """Yield the calls whose outcomes may refer to objects."""
        for parent, calls in self.makers.items():
            for position, entry in calls.items():
                if entry[0] == _WHOLE:
                    yield _call_of(parent, position, entry)

    # -- Adding calls ----------------------------------------------------------------------------

    def keep_plain(self, result: bytes, call: int) -> None:
        """Add the running call, whose single outcome refers to no objects. This is the fast path.

        The entry reaches the journal later. Until then, a replay would rebuild it.
        """
        parent, position = self.mark.maker, self.mark.position
        calls = self._of_latest if parent == self._latest else self._calls_of(parent)
        calls[position] = entry = _named(self.method) + result
        self.nbytes += _EACH_BYTES + len(entry)
        self._call = call
        unwritten = self._unsaid_of_latest
        unwritten.append(position)
        if self.nbytes > BYTES_MAX or len(unwritten) > _UNSAID_MAX:
            self._bound()
            self.say()

    def keep(self, finished_call: KnownCall, *, call: int) -> None:
        """Add a finished call, and write it to the journal at once.

        Args:
            call: its sequence number in the journal. The record is valid only if that call commits.
        """
        rest = (
            finished_call.method,
            finished_call.client,
            finished_call.number,
            finished_call.outcomes,
        )
        self._add(finished_call.maker, finished_call.position, packb(rest))
        self._unsaid_of_latest.append(finished_call.position)
        self._call = call
        self._bound()
        self.say()

    def _calls_of(self, parent: Maker) -> dict[int, bytes]:
        """Return a parent's entries, and make it the most recently used one."""
        calls = self.makers.get(parent)
        if calls is None:
            calls = self.makers[parent] = {}
            self._unsaid[parent] = []
            self._bound()
        else:
            self.makers.move_to_end(parent)
        self._latest, self._of_latest = parent, calls
        self._unsaid_of_latest = self._unsaid.setdefault(parent, [])
        return calls

    def _add(self, parent: Maker, position: int, entry: bytes) -> None:
        if position in self.makers.get(parent, _NONE):
            self._forget([[parent, position, position + 1]])
        self._calls_of(parent)[position] = entry
        self.nbytes += _EACH_BYTES + len(entry)
        if entry[0] != _WHOLE:
            return
        for result in _call_of(parent, position, entry).outcomes:
            if result[0] in IN_MEMORY:
                is_here = result[0] == outcome.STORED
                _offset, nbytes = outcome.stored_location(result) if is_here else (0, _FAR_BYTES)
                self._large[parent, position] = self._large.get((parent, position), 0) + nbytes
                self.nbytes += nbytes

    # -- Removing calls --------------------------------------------------------------------------

    def over(self, parents: Iterable[Maker]) -> None:
        """Remove the calls of parents that have finished for good."""
        ranges = [[parent, 0, _END] for parent in parents if parent in self.makers]
        if ranges:
            self._forget_now(ranges)

    def _bound(self) -> None:
        """Evict the oldest entries until the table is within its bounds."""
        while len(self.makers) > MAKERS_MAX or self.nbytes > BYTES_MAX:
            parent, calls = next(iter(self.makers.items()))
            if not calls:
                break  # This parent is about to get its first entry.
            position = next(iter(calls))
            self._forget_now([[parent, position, position + 1]])

    def _forget_now(self, calls: list[list[Any]]) -> None:
        self._forget(calls)
        self.say(calls)

    def _forget(self, forgotten: list[list[Any]]) -> None:
        for parent, first, end in forgotten:
            calls = self.makers.get(parent, {})
            if first == 0 and end == _END:  # Fast path: many entries, most of them plain.
                self.nbytes -= _EACH_BYTES * len(calls) + sum(map(len, calls.values()))
                full = [each for each, entry in calls.items() if entry[0] == _WHOLE]
                for position in full:
                    self.nbytes -= self._large.pop((parent, position), 0)
                    self._dropped(parent, position)
                self._no_more(parent)
                continue
            positions = (
                (first,) if end == first + 1 else [each for each in calls if first <= each < end]
            )
            for position in positions:
                entry = calls.pop(position, None)
                if entry is not None:  # Otherwise its call never committed.
                    self.nbytes -= _EACH_BYTES + len(entry)
                    self.nbytes -= self._large.pop((parent, position), 0)
                    self._dropped(parent, position)
            if not calls:
                self._no_more(parent)

    def _no_more(self, parent: Maker) -> None:
        self.makers.pop(parent, None)
        self._unsaid.pop(parent, None)
        self._latest = b""

    # -- the journal -------------------------------------------------------------------------------

    def say(self, forgotten: Iterable[list[Any]] = ()) -> None:
        """Write the new entries and the removed ranges to the journal."""
        if not self._unsaid and not forgotten:
            return
        rows: _Calls = {}
        for parent in reversed([*islice(reversed(self.makers), len(self._unsaid))]):
            calls, positions = self.makers[parent], self._unsaid[parent]
            rows[parent] = {each: calls[each] for each in positions if each in calls}
        self._all_said()
        self.said = max(self.said, self._call)
        if rows or forgotten:
            self._append(journal_reader.KNOWN, (self.said, rows, forgotten))

    def _all_said(self) -> None:
        self._unsaid.clear()
        self._latest = b""

    def read(self, records: Iterable[tuple[int, Any]], *, ended: int) -> None:
        """Rebuild the table from the journal records of earlier incarnations.

        Args:
            finished: the last committed call. Records of later calls are ignored.
        """
        is_complete = True
        for kind, (call, rows, *forgotten) in records:
            if call > ended:
                is_complete = False
                continue
            if kind == journal_reader.ALL_KNOWN:
                self._forget([[parent, 0, _END] for parent in list(self.makers)])
            for each in forgotten:
                self._forget(each)
            for parent, calls in rows.items():
                if parent in self.makers:
                    self._calls_of(parent)  # It has called since, but that entry was removed.
                for position, entry in calls.items():
                    self._add(parent, position, entry)
            self.said = call
        self._all_said()
        if not is_complete:  # Another call will reuse that sequence number.
            self.say_all()

    def say_all(self) -> None:
        """Write a snapshot of the whole table, which replaces all earlier records."""
        self._all_said()
        self.said = max(self.said, self._call)
        self._append(journal_reader.ALL_KNOWN, (self.said, dict(self.makers)))

    def begin_at(self, checkpoint: int, start: int) -> int:
        """Return the offset at which readers of the journal must start after a new checkpoint.

        The table's records precede the checkpoint. An actor may checkpoint on every call, so the
        table is rewritten only after much stale data has accumulated.

        Args:
            checkpoint: the offset of the checkpoint.
            start: the previous start offset.
        """
        if self.makers:
            if checkpoint - start <= max(_STALE_BYTES, _STALE * self.nbytes):
                return start
            self.say_all()
        return checkpoint


@lru_cache(maxsize=256)
def _named(method: str) -> bytes:
    return method.encode() + b"\0"


def _call_of(parent: Maker, position: int, entry: bytes) -> KnownCall:
    if entry[0] == _WHOLE:
        return KnownCall(parent, position, *unpackb(entry))
    method, _zero, result = entry.partition(b"\0")
    return KnownCall(parent, position, method.decode(), b"", 0, [result])
