"""The last entries of a log in memory, for voters that lack some of them.

What    Each entry has an index, and the term of who made it. What is forgotten was committed; of
        the last one that was, the term is known still.
Never   opens a file; knows which entries are committed.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from zray._records import frozen

VOTER_ID_BYTES = 8

ENTRY = 1
"""An entry with changes of the tables."""

VOTE = 2
"""No entry: whom this voter has given its vote."""

VOTERS = 3
"""An entry that changes who votes, among others: that holds as soon as it is in the log."""


@frozen
class LogEntry:
    """One entry: its number, the term it was made in, its changes, and which kind it is."""

    index: int
    body: bytes
    term: int = 0
    kind: int = ENTRY


@frozen
class Vote:
    """The term that a voter is in, and whom it has given its vote there; b"": nobody."""

    term: int = 0
    voter: bytes = b""


class Entries:
    """See the module's docstring.

    Args:
        index: of the entry before the first one.
        term: of that one.
    """

    def __init__(self, index: int, term: int) -> None:
        self._kept: list[LogEntry] = []
        self.restart(index, term)

    def restart(self, index: int, term: int) -> None:
        """Forget all, up to this entry."""
        self._kept.clear()
        self._before, self._before_term = index, term
        self.nbytes = 0

    @property
    def before(self) -> int:
        """The index of the last entry that is not here."""
        return self._before

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self._before + len(self._kept)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._kept[-1].term if self._kept else self._before_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, None where it is not here."""
        if index == self._before:
            return self._before_term
        place = index - self._before - 1
        return self._kept[place].term if 0 <= place < len(self._kept) else None

    def since(self, index: int, nbytes_max: int | None = None) -> list[LogEntry]:
        """Return those behind `index`: all, or one and what else is within the size."""
        start = index - self._before
        if nbytes_max is None:
            return self._kept[start:]
        end, size = start, 0
        while end < len(self._kept) and (end == start or size < nbytes_max):
            size += len(self._kept[end].body)
            end += 1
        return self._kept[start:end]

    def append(self, entries: Sequence[LogEntry]) -> None:
        """Add entries behind the last one."""
        assert not entries or entries[0].index == self.last + 1, "a hole in the log"
        self._kept += entries
        self.nbytes += sum(len(entry.body) for entry in entries)

    def cut(self, index: int) -> None:
        """Forget this entry and those behind it: others take their place."""
        start = index - self._before - 1
        self.nbytes -= sum(len(entry.body) for entry in self._kept[start:])
        del self._kept[start:]

    def forget(self, index: int, nbytes_max: int) -> None:
        """Forget the first entries, up to `index` at the most, where all are larger than this."""
        if self.nbytes <= nbytes_max:
            return
        # A quarter at a time: dropping from the front of a list moves all the rest of it.
        count = 0
        while count < index - self._before and self.nbytes > nbytes_max * 3 // 4:
            self.nbytes -= len(self._kept[count].body)
            count += 1
        if count:
            self._before, self._before_term = self._before + count, self._kept[count - 1].term
            del self._kept[:count]

    def check(self) -> None:
        """Raise AssertionError where an invariant does not hold."""
        assert self.nbytes == sum(len(entry.body) for entry in self._kept)
        assert all(entry.index == self._before + at for at, entry in enumerate(self._kept, 1))
        assert all(one.term <= other.term for one, other in pairwise(self._kept))
