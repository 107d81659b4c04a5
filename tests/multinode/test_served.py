"""Tests calls from other nodes to objects that a program serves.

The program runs on the first node, or connects as a remote driver.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.cluster.serving import NAMESPACE, Program
from tests.multinode.test_drain import drain
from tests.tiers import sweep
from tests.waiting import wait_until
from zray import errors
from zray.testing import Cluster
from zray.util import state

SERVE = "embedded.serve('prices', Prices()) and None"


@pytest.fixture
def nodes(cluster: Cluster) -> Iterator[Cluster]:
    """Start two nodes, and connect to the second one."""
    cluster.add_node(num_cpus=1)
    second = cluster.add_node(num_cpus=1)
    with zray.init(second.directory):
        yield cluster


def beside_a_node(cluster: Cluster) -> Program:
    return Program(cluster.nodes[0].directory)


def elsewhere(cluster: Cluster) -> Program:
    return Program(f"zray://{cluster.nodes[0].address}", cluster.keys)


places = pytest.mark.parametrize("start", [beside_a_node, elsewhere])


@pytest.fixture
def program(nodes: Cluster, start: Callable[[Cluster], Program]) -> Iterator[Program]:
    made = start(nodes)
    assert made.do(SERVE) == "None"
    yield made
    made.close()


def got(ref: Any) -> Any:
    return zray.get(ref, timeout=20)


@zray.remote
def quoted(prices: Any) -> float:
    return zray.get(prices.quote.remote("tea"))


@places
def test_other_nodes_can_call_a_served_object(program: Program) -> None:
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    assert got(prices.pid.remote()) == program.process.pid
    assert got([quoted.remote(prices) for _ in range(4)]) == [3.5] * 4
    array = np.arange(300_000.0)
    assert np.array_equal(got(prices.twice.remote(array)), array * 2)
    numbers = prices.count.options(num_returns="streaming").remote()
    assert [got(next(numbers)) for _ in range(100)] == list(range(100))


@places
@pytest.mark.parametrize("end", sweep(["embedded.close()", "kill"], in_ci=1))
def test_remote_callers_get_an_error_when_the_serving_program_ends(
    program: Program, end: str
) -> None:
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    assert got(prices.quote.remote("tea")) == 3.5
    if end == "kill":
        program.process.kill()
    else:
        program.do(end)
    with pytest.raises(errors.ActorDiedError) as raised:
        got(prices.quote.remote("tea"))
    assert raised.value.reason
    assert "worker" not in raised.value.reason


@places
def test_another_node_can_kill_a_served_object_while_its_program_is_busy(
    program: Program, tmp_path: Path
) -> None:
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    computes = prices.wait_for.remote(str(tmp_path / "gate"))
    zray.kill(prices)
    with pytest.raises(errors.ActorDiedError, match=r"zray\.kill"):
        got(computes)
    (tmp_path / "gate").touch()
    assert program.do("embedded.serve('prices', Prices()) and 'again'") == "'again'"


@pytest.mark.parametrize("start", [beside_a_node])
def test_a_drain_waits_for_served_objects_and_reports_them(
    nodes: Cluster, program: Program
) -> None:
    code, report = drain(nodes.nodes[1], nodes.nodes[0], "--timeout", "1")
    assert code != 0, report
    assert any("serve" in each for each in report["waited_for"]), report
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    assert got(prices.quote.remote("tea")) == 3.5, "the actor is still served"
    program.do("embedded.close()")
    wait_until(lambda: drain(nodes.nodes[1], nodes.nodes[0])[0] == 0, what="the node to leave")


@places
def test_a_queued_call_from_another_node_can_be_cancelled(program, tmp_path):
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    got(prices.pid.remote())
    prices.wait_for.remote(str(tmp_path / "gate"))
    leave = prices.leave.remote()
    zray.cancel(leave)
    state.why(leave)  # This query follows the cancellation to the program's node.
    (tmp_path / "gate").touch()
    with pytest.raises(errors.TaskCancelledError):
        got(leave)
    assert got(prices.quote.remote("tea")) == 3.5
