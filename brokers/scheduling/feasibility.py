"""Where work may run: this node, and what it knows of the others.

What    Whether this node is one that was asked for, whether something may begin here now, and
        whether another node has room for it.
Never   takes a node for anything but what its row of the load table says.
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
    """The nodes, as one of them sees them.

    Args:
        books: of this node.
        node: its id.
        labels: its labels.
    """

    def __init__(self, books: Books, node: bytes, labels: Mapping[str, str]) -> None:
        self._books = books
        self.labels = dict(labels)
        self.room = Room(books)
        self.table = LoadTable(node)
        self.may_begin: Callable[[Shape], bool] = lambda _shape: True
        """Set by oom_policy.py: whether there is memory for one more."""
        self.holds_claims: Callable[[], bool] = lambda: False
        """The same of actors."""
        self.refused_until: dict[bytes, float] = {}
        """Nodes that had no worker to spare, and when to ask them again."""

    def fits_here(self, shape: Shape) -> bool:
        """Return whether a task of this shape may begin here now, if there is a worker."""
        if (self._books.is_careful or shape.care) and not self.may_begin(shape):
            return False
        # The common case first: this is asked for each batch.
        return (
            self._books.resources.fits(shape.amounts)
            or (shape.was_lost and self.room.has(shape.amounts, was_lost=True))
        ) and (shape.where is ANYWHERE or self.may_run_here(shape.where, shape.amounts))

    def claim_fits_here(self, claim: Claim) -> bool:
        """Return whether what an actor needs is free, and it may live here."""
        return (
            not (self._books.is_short and self.holds_claims())
            and self.room.has(claim.placement, was_lost=claim.was_lost)
            and self.room.has(claim.resources, was_lost=claim.was_lost)
            and self.may_run_here(claim.where, claim.placement)
        )

    def may_run_here(self, where: Where, amounts: Mapping[str, int]) -> bool:
        """Return whether this node is one that was asked for, if it were idle."""
        books = self._books
        if not books.takes_work and (not books.runs_work or self.table.has_others()):
            return False
        is_elsewhere = where.node not in (b"", self.table.own)
        # Soft affinity to a node that is gone, or is leaving: here is as good as anywhere.
        row = self.table.rows.get(where.node) if is_elsewhere else None
        if is_elsewhere and (not where.soft or (row is not None and row.state == ALIVE)):
            return False
        if where.rules and not all(rule.holds(self.labels) for rule in where.rules):
            return False
        if where.preferred and self._is_preferred_elsewhere(where, amounts):
            return False
        return not books.resources.shortage(amounts)

    def could_run(self, shape: Shape) -> bool:
        """Return whether a node that is there could run a task of this shape, if it were idle."""
        request, table = shape.where.request(shape.amounts), self.table
        return (
            bool(shape.where.group)  # What is there of a group, and is to come, is its own affair.
            or self.may_run_here(shape.where, shape.amounts)
            or any(request.may_run_on(table, node) for node in table.candidates)
        )

    def others_wait(self, shape: Shape) -> bool:
        """Return whether something of another shape is queued that a node could run."""
        by_shape = self._books.queues.by_shape
        return len(by_shape) > 1 and any(
            queue and other is not shape and self.could_run(other)
            for other, queue in by_shape.items()
        )

    def stops_others(self, shape: Shape) -> bool:
        """Return whether a shape waits here for a CPU, so that none of many others gets one."""
        books = self._books
        return (
            len(books.queues.by_shape) >= SHAPES_MANY
            and CPU in shape.amounts
            and not (shape.was_lost or shape.where.group or books.resources.fits({CPU: 1}))
            and self.may_run_here(shape.where, shape.amounts)
            and all(worker.lender is None for worker in books.workers.values())
        )

    def _is_preferred_elsewhere(self, where: Where, amounts: Mapping[str, int]) -> bool:
        if all(rule.holds(self.labels) for rule in where.preferred):
            return False
        request, table = where.request(amounts), self.table
        return any(
            request.prefers(table, node) and request.may_run_on(table, node)
            for node in table.candidates
        )

    def has_room_elsewhere(self, shape: Shape, now: float) -> bool:
        """Return whether some other node could run a task of this shape at once."""
        table = self.table
        if not table.has_others():
            return False
        request = shape.where.request(shape.amounts)
        return any(
            node != table.own
            and (not request.node or request.node == node)
            and now >= self.refused_until.get(node, 0.0)
            and request.may_run_on(table, node)
            and table.fits_now(node, shape.amounts)
            for node in table.candidates
        )
