"""The tests of tests/multinode/test_served.py that need zray's internals."""

from pathlib import Path

import pytest

import zray
from tests.cluster.serving import NAMESPACE, Prices
from tests.multinode.test_served import SERVE, beside_a_node, got, nodes, program
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.brokers.peers.backpressure import HIGH_WATER_BYTES
from zray.client import global_state
from zray.testing import Cluster
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

__all__ = ["nodes", "program"]  # Fixtures.

SIZE = 60_000
"""The size of an argument that is inlined in its call."""


@pytest.mark.parametrize("kind", sweep(["program", "worker"], in_ci=1))
def test_remote_callers_hold_back_their_calls_while_an_actor_is_busy(
    nodes: Cluster, kind: str, tmp_path: Path
) -> None:
    """Otherwise the actor's node would have to buffer without limit, or kill the process."""
    program = beside_a_node(nodes)
    if kind == "program":
        program.do(SERVE)
        prices = zray.get_actor("prices", namespace=NAMESPACE)
    else:
        there = NodeAffinitySchedulingStrategy(nodes.nodes[0].node_id, soft=False)
        prices = zray.remote(num_cpus=0, scheduling_strategy=there)(Prices).remote()
    assert got(prices.length.remote(b"")) == 0
    busy = prices.wait_for.remote(str(tmp_path / "gate"))
    calls = [prices.length.remote(bytes(SIZE)) for _ in range(HIGH_WATER_BYTES // SIZE + 100)]
    held = global_state.runtime().session.actors.congested
    wait_until(lambda: bool(held), 20)
    calls += [prices.length.remote(bytes(SIZE)) for _ in range(100)]
    (tmp_path / "gate").touch()
    assert got([busy, *calls])[1:] == [SIZE] * len(calls)
    wait_until(lambda: not held, 20)
    program.close()
