"""Leases and fencing for actors: why two incarnations of an actor never run at once.

A node cannot tell a dead peer from a partitioned or stalled one. If it restarted an actor on
suspicion alone, the old incarnation might keep running and the state would split. So an actor runs
only under a lease (Gray and Cheriton, SOSP 1989), and is replaced only after that lease has
expired. Three leases nest, and each ends no later than the one before it:

1. The GCS grants each node a lease, which heartbeats renew (brokers/peers/membership.py). Only
   its first part, the fencing time (brokers/gcs/fencing_time.py), counts as that lease here.
2. An actor's owner node, which alone may restart the actor, grants the executing node a lease. This
   module implements both sides. The executing node asks for a renewal four times a second.
3. The executing node writes the expiry into shared memory (lease_enforcement.py). At that time the
   zygote stops the workers with SIGSTOP, even if the node process is stalled or user code holds a
   worker's GIL. It resumes them after a renewal, so actors keep their state through a short outage
   of the GCS or the head.

A lease always expires for its holder before it expires for its grantor. The holder counts 1.9 s
from when it sent the request, and the grantor counts 2 s from when it replied. Lost or late
messages can therefore only shorten the holder's lease, and no two clocks are compared. The margin
covers clock drift and the time that it takes to stop a process.

If the executing node becomes unreachable, the owner node tells callers at once, but restarts the
actor and frees its name only after its own count has run out (fencing.py). If the owner node dies,
its successor waits until the dead node's lease from the GCS has expired, and with it every lease
that the dead node granted.

The argument assumes that clock rates differ by less than 1 %, that a clock advances while processes
on its machine run, and that the zygote gets a CPU within 0.1 s. Tasks are not fenced, because they
may run twice anyway. Neither are processes that an actor has started itself, nor actors that a
program serves in its own process.
"""

from typing import Never

from zray.errors import RemoteProtocolError
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, ProcessId

from ..peers.membership import LEASE_MARGIN_S
from ..processes.outbox import Outbox

LEASE_S = 2.0
"""The time from an owner node's last renewal until it may start another incarnation."""

RENEW_INTERVAL_S = 0.25
"""The interval between two renewal requests."""


class ActorLeases:
    """The leases that this node holds as an executing node and grants as an owner node.

    Args:
        own: this node's id.
    """

    def __init__(self, own: NodeId) -> None:
        self.own = own
        self.own_until = float("inf")
        """The expiry of this node's lease from the GCS."""
        self.owner_nodes: dict[ProcessId, NodeId] = {}
        """The owner node of the actors in each local worker."""
        self.granted_until: dict[NodeId, float] = {}
        """By owner node: until when this node may run its actors. Without an entry it may not run
        them."""
        self.promised_until: dict[NodeId, float] = {}
        """By executing node: until when it may be running this node's actors."""
        self._renew_at: dict[NodeId, float] = {}
        self.outbox: Outbox[Never] = Outbox()
        """The renewal requests and replies to send."""

    # -- as the executing node -------------------------------------------------------------------

    def add_worker(self, worker: ProcessId, owner_node: NodeId, now: float) -> None:
        """Record that a local worker runs actors of an owner node, and request a lease if
        needed."""
        self.owner_nodes[worker] = owner_node
        if owner_node != self.own and owner_node not in self._renew_at:
            self._request_renewal(owner_node, now)

    def remove_worker(self, worker: ProcessId) -> None:
        owner_node = self.owner_nodes.pop(worker, None)
        if owner_node is not None and owner_node not in self.owner_nodes.values():
            self._renew_at.pop(owner_node, None)

    def expires_at(self, owner_node: NodeId) -> float:
        """Return when the actors of an owner node must stop here unless the lease is renewed."""
        if owner_node == self.own:
            return self.own_until
        return min(self.own_until, self.granted_until.get(owner_node, float("-inf")))

    def on_renewed(self, owner_node: NodeId, stamp: float, lease_s: float, now: float) -> None:
        """Handle ACTOR_LEASE_RENEWED: the lease lasts `lease_s` from `stamp`, the time of the
        request.

        Raises RemoteProtocolError if the stamp is in the future or the lease is too long.
        """
        if stamp > now or not 0 <= lease_s <= LEASE_S:
            raise RemoteProtocolError(
                f"ACTOR_LEASE_RENEWED with a lease of {lease_s} s from {stamp}"
            )
        before = self.granted_until.get(owner_node, float("-inf"))
        self.granted_until[owner_node] = max(before, stamp + lease_s)

    def tick(self, now: float) -> None:
        """Send the renewal requests that are due. Called a few times a second."""
        for owner_node, at in self._renew_at.items():
            if now >= at:
                self._request_renewal(owner_node, now)
        if len(self.granted_until) + len(self.promised_until) > len(self._renew_at):
            self._drop_expired(now)

    def _request_renewal(self, owner_node: NodeId, now: float) -> None:
        self._renew_at[owner_node] = now + RENEW_INTERVAL_S
        self.outbox.send(owner_node, peer_messages.RenewActorLease(now))

    def _drop_expired(self, now: float) -> None:
        """Drop the leases that expired long ago."""
        for expiries in (self.granted_until, self.promised_until):
            for node in [each for each, until in expiries.items() if until < now - LEASE_S]:
                del expiries[node]

    # -- as the owner node -----------------------------------------------------------------------

    def on_renew(self, executing_node: NodeId, stamp: float, now: float) -> None:
        """Handle RENEW_ACTOR_LEASE: grant a lease that ends no later than this node's own."""
        lease_s = min(LEASE_S - LEASE_MARGIN_S, self.own_until - now)
        if lease_s <= 0:
            return  # This node's lease has expired, so a successor may be taking over.
        self.extend(executing_node, now)
        self.outbox.send(executing_node, peer_messages.ActorLeaseRenewed(stamp, lease_s))

    def extend(self, executing_node: NodeId, now: float) -> float:
        """Record that a node may run this node's actors for another LEASE_S, and return that time.

        In a failover this also covers a lease that the dead owner node had granted.
        """
        self.promised_until[executing_node] = max(
            now + LEASE_S, self.promised_until.get(executing_node, 0.0)
        )
        return now + LEASE_S

    def stopped_by(self, executing_node: NodeId) -> float:
        """Return when a node will have stopped this node's actors if it gets no more renewals."""
        return self.promised_until.get(executing_node, float("-inf"))

    def check(self) -> None:
        foreign = {owner_node for owner_node in self.owner_nodes.values() if owner_node != self.own}
        assert self._renew_at.keys() == foreign, "renewals do not match the owner nodes"
        for owner_node in (*self.granted_until, *self.promised_until):
            assert owner_node != self.own
