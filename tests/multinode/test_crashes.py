"""Tests the deaths of nodes, workers and drivers during spillback.

Tasks must be retried or fail as their options specify, actors must restart on other nodes, and all
resources must be released.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.waiting import wait_until
from zray.errors import ActorDiedError, ClusterError, WorkerCrashedError
from zray.state import ask
from zray.testing import Cluster, TestNode
from zray.util.state import why

POLL_S = 0.01


@zray.remote
def marks_and_waits(folder: str, item: int) -> str:
    """Record that the task has started, then wait for the file "go"."""
    Path(folder, f"{item}.{os.getpid()}").touch()
    while not Path(folder, "go").exists():
        time.sleep(POLL_S)
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
def here() -> str:
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
class Resident:
    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())

    def pid(self) -> int:
        return os.getpid()


def begun(folder: Path) -> set[int]:
    return {int(path.name.split(".")[0]) for path in folder.iterdir() if path.name != "go"}


def status(node: TestNode) -> dict[str, Any]:
    found: dict[str, Any] = ask("status", address=node.directory)
    return found


def is_idle(node: TestNode) -> bool:
    resources = status(node)["resources"]
    return bool(resources["available"] == resources["total"])


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    """Return a cluster of three nodes, with the driver on the first."""
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=2, resources={"far": 2})
    cluster.add_node(num_cpus=2, resources={"far": 2})
    zray.init(cluster.address)
    return cluster


def test_tasks_of_a_killed_node_are_retried_on_other_nodes(three: Cluster, tmp_path: Path) -> None:
    refs = [marks_and_waits.remote(str(tmp_path), item) for item in range(5)]
    wait_until(lambda: begun(tmp_path) == set(range(5)), 20)
    victim = three.nodes[1]
    three.kill_node(victim)
    (tmp_path / "go").touch()
    where = zray.get(refs, timeout=30)
    assert victim.node_id not in where
    assert len(where) == 5
    wait_until(lambda: all(map(is_idle, three.nodes)))


def test_a_task_without_retries_fails_when_its_node_dies(three: Cluster, tmp_path: Path) -> None:
    task = marks_and_waits.options(resources={"far": 1}, max_retries=0)
    refs = [task.remote(str(tmp_path), item) for item in range(4)]
    try:
        wait_until(lambda: begun(tmp_path) == set(range(4)), 20)
    except AssertionError as error:
        error.add_note("\n".join(f"{item}: {why(ref)}" for item, ref in enumerate(refs)))
        raise
    three.kill_node(three.nodes[1])
    (tmp_path / "go").touch()
    done, _ = zray.wait(refs, num_returns=4, timeout=30)
    assert len(done) == 4
    survived, lost = 0, 0
    for ref in refs:
        try:
            zray.get(ref)
            survived += 1
        except WorkerCrashedError:
            lost += 1
    assert (survived, lost) == (2, 2)


def test_a_task_is_retried_when_its_remote_worker_is_killed(three: Cluster, tmp_path: Path) -> None:
    ref = marks_and_waits.options(resources={"far": 1}).remote(str(tmp_path), 0)
    wait_until(lambda: begun(tmp_path) == {0}, 20)
    (mark,) = tmp_path.iterdir()
    os.kill(int(mark.name.split(".")[1]), signal.SIGKILL)
    wait_until(lambda: len(list(tmp_path.iterdir())) == 2, 20)
    (tmp_path / "go").touch()
    assert zray.get(ref, timeout=20) != three.nodes[0].node_id


def test_remote_workers_are_released_when_the_node_that_leased_them_dies(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.add_node(num_cpus=1)
    borrower = cluster.add_node(num_cpus=0)
    lender = cluster.add_node(num_cpus=2, resources={"far": 2})
    zray.init(borrower.directory)
    task = marks_and_waits.options(resources={"far": 1})
    refs = [task.remote(str(tmp_path), item) for item in range(2)]
    actor = Resident.options(num_cpus=0).remote()  # type: ignore[attr-defined]
    wait_until(lambda: begun(tmp_path) == {0, 1}, 20)
    zray.get(actor.node.remote(), timeout=20)
    assert not is_idle(lender)
    cluster.kill_node(borrower)
    wait_until(lambda: is_idle(lender), 20)
    with pytest.raises(ClusterError):
        zray.get(refs, timeout=20)
    zray.shutdown()
    # A driver on another node can use the released resources.
    with zray.init(cluster.address):
        refs = [here.options(resources={"far": 1}).remote() for _ in range(4)]
        assert set(zray.get(refs, timeout=20)) == {lender.node_id}


def test_a_paused_node_does_not_block_work_that_other_nodes_can_run(
    three: Cluster, tmp_path: Path
) -> None:
    refs = [marks_and_waits.remote(str(tmp_path), item) for item in range(5)]
    wait_until(lambda: begun(tmp_path) == set(range(5)), 20)
    stopped = three.nodes[2]
    os.kill(stopped.pid, signal.SIGSTOP)
    try:
        # New work goes to the responsive nodes, however long the pause lasts.
        (tmp_path / "go").touch()
        where = zray.get(refs, timeout=30)
        assert len(where) == 5
        found = zray.get([here.remote() for _ in range(20)], timeout=20)
        assert stopped.node_id not in found
    finally:
        os.kill(stopped.pid, signal.SIGCONT)


def test_an_actor_restarts_on_another_node_when_its_node_dies(three: Cluster) -> None:
    actor = Resident.options(  # type: ignore[attr-defined]
        resources={"far": 1}, max_restarts=2, max_task_retries=5
    ).remote()
    first = zray.get(actor.node.remote(), timeout=20)
    victim = next(node for node in three.nodes if node.node_id == first)
    three.kill_node(victim)
    second = zray.get(actor.node.remote(), timeout=30)
    assert second in {node.node_id for node in three.nodes}
    assert second != first


def test_an_actor_without_restarts_dies_with_its_node(three: Cluster) -> None:
    actor = Resident.options(resources={"far": 1}).remote()  # type: ignore[attr-defined]
    first = zray.get(actor.node.remote(), timeout=20)
    three.kill_node(next(node for node in three.nodes if node.node_id == first))
    with pytest.raises(ActorDiedError, match="node"):
        zray.get(actor.node.remote(), timeout=30)


def test_remote_children_of_a_task_end_when_the_parents_node_dies(
    three: Cluster, tmp_path: Path
) -> None:
    folder = str(tmp_path)
    third = three.nodes[2]

    @zray.remote(num_cpus=1, resources={"far": 1}, max_retries=0)
    def parent(node: str) -> None:
        from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        there = NodeAffinitySchedulingStrategy(node, soft=False)
        zray.get(marks_and_waits.options(scheduling_strategy=there).remote(folder, 0))

    from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    second = NodeAffinitySchedulingStrategy(three.nodes[1].node_id, soft=False)
    ref = parent.options(scheduling_strategy=second).remote(third.node_id)
    wait_until(lambda: begun(tmp_path) == {0}, 20)
    three.kill_node(three.nodes[1])
    with pytest.raises(WorkerCrashedError):
        zray.get(ref, timeout=20)
    wait_until(lambda: is_idle(third), 20)


def test_remote_work_of_a_driver_ends_when_the_driver_exits(three: Cluster, tmp_path: Path) -> None:
    for item in range(4):
        marks_and_waits.options(resources={"far": 1}).remote(str(tmp_path), item)
    actor = Resident.options(resources={"far": 0.0001}).remote()  # type: ignore[attr-defined]
    del actor
    wait_until(lambda: len(begun(tmp_path)) >= 3, 20)
    zray.shutdown()
    wait_until(lambda: all(map(is_idle, three.nodes)), 20)


def test_idle_workers_of_a_job_end_with_it_on_every_node(three: Cluster) -> None:
    zray.get([here.options(resources={"far": 1}).remote() for _ in range(8)], timeout=20)

    def served() -> int:
        count = 0
        for node in three.nodes:
            count += sum(bool(row.get("job")) for row in ask("workers", address=node.directory))
        return count

    zray.shutdown()
    wait_until(lambda: served() == 0, 20)
