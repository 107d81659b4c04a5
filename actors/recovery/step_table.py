"""Matches the steps of a call with those of its earlier attempts.

The steps are one sequence of the call's Attempts (attempts.py). A step adds a Start before its
function runs, and an End before its caller goes on. In a later attempt, a step takes the position
of the earlier one with the same fingerprint, and so gets its id and its outcome.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

SEQUENCE = "steps of format 1"
STARTED, RETURNED, RAISED, CANCELLED, RETRIED = range(5)
"""The kinds of entries. After CANCELLED and RETRIED, a step has no outcome."""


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


class End(NamedTuple):
    """The entry that follows a run. It replaces an earlier one with the same position."""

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


class StepTable:
    """The steps of one attempt. `add` appends an entry to the sequence."""

    def __init__(self, entries: Iterable[Sequence[Any]], add: Callable[[Any], None]) -> None:
        self._add = add
        self.is_strict = True
        """False in a retry for retry_exceptions, whose state and values are new."""
        self.starts: dict[int, Start] = {}
        self.ends: dict[int, End] = {}
        """In the order in which the steps have ended."""
        self._begun_before: dict[int, int] = {}
        """The number of steps that had begun when each one ended."""
        for kind, position, *fields in entries:
            self.ends.pop(position, None)
            if kind == STARTED:
                self.starts[position] = Start(kind, position, *fields)
            elif kind != RETRIED:
                self.ends[position] = End(kind, position, *fields)
                self._begun_before[position] = len(self.starts)
        self._ranks = {position: rank for rank, position in enumerate(self.ends)}
        self._unmatched = dict(self.starts)
        self._index = defaultdict[tuple[int | None, int | None, int], deque[Start]](deque)
        """By fingerprint, branch and outer step. None stands for any."""
        for each in self.starts.values():
            self._index[each.fingerprint, each.branch, each.outer].append(each)
            self._index[each.fingerprint, None, each.outer].append(each)
            self._index[None, each.branch, each.outer].append(each)
            self._index[None, None, each.outer].append(each)

    def _first_unmatched(
        self, fingerprint: int | None, branch: int | None, outer: int
    ) -> Start | None:
        starts = self._index.get((fingerprint, branch, outer))
        while starts and starts[0].position not in self._unmatched:
            starts.popleft()
        return starts[0] if starts else None

    def begin(self, name: str, fingerprint: int, branch: int, outer: int) -> Start | str:
        """Return the Start of a step, or else how the step differs from an earlier attempt's."""
        for wanted in (branch, None):
            if (earlier := self._first_unmatched(fingerprint, wanted, outer)) is not None:
                return self._unmatched.pop(earlier.position)
        # Other tasks may yet come to their steps, and the function of a step may do anything.
        if (
            self.is_strict
            and not outer
            and (due := self._first_unmatched(None, branch, 0)) is not None
        ):
            how = "with other arguments" if due.name == name else f"in place of {due.name}"
            return f"taken the step {name} {how}"
        position = len(self.starts) + 1
        start = self.starts[position] = Start(STARTED, position, name, fingerprint, branch, outer)
        self._add(start)
        return start

    def end(self, end: End) -> None:
        self._add(end)

    def rank(self, position: int) -> int:
        """Return the place of a step in the order in which earlier attempts have ended theirs."""
        return self._ranks.get(position, len(self._ranks) + position)

    def is_due(self, position: int) -> bool:
        """Return whether this attempt has taken all steps that had begun when this one ended."""
        first = self._first_unmatched(None, None, 0)
        return (
            first is None
            or not self.is_strict
            or first.position > self._begun_before.get(position, 0)
        )

    def left_out(self) -> str:
        """Return the name of a step that only an earlier attempt has taken so far, or ""."""
        first = self._first_unmatched(None, None, 0)
        return first.name if first is not None and self.is_strict else ""
