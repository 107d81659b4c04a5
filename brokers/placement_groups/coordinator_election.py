"""Leader election for the placement group coordinator, and the coordinator's I/O layer.

The current term is a row of the group table. If there is none or its node is dead, the live node
with the smallest id starts the next term by compare-and-swap. That node runs the state machine in
coordinator.py, saves its decisions and sends its requests.

Every write is conditional on the term, which acts as a fencing token: a deposed coordinator cannot
decide anything. All durable state is in the table, so the next coordinator continues from there.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from zray.protocol import knobs, peer_messages
from zray.protocol.ids import PROCESS_ID_BYTES, NodeId, node_of
from zray.protocol.roles import Role

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from ..scheduling.spillback import Spillback
from . import coordinator, transactions
from .coordinator import Coordinator
from .store import GroupStore
from .table import GroupTable, Term

_log = logging.getLogger(__name__)

_ATTEMPTS_MAX = knobs.rebuilds(1 << 31)
"""The placement attempts of one term, whose numbers have 32 bits. The coordinator then starts the
next term, and continues from the table."""


class CoordinatorElection:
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
        spillback: Spillback,
        store: Callable[[], GroupStore | None],
        send_request: Callable[[coordinator.NodeRequest], None],
        remove_groups_of: Callable[[bytes, str], None],
        wake: Callable[[], None],
    ) -> None:
        self._node = node
        self._table = table
        self._loop = loop
        self._spillback = spillback
        self._store = store
        self._send_request = send_request
        self._remove_groups_of = remove_groups_of
        self._wake = wake
        self._members: Members | None = None
        self._membership: Membership | None = None
        """Both are None on a standalone node."""
        self.coordinator: Coordinator | None = None
        """The state machine, while this node is the coordinator."""
        self._term: Term | None = None
        """The term that this node holds or has just won."""
        self._is_campaigning = False
        self._changed: dict[bytes, None] = {}
        """The groups whose changed rows the coordinator has not seen yet."""

    def changed(self, groups: Iterable[bytes]) -> None:
        """Note that the rows of these groups have changed."""
        if self.coordinator is not None:
            self._changed.update(dict.fromkeys(groups))

    def join(self, members: Members, membership: Membership) -> None:
        """Switch to cluster mode."""
        self._members, self._membership = members, membership

    def tick(self, now: float) -> None:
        """Campaign if the term is vacant, and advance the coordinator if this node has the term."""
        if self.coordinator is not None and self.coordinator.attempt_count > _ATTEMPTS_MAX:
            knobs.reached("_ATTEMPTS_MAX")
            self._step_down()
        self._campaign()
        if self.coordinator is not None:
            self._apply_changes(self.coordinator)
            self._spillback.load_report(now)
            self.coordinator.tick(now)

    def perform(self) -> None:
        """Carry out the coordinator's commands until there are none left."""
        while self.coordinator is not None and self.coordinator.commands:
            leader = self.coordinator
            commands, leader.commands = leader.commands, []
            for command in commands:
                self._perform_command(leader, command)

    # -- election --------------------------------------------------------------------------------

    def _campaign(self) -> None:
        term, own, store = self._table.term, self._node, self._store()
        if not self._table.is_read or store is None:
            return
        if term is not None and term.node == own and term == self._term:
            if self.coordinator is None and not self._is_campaigning:
                self._become_coordinator(term)
            return
        self.coordinator = None
        if self._term is not None and (term is None or term.epoch < self._term.epoch):
            return  # This node has won, but its mirror of the table is behind.
        if self._is_campaigning or not self._table.specs or not self._is_candidate():
            return
        new_term, transaction = transactions.start_term(term, own)

        def on_result(succeeded: Any, _error: Exception | None) -> None:
            self._is_campaigning = False
            self._term = new_term if succeeded else None
            if succeeded:
                self._wake()

        self._is_campaigning = True
        store.transact(transaction, on_result)

    def _is_candidate(self) -> bool:
        """Return whether this node is the one that must start the next term."""
        term = self._table.term
        if term is not None and not self.is_dead(term.node):
            return term.node == self._node  # No other node replaces a holder that has stepped down.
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

    def _become_coordinator(self, term: Term) -> None:
        self.coordinator = Coordinator(
            self._spillback.table, epoch=term.epoch, records=self._table.records()
        )
        self._changed = dict.fromkeys(self._table.specs)
        _log.info(f"this node coordinates placement groups, in term {term.epoch}")

    def _step_down(self) -> None:
        """Step down, after another node has won the term or a write had an unknown result."""
        self.coordinator = self._term = None
        self._wake()

    # -- coordinating ----------------------------------------------------------------------------

    def _apply_changes(self, leader: Coordinator) -> None:
        now, table = self._loop.now, self._table
        changed, self._changed = self._changed, {}
        for group in filter(table.specs.__contains__, changed):
            if group not in table.decisions and not leader.knows(group):
                leader.create(table.specs[group].record(), now)
            if group in table.removals:
                leader.remove(group, now)
        for owner in list(table.by_owner):
            if len(owner) == PROCESS_ID_BYTES and self.is_dead(node_of(owner)):
                self._remove_groups_of(owner, "its driver's node is gone")
        for node, incarnation in leader.incarnations_in_use():
            if self.is_dead(node):
                leader.node_died(node, incarnation, now)

    def on_reply(self, peer: NodeId, message: peer_messages.GroupReply) -> None:
        """Handle GROUP_REPLY: a node's reply or inquiry."""
        op, group, attempt = message.what, message.group, message.attempt
        leader, now = self.coordinator, self._loop.now
        if leader is None:
            return
        if op == "PREPARED":
            leader.prepared(peer, group, attempt, message.ok, now)
        elif op == "COMMITTED":
            leader.committed(peer, group, attempt, message.ok, now)
        elif op == "RELEASED":
            leader.released(peer, group, now)
        else:
            leader.inquired(peer, group, attempt, now)
        self._wake()

    def _perform_command(self, leader: Coordinator, command: coordinator.GroupCommand) -> None:
        store = self._store()
        assert self._term is not None
        assert store is not None
        if isinstance(command, coordinator.NodeRequest):
            self._send_request(command)
        elif isinstance(command, coordinator.Save):
            record, version = command.record, command.version
            if not record.attempt and not record.removed:
                # The group's spec row already implies this record.
                leader.saved(record.group, version, self._loop.now)
                return
            store.transact(
                transactions.save_decision(self._term, record),
                partial(self._saved, leader, record.group, version),
                no_timeout=True,
            )
        elif isinstance(command, coordinator.DeleteRecord):
            transaction = transactions.delete_group(self._term, command.group)
            store.transact(transaction, partial(self._saved, leader, b"", 0), no_timeout=True)

    def _saved(
        self,
        leader: Coordinator,
        group: bytes,
        version: int,
        succeeded: Any,
        error: Exception | None,
    ) -> None:
        if leader is not self.coordinator:
            return
        if not succeeded or error is not None:
            self._step_down()
        elif group:
            leader.saved(group, version, self._loop.now)
        self._wake()
