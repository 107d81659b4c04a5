"""The objects of dead homes, between their successors and the other nodes.

What    A successor says that it begins new books (INHERITS), each node answers with what it has of
        such objects (HOLDINGS), and when all have spoken, or have had time enough, the successor
        looks for what it can make again, and says that its books are open (INHERITED). Until then
        what the dead node held of others' objects stays held.
Never   decides who has which books (brokers/peers/membership.py), or what follows for an object
        (ownership.py).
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
"""A successor waits so long for what the others have to say."""
DECIDED_S = 10.0
"""Who waits for an object of a home that is lost waits so long for its successor, or its return."""
_ROWS_MAX = 500
_BYTES_MAX = 1 << 20


@define
class _Lost:
    """A home that is gone."""

    since: float
    is_open: bool = False
    """What it held of others is held by its successor now."""


class Takeovers:
    """See the module's docstring.

    Args:
        members: the other nodes.
        membership: who has the books of whom.
        loop: of this node.
        directory: of its objects.
        perform: does what the directory has commanded.
        role: of this node.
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
        """Called when all have spoken of dead homes: it sees to it that open() is called."""
        self.head: Callable[[], NodeId] = lambda: b""
        """Set by the cluster: returns the node of the GCS, of which nobody says that it is dead."""
        self.successor: Callable[[], NodeId | None] = lambda: None
        """Set by the cluster: returns who has this node's books when it is gone; None: nobody; b"":
        that is not known yet, and until then nothing here is safe."""
        self._safe: set[ObjectId] = set()
        """Objects of this node, which is leaving, that its successor has."""
        self._safe_at: NodeId = b""
        self._lost: dict[NodeId, _Lost] = {}
        self._begun: dict[NodeId, float] = {}
        """Dead homes of which this node gathers what is said, and since when."""
        self._offers: dict[NodeId, NodeId] = {}
        """Who says that it has the books of a dead home, where our table does not say so yet."""

    # -- nodes that come and go --------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """A node is there, perhaps again: it is told whose books are here."""
        self._lost.pop(node, None)
        if self._homes.inherited:
            self._members.send(node, peer_messages.INHERITS, self._homes.inherited)

    def node_lost(self, node: NodeId) -> None:
        """A node is gone; called before the directory hears of it."""
        self._lost[node] = _Lost(self._loop.now)
        self._homes.said_all(node, self._homes.gathering)
        if self._membership.has_keeper(node, self.head()):
            self._homes.undecided.add(node)

    def holds(self, node: NodeId) -> bool:
        """Return whether what a lost node held must stay: its successor may need it."""
        lost = self._lost.get(node)
        if lost is None or self._loop.now - lost.since >= DECIDED_S:
            return False
        return not lost.is_open and self._membership.has_keeper(node, self.head())

    # -- at every node -----------------------------------------------------------------------------

    def offered(self, peer: NodeId, homes: list[NodeId]) -> None:
        """INHERITS: a node begins new books of dead homes."""
        self._offers.update(dict.fromkeys(homes, peer))
        self.look()

    def look(self) -> None:
        """The table of nodes may have changed, or time has passed."""
        now = self._loop.now
        self._lost = {
            node: lost
            for node, lost in self._lost.items()
            if now - lost.since < DECIDED_S or node in self._homes.undecided
        }
        for home in sorted(self._homes.undecided):
            lost = self._lost.get(home)
            is_late = lost is None or now - lost.since >= DECIDED_S
            if is_late or not self._membership.has_keeper(home, self.head()):
                self._homes.give_up(home)
        agreed: dict[NodeId, list[NodeId]] = {}
        for home, peer in list(self._offers.items()):
            if self._membership.home_of(home) == peer and peer in self._members:
                del self._offers[home]
                agreed.setdefault(peer, []).append(home)
            elif peer not in self._members:
                del self._offers[home]
        for peer, homes in agreed.items():
            self._tell(peer, homes)
        self._gather()
        self._perform()

    def _tell(self, successor: NodeId, homes: list[NodeId]) -> None:
        self._perform()  # What was to be said to the dead is not for their successor.
        is_node = self._role is Role.NODE
        part: list[Row] = []
        nbytes = 0
        for row in self._homes.hand_over(homes, successor, values=is_node):
            part.append(row)
            _object_id, _is_held, _length, result = row
            nbytes += len(result or b"")
            if len(part) == _ROWS_MAX or nbytes > _BYTES_MAX:
                self._say(successor, homes, part, is_last=False)
                part, nbytes = [], 0
        self._say(successor, homes, part, is_last=True)

    def _say(self, node: NodeId, homes: list[NodeId], part: list[Row], *, is_last: bool) -> None:
        rows = [list(row) for row in part]
        self._members.send(node, peer_messages.HOLDINGS, homes, rows, is_last)

    def opened(self, peer: NodeId, homes: list[NodeId]) -> None:
        """INHERITED: the successor holds what the dead had held."""
        for home in homes:
            if home in self._lost and self._membership.home_of(home) == peer:
                self._lost[home].is_open = True

    # -- a node that is about to leave -------------------------------------------------------------

    @property
    def at_risk(self) -> int:
        """How many objects of this node others refer to, which its successor does not have yet."""
        successor = self.successor()
        if successor is None:
            return 0
        is_safe = self._safe if successor == self._safe_at else ()
        return sum(row[0] not in is_safe for row in self._homes.to_entrust())

    def move_out(self) -> None:
        """Have the successor keep what would be lost; again for what it does not have yet."""
        successor = self.successor() or b""
        if successor != self._safe_at:
            self._safe, self._safe_at = set(), successor
        rows = [list(row) for row in self._homes.to_entrust() if row[0] not in self._safe]
        for low in range(0, len(rows) if successor else 0, _ROWS_MAX):
            part = rows[low : low + _ROWS_MAX]
            self._members.send(successor, peer_messages.ENTRUST, part, True)

    def entrusted(self, peer: NodeId, rows: list[Entrusted]) -> None:
        """ENTRUST: a node whose successor we are is leaving."""
        here = self._homes.entrusted(rows)
        self._perform()
        if here:
            self._members.send(peer, peer_messages.ENTRUSTED, here)

    def kept(self, peer: NodeId, objects: list[ObjectId]) -> None:
        """ENTRUSTED: our successor has these."""
        if peer == self._safe_at:
            self._safe.update(objects)

    # -- at a successor ----------------------------------------------------------------------------

    def inherit(self) -> None:
        """The books of dead nodes are this node's now."""
        own, homes = self._membership.own, self._homes
        dead = [
            home
            for home in self._membership.successors
            if self._membership.home_of(home) == own and homes.successors.get(home) != own
        ]
        if not dead:
            return
        self._perform()
        living = {node for node, row in self._membership.living.items() if row.role is Role.NODE}
        homes.inherit(dead, (living | self._members.keys()) - {own})
        for home in dead:
            self._begun[home] = self._loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.INHERITS, dead)
        self.look()

    def told(self, peer: NodeId, homes: list[NodeId], rows: list[Row], is_last: bool) -> None:
        """HOLDINGS: a node has these of what was at home at dead nodes."""
        self._homes.told(peer, rows)
        if not is_last:
            return
        self._homes.said_all(peer, homes)
        late = [home for home in homes if home not in self._homes.gathering]
        if late:
            self._members.send(peer, peer_messages.INHERITED, late)
        self._gather()

    def _gather(self) -> None:
        ready = [
            home
            for home, since in self._begun.items()
            if self._loop.now - since >= SAID_S or home in self._homes.gathered
        ]
        if ready:
            for home in ready:
                del self._begun[home]
            self.on_gathered(ready)

    def open(self, homes: list[NodeId]) -> None:
        """What could be found again of these homes has been: who waits is answered."""
        self._homes.open(homes)
        self._perform()
        for home in homes:
            if home in self._lost:
                self._lost[home].is_open = True
        for member in list(self._members):
            self._members.send(member, peer_messages.INHERITED, homes)
