"""Selects old rows of dead nodes, ended jobs and dead actors for pruning.

The tables would otherwise grow with the number of jobs. The leader scans them in short steps, so
that it is never blocked for long, and retains the most recently ended rows of each table.

The row of a dead node is the only record of its successor, so it stays until that successor has
released it (brokers/failover/inheritance.py).
"""

from collections import defaultdict

from zray.protocol import knobs
from zray.protocol.roles import Role

from ..storage.store import State
from . import commands
from .apply_deaths import SLICE_ROWS, has_live_successor
from .commands import Command
from .records import ActorRecord, JobRecord, NodeRecord, Record

STEP_ROWS = knobs.waits(500, tiny=2)
"""The rows that one step scans, which takes 3 ms."""

ENDED_ROWS_MAX = knobs.rebuilds(1_000)
"""The ended rows that each table retains. Older ones are pruned.

The nodes of remote drivers are counted separately: there is one for each job, and they must not
push out the rows of real nodes.
"""

RETENTION: dict[str, tuple[type[Record], tuple[str, ...]]] = {
    "nodes": (NodeRecord, ("dead",)),
    "jobs": (JobRecord, JobRecord.STATES[1:]),
    "actors": (ActorRecord, ("dead",)),
}
"""For each table: its record class and its final states."""


class PruneScan:
    """One incremental pass over all pruned tables, which may change between its steps."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._tables = list(RETENTION)
        self._after = b""
        self._ended: defaultdict[bool, list[tuple[int, bytes]]] = defaultdict(list)
        """The revision and key of each ended row, grouped by whether it is a remote driver's."""

    @property
    def is_done(self) -> bool:
        return not self._tables

    def step(self) -> list[Command]:
        """Scan the next page. At the end of a table, return the PRUNE commands for it."""
        table = self._tables[0]
        record_class, final_states = RETENTION[table]
        page = self._state.scan(table, limit=STEP_ROWS, after=self._after)
        for key, entry in page.entries:
            if record_class.field_of(entry.value, "state") in final_states:
                node = NodeRecord.unpack(entry.value) if record_class is NodeRecord else None
                if node is None or not has_live_successor(self._state, node):
                    is_driver = node is not None and node.role != Role.NODE
                    self._ended[is_driver].append((entry.modify_revision, key))
        if page.more:
            knobs.reached("STEP_ROWS")
            self._after = page.entries[-1][0]
            return []
        old = [
            (key, revision)
            for rows in self._ended.values()
            for revision, key in sorted(rows)[: max(0, len(rows) - ENDED_ROWS_MAX)]
        ]
        if old:
            knobs.reached("ENDED_ROWS_MAX")
        self._tables.pop(0)
        self._after = b""
        self._ended.clear()
        return [
            commands.Prune(table, old[start : start + SLICE_ROWS])
            for start in range(0, len(old), SLICE_ROWS)
        ]
