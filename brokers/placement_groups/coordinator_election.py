"""Leader election for the placement group coordinator, and the coordinator's I/O layer.

The current term is a row of the group table. If there is none or its node is dead, the live node
with the smallest id starts the next term by compare-and-swap. That node runs the state machine in
coordinator.py, saves its decisions and sends its requests.

Every write is conditional on the term, which acts as a fencing token: a deposed coordinator cannot
decide anything. All durable state is in the table, so the next coordinator continues from there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from zray.protocol.ids import PROCESS_ID_BYTES, NodeId, node_of
from zray.protocol.roles import Role

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from ..scheduling.spillback import Borrowing
from . import coordinator, transactions
from .coordinator import Groups
from .store import GroupStore
from .table import GroupTable, Term


class Coordination:
    """This node's role as a candidate and as the coordinator.

    Args:
        table: this node's mirror of the group table.
        spillback: supplies the load table.
        store: returns the table's store, or None if that is not known yet.
        send_request: sends a request of the coordinator to a node.
        remove_groups_of: called with a dead owner and a reason.
        wake: called when there is work to do at once.
    """

    def __init__(
        self,
        node: NodeId,
        table: GroupTable,
        *,
        loop: Loop,
        borrowing: Borrowing,
        store: Callable[[], GroupStore | None],
        ask: Callable[[coordinator.Ask], None],
        end: Callable[[bytes, str], None],
        rouse: Callable[[], None],
    ) -> None:
        self._node = node
        self._table = table
        self._loop = loop
        self._borrowing = borrowing
        self._store = store
        self._ask = ask
        self._end = end
        self._rouse = rouse
        self._members: Members | None = None
        self._membership: Membership | None = None
        """Both are None on a standalone node."""
        self.machine: Groups | None = None
        """The state machine, while this node is the coordinator."""
        self._term: Term | None = None
        """The term that this node holds or has just won."""
        self._seeks_term = False
        self._changed: dict[bytes, None] = {}
        """The groups whose changed rows the coordinator has not seen yet."""

    def changed(self, groups: Iterable[bytes]) -> None:
        """Note that the rows of these groups have changed."""
        if self.machine is not None:
            self._changed.update(dict.fromkeys(groups))

    def join(self, members: Members, membership: Membership) -> None:
        """Switch to cluster mode."""
        self._members, self._membership = members, membership

    def tick(self, now: float) -> None:
        """Campaign if the term is vacant, and advance the coordinator if this node has the term."""
        self._seek()
        if self.machine is not None:
            self._take_in(self.machine)
            self._borrowing.report(now)
            self.machine.tick(now)

    def perform(self) -> None:
        """Carry out the coordinator's commands until there are none left."""
        while self.machine is not None and self.machine.commands:
            leader = self.machine
            commands, leader.commands = leader.commands, []
            for command in commands:
                self._obey(leader, command)

    # -- election --------------------------------------------------------------------------------

    def _seek(self) -> None:
        term, own, store = self._table.term, self._node, self._store()
        if not self._table.is_read or store is None:
            return
        if term is not None and term.node == own and term == self._term:
            if self.machine is None and not self._seeks_term:
                self._begin(term)
            return
        self.machine = None
        if self._term is not None and (term is None or term.epoch < self._term.epoch):
            return  # This node has won, but its mirror of the table is behind.
        if self._seeks_term or not self._table.specs or not self._is_next():
            return
        new_term, transaction = transactions.succession(term, own)

        def on_result(succeeded: Any, _error: Exception | None) -> None:
            self._seeks_term = False
            self._term = new_term if succeeded else None
            if succeeded:
                self._rouse()

        self._seeks_term = True
        store.transact(transaction, on_result)

    def _is_next(self) -> bool:
        """Return whether the term is vacant and this node has the smallest id of the live nodes."""
        term = self._table.term
        if term is not None and term.node != self._node and not self.is_dead(term.node):
            return False
        living = () if self._membership is None else self._membership.living.values()
        return all(self._node <= row.node for row in living if row.role is Role.NODE)

    def is_dead(self, node: NodeId) -> bool:
        """Return whether a node is dead for the whole cluster, rather than just unreachable."""
        if node == self._node:
            return False
        if self._members is None or self._membership is None:
            return True
        living = self._membership.living
        if node in living or node in self._members:
            return False
        return bool(living)

    def _begin(self, term: Term) -> None:
        self.machine = Groups(
            self._borrowing.table, epoch=term.epoch, records=self._table.records()
        )
        self._changed = dict.fromkeys(self._table.specs)
        print(f"this node coordinates placement groups, in term {term.epoch}", flush=True)

    def _lost_term(self) -> None:
        """Step down, after another node has won the term or a write had an unknown result."""
        self.machine = self._term = None
        self._rouse()

    # -- coordinating ----------------------------------------------------------------------------

    def _take_in(self, leader: Groups) -> None:
        now, table = self._loop.now, self._table
        changed, self._changed = self._changed, {}
        for group in filter(table.specs.__contains__, changed):
            if group not in table.decided and not leader.knows(group):
                leader.create(table.specs[group].record(), now)
            if group in table.removals:
                leader.remove(group, now)
        for owner in list(table.by_owner):
            if len(owner) == PROCESS_ID_BYTES and self.is_dead(node_of(owner)):
                self._end(owner, "its driver's node is gone")
        for node, incarnation in leader.lives_expected():
            if self.is_dead(node):
                leader.node_died(node, incarnation, now)

    def said(self, peer: NodeId, op: str, group: bytes, attempt: int, ok: bool) -> None:
        """Handle GROUP_REPLY: a node's reply or inquiry."""
        leader, now = self.machine, self._loop.now
        if leader is None:
            return
        if op == "PREPARED":
            leader.prepared(peer, group, attempt, ok, now)
        elif op == "COMMITTED":
            leader.committed(peer, group, attempt, ok, now)
        elif op == "RELEASED":
            leader.released(peer, group, now)
        else:
            leader.inquired(peer, group, attempt, now)
        self._rouse()

    def _obey(self, leader: Groups, command: coordinator.GroupCommand) -> None:
        store = self._store()
        assert self._term is not None
        assert store is not None
        if isinstance(command, coordinator.Ask):
            self._ask(command)
        elif isinstance(command, coordinator.Save):
            record, version = command.record, command.version
            if not record.attempt and not record.removed:
                # The group's spec row already implies this record.
                leader.saved(record.group, version, self._loop.now)
                return
            store.transact(
                transactions.decision(self._term, record),
                partial(self._saved, leader, record.group, version),
                patient=True,
            )
        elif isinstance(command, coordinator.Forget):
            transaction = transactions.forgetting(self._term, command.group)
            store.transact(transaction, partial(self._saved, leader, b"", 0), patient=True)

    def _saved(
        self, leader: Groups, group: bytes, version: int, succeeded: Any, error: Exception | None
    ) -> None:
        if leader is not self.machine:
            return
        if not succeeded or error is not None:
            self._lost_term()
        elif group:
            leader.saved(group, version, self._loop.now)
        self._rouse()
