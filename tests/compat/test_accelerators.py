"""Tests accelerators other than GPUs: named resources that are assigned by device id."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

import zray as ray
from tests.leases import DEFAULT_LEASE_S
from zray.testing import Cluster
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.slow

KINDS = {
    "TPU": "TPU_VISIBLE_CHIPS",
    "HPU": "HABANA_VISIBLE_MODULES",
    "NPU": "ASCEND_RT_VISIBLE_DEVICES",
    "RBLN": "RBLN_DEVICES",
    "neuron_cores": "NEURON_RT_VISIBLE_CORES",
}


@pytest.fixture(scope="module", params=["one node", "two nodes"], autouse=True)
def nodes(request: Any) -> Iterator[None]:
    """Connect to a node with two devices of each kind, or to a peer of that node."""
    has: Any = {"num_cpus": 4, "resources": dict.fromkeys(KINDS, 2)}
    if request.param == "one node":
        with ray.init(address="local", **has):
            yield
        return
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=0)
        made.add_node(**has)
        with ray.init(made.address):
            yield


@pytest.mark.parametrize("kind", KINDS)
def test_a_task_or_actor_sees_the_ids_of_its_devices(kind):
    def held():
        ids = ray.get_runtime_context().get_accelerator_ids()
        return ids[kind], os.environ.get(KINDS[kind]), ids["GPU"]

    @ray.remote(resources={kind: 1})
    class Holds:
        def held(self):
            return held()

    actor = Holds.remote()
    ids, shown, gpus = ray.get(actor.held.remote(), timeout=20)
    assert (len(ids), shown, gpus) == (1, ids[0], [])
    task = ray.remote(resources={kind: 1})(held)
    other, shown, _gpus = ray.get(task.remote(), timeout=20)
    assert (sorted([*ids, *other]), shown) == (["0", "1"], other[0])
    assert ray.get(ray.remote(held).remote(), timeout=20) == ([], None, [])


def test_an_actor_without_a_device_avoids_the_bundle_that_has_one():
    @ray.remote(num_cpus=1)
    class Worker:
        def ready(self):
            return True

    @ray.remote(num_cpus=1, resources={"TPU": 1})
    def trained():
        return True

    group = ray.util.placement_group([{"CPU": 1, "TPU": 1}, {"CPU": 1}], strategy="PACK")
    strategy = PlacementGroupSchedulingStrategy(group)
    worker = Worker.options(scheduling_strategy=strategy).remote()
    assert ray.get(worker.ready.remote(), timeout=20)
    assert ray.get(trained.options(scheduling_strategy=strategy).remote(), timeout=20)
    ray.util.remove_placement_group(group)
