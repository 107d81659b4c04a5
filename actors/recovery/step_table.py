"""Matches the steps of a call with those of its earlier attempts.

The steps are one sequence of the call's Attempts (attempts.py). A step adds a Start before its
function runs, and an End before its caller goes on. In a later attempt, a step takes the position
of the earlier one with the same fingerprint and objects, and so gets its id and its outcome.

A generator has an OPENED entry and one entry for each item between those two. Its items count only
with its End, so a step that runs again first discards them with a RETRIED entry.

A stored entry of format 1, from before cluster version 7, ends before its field `format`. Format 3
has the fields of format 2, and the hashes of cluster version 8. A call keeps the kind of hash with
which it has begun.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, product
from typing import Any, NamedTuple

from zray.protocol.specs import FINGERPRINTS
from zray.serialization.fingerprint_kinds import COMPLETE_FINGERPRINTS

SEQUENCE = "steps of format 1"
FORMAT = 3
"""The format of entries with COMPLETE_FINGERPRINTS."""
STARTED, RETURNED, RAISED, CANCELLED, RETRIED, OPENED, YIELDED, CLOSED, WITHDRAWN = range(9)
"""The kinds of entries. After CANCELLED, RETRIED and CLOSED, a step has no outcome. The last four
are those of a generator, and need format 2. WITHDRAWN removes an item that the method never got."""


def format_of_kind(kind: int) -> int:
    """Return the format of new entries whose hashes are of this kind of fingerprint."""
    return FORMAT if kind == COMPLETE_FINGERPRINTS else 2


def kind_of_format(entry_format: int) -> int:
    """Return the kind of fingerprint that the hashes in an entry of this format have."""
    return COMPLETE_FINGERPRINTS if entry_format >= FORMAT else FINGERPRINTS


class Description(NamedTuple):
    """A summary of an object before its first step in an attempt (step_objects.py)."""

    kind: str
    """The name of its class."""
    key: int
    """Its key_of()."""
    traits: tuple[int, ...]
    """A hash of each of its first parts, with the path to that."""


_Inputs = tuple[int, tuple[Description, ...]] | int | None
"""A fingerprint with or without the descriptions of the step's objects."""


class Start(NamedTuple):
    """The entry that precedes the first run of a step's function."""

    kind: int
    position: int
    name: str
    fingerprint: int
    branch: int
    """The asyncio task that has taken the step. It tells apart the steps that look the same."""
    outer: int
    """The position of the step whose function has taken this one, or 0."""
    format: int = 1
    objects: tuple[Description, ...] = ()


class End(NamedTuple):
    """The entry that follows a run. It replaces an earlier one with the same position.

    The OPENED and YIELDED entries have these fields too, for their part of the run.
    """

    kind: int
    position: int
    data: bytes = b""
    """The encoded result or exception."""
    is_awaited: bool = False
    generators: bytes = b""
    """The state of the global random generators, if the run has changed it."""
    side_effect: str = ""
    """RunningStep.side_effect."""
    elapsed_s: float = 0.0
    """The time since the first step of the attempt."""
    format: int = 1
    links: bytes = b""
    """The paths to the parts that the outcome shares (step_parts.py)."""
    fields: bytes = b""
    """The fields of an exception that have such parts."""


class _Place(NamedTuple):
    """The place of an End or an item in the sequence."""

    rank: int
    begun: int
    """The number of steps that had begun by then."""


class StepTable:
    """The steps of one attempt. `add` appends an entry to the sequence."""

    def __init__(self, entries: Iterable[Sequence[Any]], add: Callable[[Any], None]) -> None:
        self.add = add
        self.is_strict = True
        """False in a retry for retry_exceptions, whose state and values are new."""
        self.starts: dict[int, Start] = {}
        self.ends: dict[int, End] = {}
        """In the order in which the steps have ended."""
        self.opened: dict[int, End] = {}
        self.items: dict[int, list[End]] = {}
        self._places: dict[tuple[int, int | None], _Place] = {}
        """By position and index of an item. None stands for the End."""
        self._count = 0
        for kind, position, *fields in entries:
            self._load(kind, position, fields)
        items = (
            (self.rank(position, index), position, index)
            for position, entries in self.items.items()
            if not self.starts[position].outer
            for index in range(len(entries))
        )
        self._unread = deque(sorted(items))
        """The items that the method has yet to get, in their first order."""
        self._read_counts: dict[int, int] = {}
        self._unmatched = dict(self.starts)
        self._index = defaultdict[tuple[_Inputs, int | None, int], deque[Start]](deque)
        """By inputs, branch and outer step. None stands for any."""
        for each in self.starts.values():
            for inputs in ((each.fingerprint, each.objects), each.fingerprint, None):
                self._index[inputs, each.branch, each.outer].append(each)
                self._index[inputs, None, each.outer].append(each)

    def _load(self, kind: int, position: int, fields: list[Any]) -> None:
        place = _Place(self._count, len(self.starts))
        self._count += 1
        self.ends.pop(position, None)
        if kind == STARTED:
            start = Start(kind, position, *fields)
            rows = map(Description._make, start.objects)
            objects = (each._replace(traits=(*each.traits,)) for each in rows)
            self.starts[position] = start._replace(objects=(*objects,))
        elif kind == RETRIED:
            self.opened.pop(position, None)
            self.items.pop(position, None)
        elif kind == OPENED:
            self.opened[position], self.items[position] = End(kind, position, *fields), []
        elif kind == YIELDED:
            self._places[position, len(self.items[position])] = place
            self.items[position].append(End(kind, position, *fields))
        elif kind == WITHDRAWN:
            self.items[position].pop()
        else:
            self._places[position, None] = place
            self.ends[position] = End(kind, position, *fields)

    def _all_unmatched(self, inputs: _Inputs, branch: int | None, outer: int) -> Iterator[Start]:
        starts = self._index.get((inputs, branch, outer))
        while starts and starts[0].position not in self._unmatched:
            starts.popleft()
        return (each for each in starts or () if each.position in self._unmatched)

    def _first_unmatched(self, inputs: _Inputs, branch: int | None, outer: int) -> Start | None:
        return next(self._all_unmatched(inputs, branch, outer), None)

    def begin(self, step: Start, fits: Callable[[Sequence[Description]], bool]) -> Start | str:
        """Return the Start of a step, or else how the step differs from an earlier attempt's.

        Args:
            step: the Start without its position.
            fits: returns whether the step's objects may stand for others.
        """
        name, fingerprint, branch, outer = step.name, step.fingerprint, step.branch, step.outer
        exact_first: list[_Inputs] = [(fingerprint, step.objects), fingerprint]
        for wanted, inputs in product((branch, None), exact_first):
            for earlier in self._all_unmatched(inputs, wanted, outer):
                if earlier.format == 1 or fits(earlier.objects):
                    return self._unmatched.pop(earlier.position)
        # The object may be a client that looks new, and a finished step must not run twice.
        if any(x.position in self.ends for x in self._all_unmatched(fingerprint, branch, outer)):
            return f"taken the step {name} on another object"
        # Other tasks may yet come to their steps, and the function of a step may do anything.
        if (
            self.is_strict
            and not outer
            and (due := self._first_unmatched(None, branch, 0)) is not None
        ):
            how = "with other arguments or code" if due.name == name else f"in place of {due.name}"
            return f"taken the step {name} {how}"
        position = len(self.starts) + 1
        start = self.starts[position] = step._replace(position=position)
        self.add(start)
        return start

    def outcomes(self) -> Iterator[End]:
        return chain(self.ends.values(), *self.items.values())

    def has_outcome(self, position: int) -> bool:
        return position in self.ends and self.ends[position].kind in (RETURNED, RAISED)

    def restart(self, position: int) -> None:
        """Discard the items of an interrupted generator."""
        del self.opened[position]
        self.on_read(position, len(self.items.pop(position)))
        self.add(End(RETRIED, position))

    def on_read(self, position: int, count: int) -> None:
        """Note that the method needs none of the first items of a generator any more."""
        self._read_counts[position] = max(count, self._read_counts.get(position, 0))
        while self._unread:
            _rank, first, index = self._unread[0]
            if index >= self._read_counts.get(first, 0):
                break
            self._unread.popleft()

    def rank(self, position: int, index: int | None = None) -> int:
        """Return the place of a step's End or item in the order of the earlier attempts."""
        if index is None and position not in self.ends:
            return self._count + position
        return self._places[position, index].rank

    def is_due(self, position: int, index: int | None = None) -> bool:
        """Return whether this attempt has taken all steps and items that preceded an entry."""
        place, first = self._places[position, index], self._first_unmatched(None, None, 0)
        has_steps = first is None or first.position > place.begun
        has_items = not self._unread or self._unread[0][0] >= place.rank
        return (has_steps and has_items) or not self.is_strict

    def left_out(self) -> str:
        """Return the name of a step that only an earlier attempt has taken so far, or ""."""
        first = self._first_unmatched(None, None, 0)
        return first.name if first is not None and self.is_strict else ""
