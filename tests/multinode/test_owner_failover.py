"""Tests that objects outlive their owner node.

Workers on the victim node submit tasks, and the driver holds the references.
tests/sim/test_node_deaths.py has values that were put, and drains.
"""

from typing import Any

import pytest

import zray
from tests.multinode.test_actor_failover import successor_of
from tests.multinode.test_lineage import is_copied
from tests.multinode.test_reconstruction import added, filled, on
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode


@zray.remote(num_cpus=0.1)
def small(value: int) -> int:
    return value + 1


@zray.remote(num_cpus=0.1)
def submits(count: int) -> list[Any]:
    """Submit tasks from this worker, wait for them, and return their references."""
    refs = [small.remote(number) for number in range(count)]
    refs += [filled.remote(number) for number in range(count)]
    refs.append(added.remote(added.remote(filled.remote(1), 2), 3))
    zray.wait(refs, num_returns=len(refs), timeout=20)
    return refs


def await_copy(node: TestNode, *others: TestNode) -> None:
    """Wait until another node has replicated all of this node's lineage."""
    wait_until(
        lambda: any(is_copied(node, each) for each in others), what="the lineage to be copied"
    )


@pytest.mark.parametrize("more", sweep([0, 2], in_ci=1))
def test_results_of_tasks_submitted_on_a_dead_node_are_reconstructed(
    cluster: Cluster, more: int
) -> None:
    """With two nodes the successor is the driver's node. With more it may be another."""
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    others = [first, *(cluster.add_node(num_cpus=1) for _ in range(more))]
    with zray.init(cluster.address):
        successor_of(cluster, victim)
        refs = zray.get(on(submits, victim).remote(3), timeout=20)
        await_copy(victim, *others)
        cluster.kill_node(victim)
        assert zray.get(refs[:3], timeout=20) == [1, 2, 3]
        assert [int(zray.get(ref, timeout=20)[-1]) for ref in refs[3:]] == [0, 1, 2, 6]
