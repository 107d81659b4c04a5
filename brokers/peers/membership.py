"""Cluster membership: follows the GCS node table, the peer links and this node's own lease.

The table lists the live nodes, each with an incarnation number. This node dials every live node
that it has no link to. A node that the table declares dead is lost even if its link still works,
and that incarnation is never admitted again. A lost link alone is not a death. The table also names
each dead node's successor, which becomes the owner node of its objects and actors.

A remote driver dials another one only on demand (want_link()), and then as it dials a full node.

If this node cannot renew its lease for the fencing time (brokers/gcs/fencing_time.py), its actors
are paused, because other nodes may be about to replace them. The node ends its incarnation when the
GCS declares it dead, or when the whole lease and then the grace period have passed. That time
starts again while a slow disk delays the election of a leader.
"""

from collections.abc import Iterable

from msgspec import Struct

from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import NODE_GRACE_S, NODE_LEASE_S_MIN
from zray.protocol.link_packets import outbound_only_address
from zray.protocol.roles import Role

from ..gcs.fencing_time import fencing_s

LEASE_MARGIN_S = 0.1
"""A lease ends this much earlier for its holder than for its grantor. The margin covers a clock
drift of 1 % and the time to stop a process. It grows in proportion for a longer lease."""

_STALL_S = 1.0
"""A longer gap between two ticks means that this process was stalled."""

REDIAL_S = 1.0
"""The interval between two attempts to reach a live node."""


class Dial(Struct, frozen=True):
    """Connect to a node that is in the table."""

    node: NodeId
    address: str


class StopDialling(Struct, frozen=True):
    """Stop dialling an address, because its node is dead."""

    address: str


class DropMember(Struct, frozen=True):
    """Drop a member that the GCS has declared dead, even if its link still works."""

    node: NodeId
    reason: str


class TakeOver(Struct, frozen=True):
    """Take over a dead node, including the nodes that it had taken over itself."""

    node: NodeId


class ForgetNode(Struct, frozen=True):
    """Forget a dead node, of which no object or actor is left."""

    node: NodeId


class EndIncarnation(Struct, frozen=True):
    """End this incarnation with its actors and workers, because the cluster considers it dead."""

    reason: str


Command = Dial | StopDialling | DropMember | TakeOver | ForgetNode | EndIncarnation


class NodeRow(Struct, frozen=True):
    """A row of the GCS node table.

    Args:
        incarnation: the number of the incarnation, starting at 1.
        address: the address for peer links, "tcp://HOST:PORT".
        alive: if False, this incarnation and all earlier ones are permanently dead.
        role: the node's role. A full node dials no client or gateway; they dial it.
        successor: for a dead node, the node that has taken it over, or b"".
        lease_s: the length of this incarnation's lease.
        grace_s: the time for which the node tries to renew an expired lease.
    """

    node: NodeId
    incarnation: int
    address: str
    alive: bool
    role: Role = Role.NODE
    successor: NodeId = b""
    lease_s: float = NODE_LEASE_S_MIN
    grace_s: float = NODE_GRACE_S


class Membership:
    """One node's view of the cluster's membership.

    Args:
        own: this node's id.
    """

    def __init__(self, own: NodeId) -> None:
        self.own = own
        self.lease_s = NODE_LEASE_S_MIN
        self.grace_s = NODE_GRACE_S
        """Both come from this node's row of the table."""
        self.dead_leases_end_at = float("-inf")
        """When the fencing time of every node that is known to be dead has passed. A node may
        be declared dead before that, and run its actors until then."""
        self.living: dict[NodeId, NodeRow] = {}
        """The live nodes in the table, including this one."""
        self.dead_incarnations: dict[NodeId, int] = {}
        """The last dead incarnation of each node. All earlier incarnations are dead too."""
        self.successors: dict[NodeId, NodeId] = {}
        """The successor of each dead node. A successor may itself be dead and have a successor."""
        self._represented: dict[NodeId, tuple[NodeId, ...]] = {}
        """Caches nodes_represented_by(), which the validation of every message calls."""
        self.linked: dict[NodeId, int] = {}
        """The incarnation that each linked node gave in its handshake; 0 if it had not joined yet.
        """
        self._addresses: dict[NodeId, str] = {}
        """The address of each linked node. Any other node listed at such an address must be dead.
        """
        self.commands: list[Command] = []
        self.incarnation = 0
        self.lease_until = float("inf")
        """The time until which no other node may take this one over. It is infinite before the
        first JOIN, because no other node knows this one yet."""
        self._has_lease = False
        self._ticked_at = float("-inf")
        self._grace_used_s = 0.0
        self._dial_at: dict[NodeId, float] = {}
        self._wanted: set[NodeId] = set()
        """The live clients to which this remote driver needs a link."""
        self.must_end = False
        """Whether this incarnation must end."""

    # -- the node table --------------------------------------------------------------------------

    def table_read(self, rows: Iterable[NodeRow], now: float) -> None:
        """Replace the whole table. A node that is missing from it is unknown rather than dead."""
        self.living.clear()
        self.dead_incarnations.clear()
        for row in rows:
            self.table_changed(row, now)
        self._dial_at = {node: at for node, at in self._dial_at.items() if node in self.living}
        self._wanted &= self.living.keys()

    def table_changed(self, row: NodeRow, now: float) -> None:
        """Apply one row: a node has joined, rejoined or died."""
        self._represented.clear()
        if row.incarnation <= self.dead_incarnations.get(row.node, 0):
            if not row.alive and row.incarnation == self.dead_incarnations.get(row.node):
                self._follow_inheritance(row)
            return
        if row.alive:
            self.living[row.node] = row
            if row.node == self.own:
                self.lease_s, self.grace_s = row.lease_s, row.grace_s
            self.successors.pop(row.node, None)
            self._dial_at.setdefault(row.node, now)
            self._dial(row.node, now)
            return
        self.dead_incarnations[row.node] = row.incarnation
        self.dead_leases_end_at = max(self.dead_leases_end_at, now + fencing_s(row.lease_s))
        before = self.living.pop(row.node, None)
        self._dial_at.pop(row.node, None)
        if row.node == self.own:
            if row.incarnation == self.incarnation:
                self._end("the GCS has declared it dead")
            return
        if before is not None and row.node not in self.linked:
            self._stop_dialling(self._address_to_dial(before))
        self._wanted.discard(row.node)
        if self.linked.get(row.node, row.incarnation + 1) <= row.incarnation:
            self.commands.append(DropMember(row.node, "the GCS has declared it dead"))
        self._record_successor(row)

    def _record_successor(self, row: NodeRow) -> None:
        """Record a dead node's successor. This is idempotent, because the table may be read
        again."""
        if not row.successor:
            self._follow_inheritance(row)
        elif self.successors.get(row.node) != row.successor:
            self.successors[row.node] = row.successor
            if row.successor == self.own:
                self.commands.append(TakeOver(row.node))

    def _follow_inheritance(self, row: NodeRow) -> None:
        """Apply a successor's INHERITANCE, which shortens a chain or releases its dead node."""
        if row.node in self.successors and row.successor:
            self.successors[row.node] = row.successor
        elif self.successors.pop(row.node, None) is not None:
            self.commands.append(ForgetNode(row.node))

    def owner_node_of(self, any_id: bytes) -> NodeId:
        """Return the current owner node of a process, object or actor id.

        The result is a dead node if no successor has taken it over.
        """
        owner_node = node_of(any_id)
        while owner_node in self.successors:
            owner_node = self.successors[owner_node]
        return owner_node

    def has_live_owner(self, node: NodeId, head: NodeId) -> bool:
        """Return whether a live node is responsible for a node's ids, or will be after a failover.

        An unreachable head does not count: the GCS ends with it, so no failover would follow.
        Before the table has been read the answer is True, because no node is known to be missing.
        """
        if not (self.living or self.dead_incarnations):
            return True
        owner_node = self.owner_node_of(node)
        is_reachable = owner_node == self.own or owner_node in self.linked
        return owner_node in self.living and (is_reachable or owner_node != head)

    def nodes_represented_by(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return a node together with the dead nodes that it has taken over."""
        if not self.successors:
            return (node,)
        nodes = self._represented.get(node)
        if nodes is None:
            nodes = (node, *(dead for dead in self.successors if self.owner_node_of(dead) == node))
            if node in self.living:
                self._represented[node] = nodes
        return nodes

    def row_pruned(self, node: NodeId) -> None:
        """Forget a long-dead node whose row has been pruned. Its id is never reused."""
        self.living.pop(node, None)
        self.dead_incarnations.pop(node, None)
        self._dial_at.pop(node, None)
        self._wanted.discard(node)
        self.successors.pop(node, None)
        self._represented.clear()
        self.commands.append(ForgetNode(node))

    def is_dead(self, node: NodeId) -> bool:
        """Return whether the GCS has declared a node dead."""
        return node in self.dead_incarnations and node not in self.living

    # -- links -----------------------------------------------------------------------------------

    def admits(self, node: NodeId, incarnation: int) -> bool:
        """Return whether a node that starts a handshake may become a member."""
        return node != self.own and (
            node not in self.dead_incarnations or incarnation > self.dead_incarnations[node]
        )

    def linked_to(self, node: NodeId, incarnation: int, address: str) -> None:
        """Record a completed handshake."""
        self.linked[node] = incarnation
        self._addresses[node] = address

    def link_lost(self, node: NodeId, now: float) -> None:
        """Record a lost link. The node is dialled again unless it is dead."""
        self.linked.pop(node, None)
        self._addresses.pop(node, None)
        if node in self.living:
            self._dial_at[node] = now + REDIAL_S
            self.want_link(node, now)  # The other driver may have been the one that dialled.

    @property
    def is_fully_linked(self) -> bool:
        """Whether this node has a link to every live full node."""
        nodes = {node for node, row in self.living.items() if row.role is Role.NODE}
        return nodes - {self.own} <= self.linked.keys()

    def is_partitioned(self, node: NodeId) -> bool:
        """Return whether a node is alive but has no link to this one."""
        return node in self.living and node not in self.linked

    def want_link(self, node: NodeId, now: float) -> None:
        """Keep a link to another remote driver from now on. Any other node needs no request."""
        if self._is_on_demand(node):
            self._wanted.add(node)
            self._dial(node, now)

    def may_be_new_driver(self, node: NodeId) -> bool:
        """Return whether this remote driver knows nothing of a node, not even from a handshake."""
        own = self.living.get(self.own)
        is_known = node in self.living or node in self.dead_incarnations or node in self.linked
        return own is not None and own.role is not Role.NODE and not is_known

    def _is_on_demand(self, node: NodeId) -> bool:
        """Return whether a node is a live client, and this one is another client or a gateway.

        No driver dials a gateway, which has no actors and is no source of objects.
        """
        own, other = self.living.get(self.own), self.living.get(node)
        if own is None or other is None or own is other:
            return False
        return own.role is not Role.NODE and other.role is Role.CLIENT

    def _address_to_dial(self, row: NodeRow) -> str:
        return outbound_only_address(row.node) if row.node in self._wanted else row.address

    def _dial(self, node: NodeId, now: float) -> None:
        row = self.living[node]
        if node == self.own or node in self.linked or now < self._dial_at[node]:
            return
        address = self._address_to_dial(row)
        is_wanted = row.role is Role.NODE or node in self._wanted
        if not is_wanted or address in self._addresses.values():
            return
        self._dial_at[node] = now + REDIAL_S
        self.commands.append(Dial(node, address))

    def _stop_dialling(self, address: str) -> None:
        """Stop dialling an address, unless a live node uses it."""
        awaited = any(row.address == address for row in self.living.values())
        if not awaited and address not in self._addresses.values():
            self.commands.append(StopDialling(address))

    # -- this node's lease -----------------------------------------------------------------------

    @property
    def _paused_s(self) -> float:
        """The part of the lease that follows the fencing time."""
        return self.lease_s - fencing_s(self.lease_s)

    @property
    def extra_wait_s(self) -> float:
        """The time to add to a timeout that must outlast the detection of another node's death.

        The constants of such timeouts allow for the shortest lease.
        """
        return self.lease_s - NODE_LEASE_S_MIN

    def joined(self, incarnation: int) -> None:
        """Record the incarnation that the GCS has assigned to this node."""
        self.incarnation = incarnation

    def fenced(self, reason: str) -> None:
        """End this incarnation, because the GCS has fenced it."""
        self._end(reason)

    def on_election_delayed(self) -> None:
        """Start the grace period again, because a voter is alive and waits for its disk.

        This is safe: the actors stay paused, and the next leader fences this node if it is dead.
        """
        self._grace_used_s = 0.0

    def session_lost(self, now: float) -> None:
        """The GCS does not know this node's session: it lost its files, or forgot a dead node.

        The two can't be told apart, and a dead node must not resume its actors. The GCS forgets
        a dead node's session only long after its lease, so a recent lease rules that case out.
        """
        if now - self.lease_until > self._paused_s + NODE_GRACE_S:
            self._end("its lease has expired, and the GCS does not know it any more")

    def tick(self, now: float, lease_expires_at: float, *, is_sole_voter: bool = False) -> None:
        """Dial missing nodes and follow this node's lease. Called a few times a second.

        Args:
            lease_expires_at: the end of the fencing time after the last acknowledged heartbeat.
            is_sole_voter: only this node's own GCS could declare it dead, so it never gives up.
        """
        gap_s, self._ticked_at = now - self._ticked_at, now
        for node in list(self.living):
            self._dial(node, now)
        if not self.incarnation:
            return
        before = self.lease_until if self._has_lease else float("-inf")
        margin_s = LEASE_MARGIN_S * fencing_s(self.lease_s) / NODE_LEASE_S_MIN
        self.lease_until = max(before, lease_expires_at - margin_s)
        self._has_lease = True
        if now < self.lease_until or is_sole_voter:
            self._grace_used_s = 0.0
        elif gap_s <= _STALL_S:
            # A stalled node has not tried to renew. Its zygote has paused the actors meanwhile,
            # and the GCS answers the next heartbeat if it has declared the node dead.
            self._grace_used_s += min(gap_s, now - self.lease_until)
        if self._grace_used_s > self._paused_s + self.grace_s:
            expired_s = now - self.lease_until - self._paused_s
            self._end(f"its lease at the GCS expired {expired_s:.1f} s ago")

    def _end(self, reason: str) -> None:
        if not self.must_end:
            self.must_end = True
            self.commands.append(EndIncarnation(reason))

    def check(self) -> None:
        for node, row in self.living.items():
            assert row.alive
            assert row.node == node
            assert row.incarnation > self.dead_incarnations.get(node, 0), (
                "a dead incarnation is listed as live"
            )
        assert self._dial_at.keys() == self.living.keys()
        assert not self.successors.keys() & self.living.keys(), "a live node has a successor"
        assert self.own not in self.linked
        assert self._addresses.keys() == self.linked.keys()
        lost = {command.node for command in self.commands if isinstance(command, DropMember)}
        for node, incarnation in self.linked.items():
            # A node that has rejoined over an existing link has not sent its new incarnation.
            assert (
                node in lost
                or incarnation == 0
                or incarnation > self.dead_incarnations.get(node, 0)
            )
