"""Tests that all nodes agree on actor names, kills and restarts."""

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.errors import ActorDiedError
from zray.testing import Cluster
from zray.util import list_named_actors

ROUNDS = 15


@zray.remote(num_cpus=0)
class _Named:
    def __init__(self, text: str = "") -> None:
        if text:
            raise ValueError(text)
        self.calls = 0

    def call(self) -> int:
        self.calls += 1
        return self.calls

    def pid(self) -> int:
        return os.getpid()


Named: Any = _Named
"""Typed as Any, because mypy does not see that the decorator replaces the class."""


@zray.remote(num_cpus=0)
def uses(name: str, options: dict[str, Any]) -> int:
    """Get or create a named actor, call it, and drop the handle."""
    actor = Named.options(name=name, get_if_exists=True, **options).remote()
    return int(zray.get(actor.call.remote(), timeout=20))


@zray.remote(num_cpus=0)
def makes_and_kills(name: str, options: dict[str, Any]) -> int:
    """Create an actor under a name that must be free, call it, and kill it."""
    actor = Named.options(name=name, **options).remote()
    count = int(zray.get(actor.call.remote(), timeout=20))
    zray.kill(actor)
    return count


@zray.remote(num_cpus=0)
def has(name: str) -> bool:
    try:
        zray.get_actor(name)
    except ValueError:
        return False
    return True


@zray.remote(num_cpus=0)
def kills(name: str) -> None:
    zray.kill(zray.get_actor(name))


@pytest.fixture(scope="module")
def two(own_nodes: None) -> Iterator[Cluster]:
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=1, resources={"here": 100})
        made.add_node(num_cpus=1, resources={"there": 100})
        with zray.init(made.address):
            yield made


HERE: dict[str, Any] = {"resources": {"here": 0.1}}
THERE: dict[str, Any] = {"resources": {"there": 0.1}}


@pytest.mark.parametrize(
    "asker", sweep([HERE, THERE], in_ci=1), ids=["local caller", "remote caller"]
)
@pytest.mark.parametrize("host", sweep([HERE, THERE], in_ci=1), ids=["local actor", "remote actor"])
def test_get_if_exists_works_while_the_last_handle_is_being_dropped(
    two: Cluster, host: dict[str, Any], asker: dict[str, Any]
) -> None:
    name = f"taken {host} {asker}"
    for _ in range(ROUNDS):
        assert zray.get(uses.options(**asker).remote(name, host), timeout=30) >= 1
        actor = Named.options(name=name, get_if_exists=True, **host).remote()
        assert zray.get(actor.call.remote(), timeout=20) >= 1
        del actor


def test_tasks_on_all_nodes_get_and_drop_a_named_actor_concurrently(two: Cluster) -> None:
    where = (HERE, THERE)
    tasks = [
        uses.options(**where[number % 2]).remote("churn", where[number // 2 % 2])
        for number in range(4 * ROUNDS)
    ]
    assert min(zray.get(tasks, timeout=60)) == 1


@pytest.mark.parametrize("host", [HERE, THERE], ids=["local actor", "remote actor"])
def test_a_name_is_free_on_all_nodes_when_kill_returns(two: Cluster, host: dict[str, Any]) -> None:
    for _ in range(ROUNDS):
        actor = Named.options(name="killed", **host).remote()
        assert zray.get(actor.call.remote(), timeout=20) == 1
        zray.kill(actor)
        assert "killed" not in list_named_actors()
        assert not zray.get(has.options(**THERE).remote("killed"), timeout=20)
        assert zray.get(makes_and_kills.options(**THERE).remote("killed", host), timeout=20) == 1


def test_a_kill_from_another_node_ends_the_actor_and_frees_its_name(two: Cluster) -> None:
    for _ in range(ROUNDS):
        actor = Named.options(name="far").remote()
        assert zray.get(actor.call.remote(), timeout=20) == 1
        zray.get(kills.options(**THERE).remote("far"), timeout=20)
        again = Named.options(name="far").remote()
        with pytest.raises(ActorDiedError, match="kill"):
            zray.get(actor.call.remote(), timeout=20)
        assert zray.get(again.call.remote(), timeout=20) == 1
        zray.kill(again)


@pytest.mark.parametrize("host", sweep([HERE, THERE], in_ci=1), ids=["local actor", "remote actor"])
def test_the_name_of_an_actor_whose_init_fails_is_free(two: Cluster, host: dict[str, Any]) -> None:
    for _ in range(ROUNDS):
        actor = Named.options(name="fails", **host).remote("failure")
        with pytest.raises(ActorDiedError, match="failure"):
            zray.get(actor.call.remote(), timeout=20)
        assert not zray.get(has.options(**THERE).remote("fails"), timeout=20)
        assert zray.get(makes_and_kills.options(**THERE).remote("fails", host), timeout=20) == 1


def test_an_idle_remote_actor_whose_process_died_answers_the_next_call(
    two: Cluster,
) -> None:
    actor = Named.options(max_restarts=-1, **THERE).remote()
    pid = zray.get(actor.pid.remote(), timeout=20)
    for _ in range(5):
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda pid=pid: not os.path.exists(f"/proc/{pid}"))  # type: ignore[misc]
        former, pid = pid, zray.get(actor.pid.remote(), timeout=20)
        assert pid != former
