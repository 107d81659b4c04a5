"""Tests that actors fail over to the successor when their owner node dies.

A task on the victim node creates the actor. tests/sim/test_actor_failover.py has the other
placements, options and orders of events.
"""

import os
from typing import Any

import zray
from tests.multinode.objects import asked
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zray.remote(num_cpus=0)
class _Log:
    def __init__(self) -> None:
        self.rows: list[Any] = []

    def add(self, row: Any) -> int:
        self.rows.append(row)
        return len(self.rows) - 1

    def all(self) -> list[Any]:
        return self.rows

    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())

    def pid(self) -> int:
        return os.getpid()


Log: Any = _Log


@zray.remote(num_cpus=0)
def _make(options: dict[str, Any]) -> Any:
    log = Log.options(**options).remote()
    zray.get(log.add.remote("made"))
    return log


make: Any = _make


def near(node: TestNode) -> NodeAffinitySchedulingStrategy:
    return NodeAffinitySchedulingStrategy(node.node_id, soft=True)


def successor_of(cluster: Cluster, node: TestNode) -> TestNode:
    """Wait until a node has a successor, and return it."""

    def found() -> TestNode | None:
        successor = asked(node, "status")["cluster"]["successor"]
        return next((each for each in cluster.nodes if each.node_id == successor), None)

    return wait_until(found)


def test_an_actor_survives_its_owner_node(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    home, _other = (cluster.add_node(num_cpus=1) for _ in range(2))
    with zray.init(cluster.address):
        options = {"recovery": "replay", "survives": "node", "scheduling_strategy": near(home)}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.node.remote(), timeout=20) == home.node_id
        assert zray.get([log.add.remote(each) for each in range(300)], timeout=20)[-1] == 300
        pid = zray.get(log.pid.remote(), timeout=20)
        late = [log.add.remote(each) for each in range(300, 400)]
        cluster.kill_node(home)
        assert zray.get(late, timeout=30) == list(range(301, 401))
        assert zray.get(log.all.remote(), timeout=20) == ["made", *range(400)]
        assert zray.get(log.pid.remote(), timeout=20) != pid
