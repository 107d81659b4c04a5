"""What an actor knows of calls that may come again, and what came of them.

What    A call with a mark (idempotency_keys.py) is kept with its outcomes until its maker is over:
        comes it again, by whatever process, it does not run twice. A maker that takes another way
        than it did calls anew from there on. What is known is bounded, and the oldest goes first: a
        maker may have died with its worker for good, and another one may read a gigabyte a minute.
        The journal says what is known up to a call; what came of those behind it the next life
        finds when it runs them again. So most calls need no record of their own.
Never   runs a call, or holds an object.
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
"""Workers tell of up to a few dozen makers at a time: so many that are not over have died."""
BYTES_MAX = 256 << 20
"""Of all outcomes, those in shared memory too. A call whose outcome is gone runs once more."""
_UNSAID_MAX = 4096
_FAR_BYTES = 1 << 20
"""About so large is an outcome that lies at its caller's node."""
_END = 1 << 62
_STALE_BYTES = 1 << 20
_STALE = 8
"""So many times what is known may lie before the checkpoint until it is written anew behind it."""
_EACH_BYTES = 150
"""What it takes to keep one, beside the bytes of its entry."""
IN_MEMORY = (outcome.STORED, outcome.ELSEWHERE)
"""How outcomes begin that lie in shared memory."""
_WHOLE = 0x94
"""How an entry begins that has all of a call: as msgpack writes a list of four. Others have the
method's name, a zero, and the outcome: it is plain, and nobody asks whose it was."""
_NONE: dict[int, bytes] = {}
_Calls = dict[Maker, dict[int, bytes]]


@define
class KnownCall:
    """A call that has run, as the journal has it."""

    maker: Maker
    position: int
    method: str | bytes
    client: bytes
    """Whose objects its outcomes are, where they lie in shared memory."""
    number: int
    outcomes: list[bytes]


class KnownCalls:
    """The calls that one actor would know again.

    Args:
        append: writes a record of the journal: its kind, its content.
        dropped: told of a call that nobody makes again, where it may have objects: its maker and
            position.
    """

    def __init__(
        self, append: Callable[[int, Any], int], dropped: Callable[[Maker, int], None]
    ) -> None:
        self.makers: OrderedDict[Maker, dict[int, bytes]] = OrderedDict()
        """By position, as bytes: a task may make a million, and the collector looks at none. Who
        has called last is last."""
        self.nbytes = 0
        self.said = 0
        """The last call of which the journal says whether it is known."""
        self._call = 0
        """The last one that was kept."""
        self._unsaid: dict[Maker, list[int]] = {}
        """Positions of calls that the journal does not know of."""
        self.mark = Mark(b"", 0, [])
        """Of the call that runs: whoever begins it sets this."""
        self.method = ""
        self._latest: Maker = b""
        self._of_latest: dict[int, bytes] = {}
        self._unsaid_of_latest: list[int] = []
        self._large: dict[tuple[Maker, int], int] = {}
        """Bytes of outcomes that lie in shared memory."""
        self._append = append
        self._dropped = dropped

    def find(self, mark: Mark, method: str | bytes) -> KnownCall | None:
        """Return the call that this one repeats; None: it is a new one."""
        known = self.get(mark)
        if known is not None and known.method != method:
            self._forget_now([[mark.maker, mark.position, _END]])
            return None
        return known

    def get(self, mark: Mark) -> KnownCall | None:
        """Return what is known of the call with this mark."""
        entry = self.makers.get(mark.maker, _NONE).get(mark.position)
        return None if entry is None else _call_of(mark.maker, mark.position, entry)

    def with_objects(self) -> Iterator[KnownCall]:
        """Yield those whose outcomes may refer to objects."""
        for maker, calls in self.makers.items():
            for position, entry in calls.items():
                if entry[0] == _WHOLE:
                    yield _call_of(maker, position, entry)

    # -- what has run ------------------------------------------------------------------------------

    def keep_plain(self, found: bytes, call: int) -> None:
        """The call with `mark`, which is not known, has one outcome, and that refers to nothing.

        The journal hears of it later: until then the next life would run it once more. This is in
        the way of each call that a task makes.
        """
        maker, position = self.mark.maker, self.mark.position
        calls = self._of_latest if maker == self._latest else self._calls_of(maker)
        calls[position] = entry = _named(self.method) + found
        self.nbytes += _EACH_BYTES + len(entry)
        self._call = call
        unsaid = self._unsaid_of_latest
        unsaid.append(position)
        if self.nbytes > BYTES_MAX or len(unsaid) > _UNSAID_MAX:
            self._bound()
            self.say()

    def keep(self, known: KnownCall, *, call: int) -> None:
        """A call has run that may come again: the journal says so when this returns.

        Args:
            known: what came of it.
            call: its number in the journal: the record counts where that call has ended.
        """
        rest = (known.method, known.client, known.number, known.outcomes)
        self._add(known.maker, known.position, packb(rest))
        self._unsaid_of_latest.append(known.position)
        self._call = call
        self._bound()
        self.say()

    def _calls_of(self, maker: Maker) -> dict[int, bytes]:
        """Return the calls of who calls now."""
        calls = self.makers.get(maker)
        if calls is None:
            calls = self.makers[maker] = {}
            self._unsaid[maker] = []
            self._bound()
        else:
            self.makers.move_to_end(maker)
        self._latest, self._of_latest = maker, calls
        self._unsaid_of_latest = self._unsaid.setdefault(maker, [])
        return calls

    def _add(self, maker: Maker, position: int, entry: bytes) -> None:
        if position in self.makers.get(maker, _NONE):
            self._forget([[maker, position, position + 1]])
        self._calls_of(maker)[position] = entry
        self.nbytes += _EACH_BYTES + len(entry)
        if entry[0] != _WHOLE:
            return
        for found in _call_of(maker, position, entry).outcomes:
            if found[0] in IN_MEMORY:
                is_here = found[0] == outcome.STORED
                _offset, nbytes = outcome.stored_location(found) if is_here else (0, _FAR_BYTES)
                self._large[maker, position] = self._large.get((maker, position), 0) + nbytes
                self.nbytes += nbytes

    # -- what is forgotten -------------------------------------------------------------------------

    def over(self, makers: Iterable[Maker]) -> None:
        """These make no calls again."""
        found = [[maker, 0, _END] for maker in makers if maker in self.makers]
        if found:
            self._forget_now(found)

    def _bound(self) -> None:
        """Forget the oldest of too many."""
        while len(self.makers) > MAKERS_MAX or self.nbytes > BYTES_MAX:
            maker, calls = next(iter(self.makers.items()))
            if not calls:
                break  # It is about to have its first.
            position = next(iter(calls))
            self._forget_now([[maker, position, position + 1]])

    def _forget_now(self, calls: list[list[Any]]) -> None:
        self._forget(calls)
        self.say(calls)

    def _forget(self, forgotten: list[list[Any]]) -> None:
        for maker, first, end in forgotten:
            calls = self.makers.get(maker, {})
            if first == 0 and end == _END:  # Mostly plain ones, and many.
                self.nbytes -= _EACH_BYTES * len(calls) + sum(map(len, calls.values()))
                whole = [each for each, entry in calls.items() if entry[0] == _WHOLE]
                for position in whole:
                    self.nbytes -= self._large.pop((maker, position), 0)
                    self._dropped(maker, position)
                self._no_more(maker)
                continue
            gone = (first,) if end == first + 1 else [each for each in calls if first <= each < end]
            for position in gone:
                entry = calls.pop(position, None)
                if entry is not None:  # Else its call had not ended with its life.
                    self.nbytes -= _EACH_BYTES + len(entry)
                    self.nbytes -= self._large.pop((maker, position), 0)
                    self._dropped(maker, position)
            if not calls:
                self._no_more(maker)

    def _no_more(self, maker: Maker) -> None:
        self.makers.pop(maker, None)
        self._unsaid.pop(maker, None)
        self._latest = b""

    # -- the journal -------------------------------------------------------------------------------

    def say(self, forgotten: Iterable[list[Any]] = ()) -> None:
        """Write down what is known up to the last call, and what is not known any more."""
        if not self._unsaid and not forgotten:
            return
        rows: _Calls = {}
        for maker in reversed([*islice(reversed(self.makers), len(self._unsaid))]):
            calls, positions = self.makers[maker], self._unsaid[maker]
            rows[maker] = {each: calls[each] for each in positions if each in calls}
        self._all_said()
        self.said = max(self.said, self._call)
        if rows or forgotten:
            self._append(journal_reader.KNOWN, (self.said, rows, forgotten))

    def _all_said(self) -> None:
        self._unsaid.clear()
        self._latest = b""

    def read(self, records: Iterable[tuple[int, Any]], *, ended: int) -> None:
        """Know what the lives before this one have written.

        Args:
            records: of the kinds that are written here.
            ended: calls that have ended: what is said of later ones does not count.
        """
        is_whole = True
        for kind, (call, rows, *forgotten) in records:
            if call > ended:
                is_whole = False
                continue
            if kind == journal_reader.ALL_KNOWN:
                self._forget([[maker, 0, _END] for maker in list(self.makers)])
            for each in forgotten:
                self._forget(each)
            for maker, calls in rows.items():
                if maker in self.makers:
                    self._calls_of(maker)  # It has called since, and the call is forgotten.
                for position, entry in calls.items():
                    self._add(maker, position, entry)
            self.said = call
        self._all_said()
        if not is_whole:  # Another call will have that number.
            self.say_all()

    def say_all(self) -> None:
        """Write down all that is known, in place of what was said before."""
        self._all_said()
        self.said = max(self.said, self._call)
        self._append(journal_reader.ALL_KNOWN, (self.said, dict(self.makers)))

    def begin_at(self, checkpoint: int, start: int) -> int:
        """Return where readers of the journal are to begin, now that there is a checkpoint.

        What is known lies before it, and is written again behind it only where much else lies there
        as well: an actor may write a checkpoint with each call.

        Args:
            checkpoint: where it is.
            start: where readers have begun until now.
        """
        if self.makers:
            if checkpoint - start <= max(_STALE_BYTES, _STALE * self.nbytes):
                return start
            self.say_all()
        return checkpoint


@lru_cache(maxsize=256)
def _named(method: str) -> bytes:
    return method.encode() + b"\0"


def _call_of(maker: Maker, position: int, entry: bytes) -> KnownCall:
    if entry[0] == _WHOLE:
        return KnownCall(maker, position, *unpackb(entry))
    method, _zero, found = entry.partition(b"\0")
    return KnownCall(maker, position, method.decode(), b"", 0, [found])
