"""The node leases of test clusters.

A busy machine can stall a node for longer than the shortest lease, so a cluster gets the default
of `zray-node`. A test in which a lease must expire, or must be seen to survive, has the marker
`short_lease`, which the fixture `lease_s` follows. A test that kills a node needs no marker,
because the node's port then refuses connections.
"""

DEFAULT_LEASE_S = 12
SHORT_LEASE_S = 2
