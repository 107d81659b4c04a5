"""Tests lineage reconstruction after the death of the node that had the only copies."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

import zray
from tests.multinode.objects import MB, asked
from tests.waiting import wait_until
from zray import errors
from zray.testing import Cluster, TestNode
from zray.util import state
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zray.remote(num_cpus=0.1)
def filled(value: int, count: int = MB) -> np.ndarray[Any, Any]:
    return np.full(count, value, dtype=np.uint8)


@zray.remote(num_cpus=0.1)
def added(array: np.ndarray[Any, Any], value: int) -> np.ndarray[Any, Any]:
    return array + np.uint8(value)


def on(thing: Any, node: TestNode) -> Any:
    """Return a task or actor class with soft affinity to a node."""
    strategy = NodeAffinitySchedulingStrategy(node.node_id, soft=True)
    return thing.options(scheduling_strategy=strategy)


@contextmanager
def full(node: TestNode) -> Generator[None]:
    """Occupy a node's only CPU, so that it cannot take tasks meant for a slower node."""
    there = NodeAffinitySchedulingStrategy(node.node_id, soft=False)
    keeper = Keeper.options(num_cpus=1, scheduling_strategy=there).remote()
    zray.get(keeper.__ray_ready__.remote(), timeout=20)
    yield
    # The driver can get a result before its node knows of it. The node would then retry the task
    # instead of counting a reconstruction.
    wait_until(lambda: not asked(node, "tasks"), what="the node to hear that all have ended")
    zray.kill(keeper)


def made_again(node: TestNode) -> int:
    """Return the number of tasks that a node has rerun for reconstruction."""
    return int(asked(node, "status")["object_counts"]["made_again"])


def large(node: TestNode) -> int:
    """Return the number of large objects in a node's directory."""
    return sum(row["bytes"] >= MB for row in asked(node, "objects"))


@pytest.mark.quick
def test_a_result_is_reconstructed_when_its_node_is_killed(cluster: Cluster) -> None:
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        with full(first):
            ref = on(filled, victim).remote(7)
            zray.wait([ref], timeout=20, fetch_local=False)
        cluster.kill_node(victim)
        value = zray.get(ref, timeout=20)
        assert value.nbytes == MB
        assert set(value.tolist()) == {7}
        names = [each["name"] for each in zray.timeline() if each["ph"] == "X"]
        assert [name for name in names if name.endswith("filled (made again)")], names
        wait_until(lambda: made_again(first) == 1)


def test_lost_inputs_are_reconstructed_first(cluster: Cluster) -> None:
    """The whole chain ran on the victim, and only its last result is still referenced."""
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        with full(first):
            ref = on(filled, victim).remote(1)
            for _ in range(5):
                ref = on(added, victim).remote(ref, 2)
            zray.wait([ref], timeout=20, fetch_local=False)
        cluster.kill_node(victim)
        assert set(zray.get(ref, timeout=20).tolist()) == {11}
        wait_until(lambda: made_again(first) == 6)


@zray.remote(num_cpus=0.1)
def summed(refs: list[Any]) -> np.ndarray[Any, Any]:
    return np.full(MB, sum(int(zray.get(ref)[0]) for ref in refs), dtype=np.uint8)


def test_dropped_inputs_are_available_for_reconstruction(cluster: Cluster) -> None:
    """The inputs are a put value, a leased worker's result, and references nested in a list."""
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        put = zray.put(np.full(MB, 1, dtype=np.uint8))
        leased = filled.remote(2)
        assert zray.get(leased, timeout=20)[0] == 2
        inner = [filled.remote(4), zray.put(np.full(3, 8, dtype=np.uint8))]
        zray.wait(inner, num_returns=2, timeout=20)
        with full(first):
            refs = [on(added, victim).remote(put, 10), on(added, victim).remote(leased, 20)]
            refs.append(on(summed, victim).remote(inner))
            zray.wait(refs, num_returns=3, timeout=20, fetch_local=False)
        del put, leased, inner
        cluster.kill_node(victim)
        # A dead node's references count a little longer. Then the put value and the three lost
        # objects remain.
        wait_until(lambda: large(first) == 4, what="the inputs that tasks had made to go")
        assert [int(zray.get(ref, timeout=20)[-1]) for ref in refs] == [11, 22, 12]
        wait_until(lambda: made_again(first) == 5, what="three, and two inputs, to be counted")


@zray.remote(num_cpus=0.1)
def spread_out(weights: Any, value: int) -> np.ndarray[Any, Any]:
    return np.full(100_000, weights[0] + value, dtype=np.uint8)


def test_named_tasks_are_reconstructed_from_an_inline_argument_that_was_dropped(
    cluster: Cluster,
) -> None:
    """The weights are too small for the store, and most tasks carry only their id."""
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        weights = zray.put(np.full(60_000, 100, dtype=np.uint8))
        assert zray.get(summed.remote([weights]), timeout=20)[0] == 100
        there = on(spread_out, victim)
        with full(first):
            refs = [there.options(name=f"task {i}").remote(weights, i) for i in range(40)]
            zray.wait(refs, num_returns=len(refs), timeout=20, fetch_local=False)
        del weights
        zray.get(filled.remote(0, 1), timeout=20)  # Flushes the release to the node.
        cluster.kill_node(victim)
        assert zray.get(refs[-1], timeout=20)[-1] == 139
        names = {each["name"] for each in zray.timeline() if each["ph"] == "X"}
        assert "task 39 (made again)" in names


@zray.remote(num_cpus=0.1, num_returns=2)
def pair(value: int) -> Any:
    return np.full(MB, value, dtype=np.uint8), np.full(MB, value + 1, dtype=np.uint8)


@zray.remote(num_cpus=0.1)
def several(count: int) -> Any:
    for number in range(count):
        yield np.full(MB, number, dtype=np.uint8)


def test_maps_generators_and_multiple_returns_are_reconstructed(cluster: Cluster) -> None:
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        with full(first):
            items = on(filled, victim).map(range(5))
            kept = [items[1], items[4]]
            one, other = on(pair, victim).remote(10)
            made = list(on(several, victim).remote(4))
            zray.wait([*kept, one, other], num_returns=4, timeout=20, fetch_local=False)
        del items, one
        cluster.kill_node(victim)
        assert [int(zray.get(ref, timeout=20)[-1]) for ref in kept] == [1, 4]
        assert int(zray.get(other, timeout=20)[-1]) == 11
        assert [int(zray.get(ref, timeout=20)[-1]) for ref in made] == [0, 1, 2, 3]
        # A result arrives before the node counts the run.
        wait_until(lambda: made_again(first) >= 1)
        assert made_again(first) <= 4, "unreferenced objects are not reconstructed"


def test_the_error_for_an_unreconstructable_object_gives_the_reason(cluster: Cluster) -> None:
    first, victim = (
        cluster.add_node(num_cpus=1),
        cluster.add_node(num_cpus=1, resources={"far": 1}),
    )
    with zray.init(cluster.address):
        with full(first):
            once = on(filled, victim).options(max_retries=0).remote(1)
            pinned = NodeAffinitySchedulingStrategy(victim.node_id, soft=False)
            bound = filled.options(scheduling_strategy=pinned).remote(1)
            keeper = on(Keeper, victim).remote()
            called = keeper.make.remote()
            zray.wait([once, bound, called], num_returns=3, timeout=20, fetch_local=False)
        cluster.kill_node(victim)
        for ref, reason in ((once, "max_retries"), (bound, "not alive"), (called, "actor")):
            with pytest.raises(errors.ObjectLostError, match=reason):
                zray.get(ref, timeout=20)


@zray.remote(num_cpus=0.1)
class Keeper:
    def make(self) -> np.ndarray[Any, Any]:
        return np.ones(MB, dtype=np.uint8)


@zray.remote(num_cpus=0.1)
class Submitter:
    def submit(self, node_id: str) -> list[Any]:
        strategy = NodeAffinitySchedulingStrategy(node_id, soft=True)
        ref = filled.options(scheduling_strategy=strategy).remote(5)
        zray.wait([ref], timeout=20, fetch_local=False)
        return [ref]


def test_an_object_is_reconstructed_after_its_owner_has_exited(cluster: Cluster) -> None:
    first, victim = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        submitter = on(Submitter, first).remote()
        (ref,) = zray.get(submitter.submit.remote(victim.node_id), timeout=20)
        zray.kill(submitter)
        cluster.kill_node(victim)
        assert int(zray.get(ref, timeout=20)[-1]) == 5


def test_reconstruction_waits_for_a_node_that_can_run_it(cluster):
    first, victim = cluster.add_node(), cluster.add_node(resources={"spot": 1})
    with zray.init(cluster.address):
        spot = {"resources": {"spot": 1}}
        ref = added.options(**spot).remote(filled.options(**spot).remote(1), 2)
        zray.wait([ref], timeout=20, fetch_local=False)
        wait_until(lambda: not asked(first, "tasks"))
        cluster.kill_node(victim)
        future = ref.future()
        wait_until(lambda: "spot 1 of 0" in str(state.why(ref)), 20)
        assert "its reconstruction waits for 1 argument" in str(state.why(ref))
        cluster.add_node(**spot)
        assert set(future.result(20).tolist()) == {3}


def test_a_successor_stores_the_eager_results_that_a_dead_owner_had_shared(
    cluster: Cluster,
) -> None:
    @zray.remote(num_cpus=0)
    class Collector:
        def make(self, value):
            return np.full(MB, value, np.uint8)

        def collect(self, source):
            zray.get(source.make.remote(0))
            refs = [source.make.remote(value) for value in (1, 2)]
            zray.get(refs)
            return refs

    head, other = cluster.add_node(), cluster.add_node()
    with zray.init(cluster.address):
        source, owner = on(Collector, head).remote(), on(Collector, other).remote()
        refs = zray.get(owner.collect.remote(source))
        wait_until(lambda: not large(head), what="the release of the first result")
        cluster.kill_node(other)
        assert [array[0] for array in zray.get(refs, timeout=30)] == [1, 2]
        assert large(head) == 2
