"""Tests brief, long, one-way and two-way network partitions.

Callers must get the right error in time, an actor must never run beside its replacement, and the
cluster must recover after the partition heals.
"""

import asyncio
import itertools
import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.netns.conftest import Fleet, Node
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.errors import ActorDiedError, NodeDiedError, TaskCancelledError, WorkerCrashedError
from zray.util import state
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

TICK_S = 0.005
STEP_S = 0.01
BRIEF_S = 1.0
"""Shorter than a lease."""
LONG_S = 3.0
"""Longer than a lease."""


@zray.remote(num_cpus=0, resources={"far": 1})
class _Ticker:
    """A counter whose background thread logs timestamps for as long as the process runs."""

    def __init__(self, folder: str) -> None:
        self.count = 0
        self.node = str(zray.get_runtime_context().get_node_id())
        path = Path(folder, f"{os.getpid()}.ticks")
        threading.Thread(target=self._tick, args=(path,), daemon=True).start()

    def _tick(self, path: Path) -> None:
        with path.open("a") as file:
            while True:
                file.write(f"{time.monotonic()}\n")
                file.flush()
                time.sleep(TICK_S)

    def add(self) -> int:
        self.count += 1
        return self.count

    def where(self) -> tuple[str, int]:
        return self.node, os.getpid()


Ticker: Any = _Ticker


@zray.remote(num_cpus=1, resources={"far": 1})
def marks_and_waits(folder: str, item: int) -> str:
    node = str(zray.get_runtime_context().get_node_id())
    Path(folder, f"{item}.{node}").touch()
    while not Path(folder, "go").exists():
        time.sleep(STEP_S)
    return node


@zray.remote(num_cpus=0, resources={"far": 0.001})
def here() -> str:
    return str(zray.get_runtime_context().get_node_id())


def ticks(folder: Path, pid: int) -> list[float]:
    lines = (folder / f"{pid}.ticks").read_text().split("\n")
    return [float(line) for line in lines[:-1]]


def host_of(fleet: Fleet, actor: Any) -> tuple[Node, int]:
    """Return an actor's executing node and the pid of its worker."""
    identity, pid = zray.get(actor.where.remote(), timeout=20)
    return next(node for node in fleet.nodes if node.node_id == identity), pid


def gaps(times: list[float]) -> float:
    return max(after - before for before, after in itertools.pairwise(times))


def await_use(fleet: Fleet) -> None:
    """Wait until every node serves the driver again."""
    far = {node.node_id for node in fleet.nodes[1:]}
    wait_until(lambda: set(zray.get([here.remote() for _ in range(8)], timeout=20)) <= far, 20)
    wait_until(lambda: all(node.is_idle() for node in fleet.nodes), 20)


# TCP's backoff prolongs an outage to 1.4 or 3 s. The node lease must cover that.
@pytest.mark.parametrize("lease_s", [60])
def test_a_partition_of_one_second_only_delays_work(fleet: Fleet, tmp_path: Path) -> None:
    actor = Ticker.remote(str(tmp_path))
    host, pid = host_of(fleet, actor)
    tasks = [marks_and_waits.remote(str(tmp_path), item) for item in range(3)]
    wait_until(lambda: len(list(tmp_path.glob("[0-9].*"))) == 3, 20)
    before = [node.node_id for node in fleet.nodes]
    cut_at = time.monotonic()
    host.machine.pull_cable()
    pending = [actor.add.remote() for _ in range(50)]
    time.sleep(BRIEF_S)
    host.machine.plug_in()
    outage_s = time.monotonic() - cut_at
    assert zray.get(pending, timeout=20) == list(range(1, 51))
    (tmp_path / "go").touch()
    assert len(zray.get(tasks, timeout=20)) == 3
    if outage_s < 1.1 * BRIEF_S:  # On a busy machine, it can outlast the actor lease of 2 s.
        assert gaps(ticks(tmp_path, pid)) < 1.0, "the actor was paused although its lease was valid"
    assert [node.node_id for node in fleet.nodes] == before
    assert all("is gone" not in node.log() for node in fleet.nodes)


@pytest.mark.short_lease
@pytest.mark.parametrize("direction", sweep(["both", "from the host", "to the host"], in_ci=1))
def test_a_partitioned_node_is_declared_dead_and_rejoins_with_a_new_id(
    fleet: Fleet, tmp_path: Path, direction: str
) -> None:
    folder = str(tmp_path)
    mortal = Ticker.options(resources={"far": 0.1}).remote(folder)
    host, _pid = host_of(fleet, mortal)
    there = NodeAffinitySchedulingStrategy(host.node_id, soft=True)
    restarts = Ticker.options(
        resources={"far": 0.1}, max_restarts=3, max_task_retries=5, scheduling_strategy=there
    ).remote(folder)
    assert host_of(fleet, restarts)[0] is host
    old_pid = host_of(fleet, restarts)[1]
    again = marks_and_waits.options(scheduling_strategy=there).remote(folder, 1)
    once = marks_and_waits.options(scheduling_strategy=there, max_retries=0, resources={}).remote(
        folder, 2
    )
    wait_until(lambda: len(list(tmp_path.glob(f"*.{host.node_id}"))) == 2, 20)
    old = host.node_id
    began = time.monotonic()
    cut(fleet, host, direction)
    with pytest.raises(ActorDiedError):
        zray.get(mortal.add.remote(), timeout=20)
    with pytest.raises(WorkerCrashedError):
        zray.get(once, timeout=20)
    assert zray.get(restarts.add.remote(), timeout=20) == 1
    node, pid = zray.get(restarts.where.remote(), timeout=20)
    assert node != old
    wait_until(lambda: (tmp_path / f"{pid}.ticks").exists() and ticks(tmp_path, pid), 20)
    assert max(ticks(tmp_path, old_pid)) < min(ticks(tmp_path, pid)), (
        "two incarnations of an actor are running"
    )
    (tmp_path / "go").touch()
    assert zray.get(again, timeout=20) != old
    time.sleep(max(0.0, 5.0 - (time.monotonic() - began)))
    mend(fleet, host, direction)
    wait_until(lambda: host.node_id != old, 20)
    fleet.await_all()
    assert max(ticks(tmp_path, old_pid)) < min(ticks(tmp_path, pid))
    assert zray.get(restarts.add.remote(), timeout=20) == 2
    del restarts
    await_use(fleet)


def cut(fleet: Fleet, host: Node, direction: str) -> None:
    if direction == "both":
        host.machine.pull_cable()
    for other in (node.machine for node in fleet.nodes if node is not host):
        if direction == "from the host":
            host.machine.drop_towards(other)
        elif direction == "to the host":
            other.drop_towards(host.machine)


def mend(fleet: Fleet, host: Node, direction: str) -> None:
    if direction == "both":
        host.machine.plug_in()
    for other in (node.machine for node in fleet.nodes if node is not host):
        if direction == "from the host":
            host.machine.restore_towards(other)
        elif direction == "to the host":
            other.restore_towards(host.machine)


@pytest.mark.short_lease
@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(120)
def test_a_node_partitioned_for_half_a_minute_restarts_and_rejoins_later(
    fleet: Fleet, tmp_path: Path
) -> None:
    actor = Ticker.remote(str(tmp_path))
    host, pid = host_of(fleet, actor)
    old = host.node_id
    host.machine.pull_cable()
    began = time.monotonic()
    # No notification can reach the node, so it restarts by itself after the grace period.
    wait_until(lambda: host.node_id != old, 25)
    assert time.monotonic() - began > 10.0
    assert max(ticks(tmp_path, pid)) < began + 2.0
    time.sleep(max(0.0, 30.0 - (time.monotonic() - began)))
    host.machine.plug_in()
    fleet.await_all()
    with pytest.raises(ActorDiedError):
        zray.get(actor.add.remote(), timeout=20)
    await_use(fleet)


@pytest.mark.short_lease
def test_the_other_nodes_restart_when_the_head_is_partitioned_for_longer_than_a_lease(
    fleet: Fleet, tmp_path: Path
) -> None:
    head, *others = fleet.nodes
    zray.shutdown()
    before = {node.node_id for node in others}
    with zray.init(str(others[0].directory), log_to_driver=False):
        actor = Ticker.options(resources={}).remote(str(tmp_path))
        assert zray.get(actor.add.remote(), timeout=20) == 1
        _node, pid = zray.get(actor.where.remote(), timeout=20)
        head.machine.pull_cable()
        began = time.monotonic()
        time.sleep(LONG_S)
        assert ticks(tmp_path, pid)[-1] < began + 2.0, "the actor kept running without a lease"
        head.machine.plug_in()
        # The side with the GCS survives, so a driver on another node learns that its node died.
        with pytest.raises(NodeDiedError):
            zray.get(actor.add.remote(), timeout=20)
    wait_until(lambda: not before & {node.node_id for node in others}, 20)
    fleet.await_all()
    zray.init(str(head.directory), log_to_driver=False)
    await_use(fleet)


class Gate:
    def __init__(self, _key=None):
        pass

    def take(self, _ballast):
        pass

    def wait_for(self, path):
        while not path.exists():
            time.sleep(STEP_S)


class AsyncGate(Gate):
    async def wait_for(self, path):
        await asyncio.to_thread(super().wait_for, path)


@pytest.mark.short_lease
@pytest.mark.slow
@pytest.mark.timeout(150)
@pytest.mark.parametrize("is_still_queued", [False, True])
def test_a_cancelled_call_ends_although_a_link_has_lost_its_reply(fleet, tmp_path, is_still_queued):
    _head, near, far = fleet.nodes
    there = NodeAffinitySchedulingStrategy(far.node_id, soft=False)
    options = {"lifetime": "detached", "scheduling_strategy": there}
    zray.shutdown()
    with zray.init(str(far.directory), namespace="gates"):
        single = zray.remote(Gate).options(name="single", **options).remote()
        keys = zray.KeyedActors(AsyncGate, name="keys", shards=1, **options)
        zray.get([each.wait_for.remote(tmp_path) for each in (single, keys["a"])])
    zray.init(str(near.directory), namespace="gates")
    gates = zray.get_actor("single"), zray.get_actor("keys")["a"]
    zray.get([each.wait_for.remote(tmp_path) for each in gates])
    running = [each.wait_for.remote(tmp_path / "open") for each in gates]
    queued = [each.wait_for.remote(tmp_path) for each in gates]
    # The caller resends its calls, and then its cancellations. One of those would answer a
    # duplicate that the shard has not yet seen, so these calls keep the two apart.
    between = [gates[1].take.remote(bytes(20_000)) for _ in range(300)]
    waiting = [*queued, between[-1]]
    wait_until(lambda: all("in the queue" in str(state.why(each)) for each in waiting), 20)
    far.machine.drop_towards(near.machine)
    for each in queued:
        zray.cancel(each)
    wait_until(lambda: all("is gone" in each.log() for each in (near, far)), 60)
    if not is_still_queued:
        (tmp_path / "open").touch()
    far.machine.restore_towards(near.machine)
    if is_still_queued:  # Another key answers after the shard has seen the resent calls.
        zray.get(zray.get_actor("keys")["b"].wait_for.remote(tmp_path), timeout=60)
        (tmp_path / "open").touch()
    zray.get(running + between, timeout=60)
    for each in reversed(queued):
        with pytest.raises(TaskCancelledError):
            zray.get(each, timeout=20)
