"""Tests the distribution of the load table, and scheduling while the GCS is unavailable."""

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.multinode.test_gcs import kill_gcs
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster, TestNode

POLL_S = 0.01


@zray.remote(num_cpus=1)
def waits(folder: str) -> str:
    """Wait for the file "go", and return the node id."""
    Path(folder, f"begun-{os.getpid()}").touch()
    while not Path(folder, "go").exists():
        time.sleep(POLL_S)
    return str(zray.get_runtime_context().get_node_id())


def free_cpus(seen_by: TestNode, node: TestNode) -> float:
    """Return a node's free CPUs according to another node's load table."""
    rows: list[dict[str, Any]] = ask("nodes", address=seen_by.directory)
    (row,) = [row for row in rows if row["NodeID"] == node.node_id]
    return float(row["Available"].get("CPU", 0.0))


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    for place in ("head", "second", "third"):
        cluster.add_node(num_cpus=2, resources={place: 2})
    zray.init(cluster.address)
    return cluster


def test_every_node_sees_resources_being_acquired_and_released(
    three: Cluster, tmp_path: Path
) -> None:
    _head, second, third = three.nodes
    task = waits.options(resources={"second": 1}).remote(str(tmp_path))
    for seen_by in three.nodes:
        wait_until(lambda seen_by=seen_by: free_cpus(seen_by, second) == 1.0)  # type: ignore[misc]
    (tmp_path / "go").touch()
    assert zray.get(task, timeout=20) == second.node_id
    for seen_by in three.nodes:
        wait_until(lambda seen_by=seen_by: free_cpus(seen_by, second) == 2.0)  # type: ignore[misc]
    assert free_cpus(second, third) == 2.0


def test_the_load_table_is_rebuilt_after_a_gcs_restart(three: Cluster, tmp_path: Path) -> None:
    head, second, third = three.nodes
    before = kill_gcs(head)
    wait_until(lambda: gcs_pid(head) != before, 20)
    task = waits.options(resources={"third": 1}).remote(str(tmp_path))
    wait_until(lambda: free_cpus(second, third) == 1.0, 20)
    (tmp_path / "go").touch()
    assert zray.get(task, timeout=20) == third.node_id


def test_tasks_spill_to_other_nodes_while_the_gcs_is_paused(three: Cluster, tmp_path: Path) -> None:
    """The load table is stale, so the nodes learn each other's load from rejected requests."""
    assert zray.get(waits_not.remote(), timeout=20)
    os.kill(gcs_pid(three.nodes[0]), signal.SIGSTOP)
    try:
        for _round in range(3):
            refs = [waits.remote(str(tmp_path)) for _ in range(6)]
            (tmp_path / "go").touch()
            assert len(zray.get(refs, timeout=30)) == 6
            (tmp_path / "go").unlink()
        last = tmp_path / "last"
        last.mkdir()
        refs = [waits.remote(str(last)) for _ in range(6)]
        # All six run at once only if the nodes have learned that the others are free again.
        wait_until(lambda: len(list(last.iterdir())) == 6, 20, what="work on every node")
        assert [free_here(node) for node in three.nodes] == [0.0] * 3
        (last / "go").touch()
        assert {*zray.get(refs, timeout=30)} == {node.node_id for node in three.nodes}
    finally:
        with contextlib.suppress(ProcessLookupError):  # The node replaces a stopped GCS.
            os.kill(gcs_pid(three.nodes[0]), signal.SIGCONT)


def test_a_rejected_worker_request_updates_the_load_table_without_the_gcs(
    three: Cluster, tmp_path: Path
) -> None:
    head, *others = three.nodes
    assert zray.get(waits_not.remote(), timeout=20)
    os.kill(gcs_pid(head), signal.SIGSTOP)
    try:
        refs = [waits.remote(str(tmp_path)) for _ in range(7)]
        for node in others:
            wait_until(lambda node=node: free_here(node) == 0.0, 20)  # type: ignore[misc]
            # The GCS has published nothing, so this came with the rejection.
            wait_until(lambda node=node: free_cpus(head, node) == 0.0, 20)  # type: ignore[misc]
        (tmp_path / "go").touch()
        assert len(zray.get(refs, timeout=30)) == 7
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(gcs_pid(head), signal.SIGCONT)


@zray.remote(num_cpus=1)
def waits_not() -> bool:
    return True


def free_here(node: TestNode) -> float:
    return free_cpus(node, node)
