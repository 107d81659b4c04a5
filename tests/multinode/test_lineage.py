"""Tests the replication of lineage to other nodes, and the sealing of a dead node's replica."""

from typing import Any

import zray
from tests.cluster.observing import lineage as lineage_steps
from tests.multinode.objects import asked, at
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode


@zray.remote(num_cpus=0.1)
def leaf(number: int) -> int:
    return number


@zray.remote(num_cpus=0.1)
class Submitter:
    def run(self, count: int) -> int:
        return sum(zray.get([leaf.remote(n) for n in range(count)], timeout=60))

    def last_of(self, count: int) -> str:
        refs = [leaf.remote(n) for n in range(count)]
        zray.get(refs, timeout=60)
        return str(refs[-1].hex())


def lineage(node: TestNode) -> dict[str, Any]:
    found: dict[str, Any] = asked(node, "status")["cluster"]["lineage"]
    return found


def copies_of(node: TestNode, keeper: TestNode) -> list[dict[str, Any]]:
    return [row for row in lineage(keeper)["copies"] if row["node"] == node.node_id]


def is_copied(node: TestNode, keeper: TestNode) -> bool:
    rows = copies_of(node, keeper)
    written = asked(node, "status")["gcs"]["ledger_records"]
    return bool(rows) and sum(row["records"] for row in rows) == written > 0


def test_lineage_is_replicated_until_its_job_ends(cluster: Cluster) -> None:
    first, second = cluster.add_node(num_cpus=2), cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        assert sum(zray.get([leaf.remote(n) for n in range(500)], timeout=60)) == 124750
        wait_until(lambda: is_copied(first, second), 10, what="a copy of all that was submitted")
        assert lineage(first)["kept_by"] == [second.node_id]
        (row,) = copies_of(first, second)
        assert not row["sealed"]
    wait_until(lambda: not copies_of(first, second), 10, what="the copy to go with its job")


def test_the_lineage_of_a_dead_nodes_object_is_read_from_the_replica(cluster: Cluster) -> None:
    first, second = (cluster.add_node(num_cpus=2, resources={each: 1}) for each in ("a", "b"))
    with zray.init(cluster.address):
        submitter = at(Submitter, "b").remote()
        call = submitter.last_of.remote(20)
        leaf_of = zray.get(call, timeout=60)
        assert leaf_of.startswith(second.node_id[:8])
        links = [{"how": "submitted by", "to": call.hex()}]
        assert lineage_steps(leaf_of)["root"]["links"] == links
        wait_until(lambda: is_copied(second, first), 10, what="a copy of it")
        cluster.kill_node(second)
        cluster.wait_for_nodes(1)
        step = lineage_steps(leaf_of)["root"]
        assert (step["kind"], step["name"]) == ("task", "leaf")
        assert step["links"] == links


def test_a_nodes_death_seals_its_replica_and_moves_the_replicas_that_it_held(
    cluster: Cluster,
) -> None:
    first, second, third = (
        cluster.add_node(num_cpus=2, resources={name: 1}) for name in ("first", "second", "third")
    )
    with zray.init(cluster.address):
        submitter = at(Submitter, "second").remote()
        assert zray.get(submitter.run.remote(200), timeout=60) == 19900
        keepers = [first, third]
        wait_until(
            lambda: any(is_copied(second, each) for each in keepers), 10, what="a copy elsewhere"
        )
        (keeper,) = [each for each in keepers if copies_of(second, each)]
        records = copies_of(second, keeper)[0]["records"]
        cluster.kill_node(second)
        wait_until(
            lambda: [row["sealed"] for row in copies_of(second, keeper)] == [True],
            15,
            what="the copy to be sealed",
        )
        assert copies_of(second, keeper)[0]["records"] == records
        # The surviving node takes over the replicas that the dead node held.
        assert sum(zray.get([leaf.remote(n) for n in range(100)], timeout=60)) == 4950
        wait_until(lambda: is_copied(first, third), 10, what="a copy at the node that is left")
