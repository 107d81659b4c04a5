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

from __future__ import annotations

from collections.abc import Callable

from zray._records import define
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, ObjectId
from zray.protocol.roles import Role

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from .directory import ObjectDirectory
from .ownership import Entrusted, Row

SAID_S = 5.0
"""The time that a successor waits for the reports."""
DECIDED_S = 10.0
"""The time that requests wait for a lost owner node to reconnect or to get a successor."""
_ROWS_MAX = 500
_BYTES_MAX = 1 << 20


@define
class _Lost:
    """The failover state of a lost node."""

    since: float
    is_open: bool = False
    """Whether its successor now holds the references that it had."""


class Takeovers:
    """One node's side of the failover protocol, as a successor or as a reporting node.

    Args:
        perform: performs the directory's pending commands.
    """

    def __init__(
        self,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        directory: ObjectDirectory,
        perform: Callable[[], None],
        role: Role,
    ) -> None:
        self._members = members
        self._membership = membership
        self._loop = loop
        self._homes = directory.homes
        self._perform = perform
        self._role = role
        self.on_gathered: Callable[[list[NodeId]], None] = self.open
        """Called after the reports for dead nodes. It must lead to a call of finish_failover()."""
        self.head: Callable[[], NodeId] = lambda: b""
        """Set by the cluster. Returns the GCS's node, which the GCS never declares dead."""
        self.successor: Callable[[], NodeId | None] = lambda: None
        """Set by the cluster. Returns this node's successor, None if it has none, or b"" if the
        successor is not known yet, in which case no object counts as safe."""
        self._safe: set[ObjectId] = set()
        """The objects of this draining node that its successor has acknowledged."""
        self._safe_at: NodeId = b""
        self._lost: dict[NodeId, _Lost] = {}
        self._begun: dict[NodeId, float] = {}
        """The start time of each failover for which this node is collecting reports."""
        self._offers: dict[NodeId, NodeId] = {}
        """The announced successor of each dead node, until the node table confirms it."""

    # -- membership changes ----------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Tell a node that has joined or reconnected which dead nodes this one has taken over."""
        self._lost.pop(node, None)
        if self._homes.inherited:
            self._members.send(node, peer_messages.INHERITS, self._homes.inherited)

    def node_lost(self, node: NodeId) -> None:
        """Handle the loss of a node. Call this before the directory's node_lost()."""
        self._lost[node] = _Lost(self._loop.now)
        self._homes.said_all(node, self._homes.gathering)
        if self._membership.has_keeper(node, self.head()):
            self._homes.undecided.add(node)

    def holds(self, node: NodeId) -> bool:
        """Return whether a lost node's references must stay because a successor may need them."""
        lost = self._lost.get(node)
        if lost is None or self._loop.now - lost.since >= DECIDED_S:
            return False
        return not lost.is_open and self._membership.has_keeper(node, self.head())

    # -- reporting to a successor ----------------------------------------------------------------

    def offered(self, peer: NodeId, dead_nodes: list[NodeId]) -> None:
        """Handle FAILOVER_BEGIN."""
        self._offers.update(dict.fromkeys(dead_nodes, peer))
        self.look()

    def look(self) -> None:
        """Apply timeouts and changes of the node table, and send the reports that are due."""
        now = self._loop.now
        self._lost = {
            node: lost
            for node, lost in self._lost.items()
            if now - lost.since < DECIDED_S or node in self._homes.undecided
        }
        for lost_node in sorted(self._homes.undecided):
            lost = self._lost.get(lost_node)
            is_late = lost is None or now - lost.since >= DECIDED_S
            if is_late or not self._membership.has_keeper(lost_node, self.head()):
                self._homes.give_up(lost_node)
        confirmed: dict[NodeId, list[NodeId]] = {}
        for lost_node, peer in list(self._offers.items()):
            if self._membership.home_of(lost_node) == peer and peer in self._members:
                del self._offers[lost_node]
                confirmed.setdefault(peer, []).append(lost_node)
            elif peer not in self._members:
                del self._offers[lost_node]
        for peer, dead_nodes in confirmed.items():
            self._tell(peer, dead_nodes)
        self._gather()
        self._perform()

    def _tell(self, successor: NodeId, dead_nodes: list[NodeId]) -> None:
        self._perform()  # Pending commands are for the dead node and must not go to its successor.
        is_node = self._role is Role.NODE
        part: list[Row] = []
        nbytes = 0
        for row in self._homes.hand_over(dead_nodes, successor, values=is_node):
            part.append(row)
            _object_id, _is_held, _length, result = row
            nbytes += len(result or b"")
            if len(part) == _ROWS_MAX or nbytes > _BYTES_MAX:
                self._say(successor, dead_nodes, part, is_last=False)
                part, nbytes = [], 0
        self._say(successor, dead_nodes, part, is_last=True)

    def _say(
        self, node: NodeId, dead_nodes: list[NodeId], part: list[Row], *, is_last: bool
    ) -> None:
        rows = [list(row) for row in part]
        self._members.send(node, peer_messages.HOLDINGS, dead_nodes, rows, is_last)

    def opened(self, peer: NodeId, dead_nodes: list[NodeId]) -> None:
        """Handle FAILOVER_DONE: the dead nodes' references may now be released."""
        for dead_node in dead_nodes:
            if dead_node in self._lost and self._membership.home_of(dead_node) == peer:
                self._lost[dead_node].is_open = True

    # -- draining --------------------------------------------------------------------------------

    @property
    def at_risk(self) -> int:
        """Return the number of objects that other nodes need and the successor lacks."""
        successor = self.successor()
        if successor is None:
            return 0
        is_safe = self._safe if successor == self._safe_at else ()
        return sum(row[0] not in is_safe for row in self._homes.to_entrust())

    def move_out(self) -> None:
        """Replicate the objects at risk to the successor. A repeated call resends the rest."""
        successor = self.successor() or b""
        if successor != self._safe_at:
            self._safe, self._safe_at = set(), successor
        rows = [list(row) for row in self._homes.to_entrust() if row[0] not in self._safe]
        for low in range(0, len(rows) if successor else 0, _ROWS_MAX):
            part = rows[low : low + _ROWS_MAX]
            self._members.send(successor, peer_messages.ENTRUST, part, True)

    def entrusted(self, peer: NodeId, rows: list[Entrusted]) -> None:
        """Handle REPLICATE from a draining node whose successor this node is."""
        local = self._homes.entrusted(rows)
        self._perform()
        if local:
            self._members.send(peer, peer_messages.ENTRUSTED, local)

    def kept(self, peer: NodeId, objects: list[ObjectId]) -> None:
        """Handle REPLICATE_ACK from the successor."""
        if peer == self._safe_at:
            self._safe.update(objects)

    # -- acting as the successor -----------------------------------------------------------------

    def inherit(self) -> None:
        """Begin the failover of the dead nodes whose successor this node has become."""
        local_node, ownership = self._membership.own, self._homes
        dead = [
            dead_node
            for dead_node in self._membership.successors
            if self._membership.home_of(dead_node) == local_node
            and ownership.successors.get(dead_node) != local_node
        ]
        if not dead:
            return
        self._perform()
        living = {node for node, row in self._membership.living.items() if row.role is Role.NODE}
        ownership.inherit(dead, (living | self._members.keys()) - {local_node})
        for dead_node in dead:
            self._begun[dead_node] = self._loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.INHERITS, dead)
        self.look()

    def told(self, peer: NodeId, dead_nodes: list[NodeId], rows: list[Row], is_last: bool) -> None:
        """Handle FAILOVER_REPORT."""
        self._homes.told(peer, rows)
        if not is_last:
            return
        self._homes.said_all(peer, dead_nodes)
        late = [dead_node for dead_node in dead_nodes if dead_node not in self._homes.gathering]
        if late:
            self._members.send(peer, peer_messages.INHERITED, late)
        self._gather()

    def _gather(self) -> None:
        ready = [
            dead_node
            for dead_node, since in self._begun.items()
            if self._loop.now - since >= SAID_S or dead_node in self._homes.gathered
        ]
        if ready:
            for dead_node in ready:
                del self._begun[dead_node]
            self.on_gathered(ready)

    def open(self, dead_nodes: list[NodeId]) -> None:
        """Finish the failover of dead nodes, once everything recoverable has been recovered."""
        self._homes.open(dead_nodes)
        self._perform()
        for dead_node in dead_nodes:
            if dead_node in self._lost:
                self._lost[dead_node].is_open = True
        for member in list(self._members):
            self._members.send(member, peer_messages.INHERITED, dead_nodes)
