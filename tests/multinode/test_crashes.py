"""Tests the deaths of nodes and drivers during spillback.

Tasks must be retried, and all resources must be released. tests/sim/test_node_deaths.py has the
other options and victims.
"""

import os
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster, TestNode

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
