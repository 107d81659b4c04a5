"""The failover protocol that transfers a dead node's objects to its successor.

1. The successor broadcasts FAILOVER_BEGIN.
2. Each node waits until its own node table names the same successor, and then reports its
   references and copies (FAILOVER_REPORT).
3. After all reports or a timeout, the successor recovers what it can from the dead node's lineage
   and broadcasts FAILOVER_DONE.

Until step 3, the other nodes keep the dead node's references to their objects, because the
successor may need them. A draining node replicates its objects to its successor in advance.
ownership.py applies each step to the directory.
"""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import Struct

from zray.protocol import knobs, peer_messages
from zray.protocol.ids import NodeId, ObjectId
from zray.protocol.roles import Role

from ..peers.members import LocalNode
from ..peers.successors import Successors
from .ownership import Ownership, ReplicaRow, ReportRow

REPORT_TIMEOUT_S = 5.0
"""The time that a successor waits for the reports."""
FAILOVER_TIMEOUT_S = 10.0
"""The time that requests wait for a lost owner node to reconnect or to get a successor."""
_ROWS_MAX = knobs.waits(500, tiny=1)
"""The objects in one FAILOVER_REPORT or REPLICATE. Further messages take the rest."""
_BYTES_MAX = knobs.waits(1 << 20, tiny=1)
"""A FAILOVER_REPORT also ends once its inline values exceed this size."""


class _LostNode(Struct):
    """The failover state of a lost node."""

    since: float
    is_taken_over: bool = False
    """Whether its successor now holds the references that it had."""


@dataclass(eq=False)
class OwnershipTransfer:
    """One node's side of the failover protocol, as a successor or as a reporting node."""

    _local: LocalNode
    _successors: Successors
    _ownership: Ownership
    _perform: Callable[[], None]
    """Performs the directory's pending commands."""
    successor: Callable[[], NodeId | None]
    """Returns this node's successor, b"" if it is unconfirmed, or None if it has none."""
    leaves_first: Callable[[NodeId], bool]
    """Returns whether another node drains, and will not wait for this one."""
    on_failover_announced: Callable[[], None]
    on_reports_complete: Callable[[list[NodeId]], None]
    """Gets the dead nodes for step 3, which ends with finish_failover()."""

    def __post_init__(self) -> None:
        self._members = self._local.members
        self._membership = self._local.membership
        self._replicated: set[ObjectId] = set()
        """The objects of this draining node that its successor has acknowledged."""
        self._replicated_to: NodeId = b""
        self._lost: dict[NodeId, _LostNode] = {}
        self._collecting_since: dict[NodeId, float] = {}
        """The start time of each failover for which this node is collecting reports."""
        self._unconfirmed: dict[NodeId, NodeId] = {}
        """The announced successor of each dead node, until the node table confirms it."""
        self._members.on(peer_messages.FailoverBegin, self.on_failover_begin)
        self._members.on(peer_messages.FailoverReport, self.on_failover_report)
        self._members.on(peer_messages.FailoverDone, self.on_failover_done)

    # -- membership changes ----------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Tell a node that has joined or reconnected which dead nodes this one has taken over."""
        self._lost.pop(node, None)
        if self._ownership.taken_over:
            self._members.send(node, peer_messages.FailoverBegin(self._ownership.taken_over))

    def node_lost(self, node: NodeId) -> None:
        """Handle the loss of a node. Call this before the directory's node_lost()."""
        self._lost[node] = _LostNode(self._local.loop.now)
        self._ownership.report_complete(node, self._ownership.in_failover)
        if self._successors.has_live_owner(node):
            self._ownership.undecided.add(node)

    @property
    def _failover_timeout_s(self) -> float:
        return FAILOVER_TIMEOUT_S + self._membership.extra_wait_s

    def must_keep_refs(self, node: NodeId) -> bool:
        """Return whether a lost node's references must stay because a successor may need them."""
        lost = self._lost.get(node)
        if lost is None or self._local.loop.now - lost.since >= self._failover_timeout_s:
            return False
        return not lost.is_taken_over and self._successors.has_live_owner(node)

    # -- reporting to a successor ----------------------------------------------------------------

    def on_failover_begin(self, peer: NodeId, message: peer_messages.FailoverBegin) -> None:
        """Direct the requests for the dead nodes' objects and actors to their successor."""
        self._successors.announced(peer, message.dead_nodes)
        self._unconfirmed.update(dict.fromkeys(message.dead_nodes, peer))
        self.tick()
        self.on_failover_announced()

    def tick(self) -> None:
        """Apply timeouts and changes of the node table, and send the reports that are due."""
        if not (
            self._lost or self._ownership.undecided or self._unconfirmed or self._collecting_since
        ):
            return
        now = self._local.loop.now
        self._lost = {
            node: lost
            for node, lost in self._lost.items()
            if now - lost.since < self._failover_timeout_s or node in self._ownership.undecided
        }
        for lost_node in sorted(self._ownership.undecided):
            lost = self._lost.get(lost_node)
            is_late = lost is None or now - lost.since >= self._failover_timeout_s
            if is_late or not self._successors.has_live_owner(lost_node):
                self._ownership.abandon(lost_node)
        confirmed: dict[NodeId, list[NodeId]] = {}
        for lost_node, peer in list(self._unconfirmed.items()):
            if self._membership.owner_node_of(lost_node) == peer and peer in self._members:
                del self._unconfirmed[lost_node]
                confirmed.setdefault(peer, []).append(lost_node)
            elif peer not in self._members:
                del self._unconfirmed[lost_node]
        for peer, dead_nodes in confirmed.items():
            self._send_report(peer, dead_nodes)
        self._check_reports()
        self._perform()

    def _send_report(self, successor: NodeId, dead_nodes: list[NodeId]) -> None:
        self._perform()  # Pending commands are for the dead node and must not go to its successor.
        is_node = self._local.role is Role.NODE
        part: list[ReportRow] = []
        nbytes = 0
        for row in self._ownership.report_to_successor(dead_nodes, successor, values=is_node):
            part.append(row)
            _object_id, _is_held, _length, result, _attempt = row
            nbytes += len(result or b"")
            if len(part) == _ROWS_MAX or nbytes > _BYTES_MAX:
                if len(part) == _ROWS_MAX:
                    knobs.reached("_ROWS_MAX")
                if nbytes > _BYTES_MAX:
                    knobs.reached("_BYTES_MAX")
                self._members.send(
                    successor, peer_messages.FailoverReport(dead_nodes, part, is_last=False)
                )
                part, nbytes = [], 0
        self._members.send(successor, peer_messages.FailoverReport(dead_nodes, part, is_last=True))

    def on_failover_done(self, peer: NodeId, message: peer_messages.FailoverDone) -> None:
        """Handle FAILOVER_DONE: the dead nodes' references may now be released."""
        for dead_node in message.dead_nodes:
            if dead_node in self._lost and self._membership.owner_node_of(dead_node) == peer:
                self._lost[dead_node].is_taken_over = True

    # -- draining --------------------------------------------------------------------------------

    @property
    def at_risk(self) -> int:
        """Return the number of objects that other nodes need and the successor lacks."""
        successor = self.successor()
        if successor is None:
            return 0
        will_stay = successor == self._replicated_to and not self.leaves_first(successor)
        is_safe = self._replicated if will_stay else ()
        return sum(row[0] not in is_safe for row in self._ownership.objects_at_risk())

    def replicate_to_successor(self) -> None:
        """Replicate the objects at risk to the successor. A repeated call resends the rest."""
        successor = self.successor() or b""
        if successor != self._replicated_to:
            self._replicated, self._replicated_to = set(), successor
        rows = [row for row in self._ownership.objects_at_risk() if row[0] not in self._replicated]
        for low in range(0, len(rows) if successor else 0, _ROWS_MAX):
            part = rows[low : low + _ROWS_MAX]
            self._members.send(successor, peer_messages.Replicate(part, True))

    def on_replicate(self, peer: NodeId, rows: list[ReplicaRow]) -> None:
        """Handle REPLICATE from a draining node whose successor this node is."""
        local = self._ownership.keep_replicas(rows)
        self._perform()
        if local:
            self._members.send(peer, peer_messages.ReplicateAck(local))

    def on_replicate_ack(self, peer: NodeId, objects: list[ObjectId]) -> None:
        """Handle REPLICATE_ACK from the successor."""
        if peer == self._replicated_to:
            self._replicated.update(objects)

    # -- acting as the successor -----------------------------------------------------------------

    def begin_failover(self) -> None:
        """Begin the failover of the dead nodes whose successor this node has become."""
        local_node, ownership = self._membership.own, self._ownership
        dead = [
            dead_node
            for dead_node in self._membership.successors
            if self._membership.owner_node_of(dead_node) == local_node
            and ownership.successors.get(dead_node) != local_node
        ]
        if not dead:
            return
        self._perform()
        living = {node for node, row in self._membership.living.items() if row.role is Role.NODE}
        ownership.begin_failover(dead, (living | self._members.keys()) - {local_node})
        for dead_node in dead:
            self._collecting_since[dead_node] = self._local.loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.FailoverBegin(dead))
        self.tick()

    def is_settled(self, dead_node: NodeId) -> bool:
        """Return whether this node has taken a dead node over, and expects no more reports."""
        ownership = self._ownership
        is_own = ownership.successors.get(dead_node) == self._membership.own
        return is_own and dead_node not in ownership.in_failover and dead_node not in self._lost

    def on_failover_report(self, peer: NodeId, message: peer_messages.FailoverReport) -> None:
        self._ownership.on_report(peer, message.objects)
        if not message.is_last:
            return
        self._ownership.report_complete(peer, message.dead_nodes)
        late = [
            dead_node
            for dead_node in message.dead_nodes
            if dead_node not in self._ownership.in_failover
        ]
        if late:
            self._members.send(peer, peer_messages.FailoverDone(late))
        self._check_reports()

    def _check_reports(self) -> None:
        ready = [
            dead_node
            for dead_node, since in self._collecting_since.items()
            if self._local.loop.now - since >= REPORT_TIMEOUT_S + self._membership.extra_wait_s
            or dead_node in self._ownership.fully_reported
        ]
        if ready:
            for dead_node in ready:
                del self._collecting_since[dead_node]
            self.on_reports_complete(ready)

    def finish_failover(self, dead_nodes: list[NodeId]) -> None:
        """Finish the failover of dead nodes, once everything recoverable has been recovered."""
        self._ownership.finish_failover(dead_nodes)
        self._perform()
        for dead_node in dead_nodes:
            if dead_node in self._lost:
                self._lost[dead_node].is_taken_over = True
        for member in list(self._members):
            self._members.send(member, peer_messages.FailoverDone(dead_nodes))
