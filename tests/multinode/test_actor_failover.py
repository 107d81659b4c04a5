"""Tests that actors fail over to the successor when their owner node dies.

Tasks on the victim node create the actors, which run there or on another node. The victim is
neither the head nor the driver's node.
"""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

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


@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("at_home", [True, False])
def test_an_actor_survives_its_owner_node(cluster: Cluster, recovery: str, at_home: bool) -> None:
    cluster.add_node(num_cpus=1)
    home, other = (cluster.add_node(num_cpus=1) for _ in range(2))
    with zray.init(cluster.address):
        options = {
            "recovery": recovery,
            "survives": "node",
            "scheduling_strategy": near(home if at_home else other),
        }
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.node.remote(), timeout=20) == (home if at_home else other).node_id
        assert zray.get([log.add.remote(each) for each in range(300)], timeout=20)[-1] == 300
        pid = zray.get(log.pid.remote(), timeout=20)
        late = [log.add.remote(each) for each in range(300, 400)]
        cluster.kill_node(home)
        assert zray.get(late, timeout=30) == list(range(301, 401))
        assert zray.get(log.all.remote(), timeout=20) == ["made", *range(400)]
        assert (zray.get(log.pid.remote(), timeout=20) == pid) == (not at_home), (
            "the actor survives"
        )


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_actors_that_share_a_worker_survive_their_owner_node(
    cluster: Cluster, recovery: str
) -> None:
    cluster.add_node(num_cpus=1)
    home, _other = (cluster.add_node(num_cpus=1) for _ in range(2))
    with zray.init(cluster.address):
        options = {"recovery": recovery, "survives": "node", "isolation": "shared"}
        making = make.options(scheduling_strategy=near(home))
        logs = zray.get([making.remote(options) for _ in range(5)], timeout=20)
        assert {zray.get(log.node.remote(), timeout=20) for log in logs} == {home.node_id}
        calls = [log.add.remote(each) for each in range(100) for log in logs]
        assert zray.get(calls, timeout=20)[-1] == 100
        late = [log.add.remote(100) for log in logs]
        cluster.kill_node(home)
        assert zray.get(late, timeout=30) == [101] * 5
        rows = zray.get([log.all.remote() for log in logs], timeout=20)
        assert rows == [["made", *range(101)]] * 5


@pytest.mark.parametrize("at_home", [True, False])
def test_a_detached_actor_outlives_its_owner_node_and_keeps_its_name(
    cluster: Cluster, at_home: bool
) -> None:
    cluster.add_node(num_cpus=1)
    home, other = (cluster.add_node(num_cpus=1) for _ in range(2))
    place = near(home if at_home else other)
    with zray.init(cluster.address):
        options = {"name": "lasts", "lifetime": "detached", "max_restarts": 1}
        # A call sent before the death is detected may have started, so it needs retries.
        options |= {"max_task_retries": -1, "scheduling_strategy": place}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.add.remote(1), timeout=20) == 1
        cluster.kill_node(home)
        cluster.wait_for_nodes(2)
        rows = 0 if at_home else 2
        assert zray.get(log.add.remote(2), timeout=30) == rows, (
            "the actor has restarted or survived"
        )
        again: Any = zray.get_actor("lasts")
        assert zray.get(again.add.remote(3), timeout=20) == rows + 1
        zray.kill(again)
        with pytest.raises(ValueError, match="lasts"):
            zray.get_actor("lasts")
        assert zray.get(Log.options(name="lasts").remote().add.remote(1), timeout=20) == 0


@pytest.mark.quick
def test_an_actor_is_found_by_name_during_the_failover_of_its_owner_node(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    home = cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        options = {"name": "kept", "recovery": "replay", "survives": "node"}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.add.remote(1), timeout=20) == 1
        cluster.kill_node(home)
        assert zray.get(zray.get_actor("kept").add.remote(2), timeout=30) == 2


@pytest.mark.parametrize("operation", ["get_actor", "create", "kill", "restart"])
def test_a_request_is_in_flight_when_the_owner_node_is_lost(cluster: Cluster, operation) -> None:
    cluster.add_node(num_cpus=1)
    home = cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        options = {"name": "kept", "recovery": "replay", "survives": "node"}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.add.remote(1), timeout=20) == 1
        os.kill(home.pid, signal.SIGSTOP)  # Its link accepts requests until its lease expires.
        try:
            if operation == "get_actor":
                log = zray.get_actor("kept")
            elif operation == "create":
                with pytest.raises(ValueError, match="kept"):
                    Log.options(name="kept").remote()
            elif operation == "kill":
                zray.kill(log)
                log = Log.options(name="kept").remote()
            else:  # A repeated request could restart the actor twice.
                with pytest.raises(zray.errors.ActorUnavailableError, match="can't be reached"):
                    zray.kill(log, no_restart=False)
        finally:
            cluster.kill_node(home)
        assert zray.get(log.all.remote(), timeout=30) == (
            [] if operation == "kill" else ["made", 1]
        )


def test_an_actor_survives_its_owner_node_and_then_the_successor(cluster: Cluster) -> None:
    """Neither victim may be the driver's node, so nodes are added until such a pair exists."""
    first = cluster.add_node(num_cpus=1)
    others = [cluster.add_node(num_cpus=1) for _ in range(3)]
    with zray.init(cluster.address):
        while all(successor_of(cluster, each) is first for each in others):
            others.append(cluster.add_node(num_cpus=1))
        home = next(each for each in others if successor_of(cluster, each) is not first)
        heir = successor_of(cluster, home)
        options = {"recovery": "replay", "survives": "node", "scheduling_strategy": near(home)}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get([log.add.remote(each) for each in range(50)], timeout=20)[-1] == 50
        cluster.kill_node(home)
        assert zray.get(log.add.remote(50), timeout=30) == 51
        cluster.kill_node(heir)
        assert zray.get(log.add.remote(51), timeout=30) == 52
        assert zray.get(log.all.remote(), timeout=20) == ["made", *range(52)]


@pytest.mark.parametrize("survives", [True, False])
def test_a_drained_node_hands_over_the_actors_that_it_owns(
    cluster: Cluster, survives: bool
) -> None:
    cluster.add_node(num_cpus=1)
    home = cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        lasting = {"recovery": "replay", "survives": "node"} if survives else {"max_restarts": -1}
        options = {"name": "moves", "lifetime": "detached", **lasting}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        assert zray.get(log.add.remote(1), timeout=20) == 1
        cluster.add_node(num_cpus=1)  # survives="node" needs a second node.
        cluster.remove_node(home)
        cluster.wait_for_nodes(2)
        again: Any = zray.get_actor("moves")
        assert zray.get(again.add.remote(2), timeout=30) == (2 if survives else 0)


def test_the_head_takes_over_from_a_node_that_is_declared_dead_while_linked(cluster):
    head, home = (cluster.add_node(num_cpus=1) for _ in range(2))
    with zray.init(cluster.address):
        assert successor_of(cluster, home) is head
        options = {"lifetime": "detached", "max_restarts": 1, "scheduling_strategy": near(head)}
        log = zray.get(make.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        pid = zray.get(log.pid.remote(), timeout=20)
        os.kill(home.pid, signal.SIGSTOP)
        try:
            wait_until(lambda: sum(each["Alive"] for each in zray.nodes()) == 1, 30)
        finally:
            cluster.kill_node(home)
        assert zray.get([log.pid.remote(), log.all.remote()], timeout=30) == [pid, ["made"]]
