"""Tests actors and their names when the executing node or the owner node dies."""

from typing import Any

import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import ActorDiedError
from zray.testing import Cluster

THERE: dict[str, Any] = {"resources": {"there": 0.1}}


@zray.remote(num_cpus=0)
class _Named:
    def __init__(self) -> None:
        self.calls = 0
        print("incarnation", zray.fencing_token())

    def call(self) -> int:
        self.calls += 1
        return self.calls

    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())

    def token(self) -> int:
        return zray.fencing_token()


Named: Any = _Named
"""Typed as Any, because mypy does not see that the decorator replaces the class."""


def test_an_idle_actor_whose_node_died_restarts_and_answers_the_next_call(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    others = [cluster.add_node(num_cpus=1, resources={"there": 1}) for _ in range(2)]
    with printed() as output, zray.init(cluster.address):
        actor = Named.options(name="moves", max_restarts=-1, **THERE).remote()
        first = zray.get(actor.node.remote(), timeout=20)
        (host,) = (each for each in others if each.node_id == first)
        cluster.kill_node(host)
        # A call that races with the notice of the death counts as started. The output follows it.
        wait_until(lambda: "incarnation 2" in output())
        assert zray.get(actor.node.remote(), timeout=20) != first
        assert zray.get(zray.get_actor("moves").call.remote(), timeout=20) == 1


def test_the_fencing_token_increases_when_an_actor_restarts_on_another_node(
    cluster: Cluster,
) -> None:
    cluster.add_node(num_cpus=1)
    others = [cluster.add_node(num_cpus=1, resources={"there": 1}) for _ in range(2)]
    with zray.init(cluster.address):
        actor = Named.options(max_restarts=-1, **THERE).remote()
        first, token = zray.get([actor.node.remote(), actor.token.remote()], timeout=20)
        assert token == 1
        (host,) = (each for each in others if each.node_id == first)
        cluster.kill_node(host)
        assert zray.get(actor.token.options(max_task_retries=1).remote(), timeout=20) == 2


def test_a_name_is_free_again_after_the_owner_node_dies(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    other = cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):

        @zray.remote(num_cpus=0)
        def makes() -> None:
            Named.options(name="orphan", lifetime="detached").remote()

        zray.get(makes.options(**THERE).remote(), timeout=20)
        orphan: Any = zray.get_actor("orphan")
        assert zray.get(orphan.call.remote(), timeout=20) == 1
        cluster.kill_node(other)
        with pytest.raises(ActorDiedError, match="node"):
            zray.get(orphan.call.remote(), timeout=20)
        again = Named.options(name="orphan", get_if_exists=True).remote()
        assert zray.get(again.call.remote(), timeout=20) == 1
