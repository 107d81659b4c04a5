"""Tests load balancing in simulated clusters of up to 30 nodes.

All times are virtual.
"""

from itertools import product
from statistics import median

import pytest

from tests.sim.cluster import BOTTOM_UP, CENTRAL, RANDOM, Cluster, Costs, Load, RunStats
from tests.tiers import sweep

pytestmark = [pytest.mark.sim, pytest.mark.slow]

MIX = Load(task_us=(100, 1_000, 10_000, 100_000), batch_us=20_000, seconds=0.3)
IDLE = Load(task_us=(5_000,), batch_us=80_000, seconds=0.0)
"""A load that submits nothing by itself. The tests submit batches of 16 tasks of 5 ms."""


def ran(cluster: Cluster) -> RunStats:
    outcome = cluster.run()
    cluster.rest(1.5)
    cluster.check()
    assert outcome.done == outcome.submitted > 0, "tasks were lost, or ran twice"
    for node in cluster.nodes:
        assert node.resources.available == node.resources.total, "resources were not released"
    return outcome


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("hot", [1.0, 0.2])
def test_every_task_runs_once_and_all_resources_are_released(seed: int, hot: float):
    load = Load(MIX.task_us, MIX.batch_us, per_slot=0.7 + seed % 3 * 0.2, hot=hot, seconds=0.1)
    ran(Cluster(2 + seed * 2, BOTTOM_UP, load, seed=seed))


def test_no_cpu_is_used_by_two_tasks_at_once():
    cluster = Cluster(10, BOTTOM_UP, MIX, seed=3)
    busy_max = dict.fromkeys(cluster.by_id, 0)

    def poll() -> None:
        for node in cluster.nodes:
            node.scheduler.check()
            busy = sum(worker.busy for worker in node.workers.values())
            busy_max[node.id] = max(busy_max[node.id], busy)
        cluster.after(0.002, poll)

    poll()
    ran(cluster)
    assert set(busy_max.values()) == {4}, "each node must use all of its CPUs, and no more"


@pytest.mark.parametrize("seed", range(4))
def test_a_burst_at_one_node_spreads_to_all_nodes(seed: int):
    """608 tasks of 5 ms on 30 nodes with 4 CPUs each take 30 ms with perfect placement."""
    cluster = Cluster(30, BOTTOM_UP, IDLE, seed=seed)
    cluster.publish()
    tasks = 0
    while tasks < 600:
        cluster.submit(cluster.nodes[0])
        tasks += 16
    outcome = ran(cluster)
    assert outcome.seconds < 0.045
    assert max(node.done for node in cluster.nodes) < 1.6 * outcome.done / 30


@pytest.mark.parametrize("seed", sweep(range(4), in_ci=1))
def test_the_only_idle_node_is_not_overloaded(seed: int):
    """29 nodes have 400 ms of work each. The idle node must get only its fair share."""
    cluster = Cluster(30, BOTTOM_UP, IDLE, seed=seed)
    cluster.publish()
    for node in cluster.nodes[:-1]:
        for _ in range(20):
            cluster.submit(node)
    idle = cluster.nodes[-1]
    outcome = ran(cluster)
    fair = outcome.done / 30
    assert 0.8 * fair < idle.done < 1.2 * fair
    assert outcome.received[idle.id] < 1.3 * fair, (
        "the idle node received more tasks than it can run"
    )
    ideal_s = outcome.done * 0.005 / cluster.slots
    assert outcome.seconds < 1.08 * ideal_s


def test_few_tasks_move_between_equally_busy_nodes():
    cluster = Cluster(10, BOTTOM_UP, IDLE)
    cluster.publish()
    for node in cluster.nodes:
        for _ in range(20):
            cluster.submit(node)
    outcome = ran(cluster)
    assert outcome.moved < 0.05 * outcome.done


def test_cpus_are_rarely_idle_while_tasks_are_queued_elsewhere():
    cluster = Cluster(20, BOTTOM_UP, MIX, seed=5)
    samples = wasted = 0

    def poll() -> None:
        nonlocal samples, wasted
        busy = sum(worker.busy for node in cluster.nodes for worker in node.workers.values())
        # Spillback starts after 5 ms. Tasks that are pipelined to a worker do not count.
        waiting = sum(
            work.high - work.low
            for node in cluster.nodes
            for work in node.scheduler.queues.all_ranges()
            if cluster.waited_s(work) > 0.015
        )
        samples += cluster.slots
        wasted += min(cluster.slots - busy, waiting)
        cluster.after(0.001, poll)

    poll()
    ran(cluster)
    assert wasted < 0.05 * samples, "CPUs were idle while tasks waited elsewhere"


@pytest.mark.long
def test_bottom_up_scheduling_scales_better_than_random_and_central_scheduling():
    """Bottom-up delay is independent of the cluster size. Random and central placement queue up.

    The cost of a central decision is exaggerated, so that 30 nodes saturate the central scheduler.
    """
    costs = Costs(central_us=300.0, local_us=6.0, look_us=50.0, loan_us=20.0, message_us=10.0)
    p99: dict[tuple[str, int], float] = {}
    rate: dict[tuple[str, int], float] = {}
    for policy, nodes in product((BOTTOM_UP, RANDOM, CENTRAL), (10, 30)):
        # Take a median: in 0.3 s, one burst in a small cluster can determine the p99.
        runs = [ran(Cluster(nodes, policy, MIX, costs=costs, seed=seed)) for seed in (1, 2, 3)]
        p99[policy, nodes] = median(outcome.delay_ms(0.99) for outcome in runs)
        rate[policy, nodes] = median(each.done_in_time / each.submitted for each in runs)
    assert p99[BOTTOM_UP, 30] < 0.3 * p99[RANDOM, 30]
    assert p99[BOTTOM_UP, 30] < 1.5 * p99[BOTTOM_UP, 10] < 45
    assert p99[CENTRAL, 30] > 3 * p99[BOTTOM_UP, 30]
    assert rate[BOTTOM_UP, 30] > 0.95
    assert rate[CENTRAL, 30] < 0.9


def test_the_same_seed_gives_the_same_run():
    first, second = (Cluster(8, BOTTOM_UP, MIX, seed=4).run() for _ in range(2))
    assert (first.seconds, first.moved, first.delays_ms) == (
        second.seconds,
        second.moved,
        second.delays_ms,
    )
