"""Who is a member of the cluster: the GCS's table of nodes, the links, and this node's own lease.

What    The table names living nodes, each with an incarnation: those without a link are dialled,
        and a dead one is lost whatever its link says. What a dead incarnation says is refused.
        The books of a dead node pass on to the successor that the table names: home_of() says who
        has those of an id today.
        A node whose own lease is over lets its actors stand still
        (brokers/actor_manager/leases.py): others may be about to put successors in their places.
        The node ends this incarnation when the GCS declares it dead, or when the grace period is
        used up. Without a GCS, links alone say who is there.
Never   opens a socket, reads a clock or the tables.
Spec    docs/explanation/cluster.md, "Who is there".
"""

from __future__ import annotations

from collections.abc import Iterable

from zray._records import frozen
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import NODE_GRACE_S, NODE_LEASE_S
from zray.protocol.roles import Role

LEASE_MARGIN_S = 0.1
"""A lease ends so much earlier for who has it than for who gave it: the clocks of two machines
may differ by 1 % of it, and to stop a process takes a moment. The margin of a longer lease grows
in proportion."""

_STALL_S = 1.0
"""A longer gap between two ticks means that this process was stalled."""

REDIAL_S = 1.0
"""Between two attempts to reach a living node."""


@frozen
class Dial:
    """Reach a node that the table names."""

    node: NodeId
    address: str


@frozen
class Forget:
    """Dial this address no more: its node is dead."""

    address: str


@frozen
class Lost:
    """A member is dead, whatever its link says."""

    node: NodeId
    reason: str


@frozen
class Inherit:
    """The books of a dead node are this node's from now on, and those it had inherited itself."""

    node: NodeId


@frozen
class End:
    """This life is dead to all others: end its actors and workers, and begin another one."""

    reason: str


Command = Dial | Forget | Lost | Inherit | End


@frozen
class NodeRow:
    """What the table says of a node.

    Args:
        node: its id.
        incarnation: counts its lives, from 1.
        address: of its links, "tcp://HOST:PORT".
        alive: False: this incarnation, and all before it, are dead for ever.
        role: a client or gateway is not dialled: it comes by itself, to nodes alone.
        successor: of a dead node, who has its books since; b"": nobody.
        lease_s: length of the lease of this incarnation.
        grace_s: how long the node tries to renew an expired lease.
    """

    node: NodeId
    incarnation: int
    address: str
    alive: bool
    role: Role = Role.NODE
    successor: NodeId = b""
    lease_s: float = NODE_LEASE_S
    grace_s: float = NODE_GRACE_S


class Membership:
    """The members as one node sees them.

    Args:
        own: this node's id.
    """

    def __init__(self, own: NodeId) -> None:
        self.own = own
        self.lease_s = NODE_LEASE_S
        self.grace_s = NODE_GRACE_S
        """Both come from this node's row of the table."""
        self.dead_leases_end_at = float("-inf")
        """When the lease of every node that is known to be dead has certainly expired. A node may
        be declared dead before that, and run its actors until then."""
        self.living: dict[NodeId, NodeRow] = {}
        """As the table has them, this node among them."""
        self.ended: dict[NodeId, int] = {}
        """Incarnations that are dead, and with each all before it."""
        self.successors: dict[NodeId, NodeId] = {}
        """Of dead nodes; one of them may be dead by now, and have a successor of its own."""
        self.linked: dict[NodeId, int] = {}
        """Nodes with a link, and the incarnation they gave (0: they had none yet)."""
        self._addresses: dict[NodeId, str] = {}
        """Of the linked nodes: one listens at each, so who was named there before is dead."""
        self.commands: list[Command] = []
        self.incarnation = 0
        self.lease_until = float("inf")
        """Until when nobody puts another one into this node's place. Before the first JOIN nobody
        knows of it."""
        self._has_lease = False
        self._ticked_at = float("-inf")
        self._grace_used_s = 0.0
        self._dial_at: dict[NodeId, float] = {}
        self.is_over = False
        """Whether this node has to end."""

    # -- the table -------------------------------------------------------------------------------

    def table_read(self, rows: Iterable[NodeRow], now: float) -> None:
        """The whole table; a node that is not in it is unknown, and not dead."""
        self.living.clear()
        self.ended.clear()
        for row in rows:
            self.table_changed(row, now)
        self._dial_at = {node: at for node, at in self._dial_at.items() if node in self.living}

    def table_changed(self, row: NodeRow, now: float) -> None:
        """A node has joined, or joined again, or is dead."""
        if row.incarnation <= self.ended.get(row.node, 0):
            return
        if row.alive:
            self.living[row.node] = row
            if row.node == self.own:
                self.lease_s, self.grace_s = row.lease_s, row.grace_s
            self.successors.pop(row.node, None)
            self._dial_at.setdefault(row.node, now)
            self._dial(row.node, now)
            return
        self.ended[row.node] = row.incarnation
        self.dead_leases_end_at = max(self.dead_leases_end_at, now + row.lease_s)
        before = self.living.pop(row.node, None)
        self._dial_at.pop(row.node, None)
        if row.node == self.own:
            if row.incarnation == self.incarnation:
                self._end("the GCS has declared it dead")
            return
        if before is not None and row.node not in self.linked:
            self._forget(before.address)
        if self.linked.get(row.node, row.incarnation + 1) <= row.incarnation:
            self.commands.append(Lost(row.node, "the GCS has declared it dead"))
        self._succeed(row)

    def _succeed(self, row: NodeRow) -> None:
        """Note who has the books of a dead node; the whole table may say so a second time."""
        if row.successor and self.successors.get(row.node) != row.successor:
            self.successors[row.node] = row.successor
            if row.successor == self.own:
                self.commands.append(Inherit(row.node))

    def home_of(self, identity: bytes) -> NodeId:
        """Return the node that keeps the books of a process, object or actor today.

        A dead one where nobody has taken them over.
        """
        home = node_of(identity)
        while home in self.successors:
            home = self.successors[home]
        return home

    def has_keeper(self, home: NodeId, head: NodeId) -> bool:
        """Return whether somebody lives who has the books of a home, or will have them.

        Of the head nobody would say that it is dead: nothing of it is to be waited for. A node that
        has not read the table yet can't say who is missing there.
        """
        if not (self.living or self.ended):
            return True
        keeper = self.home_of(home)
        return keeper in self.living and keeper != head

    def homes_of(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return a node, and the dead ones whose books it has."""
        if not self.successors:
            return (node,)
        return (node, *(dead for dead in self.successors if self.home_of(dead) == node))

    def table_forgot(self, node: NodeId) -> None:
        """The row of a node that ended long ago is gone; its id is never used again."""
        self.living.pop(node, None)
        self.ended.pop(node, None)
        self._dial_at.pop(node, None)

    def is_dead(self, node: NodeId) -> bool:
        """Return whether the GCS has declared a node dead."""
        return node in self.ended and node not in self.living

    # -- links -----------------------------------------------------------------------------------

    def admits(self, node: NodeId, incarnation: int) -> bool:
        """Return whether a node that greets us is one to listen to."""
        return node != self.own and (node not in self.ended or incarnation > self.ended[node])

    def linked_to(self, node: NodeId, incarnation: int, address: str) -> None:
        """A node has greeted us and was let in."""
        self.linked[node] = incarnation
        self._addresses[node] = address

    def link_lost(self, node: NodeId, now: float) -> None:
        """A node that was let in is lost; where it is not dead, it is dialled again."""
        self.linked.pop(node, None)
        self._addresses.pop(node, None)
        if node in self.living:
            self._dial_at[node] = now + REDIAL_S

    @property
    def is_whole(self) -> bool:
        """Whether every node that is alive has a link to this one."""
        nodes = {node for node, row in self.living.items() if row.role is Role.NODE}
        return nodes - {self.own} <= self.linked.keys()

    def is_on_its_way(self, node: NodeId) -> bool:
        """Return whether a node is alive, and only the link to it is missing."""
        return node in self.living and node not in self.linked

    def _dial(self, node: NodeId, now: float) -> None:
        row = self.living[node]
        if node == self.own or node in self.linked or now < self._dial_at[node]:
            return
        if row.role is not Role.NODE or row.address in self._addresses.values():
            return
        self._dial_at[node] = now + REDIAL_S
        self.commands.append(Dial(node, row.address))

    def _forget(self, address: str) -> None:
        """Dial no more whom we have not reached, unless another life of it listens there."""
        awaited = any(row.address == address for row in self.living.values())
        if not awaited and address not in self._addresses.values():
            self.commands.append(Forget(address))

    # -- this node's lease -----------------------------------------------------------------------

    def joined(self, incarnation: int) -> None:
        """The GCS has taken this node in."""
        self.incarnation = incarnation

    def fenced(self, reason: str) -> None:
        """The GCS does nothing for this node any more."""
        self._end(reason)

    def session_lost(self, now: float) -> None:
        """The GCS does not know this node's session: it lost its files, or forgot a dead node.

        The two can't be told apart, and a dead node must not resume its actors. The GCS forgets
        a dead node's session only long after its lease, so a recent lease rules that case out.
        """
        if now - self.lease_until > NODE_GRACE_S:
            self._end("its lease is over, and the GCS does not know it any more")

    def tick(self, now: float, lease_expires_at: float, *, is_sole_voter: bool = False) -> None:
        """Dial missing nodes and follow this node's lease; called a few times a second.

        Args:
            now: monotonic time in seconds.
            lease_expires_at: as the last answered heartbeat left it.
            is_sole_voter: only this node's own GCS could declare it dead, so it never gives up.
        """
        gap_s, self._ticked_at = now - self._ticked_at, now
        for node in list(self.living):
            self._dial(node, now)
        if not self.incarnation:
            return
        before = self.lease_until if self._has_lease else float("-inf")
        margin_s = LEASE_MARGIN_S * self.lease_s / NODE_LEASE_S
        self.lease_until = max(before, lease_expires_at - margin_s)
        self._has_lease = True
        if now < self.lease_until or is_sole_voter:
            self._grace_used_s = 0.0
        elif gap_s <= _STALL_S:
            # A stalled node has not tried to renew. Its zygote has paused the actors meanwhile,
            # and the GCS answers the next heartbeat if it has declared the node dead.
            self._grace_used_s += min(gap_s, now - self.lease_until)
        if self._grace_used_s > self.grace_s:
            self._end(f"its lease at the GCS has been over for {now - self.lease_until:.1f} s")

    def _end(self, reason: str) -> None:
        if not self.is_over:
            self.is_over = True
            self.commands.append(End(reason))

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        for node, row in self.living.items():
            assert row.alive
            assert row.node == node
            assert row.incarnation > self.ended.get(node, 0), "a dead incarnation lives"
        assert self._dial_at.keys() == self.living.keys()
        assert not self.successors.keys() & self.living.keys(), "it lives, and has a successor"
        assert self.own not in self.linked
        assert self._addresses.keys() == self.linked.keys()
        lost = {command.node for command in self.commands if isinstance(command, Lost)}
        for node, incarnation in self.linked.items():
            # One that joined anew under a link of its former life has told us nothing of it yet.
            assert node in lost or incarnation == 0 or incarnation > self.ended.get(node, 0)
