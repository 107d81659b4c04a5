"""A detached actor owns what it creates and its constructor's arguments; its driver does not."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray import errors
from zray.testing import Cluster
from zray.util import state
from zray.util.placement_group import placement_group, placement_group_table

FAR = {"far": 0.01}
LARGE = 1 << 20


@pytest.fixture(scope="module")
def nodes(own_nodes: None) -> Iterator[Cluster]:
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=2, resources={"near": 1})
        made.add_node(num_cpus=1, resources={"far": 1})
        made.add_node(num_cpus=1, resources={"unused": 1})
        yield made


@pytest.fixture(params=["on a node", "zray://"])
def deployer(request: pytest.FixtureRequest, nodes: Cluster) -> Iterator[None]:
    if request.param == "on a node":
        zray.init(nodes.address, namespace="shop")
    else:
        zray.init(f"zray://{nodes.nodes[0].address}", keys=nodes.keys, namespace="shop")
    yield
    zray.shutdown()


def replace_the_driver(nodes: Cluster) -> None:
    """End this driver, connect another one, and wait until the cluster has cleaned up."""
    marker = placement_group([{"near": 0.01}])
    zray.shutdown()
    zray.init(nodes.address, namespace="shop")
    wait_until(lambda: is_removed(marker), 30)


def is_removed(group: Any) -> bool:
    return bool(placement_group_table(group)["state"] == "REMOVED")


def is_dead(actor: Any) -> bool:
    try:
        zray.get(actor.pid.remote(), timeout=30)
    except errors.ActorDiedError:
        return True
    return False


@zray.remote(num_cpus=0)
class Child:
    def pid(self) -> int:
        return os.getpid()

    def child(self) -> Any:
        return Child.options(isolation="shared").remote()


@zray.remote(num_cpus=0, resources=FAR)
def make_child() -> Any:
    return Child.remote()


@zray.remote(num_cpus=0, max_retries=0)
def wait_for(path: Path) -> str:
    wait_until(path.exists, 60)
    return "done"


@zray.remote(num_cpus=0, resources={"unused": 0.01})
def on_a_new_node() -> str:
    return "ran"


@zray.remote(num_cpus=0)
class Service:
    def __init__(self, may_end: Path) -> None:
        child = Child.options(resources=FAR).remote()
        self.actors = [child, *zray.get([child.child.remote(), make_child.remote()])]
        self.group = placement_group([FAR])
        self.refs = [wait_for.remote(may_end), zray.put("put")]

    def things(self) -> tuple[Any, ...]:
        return self.actors, self.group, self.refs

    def submit(self) -> str:
        return str(zray.get(on_a_new_node.remote()))


@pytest.mark.parametrize("isolation", ["process", "shared"])
@pytest.mark.usefixtures("deployer")
def test_children_of_a_detached_actor_outlive_the_driver_and_end_with_the_actor(
    nodes: Cluster, tmp_path: Path, isolation: str
) -> None:
    options = {"name": "service", "lifetime": "detached", "isolation": isolation}
    service = Service.options(**options).remote(tmp_path / "may_end")
    pids = zray.get([each.pid.remote() for each in zray.get(service.things.remote())[0]])
    replace_the_driver(nodes)

    service = zray.get_actor("service")
    actors, group, refs = zray.get(service.things.remote(), timeout=30)
    assert zray.get([each.pid.remote() for each in actors], timeout=30) == pids
    assert group.wait(30)
    (tmp_path / "may_end").touch()
    assert zray.get(refs, timeout=30) == ["done", "put"]
    assert zray.get(service.submit.remote(), timeout=30) == "ran"

    zray.kill(service)
    # A shared worker owns what the tasks of its actors create, and may be in use for longer.
    owned = actors if isolation == "process" else actors[:2]
    wait_until(lambda: all(map(is_dead, owned)) and is_removed(group), 30)


@zray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Model:
    def __init__(self, data: bytes, array: Any, put: Any, result: Any, nested: list[Any]) -> None:
        (inner,) = zray.get(nested[0])
        values = (data, array, put, result, zray.get(inner), zray.get(nested[1]))
        self.sizes = [len(value) for value in values]

    def report(self) -> tuple[int, list[int]]:
        return os.getpid(), self.sizes


@zray.remote(num_cpus=0)
def make_bytes() -> bytes:
    return bytes(LARGE)


def large_objects() -> list[Any]:
    return [row for row in state.largest_objects() if row["size_bytes"] >= LARGE]


@pytest.mark.usefixtures("deployer")
def test_a_detached_actor_restarts_with_its_arguments_after_its_driver_has_ended(
    nodes: Cluster,
) -> None:
    nested = [zray.put([zray.put(bytes(LARGE))]), zray.put("small")]
    model = Model.options(name="model", lifetime="detached", resources=FAR).remote(
        bytes(LARGE), np.ones(LARGE), zray.put(np.ones(LARGE)), make_bytes.remote(), nested=nested
    )
    pid, sizes = zray.get(model.report.remote(), timeout=30)
    assert sizes == [LARGE] * 5 + [5]
    replace_the_driver(nodes)

    os.kill(pid, signal.SIGKILL)
    model = zray.get_actor("model")
    new_pid, new_sizes = zray.get(model.report.remote(), timeout=30)
    assert new_pid != pid
    assert new_sizes == sizes
    assert large_objects()
    zray.kill(model)
    wait_until(lambda: not large_objects(), 30)


@zray.remote(num_cpus=0, resources=FAR)
def deploy() -> None:
    nested = [zray.put([zray.put(bytes(LARGE))]), zray.put("small")]
    options = {"name": "model", "lifetime": "detached"}
    model = Model.options(**options).remote(*[bytes(LARGE)] * 4, nested)
    zray.get(model.report.remote())


def test_the_arguments_of_a_detached_actor_outlive_the_node_that_created_it(
    cluster: Cluster,
) -> None:
    cluster.add_node(num_cpus=1)
    far = cluster.add_node(num_cpus=1, resources={"far": 1})
    with zray.init(cluster.address):
        zray.get(deploy.remote(), timeout=30)
        # A replica has a row while it is still on its way.
        arrived = (zray.get_runtime_context().get_node_id(), "IN_MEMORY")
        wait_until(
            lambda: [(row["node_id"], row["state"]) for row in large_objects()].count(arrived) == 2,
            30,
        )
        model = zray.get_actor("model")
        cluster.kill_node(far)
        assert zray.get(model.report.remote(), timeout=40)[1] == [LARGE] * 5 + [5]


def test_a_subprocess_of_a_detached_actor_can_be_a_driver(cluster: Cluster) -> None:
    @zray.remote(lifetime="detached")
    class Starter:
        def run(self, address: str) -> int:
            return subprocess.call([sys.executable, "-c", f"import zray; zray.init({address!r})"])

    cluster.add_node()
    with zray.init(cluster.address):
        assert zray.get(Starter.remote().run.remote(cluster.address), timeout=30) == 0
