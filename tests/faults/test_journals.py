"""Tests journal replicas on full disks: replies and restarts wait, and nothing is lost."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Any

import pytest

import zray
from tests.faults.injection import Faults
from tests.leaks import Snapshot
from tests.multinode.test_recovery import Log, host_of
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util import state

pytestmark = pytest.mark.slow

NODE = "brokers node"


@pytest.fixture
def cluster(faults: Faults, no_leaks: Snapshot) -> Iterator[Cluster]:
    """Start the driver's node, and another node for its actors."""
    with Cluster() as made:
        made.add_node(num_cpus=1)
        made.add_node(num_cpus=1, resources={"there": 1})
        with zray.init(made.address):
            yield made
            faults.heal()


def fill(faults: Faults, node: TestNode) -> None:
    faults.fail("write", "room", error=errno.ENOSPC, program=NODE, under=node.directory)


def test_replies_wait_for_free_space_on_the_owner_node_and_why_explains_it(
    cluster: Cluster, faults: Faults
) -> None:
    log: Any = Log.options(survives="node").remote()
    assert zray.get(log.add.remote(0), timeout=20) == 0
    fill(faults, cluster.nodes[0])
    late = [log.add.remote(each) for each in (1, 2)]
    wait_until(lambda: "No space left" in str(state.why(late[0])))
    assert zray.wait(late, timeout=0)[0] == []
    faults.heal()
    assert zray.get(late, timeout=20) == [1, 2]
    cluster.add_node(num_cpus=1, resources={"there": 1})
    cluster.kill_node(host_of(cluster, log))
    assert zray.get(log.all.remote(), timeout=30) == [0, 1, 2]


def test_a_restart_waits_for_free_space_for_the_journal(cluster: Cluster, faults: Faults) -> None:
    log: Any = Log.options(survives="node").remote()
    assert zray.get([log.add.remote(each) for each in range(3)], timeout=20) == [0, 1, 2]
    last = host_of(cluster, log)
    fill(faults, cluster.add_node(num_cpus=1, resources={"there": 1}))
    cluster.kill_node(last)
    late = log.add.remote(3)
    wait_until(lambda: "no room for its journal" in str(state.why(late)), 20)
    faults.heal()
    assert zray.get([late, log.all.remote()], timeout=20) == [3, [0, 1, 2, 3]]
