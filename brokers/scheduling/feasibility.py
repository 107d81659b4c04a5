"""Decides whether work may run on this node, and whether another node has capacity for it.

All knowledge of other nodes comes from the load table.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from zray.protocol.units import CPU

from ..resources.load_table import ALIVE, LoadTable
from ..resources.node_selection import ANYWHERE, Where
from .admission import Room
from .state import SHAPES_MANY, Books
from .types import Claim, Shape


class Places:
    """The placement checks of one node."""

    def __init__(self, state: Books, node: bytes, labels: Mapping[str, str]) -> None:
        self._books = state
        self.labels = dict(labels)
        self.room = Room(state)
        self.table = LoadTable(node)
        self.may_begin: Callable[[Shape], bool] = lambda _key: True
        """Returns whether there is memory for one more task. Set by the OOM policy."""
        self.holds_claims: Callable[[], bool] = lambda: False
        """Returns whether worker requests must wait for memory. Set by the OOM policy."""
        self.refused_until: dict[bytes, float] = {}
        """The nodes that have refused a worker request, and when each may be asked again."""

    def fits_here(self, key: Shape) -> bool:
        """Return whether a task with this key may start here now, given an idle worker."""
        if (self._books.is_careful or key.care) and not self.may_begin(key):
            return False
        # The common case comes first, because this runs for every batch.
        return (
            self._books.resources.fits(key.amounts)
            or (key.was_lost and self.room.has(key.amounts, was_lost=True))
        ) and (key.where is ANYWHERE or self.may_run_here(key.where, key.amounts))

    def claim_fits_here(self, request: Claim) -> bool:
        """Return whether a worker request may be served on this node now."""
        return (
            not (self._books.is_short and self.holds_claims())
            and self.room.has(request.placement, was_lost=request.was_lost)
            and self.room.has(request.resources, was_lost=request.was_lost)
            and self.may_run_here(request.where, request.placement)
        )

    def may_run_here(self, where: Where, amounts: Mapping[str, int]) -> bool:
        """Return whether this node meets the constraints and would have the resources if it were
        idle.
        """
        state = self._books
        if not state.takes_work and (not state.runs_work or self.table.has_others()):
            return False
        is_remote = where.node not in (b"", self.table.own)
        # Soft affinity to a dead or draining node is ignored.
        row = self.table.rows.get(where.node) if is_remote else None
        if is_remote and (not where.soft or (row is not None and row.state == ALIVE)):
            return False
        if where.rules and not all(rule.holds(self.labels) for rule in where.rules):
            return False
        if where.preferred and self._is_preferred_elsewhere(where, amounts):
            return False
        return not state.resources.shortage(amounts)

    def could_run(self, key: Shape) -> bool:
        """Return whether any current node could run a task with this key if it were idle."""
        request, table = key.where.request(key.amounts), self.table
        return (
            # The placement group manager decides whether a group is feasible.
            bool(key.where.group)
            or self.may_run_here(key.where, key.amounts)
            or any(request.may_run_on(table, node) for node in table.candidates)
        )

    def others_wait(self, key: Shape) -> bool:
        """Return whether feasible tasks with another key are queued."""
        by_key = self._books.queues.by_shape
        return len(by_key) > 1 and any(
            queue and other is not key and self.could_run(other) for other, queue in by_key.items()
        )

    def stops_others(self, key: Shape) -> bool:
        """Return whether this key waits for a CPU, so that the many other keys need not be
        tried."""
        state = self._books
        return (
            len(state.queues.by_shape) >= SHAPES_MANY
            and CPU in key.amounts
            and not (key.was_lost or key.where.group or state.resources.fits({CPU: 1}))
            and self.may_run_here(key.where, key.amounts)
            and all(worker.lender is None for worker in state.workers.values())
        )

    def _is_preferred_elsewhere(self, where: Where, amounts: Mapping[str, int]) -> bool:
        if all(rule.holds(self.labels) for rule in where.preferred):
            return False
        request, table = where.request(amounts), self.table
        return any(
            request.prefers(table, node) and request.may_run_on(table, node)
            for node in table.candidates
        )

    def has_room_elsewhere(self, key: Shape, now: float) -> bool:
        """Return whether another node could start a task with this key at once."""
        table = self.table
        if not table.has_others():
            return False
        request = key.where.request(key.amounts)
        return any(
            node != table.own
            and (not request.node or request.node == node)
            and now >= self.refused_until.get(node, 0.0)
            and request.may_run_on(table, node)
            and table.fits_now(node, key.amounts)
            for node in table.candidates
        )
