"""Tests objects on nodes that are killed or whose store is full."""

import socket

import numpy as np
import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.objects import MB, Keeper, Maker, asked, at, ones, total
from tests.waiting import wait_until
from zray import errors
from zray.testing import Cluster


def test_an_object_whose_only_copy_was_on_a_killed_node_is_lost(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    victim = cluster.add_node(num_cpus=1, resources={"second": 1})
    with zray.init(cluster.address):
        ref = at(ones, "second").options(max_retries=0).remote(10 * MB)
        assert zray.get(at(total, "second").remote(ref), timeout=20) == 10 * MB
        cluster.kill_node(victim)
        with pytest.raises(errors.ObjectLostError):
            zray.get(ref, timeout=20)


def test_a_copy_outlives_the_node_that_created_the_object(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    victim = cluster.add_node(num_cpus=1, resources={"second": 1})
    cluster.add_node(num_cpus=1, resources={"third": 1})
    with zray.init(cluster.address):
        ref = at(ones, "second").remote(10 * MB)
        keeper = at(Keeper, "third").remote()
        zray.get(keeper.keep.remote([ref]), timeout=20)
        assert zray.get(keeper.total.remote(), timeout=20) == 10 * MB
        cluster.kill_node(victim)
        assert zray.get(ref, timeout=20).nbytes == 10 * MB


def test_an_object_owned_by_a_process_on_a_dead_node_raises_owner_died(cluster: Cluster) -> None:
    """A worker on the victim puts an object, and the driver fetches only its reference."""
    cluster.add_node(num_cpus=1)
    victim = cluster.add_node(num_cpus=1, resources={"second": 1})
    with zray.init(cluster.address):
        maker = at(Maker, "second").remote()
        (ref,) = zray.get(maker.make.remote(10 * MB), timeout=20)
        cluster.kill_node(victim)
        with pytest.raises(errors.OwnerDiedError):
            zray.get(ref, timeout=20)


def test_copies_are_evicted_and_an_object_larger_than_the_store_goes_to_disk(
    cluster: Cluster,
) -> None:
    """The second node's store holds only two of the arrays."""
    cluster.add_node(num_cpus=1)
    small = cluster.add_node(num_cpus=1, resources={"second": 4}, object_store_memory=32 * MB)
    with zray.init(cluster.address):
        refs = [zray.put(np.full(10 * MB, number, dtype=np.uint8)) for number in range(6)]
        for number, ref in enumerate(refs):
            assert zray.get(at(total, "second").remote(ref), timeout=20) == number * 10 * MB
        assert asked(small, "status")["store"]["spill_bytes"] == 0, (
            "secondary copies need not be spilled"
        )
        whole = zray.put(np.ones(40 * MB, dtype=np.uint8))
        task = at(total, "second").options(max_retries=0).remote(whole)
        assert zray.get(task, timeout=20) == 40 * MB, "the object is larger than that store"


@pytest.mark.long
def test_spilled_results_are_restored_for_a_remote_reader(cluster: Cluster) -> None:
    """The results stay on the node that created them, and exceed its store."""
    cluster.add_node(num_cpus=1)
    small = cluster.add_node(num_cpus=1, resources={"second": 4}, object_store_memory=32 * MB)
    with zray.init(cluster.address):
        refs = [at(ones, "second").remote(10 * MB) for _ in range(6)]
        assert zray.get(at(total, "second").remote(refs[-1]), timeout=20) == 10 * MB
        wait_until(lambda: asked(small, "status")["store"]["spill_bytes"] > 0)
        while refs:
            assert int(zray.get(refs.pop(), timeout=20).sum()) == 10 * MB
        wait_until(lambda: asked(small, "status")["store"]["spill_bytes"] == 0)


def test_a_node_uses_the_configured_bulk_port(place: Place) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    place.start("--head", "--bulk-port", str(port), "--keys", "none")
    assert place.ask()["cluster"]["bulk_address"] == f"tcp://127.0.0.1:{port}"
