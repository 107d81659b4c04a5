"""Placement groups end up complete or pending, and leak nothing, if a node or the GCS dies."""

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario
from tests.tiers import sweep
from zray.util import (
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.sim


def spread(cpus, bundles=3, **options):
    return placement_group([{"CPU": cpus}] * bundles, "STRICT_SPREAD", **options)


def nodes_of(group):
    return list(placement_group_table(group)["bundles_to_node_id"].values())


def node_of_task(group, index):
    strategy = PlacementGroupSchedulingStrategy(group, index)
    task = programs.call.options(num_cpus=1, scheduling_strategy=strategy)
    return zray.get(task.remote(programs.here))


def are_all_free():
    return zray.available_resources() == zray.cluster_resources()


@scenario
def test_a_group_ends_with_its_driver_and_a_detached_one_does_not(cluster):
    head, second = cluster.start(2), cluster.start(2)
    with cluster.driver(head):
        kept, own = spread(1, 2, name="kept", lifetime="detached"), spread(1, 2)
        assert zray.get([kept.ready(), own.ready()]) == [kept, own]
    with cluster.driver(second):
        cluster.run_until(lambda: list(placement_group_table()) == [kept.id.hex()])
        assert get_placement_group("kept") == kept
        cluster.run_until(lambda: zray.available_resources()["CPU"] == 2)
        assert node_of_task(kept, -1) in nodes_of(kept)
        remove_placement_group(kept)
        cluster.run_until(are_all_free)


@pytest.mark.parametrize("victim", sweep([1, 2, 3], in_ci=1))
@scenario
def test_killing_a_node_during_group_creation_leaks_nothing(cluster, victim):
    """Any node but the head may be the coordinator, a participant, or both."""
    nodes = [cluster.start(2) for _ in range(4)]
    with cluster.driver(nodes[0]):
        groups = [spread(0.5) for _ in range(4)]
        if victim > 1:
            zray.get(groups[0].ready())
        cluster.kill(nodes[victim])
        assert zray.get([each.ready() for each in groups]) == groups
        living = sorted(each.id for each in cluster.nodes)
        cluster.run_until(lambda: all(sorted(nodes_of(each)) == living for each in groups))
        cluster.run_until(lambda: not zray.available_resources().get("CPU"))
        remove_placement_group(groups[0])
        cluster.kill(cluster.nodes[-1])
        for group in groups[1:]:
            remove_placement_group(group)
        cluster.run_until(lambda: are_all_free() and placement_group_table() == {})


@scenario
def test_groups_of_a_driver_whose_node_is_killed_are_removed(cluster):
    head, second, _third = (cluster.start(2) for _ in range(3))
    cluster.run(second, lambda: (spread(1), programs.await_note("never")))
    with cluster.driver(head):
        cluster.run_until(lambda: zray.available_resources()["CPU"] == 3)
        cluster.kill(second)
        cluster.run_until(lambda: are_all_free() and placement_group_table() == {})


@scenario
def test_groups_are_created_and_removed_while_the_gcs_restarts(cluster):
    head, *_others = (cluster.start(2) for _ in range(3))
    with cluster.driver(head):
        first = spread(1)
        zray.get(first.ready())
        cluster.kill_gcs()
        assert node_of_task(first, 1) == nodes_of(first)[1]
        second = spread(1)
        assert second.wait(30)
        remove_placement_group(first)
        remove_placement_group(second)
        cluster.run_until(are_all_free)
