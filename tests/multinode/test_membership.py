"""Tests failure detection, fencing and rejoining when nodes or the GCS are paused or killed.

Network partitions are tested in tests/netns.
"""

import contextlib
import itertools
import json
import os
import signal
import statistics
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.nodes import Place, exit_code
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.errors import ActorDiedError, ClusterError
from zray.state import ask
from zray.testing import Cluster, TestNode
from zray.util import kv

TICK_S = 0.005
STEP_S = 0.01
LONG_S = 4.5
"""Longer than two leases."""


@zray.remote(num_cpus=0)
class _Ticker:
    """A counter whose background thread logs timestamps for as long as the process runs."""

    def __init__(self, folder: str = "") -> None:
        self.count = 0
        if folder:
            path = Path(folder, f"{os.getpid()}.ticks")
            threading.Thread(target=self._tick, args=(path,), daemon=True).start()

    def _tick(self, path: Path) -> None:
        with path.open("a") as file:
            while True:
                file.write(f"{time.monotonic()}\n")
                file.flush()
                time.sleep(TICK_S)

    def add(self, _load: Any = None) -> int:
        self.count += 1
        return self.count

    def where(self) -> tuple[str, int]:
        return str(zray.get_runtime_context().get_node_id()), os.getpid()


Ticker: Any = _Ticker


@zray.remote(num_cpus=0)
def step(number: int) -> int:
    time.sleep(STEP_S)
    return number


def ticks(folder: Path, pid: int) -> list[float]:
    lines = (folder / f"{pid}.ticks").read_text().split("\n")
    return [float(line) for line in lines[:-1]]


def kill_gcs(directory: str) -> None:
    """Kill the GCS process that runs, and wait until another one serves."""
    pid = gcs_pid(directory)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: gcs_pid(directory) != pid, 20)


def known_to(node: TestNode) -> int:
    with contextlib.suppress(ClusterError):
        return int(ask("cluster", address=node.directory)["nodes"])
    return 0


def host_of(cluster: Cluster, actor: Any) -> tuple[TestNode, int]:
    """Return an actor's executing node and the pid of its worker."""
    identity, pid = zray.get(actor.where.remote(), timeout=20)
    return next(node for node in cluster.nodes if node.node_id == identity), pid


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[float]:
    """Pause a process with SIGSTOP, and yield the start time of the pause."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield time.monotonic()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    """Return a cluster of a head with the driver, and two nodes with the resource "far"."""
    cluster.add_node(num_cpus=1)
    for _ in range(2):
        cluster.add_node(num_cpus=1, resources={"far": 1})
    zray.init(cluster.address, log_to_driver=False)
    return cluster


# -- killed nodes --------------------------------------------------------------------------------


def test_a_killed_node_is_reported_as_soon_as_its_connections_close(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    told: list[float] = []
    for round_ in range(3):
        node = cluster.add_node(num_cpus=1, resources={f"r{round_}": 2})
        zray.init(cluster.address, log_to_driver=False)
        actor = Ticker.options(resources={f"r{round_}": 1}).remote()
        task = step.options(resources={f"r{round_}": 0.0001}, max_retries=0)
        assert zray.get([actor.add.remote(), task.remote(1)], timeout=20) == [1, 1]
        cluster.kill_node(node)
        began = time.monotonic()
        with pytest.raises(ActorDiedError, match="node"):
            zray.get(actor.add.remote(), timeout=20)
        told.append(time.monotonic() - began)
        wait_until(lambda: known_to(cluster.nodes[0]) == 1)
        zray.shutdown()
    print("told after", [f"{each * 1000:.1f} ms" for each in told])
    # Use the fastest round, because a loaded machine can delay any single one.
    assert min(told) < 0.1


# -- paused nodes --------------------------------------------------------------------------------


@pytest.mark.short_lease
def test_actors_of_a_paused_node_are_fenced_before_they_are_replaced(
    three: Cluster, tmp_path: Path
) -> None:
    actor = Ticker.options(resources={"far": 1}, max_restarts=1, max_task_retries=3).remote(
        str(tmp_path)
    )
    host, old_pid = host_of(three, actor)
    old = host.node_id
    with stopped(host.pid) as began:
        assert zray.get(actor.add.remote(), timeout=20) == 1
        replaced_s = time.monotonic() - began
        successor, pid = host_of(three, actor)
        assert successor is not host
        # The test paused only the node process, so fencing has stopped this worker.
        assert psutil.Process(old_pid).status() == psutil.STATUS_STOPPED
        assert max(ticks(tmp_path, old_pid)) < min(ticks(tmp_path, pid))
        wait_until(lambda: [known_to(each) for each in (three.nodes[0], successor)] == [2, 2])
    wait_until(lambda: host.node_id != old, 20)
    three.wait_for_nodes(3, timeout_s=20)
    assert max(ticks(tmp_path, old_pid)) < min(ticks(tmp_path, pid)), (
        "the old incarnation kept running"
    )
    assert not psutil.pid_exists(old_pid)
    assert zray.get(actor.add.remote(), timeout=20) == 2
    print(f"replaced after {replaced_s:.2f} s")


@pytest.mark.short_lease
def test_calls_to_a_paused_node_use_bounded_memory_and_do_not_delay_other_calls(
    three: Cluster,
) -> None:
    near, far = (Ticker.options(resources={"far": 1}).remote() for _ in range(2))
    host, _pid = host_of(three, far)
    zray.get(near.add.remote(), timeout=20)
    head = psutil.Process(three.nodes[0].pid)
    before = head.memory_info().rss
    load = np.zeros(8000)  # 64 kB, which is inlined in the call.
    with stopped(host.pid):
        times: list[float] = []
        pending, most = [], 0
        until = time.monotonic() + 5.0
        while time.monotonic() < until:
            pending += [far.add.remote(load) for _ in range(40)]
            began = time.monotonic()
            zray.get(near.add.remote(), timeout=10)
            times.append(time.monotonic() - began)
            most = max(most, head.memory_info().rss - before)
            time.sleep(STEP_S)
        with pytest.raises(ActorDiedError):
            zray.get(pending[-1], timeout=20)
    print(
        f"{len(pending)} calls of 64 kB to the stopped node; to another one p50"
        f" {statistics.median(times) * 1000:.1f} ms, the slowest {max(times) * 1000:.0f} ms;"
        f" its home grew by {most >> 20} MiB"
    )
    assert statistics.median(times) < 0.1
    assert max(times) < 5.0
    assert most < 400 << 20
    three.wait_for_nodes(3, timeout_s=20)


# ----------------------------------------------------------------------------------------- the GCS


@pytest.mark.short_lease
def test_a_paused_gcs_is_replaced_before_actors_are_fenced(three: Cluster, tmp_path: Path) -> None:
    actor = Ticker.options(resources={"far": 1}).remote(str(tmp_path))
    _host, pid = host_of(three, actor)
    before = [node.node_id for node in three.nodes]
    with stopped(gcs_pid(three.address)) as began:
        time.sleep(LONG_S)
        assert ticks(tmp_path, pid)[-1] > began + LONG_S - 1.0
    assert zray.get(actor.add.remote(), timeout=20) == 1
    assert kv.put("key", b"1")
    three.wait_for_nodes(3)
    assert [node.node_id for node in three.nodes] == before
    assert zray.get(actor.add.remote(), timeout=20) == 2


@pytest.mark.short_lease
@pytest.mark.timeout(120)
def test_work_continues_while_the_gcs_is_killed_repeatedly(three: Cluster, tmp_path: Path) -> None:
    actor = Ticker.options(resources={"far": 1}, name="steady").remote(str(tmp_path))
    _host, pid = host_of(three, actor)
    before = [node.node_id for node in three.nodes]
    done: dict[str, int] = {"names": 0, "keys": 0, "tasks": 0, "calls": 0}
    failed: list[BaseException] = []
    is_over = threading.Event()

    def keep(name: str, work: Any) -> threading.Thread:
        def run() -> None:
            try:
                while not is_over.is_set():
                    work(done[name])
                    done[name] += 1
            except BaseException as error:
                failed.append(error)

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    def names(number: int) -> None:
        made = Ticker.options(name=f"name{number}").remote()
        assert zray.get(made.add.remote(), timeout=30) == 1
        assert zray.get(zray.get_actor(f"name{number}").add.remote(), timeout=30) == 2
        zray.kill(made)

    def keys(number: int) -> None:
        assert kv.put(f"key{number}", b"%d" % number)
        assert kv.get(f"key{number}") == b"%d" % number

    def tasks(number: int) -> None:
        refs = [step.options(resources={"far": 0.001}).remote(number) for _ in range(10)]
        assert zray.get(refs, timeout=30) == [number] * 10

    def calls(number: int) -> None:
        assert zray.get(actor.add.remote(), timeout=30) == number + 1

    threads = [keep(each.__name__, each) for each in (names, keys, tasks, calls)]
    try:
        for _ in range(6):
            so_far = dict(done)
            kill_gcs(three.address)
            wait_until(lambda: failed or all(done[k] > so_far[k] for k in so_far), 30)  # noqa: B023
    finally:
        is_over.set()
        for thread in threads:
            thread.join(60)
    assert failed == []
    assert len(kv.keys("key")) == done["keys"]
    assert [node.node_id for node in three.nodes] == before
    times = ticks(tmp_path, pid)
    longest = max(after - before for before, after in itertools.pairwise(times))
    print(f"{done}; the actor stood still for {longest:.2f} s at most")
    three.wait_for_nodes(3)


# ---------------------------------------------------------------------------------------- the head


@pytest.mark.short_lease
@pytest.mark.timeout(120)
def test_a_restarted_head_finds_the_other_nodes_and_their_actors_intact(
    place: Place, tmp_path: Path
) -> None:
    def start(name: str, *options: str) -> dict[str, Any]:
        folder = place.folder / name
        done = place.run(
            *("start", "--dir", str(folder), "--json", "--object-store-memory", "64MiB"), *options
        )
        assert done.returncode == 0, done.stdout + done.stderr
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    head = start("head", "--head", "--num-cpus", "1")
    only = ("--num-cpus", "1", "--resources", '{"here": 1}')
    one = start("one", "--join", head["address"], *only)
    with zray.init(one["directory"], namespace="n", log_to_driver=False):
        # Keep the actor off the head, where a worker may be ready sooner.
        kept = Ticker.options(name="kept", lifetime="detached", resources={"here": 1})
        actor = kept.remote(str(tmp_path))
        assert zray.get(actor.add.remote(), timeout=20) == 1
        _node, pid = zray.get(actor.where.remote(), timeout=20)
        gcs = gcs_pid(head["directory"])
        os.kill(head["pid"], signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.kill(gcs, signal.SIGKILL)
        began = time.monotonic()
        wait_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
        again = start("head", "--head", "--num-cpus", "1")
        assert zray.get(actor.add.remote(), timeout=20) == 2
        print(f"it stood still, and went on {time.monotonic() - began:.1f} s after the head's end")
    with zray.init(again["directory"], namespace="n", log_to_driver=False):
        assert zray.get(zray.get_actor("kept").add.remote(), timeout=20) == 3
        assert {row["NodeID"] for row in zray.nodes() if row["Alive"]} == {
            again["node"],
            one["node"],
        }
    assert place.run("stop", "--all").returncode == 0


@pytest.mark.short_lease
def test_sigterm_stops_a_node_that_is_restarting(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    node = cluster.add_node(num_cpus=1)
    log = Path(node.directory, "node.log")
    with stopped(node.pid):
        wait_until(lambda: known_to(cluster.nodes[0]) == 1, 10)
    wait_until(lambda: "restarts as a new node" in log.read_text(), 10)
    os.kill(node.pid, signal.SIGTERM)
    wait_until(lambda: exit_code(node.pid) is not None, 20)
