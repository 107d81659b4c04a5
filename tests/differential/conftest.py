"""The nodes that the tests of one file share."""

from contextlib import ExitStack

import pytest

from tests.differential.runner import standalone_node
from tests.knobs import shrunk
from tests.leases import DEFAULT_LEASE_S
from zray.testing import Cluster

_KEY_LIMITS = {
    "actors.keyed.activations._ACTIVE_BYTES_MAX": 12 << 10,
}
"""A few more keys cause an eviction, but two keys stay in memory even with --limits."""


@pytest.fixture(scope="module")
def addresses(own_nodes):
    """Yield a driver's address by place. In the cluster, another node has the label for work."""
    with ExitStack() as stack:
        stack.enter_context(shrunk(_KEY_LIMITS))
        options = ["--num-cpus", "1", "--labels", '{"role": "worker"}']
        node = stack.enter_context(standalone_node(*options))
        cluster = stack.enter_context(Cluster(lease_s=DEFAULT_LEASE_S))
        head = cluster.add_node(num_cpus=0)
        cluster.add_node(labels={"role": "worker"})
        yield {"node": node, "cluster": head.directory}
