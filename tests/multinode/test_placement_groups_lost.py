"""Tests that a placement group is rescheduled after the death of a node, and leaks nothing.

tests/sim/test_placement_groups.py kills drivers, nodes and the GCS at other moments.
"""

import zray
from tests.multinode.groups import (
    WAIT_S,
    Resident,
    all_free,
    is_created,
    living_nodes,
    nodes_of,
    placed,
)
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util import (
    placement_group,
    placement_group_table,
    remove_placement_group,
)


def bring_up(cluster: Cluster, count: int) -> list[TestNode]:
    return [cluster.add_node(num_cpus=2) for _ in range(count)]


def test_a_killed_nodes_bundle_is_rescheduled_with_its_actor(cluster: Cluster):
    bring_up(cluster, 3)
    with zray.init(cluster.address):
        wait_until(lambda: living_nodes() == 3)
        group = placement_group([{"CPU": 1}] * 3, strategy="STRICT_SPREAD")
        assert group.wait(WAIT_S)
        actors = [
            Resident.options(  # type: ignore[attr-defined]
                num_cpus=1,
                max_restarts=1,
                max_task_retries=-1,
                scheduling_strategy=placed(group, index),
            ).remote()
            for index in range(3)
        ]
        before = zray.get([actor.node.remote() for actor in actors], timeout=WAIT_S)
        victim = cluster.nodes[1]
        cluster.kill_node(victim)
        wait_until(lambda: placement_group_table(group)["state"] == "RESCHEDULING", WAIT_S)
        assert nodes_of(group).count("") == 1
        assert not group.wait(0.5), "a bundle has no node"
        whole = group.ready()
        cluster.add_node(num_cpus=2)
        assert zray.get(whole, timeout=WAIT_S) == group
        wait_until(lambda: is_created(group), WAIT_S)
        after = zray.get([actor.node.remote() for actor in actors], timeout=WAIT_S)
        assert after == nodes_of(group)
        assert victim.node_id not in after
        for index, node in enumerate(before):
            assert node in (victim.node_id, after[index]), "a bundle on a live node has moved"
        remove_placement_group(group)
        wait_until(all_free, WAIT_S)
