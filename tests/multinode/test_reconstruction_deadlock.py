"""Tests that reconstruction starts even if the tasks that wait for it hold its resources.

Each node has one unit of "seat". The node with the object is killed, and the waiting task holds the
other node's unit.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.multinode.objects import MB
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

SEAT = {"seat": 1.0}


@zray.remote(num_cpus=0.1, resources=SEAT)
def filled(value: int) -> np.ndarray[Any, Any]:
    return np.full(MB, value, dtype=np.uint8)


@zray.remote(num_cpus=0.1, resources=SEAT)
def added(array: np.ndarray[Any, Any], value: int) -> np.ndarray[Any, Any]:
    return array + np.uint8(value)


@zray.remote(num_cpus=0.1, resources=SEAT)
def first_of(array: np.ndarray[Any, Any]) -> int:
    return int(array[0])


@zray.remote(num_cpus=0.1, resources=SEAT)
def first_within(refs: list[Any], begun: Path, go_on: Path) -> int:
    begun.touch()
    wait_until(go_on.exists)
    return int(zray.get(refs[0])[0])


@zray.remote(num_cpus=0.1, resources=SEAT)
class Reader:
    def first_within(self, refs: list[Any]) -> int:
        return int(zray.get(refs[0])[0])


@pytest.fixture
def victim(cluster: Cluster) -> Iterator[TestNode]:
    """Return the second of two nodes that each have one "seat". The driver is on the first."""
    cluster.add_node(num_cpus=2, resources=SEAT)
    node = cluster.add_node(num_cpus=2, resources=SEAT)
    with zray.init(cluster.address):
        yield node


def made_at(node: TestNode) -> Any:
    """Return the last object of a chain that only this node stores."""
    strategy = NodeAffinitySchedulingStrategy(node.node_id, soft=True)
    ref = filled.options(scheduling_strategy=strategy).remote(1)
    for _ in range(3):
        ref = added.options(scheduling_strategy=strategy).remote(ref, 2)
    zray.wait([ref], timeout=20, fetch_local=False)
    return ref


def test_a_task_blocked_in_get_releases_its_resources_for_reconstruction(
    cluster: Cluster, victim: TestNode, tmp_path: Path
) -> None:
    ref = made_at(victim)
    begun, go_on = tmp_path / "begun", tmp_path / "go_on"
    found = first_within.remote([ref], begun, go_on)
    wait_until(begun.exists)
    cluster.kill_node(victim)
    go_on.touch()
    behind = first_of.remote(ref)
    assert zray.get([found, behind], timeout=20) == [7, 7]


def test_a_blocked_remote_task_releases_its_resources_for_reconstruction(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The driver's node owns the object and the task, but has no "seat" itself."""
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=2, resources=SEAT)
    with zray.init(cluster.address):
        begun, go_on = tmp_path / "begun", tmp_path / "go_on"
        victim = cluster.add_node(num_cpus=2, resources=SEAT)
        ref = made_at(victim)
        found = first_within.remote([ref], begun, go_on)
        wait_until(begun.exists)
        cluster.kill_node(victim)
        go_on.touch()
        assert zray.get(found, timeout=20) == 7


def test_a_task_waiting_for_an_argument_releases_its_resources_for_reconstruction(
    cluster: Cluster, victim: TestNode
) -> None:
    ref = made_at(victim)
    cluster.kill_node(victim)
    assert zray.get([first_of.remote(ref) for _ in range(3)], timeout=20) == [7, 7, 7]


def test_a_blocked_actor_releases_its_resources_for_reconstruction(
    cluster: Cluster, victim: TestNode
) -> None:
    ref = made_at(victim)
    reader = Reader.remote()
    cluster.kill_node(victim)
    assert zray.get(reader.first_within.remote([ref]), timeout=20) == 7
