"""Tests nodes(), cluster_resources(), available_resources() and requests for remote resources.

Nodes that join or die are tested in test_resources_change.py.
"""

from typing import Any

import zray
from tests.waiting import wait_until
from zray.testing import Cluster


@zray.remote
def where_it_runs() -> str:
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
class Holder:
    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


HOLDER: Any = Holder  # Type checkers see the undecorated class.


def test_nodes_returns_one_row_per_node(two_nodes: Cluster) -> None:
    rows = zray.nodes()
    assert [row["NodeID"] for row in rows] == [node.node_id for node in two_nodes.nodes]
    assert [row["Directory"] for row in rows] == [node.directory for node in two_nodes.nodes]
    own = [{"ray.io/node-id": node.node_id} for node in two_nodes.nodes]
    assert [row["Labels"] for row in rows] == [own[0], {"zone": "b", **own[1]}]
    assert [row["Resources"]["CPU"] for row in rows] == [1.0, 2.0]
    for row, node in zip(rows, two_nodes.nodes, strict=True):
        assert f"{row['NodeManagerAddress']}:{row['NodeManagerPort']}" == node.address


def test_resources_are_the_sums_over_all_nodes(two_nodes: Cluster) -> None:
    totals = zray.cluster_resources()
    assert totals["CPU"] == 3.0
    assert totals["far"] == 2.0
    assert totals["memory"] == sum(row["Resources"]["memory"] for row in zray.nodes())
    wait_until(lambda: zray.available_resources() == totals)


def test_resources_held_by_a_remote_actor_are_not_available(two_nodes: Cluster) -> None:
    actor: Any = HOLDER.options(resources={"far": 2}, num_cpus=1).remote()
    assert zray.get(actor.node.remote(), timeout=20) == two_nodes.nodes[1].node_id
    wait_until(lambda: "far" not in zray.available_resources())
    zray.kill(actor)
    wait_until(lambda: zray.available_resources().get("far") == 2.0)


def test_a_task_larger_than_this_node_runs_on_the_other(two_nodes: Cluster) -> None:
    ref = where_it_runs.options(num_cpus=2).remote()
    assert zray.get(ref, timeout=20) == two_nodes.nodes[1].node_id


@zray.remote(num_cpus=0)
def ask_for(name: str) -> str:
    return str(zray.get(where_it_runs.options(resources={name: 1}).remote(), timeout=20))


def test_a_nested_task_can_request_another_nodes_resource(two_nodes: Cluster) -> None:
    assert zray.get(ask_for.remote("far"), timeout=30) == two_nodes.nodes[1].node_id
