"""Which nodes, jobs and actors ended so long ago that nobody looks for them any more.

What    Who leads looks at the tables in parts, and keeps a number of each kind: step() returns
        commands that forget the others, the longest ended first.
Never   holds up who leads for more than a part; writes.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from zray.protocol.roles import Role

from ..storage.store import State
from .apply_deaths import SLICE_ROWS
from .commands import Command
from .records import ActorRecord, JobRecord, NodeRecord, Record

STEP_ROWS = 500
"""To look into them takes 3 ms."""

KEPT: dict[str, tuple[type[Record], tuple[str, ...], int]] = {
    "nodes": (NodeRecord, ("dead",), 1_000),
    "jobs": (JobRecord, JobRecord.STATES[1:], 1_000),
    "actors": (ActorRecord, ("dead",), 1_000),
}
"""The record of each table, its states that are an end, and how many of them are kept.

The nodes of remote drivers are counted apart: there is one for each job, and they must not push out
the row that names the successor of a real node."""


class Pruning:
    """One look at all of them.

    Args:
        state: the tables, which may change between two steps.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._tables = list(KEPT)
        self._after = b""
        self._ended: defaultdict[bool, list[tuple[int, bytes]]] = defaultdict(list)
        """Revisions and keys of ended rows, by whether they are of remote drivers."""

    @property
    def is_over(self) -> bool:
        """Whether all was looked at."""
        return not self._tables

    def step(self) -> list[Command]:
        """Look at the next part; returns what to do where a table is through."""
        table = self._tables[0]
        kind, ends, keep = KEPT[table]
        page = self._state.scan(table, limit=STEP_ROWS, after=self._after)
        for key, entry in page.entries:
            if kind.field_of(entry.value, "state") in ends:
                is_driver = kind is NodeRecord and NodeRecord.unpack(entry.value).role != Role.NODE
                self._ended[is_driver].append((entry.modify_revision, key))
        if page.more:
            self._after = page.entries[-1][0]
            return []
        old: list[list[Any]] = [
            [key, revision]
            for rows in self._ended.values()
            for revision, key in sorted(rows)[: max(0, len(rows) - keep)]
        ]
        self._tables.pop(0)
        self._after = b""
        self._ended.clear()
        return [
            Command("PRUNE", (table, old[at : at + SLICE_ROWS]))
            for at in range(0, len(old), SLICE_ROWS)
        ]
