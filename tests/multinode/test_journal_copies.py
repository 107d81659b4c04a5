"""Tests that idle actors with survives="node" keep their state while nodes leave one by one."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.multinode.commands import printed
from tests.multinode.objects import MB, asked
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow


@zray.remote(
    num_cpus=0, resources={"slot": 0.1}, lifetime="detached", recovery="state", survives="node"
)
class _Counter:
    def __init__(self, nbytes: int = 0) -> None:
        self.total = 0
        self.ref = zray.put(np.ones(nbytes, dtype=np.uint8)) if nbytes else None

    def add(self) -> int:
        self.total += 1
        return self.total

    def size(self) -> int:
        assert self.ref is not None
        return int(zray.get(self.ref).sum())


Counter: Any = _Counter
SLOT = {"slot": 1.0}
Blocker: Any = zray.remote(num_cpus=0, resources=SLOT)(type("Blocker", (), {}))


def create(owner_node: TestNode, node: TestNode, *, calls: int = 3, nbytes: int = 0) -> None:
    strategy = NodeAffinitySchedulingStrategy(node.node_id, soft=True)
    with zray.init(owner_node.directory, namespace="copies"):
        counter = Counter.options(name="counter", scheduling_strategy=strategy).remote(nbytes)
        zray.get([counter.add.remote() for _ in range(calls)], timeout=30)
        wait_until(lambda: asked(owner_node, "status")["actor_counts"].get("ALIVE"), 30)


def call(node: TestNode, method: str = "add") -> Any:
    with zray.init(node.directory, namespace="copies"):
        return zray.get(getattr(zray.get_actor("counter"), method).remote(), timeout=30)


def status(node: TestNode) -> Any:
    return printed("status", "--dir", node.directory)


def holders(cluster: Cluster) -> list[TestNode]:
    return [node for node in cluster.nodes if any(Path(node.directory).glob("*.journal"))]


def wait_for_two_copies(cluster: Cluster) -> None:
    def is_restored() -> bool:
        report = status(cluster.nodes[0])
        return not report["missing"] and not report["under_replicated_actors"]

    wait_until(is_restored, 30, what="two copies of the journal")
    assert len(holders(cluster)) >= 2


@pytest.mark.parametrize("removal", ["drain", "kill"])
@pytest.mark.parametrize("placement", ["owner node", "other node", "pending"])
def test_an_idle_actor_survives_the_removal_of_all_its_nodes_in_turn(
    cluster: Cluster, removal: str, placement: str
) -> None:
    """A pending actor waits for a resource that only its first node had."""
    head = cluster.add_node()
    owner_node = cluster.add_node(resources=SLOT)
    others = [cluster.add_node(resources={} if placement == "pending" else SLOT) for _ in range(2)]
    create(owner_node, others[0] if placement == "other node" else owner_node)
    for node in (owner_node, *others):
        if removal == "kill":
            cluster.kill_node(node)
            if node is not others[-1]:
                wait_for_two_copies(cluster)
            continue
        if node is others[-1]:
            cluster.add_node(resources=SLOT)
        report = printed("drain", node.node_id, "--dir", head.directory, "--timeout", "20")
        assert report["journal_copies"] in ("restored", "unchanged")
        assert len([each for each in holders(cluster) if each is not node]) >= 2
    cluster.add_node(resources=SLOT)
    assert call(head) == 4


def test_an_actor_that_was_never_called_keeps_the_objects_of_its_state(cluster: Cluster) -> None:
    head = cluster.add_node()
    first, _second = (cluster.add_node(resources=SLOT) for _ in range(2))
    create(head, first, calls=0, nbytes=MB)
    wait_for_two_copies(cluster)
    wait_until(lambda: asked(head, "status")["object_counts"]["stored_bytes"] >= MB, 10)
    cluster.kill_node(first)
    assert call(head, "size") == MB


def test_an_actor_whose_copies_are_both_lost_dies_instead_of_running_init(cluster: Cluster) -> None:
    head = cluster.add_node()
    first, _second = (cluster.add_node(resources=SLOT) for _ in range(2))
    create(head, first)
    with zray.init(head.directory, namespace="copies"):
        counter = zray.get_actor("counter")
        (replica,) = Path(head.directory).glob("*.journal")
        replica.unlink()
        cluster.kill_node(first)
        with pytest.raises(zray.errors.ReplayError, match="journal was lost"):
            zray.get(counter.add.remote(), timeout=30)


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


def test_an_actor_survives_the_death_of_its_owner_node_during_a_move(cluster: Cluster) -> None:
    """The new executing node lacks the journal, so the successor must use its own copy."""
    head, owner_node = cluster.add_node(), cluster.add_node()
    first = cluster.add_node(resources=SLOT)
    create(owner_node, first)
    (journal,) = Path(owner_node.directory).glob("*.journal")
    target = cluster.add_node(resources=SLOT)
    # A directory in place of the temporary file keeps the transfer from completing.
    obstacle = Path(target.directory, f"{journal.name}.copy")
    with zray.init(head.directory):
        blocker = Blocker.remote()
        zray.get(blocker.__ray_ready__.remote(), timeout=30)
        cluster.kill_node(first)
        wait_until(lambda: head in holders(cluster), 30, what="a copy on the successor")
        obstacle.mkdir()
    wait_until(lambda: target.node_id[:8] in str(asked(owner_node, "actors")), 30)
    cluster.kill_node(owner_node)
    wait_until(lambda: asked(target, "cluster")["nodes"] == 2)
    obstacle.rmdir()
    assert call(head) == 4
