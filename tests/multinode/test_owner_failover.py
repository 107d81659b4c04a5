"""Tests that objects outlive their owner node.

Workers on the victim node submit tasks and put values, and other processes hold the references.
"""

from __future__ import annotations

import os
import signal
from typing import Any

import numpy as np
import pytest

import zray
from tests.multinode.objects import MB, Keeper
from tests.multinode.test_actor_failover import successor_of
from tests.multinode.test_lineage import is_copied
from tests.multinode.test_reconstruction import added, filled, on
from tests.waiting import wait_until
from zray import errors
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


@zray.remote(num_cpus=0.1)
def hands_out(number: int) -> list[Any]:
    """Submit tasks, and return their references before they can have run."""
    return [small.remote(number), filled.remote(number), zray.put(number)]


@zray.remote(num_cpus=0.1)
def puts(value: int) -> list[Any]:
    return [zray.put(np.full(MB, value, dtype=np.uint8)), zray.put(value)]


def await_copy(node: TestNode, *others: TestNode) -> None:
    """Wait until another node has replicated all of this node's lineage."""
    wait_until(
        lambda: any(is_copied(node, each) for each in others), what="the lineage to be copied"
    )


@pytest.mark.parametrize("more", [0, 2])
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


def test_a_reference_returned_just_before_its_owner_node_dies_is_valid(cluster: Cluster) -> None:
    """The test waits for neither a successor nor the replication of lineage."""
    cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        victim = cluster.add_node(num_cpus=1)
        refs = [zray.get(on(hands_out, victim).remote(each), timeout=20) for each in range(20)]
        os.kill(victim.pid, signal.SIGKILL)  # Sooner than kill_node(), which lists processes first.
        cluster.kill_node(victim)
        for number, (one, large, put) in enumerate(refs):
            assert zray.get([one, put], timeout=20) == [number + 1, number]
            assert int(zray.get(large, timeout=20)[-1]) == number


def test_a_copy_of_a_put_value_outlives_its_owner_node(cluster: Cluster) -> None:
    _first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    third = cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        successor_of(cluster, victim)
        large, small_one = zray.get(on(puts, victim).remote(7), timeout=20)
        keeper = on(Keeper, third).remote()
        zray.get(keeper.keep.remote([large]), timeout=20)
        assert zray.get(keeper.total.remote(), timeout=20) == 7 * MB
        cluster.kill_node(victim)
        assert set(zray.get(large, timeout=20).tolist()) == {7}
        assert zray.get(small_one, timeout=20) == 7


def test_the_error_for_an_unrecoverable_object_gives_the_reason(cluster: Cluster) -> None:
    _first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        successor_of(cluster, victim)
        large, small_one = zray.get(on(puts, victim).remote(7), timeout=20)
        cluster.kill_node(victim)
        with pytest.raises(errors.OwnerDiedError, match="second copy"):
            zray.get(large, timeout=20)
        assert zray.get(small_one, timeout=20) == 7


def test_a_drained_node_hands_over_its_objects(cluster: Cluster) -> None:
    """The large value is a put, so it cannot be reconstructed."""
    _first, leaving = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        successor_of(cluster, leaving)
        large, small_one = zray.get(on(puts, leaving).remote(7), timeout=20)
        cluster.remove_node(leaving)
        assert set(zray.get(large, timeout=20).tolist()) == {7}
        assert zray.get(small_one, timeout=20) == 7
