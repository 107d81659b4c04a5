"""Tests spillback, scheduling strategies, and the behavior of tasks and actors on remote nodes."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator

import pytest

import zray
from tests.waiting import wait_until
from zray.errors import (
    ActorDiedError,
    ActorUnschedulableError,
    OptionError,
    TaskCancelledError,
    TaskUnschedulableError,
)
from zray.testing import Cluster
from zray.util.scheduling_strategies import (
    In,
    NodeAffinitySchedulingStrategy,
    NodeLabelSchedulingStrategy,
)

FAR = {"far": 1}
NOBODY = "0123456700000000"


@zray.remote
def here() -> str:
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
def here_after(seconds: float) -> str:
    time.sleep(seconds)
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
class Resident:
    def __init__(self) -> None:
        self.calls = 0

    def node(self) -> str:
        self.calls += 1
        return str(zray.get_runtime_context().get_node_id())

    async def node_soon(self) -> str:
        await asyncio.sleep(0)
        return str(zray.get_runtime_context().get_node_id())

    def die(self) -> None:
        import os

        os._exit(1)


@zray.remote
class Plain:
    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


# -- spreading -------------------------------------------------------------------------------------


def test_queued_tasks_spill_to_a_node_with_free_cpus(two_nodes: Cluster) -> None:
    where = Counter(zray.get([here_after.remote(0.1) for _ in range(30)], timeout=30))
    assert set(where) == {node.node_id for node in two_nodes.nodes}


def test_tasks_pipelined_to_a_local_worker_are_stolen_for_another_node(
    two_nodes: Cluster,
) -> None:
    # With so few tasks, all reach the local worker before their duration is known.
    where = set(zray.get([here_after.remote(1.0) for _ in range(3)], timeout=30))
    assert len(where) == 2


def test_remote_workers_are_returned_when_the_queue_is_empty(two_nodes: Cluster) -> None:
    zray.get([here_after.remote(0.05) for _ in range(12)], timeout=30)
    wait_until(lambda: zray.available_resources() == zray.cluster_resources())


# -- scheduling strategies -----------------------------------------------------------------------


def test_tasks_and_actors_follow_node_affinity(two_nodes: Cluster) -> None:
    for node in two_nodes.nodes:
        strategy = NodeAffinitySchedulingStrategy(node.node_id, soft=False)
        refs = [here.options(scheduling_strategy=strategy).remote() for _ in range(8)]
        assert set(zray.get(refs, timeout=20)) == {node.node_id}
        actor = Plain.options(scheduling_strategy=strategy).remote()  # type: ignore[attr-defined]
        assert zray.get(actor.node.remote(), timeout=20) == node.node_id
        zray.kill(actor)


def test_tasks_and_actors_follow_a_label_selector(two_nodes: Cluster) -> None:
    second = two_nodes.nodes[1].node_id
    labels = NodeLabelSchedulingStrategy({"zone": In("a", "b")})
    refs = [
        here.options(label_selector={"zone": "b"}).remote(),
        here.options(scheduling_strategy=labels).remote(),
    ]
    assert zray.get(refs, timeout=20) == [second, second]
    first = here.options(label_selector={"zone": "!b"}).remote()
    assert zray.get(first, timeout=20) == two_nodes.nodes[0].node_id
    actor = Plain.options(label_selector={"zone": "b"}).remote()  # type: ignore[attr-defined]
    assert zray.get(actor.node.remote(), timeout=20) == second
    zray.kill(actor)


def test_a_soft_label_condition_is_met_if_possible(two_nodes: Cluster) -> None:
    second = two_nodes.nodes[1].node_id
    wish = NodeLabelSchedulingStrategy({}, soft={"zone": In("b")})
    assert zray.get(here.options(scheduling_strategy=wish).remote(), timeout=20) == second
    vain = NodeLabelSchedulingStrategy({}, soft={"zone": In("nowhere")})
    found = zray.get(here.options(scheduling_strategy=vain).remote(), timeout=20)
    assert found in {node.node_id for node in two_nodes.nodes}


@zray.remote(resources=FAR)
def makes_bytes(count: int) -> bytes:
    return bytes(count)


@zray.remote
def here_with(_value: bytes) -> str:
    return str(zray.get_runtime_context().get_node_id())


def test_a_task_runs_on_the_node_that_has_its_large_argument(two_nodes: Cluster) -> None:
    first, second = (node.node_id for node in two_nodes.nodes)
    large, small = makes_bytes.remote(16 << 20), makes_bytes.remote(150 << 10)
    zray.wait([large, small], num_returns=2, timeout=30, fetch_local=False)
    assert zray.get(here_with.remote(large), timeout=20) == second
    assert zray.get(here_with.remote(small), timeout=20) == first
    zray.get(large, timeout=20)
    assert zray.get(here_with.remote(large), timeout=20) == first, (
        "the object now has a local copy too"
    )


def test_hard_affinity_to_an_unknown_node_fails(two_nodes: Cluster) -> None:
    hard = NodeAffinitySchedulingStrategy(NOBODY, soft=False)
    with pytest.raises(TaskUnschedulableError, match="not alive"):
        zray.get(here.options(scheduling_strategy=hard).remote(), timeout=20)
    actor = Plain.options(scheduling_strategy=hard).remote()  # type: ignore[attr-defined]
    with pytest.raises((ActorUnschedulableError, ActorDiedError), match="not alive"):
        zray.get(actor.node.remote(), timeout=20)


def test_soft_affinity_to_an_unknown_node_runs_anywhere(two_nodes: Cluster) -> None:
    soft = NodeAffinitySchedulingStrategy(NOBODY, soft=True)
    found = zray.get(here.options(scheduling_strategy=soft).remote(), timeout=20)
    assert found in {node.node_id for node in two_nodes.nodes}


def test_spread_distributes_tasks_and_actors_evenly(two_nodes: Cluster) -> None:
    spread = here.options(scheduling_strategy="SPREAD")
    refs = [spread.remote() for _ in range(40)]
    where = Counter(zray.get(refs, timeout=20))
    assert set(where.values()) == {20}
    light = Plain.options(scheduling_strategy="SPREAD", num_cpus=0)  # type: ignore[attr-defined]
    actors = [light.remote() for _ in range(4)]
    found = Counter(zray.get([actor.node.remote() for actor in actors], timeout=20))
    assert set(found.values()) == {2}
    for actor in actors:
        zray.kill(actor)


def test_an_unknown_strategy_is_rejected() -> None:
    with pytest.raises(OptionError, match="scheduling_strategy"):
        here.options(scheduling_strategy="PACK")  # type: ignore[call-overload]


# -- remote tasks --------------------------------------------------------------------------------


@zray.remote(resources=FAR, num_cpus=1)
def many(count: int) -> list[str]:
    found: list[str] = zray.get([here.remote() for _ in range(count)], timeout=20)
    return found


def test_a_remote_task_submits_tasks_and_waits_for_them(two_nodes: Cluster) -> None:
    # The two parents hold both remote CPUs, which they must release while blocked.
    found = zray.get([many.remote(6) for _ in range(2)], timeout=30)
    assert [len(each) for each in found] == [6, 6]


@zray.remote(label_selector={"zone": "b"})
def deep(levels: int) -> int:
    return 1 + zray.get(near.remote(levels - 1), timeout=30) if levels else 0


@zray.remote(label_selector={"zone": "!b"})
def near(levels: int) -> int:
    return 1 + zray.get(deep.remote(levels - 1), timeout=30) if levels else 0


def test_a_chain_of_blocked_tasks_alternates_between_nodes(two_nodes: Cluster) -> None:
    assert zray.get(deep.remote(8), timeout=40) == 8


def test_a_function_defined_by_a_remote_task_runs_on_another_node(two_nodes: Cluster) -> None:
    @zray.remote(resources=FAR)
    def defines() -> list[int]:
        @zray.remote(label_selector={"zone": "!b"})
        def inner(number: int) -> int:
            return number * 2

        found: list[int] = zray.get([inner.remote(number) for number in range(3)], timeout=20)
        return found

    assert zray.get(defines.remote(), timeout=30) == [0, 2, 4]


@zray.remote(resources=FAR, num_returns="streaming", _generator_backpressure_num_objects=2)
def counts(count: int) -> Iterator[int]:
    yield from range(count)


def test_a_remote_generator_yields_with_backpressure(two_nodes: Cluster) -> None:
    assert [zray.get(ref, timeout=20) for ref in counts.remote(30)] == list(range(30))


@zray.remote(resources=FAR, max_retries=0)
def sleeps(seconds: float = 60.0) -> None:
    time.sleep(seconds)


@pytest.mark.parametrize("force", [False, True])
def test_a_remote_task_can_be_cancelled(two_nodes: Cluster, force: bool) -> None:
    ref = sleeps.remote()
    wait_until(lambda: zray.available_resources().get("far", 0) == 1)
    zray.cancel(ref, force=force)
    with pytest.raises(TaskCancelledError):
        zray.get(ref, timeout=10)
    wait_until(lambda: zray.available_resources() == zray.cluster_resources())


def test_cancelling_a_remote_task_cancels_its_children(two_nodes: Cluster) -> None:
    @zray.remote(resources=FAR)
    def parent() -> None:
        zray.get(sleeps.remote())

    ref = parent.remote()
    wait_until(lambda: "far" not in zray.available_resources())
    zray.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zray.get(ref, timeout=10)
    wait_until(lambda: zray.available_resources() == zray.cluster_resources())


def test_a_task_that_is_queued_for_another_node_can_be_cancelled(two_nodes: Cluster) -> None:
    running = [sleeps.remote() for _ in range(2)]
    wait_until(lambda: "far" not in zray.available_resources())
    queued = sleeps.remote()
    zray.cancel(queued)
    with pytest.raises(TaskCancelledError):
        zray.get(queued, timeout=10)
    for ref in running:
        zray.cancel(ref, force=True)


@zray.remote(resources=FAR, max_calls=2)
def pid() -> int:
    import os

    return os.getpid()


def test_max_calls_applies_to_remote_workers(two_nodes: Cluster) -> None:
    found = Counter(zray.get([pid.remote() for _ in range(8)], timeout=30))
    assert max(found.values()) <= 2


# -- actors ----------------------------------------------------------------------------------------


def test_an_async_actor_runs_on_a_remote_node(two_nodes: Cluster) -> None:
    actor = Resident.options(resources=FAR).remote()  # type: ignore[attr-defined]
    refs = [actor.node_soon.remote() for _ in range(20)]
    assert set(zray.get(refs, timeout=20)) == {two_nodes.nodes[1].node_id}
    zray.kill(actor)


def test_a_shared_actor_runs_on_the_node_that_has_its_resources(two_nodes: Cluster) -> None:
    actor = Plain.options(isolation="shared", resources=FAR).remote()  # type: ignore[attr-defined]
    assert zray.get(actor.node.remote(), timeout=20) == two_nodes.nodes[1].node_id
    zray.kill(actor)
    wait_until(lambda: zray.available_resources() == zray.cluster_resources())


def test_a_remote_actor_restarts_when_its_process_dies(two_nodes: Cluster) -> None:
    actor = Resident.options(  # type: ignore[attr-defined]
        resources=FAR, max_restarts=1, max_task_retries=2
    ).remote()
    assert zray.get(actor.node.remote(), timeout=20) == two_nodes.nodes[1].node_id
    actor.die.options(max_task_retries=0).remote()
    assert zray.get(actor.node.remote(), timeout=20) == two_nodes.nodes[1].node_id
    zray.kill(actor)


def test_a_dropped_remote_actor_releases_its_resources(two_nodes: Cluster) -> None:
    actor = Plain.options(resources=FAR).remote()  # type: ignore[attr-defined]
    zray.get(actor.node.remote(), timeout=20)
    del actor
    wait_until(lambda: zray.available_resources() == zray.cluster_resources())
