"""Tests actor groups and topics on three nodes, across jobs, and when a node is lost."""

import os
import subprocess
import sys
from typing import Any

import pytest

import zray
from tests.multinode.commands import printed
from tests.multinode.test_actor_failover import successor_of
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

REMOTE_DRIVER = """
import sys, numpy, zray

zray.init(sys.argv[1], keys=sys.argv[2], namespace="shop")
group = zray.get_actor("logs")
print(len(group), zray.get(group[1].add.remote("by", "key")))
for number in range(300):
    zray.topic("ticks").publish("", number)
if sys.argv[3] == "client":
    zray.topic("ticks").publish("", numpy.ones(100_000))
    class Own:
        def f(self):
            return 1
    for lifetime in (None, "detached"):
        own = zray.ActorGroup(Own, size=1, lifetime=lifetime)
        assert zray.get(own.all.f.remote()) == [1]
        zray.kill(own)
"""


def get(refs: Any) -> Any:
    return zray.get(refs, timeout=60)


@zray.remote(num_cpus=0)
class _Log:
    def __init__(self) -> None:
        self.values: list[Any] = []

    def add(self, _key: str, value: Any) -> int:
        self.values.append(value if isinstance(value, int | str) else len(value))
        return len(self.values)

    def read(self) -> list[Any]:
        return self.values

    def pid(self) -> int:
        return os.getpid()


Log: Any = _Log


def on(node: TestNode) -> dict[str, Any]:
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.node_id, soft=True)}


@pytest.mark.long
def test_groups_and_topics_work_across_jobs_and_survive_a_node(
    cluster: Cluster, tmp_path: Any
) -> None:
    head, other, victim = (cluster.add_node() for _ in range(3))
    zray.init(cluster.address, namespace="shop")

    @zray.remote(num_cpus=0)
    def create(placement: dict[str, Any]) -> None:
        lasting = {"recovery": "state", "survives": "node", "lifetime": "detached"}
        zray.ActorGroup(Log, size=1, name="logs", **lasting, **placement).resize(2)
        zray.ActorGroup(Log, size=1, name="plain", lifetime="detached").resize(2)

    get(create.options(**on(victim)).remote(on(victim)))
    logs, plain, ticks = zray.get_actor("logs"), zray.get_actor("plain"), zray.topic("ticks")
    spread = zray.ActorGroup(Log, size=2, **on(victim))
    near = Log.options(**on(other)).remote()
    for member in (near, logs[0], spread[0]):
        ticks.subscribe(member.add)

    assert cluster.keys is not None
    expected: list[Any] = []
    for count, role in enumerate(("client", "gateway"), 1):
        keys = str(tmp_path / role)
        printed("keys", "issue", f"a-{role}", "--role", role, "--out", keys, "--dir", cluster.keys)
        arguments = f"zray://{head.address}", keys, role
        done = subprocess.run(
            [sys.executable, "-c", REMOTE_DRIVER, *arguments], capture_output=True, text=True
        )
        assert (done.stdout, done.stderr) == (f"2 {count}\n", "")
        expected += [*range(300), 100_000] if role == "client" else range(300)
        wait_until(lambda sent=expected: get(near.read.remote()) == sent, 30)

    wait_until(lambda: get(logs[0].read.remote()) == expected, 30)
    successor_of(cluster, victim)
    cluster.kill_node(victim)
    wait_until(lambda: ticks.subscriber_count() == 2, 30)
    ticks.publish("", "after")
    assert get([near.read.remote(), logs[0].read.remote()]) == [[*expected, "after"]] * 2
    assert get(logs.all.read.remote())[1] == ["key", "key"]
    for group in (plain, spread):
        wait_until(
            lambda group=group: all(not ref.exception() for ref in group.all.pid.remote()), 30
        )
        assert len(group) == 2

    removed, last = zray.watch(logs[1]), logs[1].add.remote("", "last")
    logs.resize(1)
    assert (get(last), get(removed).reason) == (3, "exited")
    ends = [*map(zray.watch, [*logs, *plain])]
    zray.kill(logs)
    zray.kill(plain)
    get(ends)
    assert ticks.dropped == 0
