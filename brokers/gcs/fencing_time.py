"""The fencing time: how long after its last heartbeat a node may still run actors.

The GCS declares a node dead before its lease has expired if its port refuses connections. That is
no proof, because a firewall can refuse them too, so the node's actors are replaced only after they
have certainly stopped. They stop long before the lease expires, to keep that wait short.
"""

from zray.protocol.limits import NODE_LEASE_S_MIN

_FENCING_TIMES_PER_LEASE = 6


def fencing_s(lease_s: float) -> float:
    """Return the fencing time of a node with this lease."""
    return max(NODE_LEASE_S_MIN, lease_s / _FENCING_TIMES_PER_LEASE)
