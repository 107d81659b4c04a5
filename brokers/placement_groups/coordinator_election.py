"""Who coordinates the placement groups of a cluster, and what that node does for all.

What    One node has the term, which is a row of the table: the first living node takes it when
        nobody has it, or who has it is dead. It drives brokers/placement_groups/coordinator.py,
        writes what that decides and sends the nodes what it asks. Each write compares the term, so
        a node that has lost it without knowing decides nothing.
Never   keeps anything that is not in the table: who comes next goes on from there.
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
    """This node's part in it.

    Args:
        node: this one.
        table: of groups, as this node follows it.
        loop: of this node.
        borrowing: knows what every node has.
        store: returns where the table is; None: that is not known yet.
        ask: has a node do something with its bundles.
        end: called with an owner whose groups are to end, and why.
        rouse: called when there is something to do at once.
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
        """Both None where there are no other nodes."""
        self.machine: Groups | None = None
        """While this node has the term."""
        self._term: Term | None = None
        """Of this node, where it has one or has just won it."""
        self._seeks_term = False
        self._changed: dict[bytes, None] = {}
        """The groups whose rows the machine has yet to see."""

    def changed(self, groups: Iterable[bytes]) -> None:
        """The table has new rows for these groups."""
        if self.machine is not None:
            self._changed.update(dict.fromkeys(groups))

    def join(self, members: Members, membership: Membership) -> None:
        """There may be other nodes from now on."""
        self._members, self._membership = members, membership

    def tick(self, now: float) -> None:
        """Time has passed, or the table has changed."""
        self._seek()
        if self.machine is not None:
            self._take_in(self.machine)
            self._borrowing.report(now)
            self.machine.tick(now)

    def perform(self) -> None:
        """Do what the machine commands, until it has nothing more to say."""
        while self.machine is not None and self.machine.commands:
            machine = self.machine
            commands, machine.commands = machine.commands, []
            for command in commands:
                self._obey(machine, command)

    # -- the term --------------------------------------------------------------------------------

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
            return  # It is ours; the table has not told us yet.
        if self._seeks_term or not self._table.specs or not self._is_next():
            return
        mine, transaction = transactions.succession(term, own)

        def took(holds: Any, _error: Exception | None) -> None:
            self._seeks_term = False
            self._term = mine if holds else None
            if holds:
                self._rouse()

        self._seeks_term = True
        store.transact(transaction, took)

    def _is_next(self) -> bool:
        """Whether the term falls to this node: nobody living has it, and it is the first one."""
        term = self._table.term
        if term is not None and term.node != self._node and not self.is_dead(term.node):
            return False
        living = () if self._membership is None else self._membership.living.values()
        return all(self._node <= row.node for row in living if row.role is Role.NODE)

    def is_dead(self, node: NodeId) -> bool:
        """Return whether a node is dead to all, not just not reached from here."""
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
        """Somebody else has it, or nobody knows what became of a decision: begin anew, or not."""
        self.machine = self._term = None
        self._rouse()

    # -- coordinating ----------------------------------------------------------------------------

    def _take_in(self, machine: Groups) -> None:
        now, table = self._loop.now, self._table
        changed, self._changed = self._changed, {}
        for group in filter(table.specs.__contains__, changed):
            if group not in table.decided and not machine.knows(group):
                machine.create(table.specs[group].record(), now)
            if group in table.removals:
                machine.remove(group, now)
        for owner in list(table.by_owner):
            if len(owner) == PROCESS_ID_BYTES and self.is_dead(node_of(owner)):
                self._end(owner, "its driver's node is gone")
        for node, incarnation in machine.lives_expected():
            if self.is_dead(node):
                machine.node_died(node, incarnation, now)

    def said(self, peer: NodeId, what: str, group: bytes, attempt: int, ok: bool) -> None:
        """GROUP_SAID: a node answers, or asks."""
        machine, now = self.machine, self._loop.now
        if machine is None:
            return
        if what == "PREPARED":
            machine.prepared(peer, group, attempt, ok, now)
        elif what == "COMMITTED":
            machine.committed(peer, group, attempt, ok, now)
        elif what == "RELEASED":
            machine.released(peer, group, now)
        else:
            machine.inquired(peer, group, attempt, now)
        self._rouse()

    def _obey(self, machine: Groups, command: coordinator.GroupCommand) -> None:
        store = self._store()
        assert self._term is not None
        assert store is not None
        if isinstance(command, coordinator.Ask):
            self._ask(command)
        elif isinstance(command, coordinator.Save):
            record, version = command.record, command.version
            if not record.attempt and not record.removed:
                # What was asked for says it already.
                machine.saved(record.group, version, self._loop.now)
                return
            store.transact(
                transactions.decision(self._term, record),
                partial(self._saved, machine, record.group, version),
                patient=True,
            )
        elif isinstance(command, coordinator.Forget):
            forgotten = transactions.forgetting(self._term, command.group)
            store.transact(forgotten, partial(self._saved, machine, b"", 0), patient=True)

    def _saved(
        self, machine: Groups, group: bytes, version: int, holds: Any, error: Exception | None
    ) -> None:
        if machine is not self.machine:
            return
        if not holds or error is not None:
            self._lost_term()
        elif group:
            machine.saved(group, version, self._loop.now)
        self._rouse()
