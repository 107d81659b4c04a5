"""Tests zray.testing.Cluster, TestNode and the pytest fixture through their public API."""

import os
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.house.sources import ROOT
from tests.multinode.test_voters import SMALL
from tests.waiting import wait_until
from zray.errors import GetTimeoutError, NodeStartError, OptionError
from zray.testing import Cluster, TestNode


@zray.remote(resources={"far": 1})
def where_it_runs() -> str:
    return str(zray.get_runtime_context().get_node_id())


def processes_of(node: TestNode) -> list[psutil.Process]:
    return [psutil.Process(node.pid), *psutil.Process(node.pid).children(recursive=True)]


def lives(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_cluster_has_the_lease_that_it_was_given(place: Place) -> None:
    with pytest.raises(OptionError, match="lease_s"):
        Cluster(lease_s=1)
    with Cluster(lease_s=7) as cluster:
        head = cluster.add_node(num_cpus=1)
        join = ("--join", head.address, "--keys", str(cluster.keys), "--lease-s", "5")
        refused = place.run("start", "--dir", str(place.folder / "no"), *SMALL, *join)
    assert "the cluster has lease_s=7" in refused.stdout


def test_a_task_runs_on_the_node_that_has_its_resources(cluster: Cluster) -> None:
    first = cluster.add_node(num_cpus=1)
    second = cluster.add_node(num_cpus=1, resources={"far": 1})
    assert cluster.address == first.directory
    with zray.init(cluster.address):
        assert zray.get(where_it_runs.remote(), timeout=20) == second.node_id


def test_a_killed_node_dies_with_all_its_processes_and_the_others_notice(cluster: Cluster) -> None:
    first, second = cluster.add_node(), cluster.add_node()
    processes = processes_of(second)
    assert len(processes) >= 2
    cluster.kill_node(second)
    assert cluster.nodes == [first]
    cluster.wait_for_nodes(1)
    wait_until(lambda: not any(map(lives, processes)))
    assert os.path.exists(os.path.join(second.directory, "node.log")), (
        "the log is kept for inspection"
    )


@pytest.mark.parametrize("graceful", [True, False])
def test_remove_node_ends_the_processes_and_notifies_the_other_nodes(
    cluster: Cluster, graceful: bool
) -> None:
    first, second = cluster.add_node(), cluster.add_node()
    processes = processes_of(second)
    cluster.remove_node(second, graceful=graceful)
    assert not any(map(lives, processes))
    with zray.init(cluster.address):
        known = {row["NodeID"]: row["Alive"] for row in zray.nodes()}
        assert known == {first.node_id: True, second.node_id: False}
    with pytest.raises(OptionError, match="not a living node"):
        cluster.remove_node(second)
    third = cluster.add_node()
    assert cluster.nodes == [first, third]


def test_another_node_replaces_the_first_as_the_clusters_address(cluster: Cluster) -> None:
    first, second = cluster.add_node(), cluster.add_node()
    cluster.kill_node(first)
    cluster.wait_for_nodes(1)
    assert cluster.address == second.directory
    cluster.add_node(resources={"far": 1})
    with zray.init(cluster.address):
        assert zray.get(where_it_runs.remote(), timeout=20) != second.node_id


def test_a_node_that_exits_by_itself_leaves_the_cluster(cluster: Cluster) -> None:
    first, second = cluster.add_node(), cluster.add_node()
    os.kill(second.pid, signal.SIGTERM)
    wait_until(lambda: cluster.nodes == [first])
    cluster.wait_for_nodes(1)
    assert os.path.exists(os.path.join(second.directory, "node.log")), (
        "the log is kept for inspection"
    )


def test_a_wait_for_nodes_timeout_reports_the_node_counts(cluster: Cluster) -> None:
    with pytest.raises(NodeStartError, match="add_node"):
        _ = cluster.address
    node = cluster.add_node()
    with pytest.raises(GetTimeoutError, match=f"{node.node_id}': 1"):
        cluster.wait_for_nodes(2, timeout_s=0.2)


def test_a_wrong_option_is_refused_before_a_process_starts(cluster: Cluster) -> None:
    with pytest.raises(OptionError, match=r"Cluster\.add_node"):
        cluster.add_node(num_cpus=-1)
    assert cluster.nodes == []


def test_nodes_ignore_settings_from_the_environment(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZRAY_RESOURCES", '{"stray": 1}')
    cluster.add_node()
    monkeypatch.delenv("ZRAY_RESOURCES")
    with zray.init(cluster.address):
        assert "stray" not in zray.cluster_resources()


def test_shutting_down_a_cluster_disconnects_its_driver(cluster: Cluster) -> None:
    cluster.add_node()
    zray.init(cluster.address)
    cluster.shutdown()
    assert not zray.is_initialized()
    cluster.shutdown()  # Safe to repeat.


PROGRAM = """
import os, signal
from zray.testing import Cluster
cluster = Cluster()
for _ in range(2):
    print(cluster.add_node().directory, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_nodes_end_with_the_process_that_started_them_even_if_it_is_killed(
    run_folder: Path,
) -> None:
    before = set(run_folder.glob("zray-*"))
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    directories = done.stdout.split()
    assert len(directories) == 2, done.stderr
    wait_until(lambda: not any(map(os.path.exists, directories)))
    try:
        wait_until(lambda: set(run_folder.glob("zray-*")) <= before, what="keys to be gone")
    except AssertionError:
        pytest.fail(f"leaked files: {[str(each) for each in run_folder.rglob('*')]}")


USERS_TEST = """
import zray

def test_mine(zray_cluster):
    zray_cluster.add_node()
    zray_cluster.add_node(num_cpus=2)
    zray.init(zray_cluster.address)
    assert zray.cluster_resources()["CPU"] == 3

def test_the_next_one_begins_afresh(zray_cluster):
    assert zray_cluster.nodes == []
    assert not zray.is_initialized()
"""


@pytest.mark.slow
def test_the_pytest_fixture_gives_each_test_a_cluster(tmp_path: Path) -> None:
    (tmp_path / "test_users.py").write_text(USERS_TEST)
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    entry = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    plugin = entry["pytest11"]["zray"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:zray", "-p", plugin, str(tmp_path)],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout


def test_the_pytest_plugin_imports_no_heavy_modules() -> None:
    code = "import sys, zray.pytest_plugin; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert not {"zmq", "numpy", "zray.testing", "cloudpickle"} & set(done.stdout.split())
