"""Living actors whose home is dead get another one: its successor, which lets them run on.

What    The node where such an actor lives keeps its worker (scheduling/orphans.py). The successor
        tells each node which workers it takes on (ADOPT), and has these as if it had borrowed them
        itself; the others end. Of one that is dead it hears as of any other.
Never   starts an actor, or counts a lease: dispatcher and hosting do.
Spec    docs/explanation/no-two-copies.md, "A living actor gets another home".
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from zray.protocol import frames, peer_messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.roles import Role

from ..actor_manager.manager import Actor
from ..peers.members import Member, Members
from ..peers.membership import Membership
from ..scheduling.orphans import Orphans

if TYPE_CHECKING:
    from ..interfaces import ClusterParts

_NOT_THERE = "it had ended when its actor's home was lost"


class Adoptions:
    """Both sides, for one node.

    Args:
        cluster: the node among others.
        members: these.
        membership: who succeeds whom.
    """

    def __init__(self, cluster: ClusterParts, members: Members, membership: Membership) -> None:
        self._cluster = cluster
        self._node = cluster.node
        self._members = members
        self._membership = membership
        self.orphans = Orphans(
            lambda home: home in membership.ended and home not in membership.living, self._has_heir
        )
        self._last_words: list[tuple[ProcessId, bytes]] = []
        """Of workers of this node, which were lent: what it has not obeyed itself."""

    def _has_heir(self, home: NodeId) -> bool:
        return self._membership.has_keeper(home, self._cluster.cluster_gcs.head())

    # -- where the actors live ---------------------------------------------------------------------

    def home_lost(self, member: Member) -> None:
        """A node is gone: what it had borrowed ends, but for actors that may go on without it."""
        home, now = member.node, self._node.loop.now
        may_go_on = member.role is Role.NODE and self._has_heir(home)
        left = self._node.scheduler.lending.node_lost(home, keeps_actors=may_go_on)
        lease_until = self._cluster.hosting.leases.until(home)
        self.orphans.home_lost(home, left, lease_until=lease_until, now=now)

    def node_joined(self, node: NodeId) -> None:
        """A node is there again that had given up what it had here."""
        self._end(self.orphans.refused(node), "the node that had borrowed it had lost this one")

    def sweep(self) -> None:
        """A few times a second."""
        self._end(self.orphans.over(self._node.loop.now), "its actor's home is lost")

    def _end(self, workers: Iterable[ProcessId], reason: str) -> None:
        for worker in workers:
            self._node.scheduler.lending.abandon(worker, reason)

    def adopted(self, peer: NodeId, home: NodeId, workers: list[ProcessId]) -> None:
        """ADOPT: the successor of a home takes on these, and no others."""
        lending = self._node.scheduler.lending
        for worker in workers:
            if not self.orphans.taken(worker) or worker not in lending.lent:
                died = (worker, _NOT_THERE, None, False)
                self._members.send(peer, peer_messages.WORKER_DIED, *died)
                continue
            loan = lending.lent[worker]
            loan.borrower = peer
            self._cluster.hosting.rehost(worker, peer)
            for packed in loan.last_words:  # The former home may not have read them.
                self._members.send(peer, peer_messages.FROM_WORKER, worker, packed)
        self._end(self.orphans.refused(home), "its actor ends with its home")

    # -- at the successor --------------------------------------------------------------------------

    def take_on(self, home: NodeId, actors: Iterable[Actor], pids: dict[ProcessId, int]) -> None:
        """Let actors of a dead home live on where they are; who has no worker then begins anew.

        pids: of their workers.
        """
        chosen: dict[NodeId, list[ProcessId]] = {each.node: [] for each in self._members.nodes}
        for actor in actors:
            if actor.worker is None:
                continue
            host = node_of(actor.worker)
            if host in chosen:
                chosen[host].append(actor.worker)
                self._node.scheduler.borrowing.adopt(actor.worker, host, actor.env)
                self._cluster.loans.came(actor.worker, pids.pop(actor.worker, 0))
                self._cluster.hosting.adopt(actor.actor, actor.worker)
            elif not self._is_taken_here(actor):
                actor.worker = None
        for node, workers in chosen.items():
            self._members.send(node, peer_messages.ADOPT, home, workers)
        self._end(self.orphans.refused(home), "its actor ends with its home")

    def _is_taken_here(self, actor: Actor) -> bool:
        """Make a worker of this node, which the dead home had borrowed, one of its own."""
        worker = actor.worker
        assert worker is not None
        lending = self._node.scheduler.lending
        if not self.orphans.taken(worker) or worker not in lending.lent:
            return False
        loan = lending.lent.pop(worker)
        self._cluster.hosting.adopt(actor.actor, worker)
        self._last_words += [(worker, packed) for packed in loan.last_words]
        return True

    def hear_out(self) -> None:
        """The actors that live on here are known: take what they had told their former home."""
        words, self._last_words = self._last_words, []
        for worker, packed in words:
            told = frames.unpack(packed)
            self._node.told_rules[told[frames.KIND]](worker, *told[frames.FIELDS])
