"""Tests that the objects of an actor with survives="node" outlive the actor's node.

The objects are large, and no task can reconstruct them. The killed node is neither the head nor the
driver's node.
"""

import gc
from threading import Event
from typing import Any

import numpy as np
import pytest

import zray
from tests.multinode.objects import MB, await_nothing_left
from tests.multinode.test_actor_failover import near, successor_of
from tests.multinode.test_recovery import THERE, host_of
from tests.waiting import wait_until
from zray.errors import ActorDiedError
from zray.testing import Cluster


@zray.remote(num_cpus=0, recovery="replay", survives="node")
class _Store:
    def __init__(self) -> None:
        self.refs: list[Any] = []
        self.sum = 0

    def put(self, value: int) -> Any:
        return [zray.put(np.full(MB, value, dtype=np.uint8))]

    def keep(self, value: int) -> int:
        self.refs.append(zray.put(np.full(MB, value, dtype=np.uint8)))
        return len(self.refs)

    def pass_on(self, keeper: Any, value: int) -> None:
        """Pass new objects to another actor, and never return."""
        array = np.full(MB, value, dtype=np.uint8)
        keeper.keep.remote([zray.put(array)], zray.put(array))
        Event().wait()

    def take(self, refs: list[Any]) -> int:
        self.refs += refs
        return len(self.refs)

    def made(self, value: int) -> np.ndarray[Any, Any]:
        return np.full(MB, value, dtype=np.uint8)

    def add(self, array: np.ndarray[Any, Any]) -> int:
        self.sum += int(array[-1])
        return self.sum

    def all(self) -> tuple[int, list[int]]:
        return self.sum, [int(zray.get(ref)[-1]) for ref in self.refs]


Store: Any = _Store


@zray.remote(num_cpus=0)
class _Keeper:
    def keep(self, refs: list[Any], array: np.ndarray[Any, Any]) -> int:
        self.refs = refs
        return int(array[0])

    def has_some(self) -> bool:
        return hasattr(self, "refs")

    def all(self) -> list[int]:
        return [int(zray.get(ref)[-1]) for ref in self.refs]


Keeper: Any = _Keeper


@zray.remote(num_cpus=0)
def _made(options: dict[str, Any]) -> Any:
    store = Store.options(**options).remote()
    zray.get(store.keep.remote(1))
    return store


made: Any = _made


@pytest.fixture
def hosts(cluster: Cluster) -> Cluster:
    """Return a cluster with the driver's node and two nodes for actors."""
    cluster.add_node(num_cpus=1)
    for _ in range(2):
        successor_of(cluster, cluster.add_node(num_cpus=1, resources={"there": 1}))
    return cluster


def test_objects_that_an_actor_has_put_outlive_its_node(hosts: Cluster) -> None:
    with zray.init(hosts.address):
        store = Store.options(**THERE).remote()
        assert zray.get([store.keep.remote(each) for each in (3, 4)], timeout=20) == [1, 2]
        (ref,) = zray.get(store.put.remote(5), timeout=20)
        hosts.kill_node(host_of(hosts, store))
        assert int(zray.get(ref, timeout=20)[-1]) == 5
        assert zray.get(store.all.remote(), timeout=30) == (0, [3, 4])


@pytest.mark.long
def test_objects_that_an_actor_passes_to_another_outlive_its_node(hosts: Cluster) -> None:
    """The call is still running when the node dies, so no reply triggers the replication."""
    with zray.init(hosts.address):
        keeper = Keeper.remote()
        store = Store.options(**THERE).remote()
        assert zray.get(store.all.remote(), timeout=20) == (0, [])
        host = host_of(hosts, store)
        call = store.pass_on.remote(keeper, 5)
        wait_until(lambda: zray.get(keeper.has_some.remote(), timeout=20))
        hosts.kill_node(host)
        assert zray.get(keeper.all.remote(), timeout=20) == [5]
        zray.kill(store)
        with pytest.raises(ActorDiedError):
            zray.get(call, timeout=20)


def test_a_large_result_of_an_actor_outlives_its_node(hosts: Cluster) -> None:
    with zray.init(hosts.address):
        store = Store.options(**THERE).remote()
        ref = store.made.remote(6)
        zray.wait([ref], timeout=20, fetch_local=False)
        hosts.kill_node(host_of(hosts, store))
        assert int(zray.get(ref, timeout=20)[-1]) == 6
        del ref, store
        gc.collect()
        await_nothing_left(hosts)


def test_an_actors_arguments_are_available_after_its_restart(hosts: Cluster) -> None:
    """Only the actor references them when its node dies."""
    with zray.init(hosts.address):
        store = Store.options(**THERE).remote()
        kept = [zray.put(np.full(MB, each, dtype=np.uint8)) for each in (7, 8)]
        assert zray.get(store.take.remote(kept), timeout=20) == 2
        assert zray.get(store.add.remote(kept[0]), timeout=20) == 7
        assert zray.get(store.add.remote(np.full(MB, 9, dtype=np.uint8)), timeout=20) == 16
        del kept
        gc.collect()
        hosts.kill_node(host_of(hosts, store))
        assert zray.get(store.all.remote(), timeout=30) == (16, [7, 8])


@pytest.mark.long
def test_objects_that_an_actor_references_outlive_its_owner_node(hosts: Cluster) -> None:
    """The actor runs on its owner node, which also stores the objects."""
    home = hosts.nodes[1]
    with zray.init(hosts.address):
        options = {"scheduling_strategy": near(home)}
        store = zray.get(made.options(scheduling_strategy=near(home)).remote(options), timeout=20)
        (ref,) = zray.get(store.put.remote(5), timeout=20)
        assert host_of(hosts, store) is home
        hosts.kill_node(home)
        assert zray.get(store.all.remote(), timeout=30) == (0, [1])
        assert int(zray.get(ref, timeout=20)[-1]) == 5
