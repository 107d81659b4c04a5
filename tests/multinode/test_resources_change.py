"""Tests requests that become feasible or infeasible as nodes join and die."""

from typing import Any

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster
from zray.util.state import why


@zray.remote
def where_it_runs() -> str:
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
class Holder:
    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


HOLDER: Any = Holder  # Type checkers see the undecorated class.


def test_an_infeasible_request_warns_and_waits_for_a_suitable_node(cluster: Cluster) -> None:
    """A single node must satisfy the whole request."""
    cluster.add_node(num_cpus=1, resources={"a": 1})
    cluster.add_node(num_cpus=1, resources={"b": 1})
    both: dict[str, float] = {"a": 1, "b": 1}
    with zray.init(cluster.address), printed() as said:
        task = where_it_runs.options(resources=both).remote()
        actor: Any = HOLDER.options(resources=both).remote()
        call = actor.node.remote()
        for name in ("task where_it_runs", "actor Holder"):
            wait_until(lambda name=name: f"{name} can't begin" in said(), what=name)
        assert "add a node that has it" in said()
        assert "each has a part of it" in str(why(task))
        late = cluster.add_node(num_cpus=1, resources=both)
        assert zray.get([task, call], timeout=20) == [late.node_id] * 2


def test_status_reports_a_pending_task_that_has_become_infeasible(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    other = cluster.add_node(num_cpus=1, resources={"far": 1})
    with zray.init(cluster.address):
        actor: Any = HOLDER.options(resources={"far": 1}).remote()
        zray.get(actor.node.remote(), timeout=20)
        waiting = where_it_runs.options(resources={"far": 1}).remote()
        assert not any("no node has" in problem for problem in ask("status")["problems"])
        cluster.kill_node(other)
        wait_until(lambda: any("no node has" in problem for problem in ask("status")["problems"]))
        del waiting
