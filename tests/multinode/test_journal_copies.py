"""Tests that `drain`, `status` and `stop` know about the copies of actors with survives="node".

tests/sim/test_journal_copies.py removes the nodes of such actors in other ways and orders.
"""

import subprocess
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.multinode.commands import printed
from tests.multinode.objects import asked
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow


@zray.remote(
    num_cpus=0, resources={"slot": 0.1}, lifetime="detached", recovery="state", survives="node"
)
class _Counter:
    def __init__(self) -> None:
        self.total = 0

    def add(self) -> int:
        self.total += 1
        return self.total


Counter: Any = _Counter
SLOT = {"slot": 1.0}


def create(owner_node: TestNode, node: TestNode) -> None:
    strategy = NodeAffinitySchedulingStrategy(node.node_id, soft=True)
    with zray.init(owner_node.directory, namespace="copies"):
        counter = Counter.options(name="counter", scheduling_strategy=strategy).remote()
        zray.get([counter.add.remote() for _ in range(3)], timeout=30)
        wait_until(lambda: asked(owner_node, "status")["actor_counts"].get("ALIVE"), 30)


def call(node: TestNode) -> Any:
    with zray.init(node.directory, namespace="copies"):
        return zray.get(zray.get_actor("counter").add.remote(), timeout=30)


def status(node: TestNode) -> Any:
    return printed("status", "--dir", node.directory)


def holders(cluster: Cluster) -> list[TestNode]:
    return [node for node in cluster.nodes if any(Path(node.directory).glob("*.journal"))]


def test_a_drain_waits_until_an_idle_actor_has_two_copies_elsewhere(cluster: Cluster) -> None:
    head = cluster.add_node()
    owner_node, _other = (cluster.add_node(resources=SLOT) for _ in range(2))
    create(owner_node, owner_node)
    report = printed("drain", owner_node.node_id, "--dir", head.directory, "--timeout", "20")
    assert report["journal_copies"] in ("restored", "unchanged")
    assert len([each for each in holders(cluster) if each is not owner_node]) == 2
    assert not status(head)["missing"]
    # The restart may come after the drain, and a copy does not count while its actor starts.
    wait_until(lambda: not status(head)["under_replicated_actors"], 30)
    assert call(head) == 4


@pytest.mark.long
def test_drain_status_and_stop_report_a_single_copy(cluster: Cluster) -> None:
    head, other = cluster.add_node(resources=SLOT), cluster.add_node()
    create(head, head)
    report = printed("drain", other.node_id, "--dir", head.directory)
    assert report["journal_copies"] == "too_few_nodes"
    report = status(head)
    (row,) = report["under_replicated_actors"]
    assert row["name"] == "counter"
    assert any("fewer than two copies" in each for each in report["problems"])
    command = [*COMMAND, "stop", "--dir", head.directory]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert row["actor_id"] in done.stderr


@pytest.mark.long
def test_stop_waits_until_the_replica_is_written(cluster: Cluster) -> None:
    head = cluster.add_node()
    with zray.init(head.directory, namespace="copies"):
        counter = Counter.options(name="counter", resources={"later": 1}).remote()
        # A directory in place of the temporary file makes the owner node refuse the replica.
        (row,) = wait_until(lambda: asked(head, "actors"))
        obstacle = Path(head.directory, f"{row['actor_id']}.journal.copy")
        obstacle.mkdir()
        node = cluster.add_node(resources={"later": 1})
        wait_until(lambda: status(head)["under_replicated_actors"], 30)
        command = [*COMMAND, "stop", "--dir", node.directory]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as stop:
            assert stop.stderr is not None
            assert "waiting up to" in stop.stderr.readline()
            assert node in cluster.nodes
            obstacle.rmdir()
            assert not stop.stderr.read()
        assert stop.returncode == 0
        assert holders(cluster) == [head]
        zray.kill(counter)
