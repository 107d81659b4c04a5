"""Tests actors that are killed before they start, and the release of constructor arguments."""

import os

import numpy as np
import pytest

import zray
from tests import probes
from tests.cluster.observing import wait_for_empty_store
from tests.waiting import wait_until
from zray.exceptions import ActorDiedError, TaskError
from zray.state import ask

pytestmark = [
    pytest.mark.usefixtures("node"),
    pytest.mark.node(num_cpus=2, namespace="here", object_store_memory=64 << 20),
    pytest.mark.slow,
]
MB = 1 << 20


class _Actor:
    def __init__(self, *values, begun=None, until=None):
        self.values = len(values)
        if begun is not None:
            open(begun, "w").close()
        if until is not None:
            wait_until(lambda: os.path.exists(until), 20)

    def method(self):
        return self.values

    def wait(self, path):
        wait_until(lambda: os.path.exists(path), 20)

    def call(self, handle):
        return zray.get(handle.method.remote(), timeout=20)


PROCESS = zray.remote(num_cpus=0)(_Actor)
SHARED = zray.remote(num_cpus=0, isolation="shared")(_Actor)
isolation = pytest.mark.parametrize("kind", [PROCESS, SHARED], ids=["process", "shared"])


@zray.remote(num_cpus=0)
def wait_for(path):
    wait_until(lambda: os.path.exists(path), 20)
    return path


def states():
    return {row["actor_id"]: row["state"] for row in ask("actors")}


def is_dead(actor):
    return states().get(probes.actor_id(actor)) == "DEAD"


def assert_dead(actor, call):
    """Assert that the actor is dead and that its calls raise ActorDiedError."""
    for ref in (call, actor.method.remote()):
        with pytest.raises(ActorDiedError, match="kill"):
            zray.get(ref, timeout=10)
    wait_until(lambda: is_dead(actor))


@pytest.fixture
def name(request):
    return request.node.name


@isolation
@pytest.mark.parametrize("no_restart", [True, False])
def test_an_actor_killed_right_after_creation_is_dead(kind, no_restart, name):
    actor = kind.options(name=name).remote()
    call = actor.method.remote()
    zray.kill(actor, no_restart=no_restart)
    if no_restart:
        assert_dead(actor, call)
    else:
        wait_until(lambda: is_dead(actor))
    again = kind.options(name=name).remote()
    assert zray.get(again.method.remote(), timeout=20) == 0


@isolation
def test_an_actor_killed_while_waiting_for_arguments_is_dead(kind, tmp_path, name):
    path = str(tmp_path / "go")
    actor = kind.options(name=name).remote(wait_for.remote(path))
    call = actor.method.remote()
    zray.kill(actor)
    assert_dead(actor, call)
    again = kind.options(name=name).remote(1)
    assert zray.get(again.method.remote(), timeout=20) == 1
    open(path, "w").close()
    assert zray.get(wait_for.remote(path), timeout=20) == path
    assert is_dead(actor)


def test_other_callers_see_the_death_of_an_actor_killed_while_waiting_for_arguments(tmp_path):
    path = str(tmp_path / "go")
    other = PROCESS.remote()
    actor = PROCESS.remote(wait_for.remote(path))
    call = other.call.remote(actor)
    zray.kill(actor)
    with pytest.raises((ActorDiedError, TaskError), match="kill"):
        zray.get(call, timeout=10)
    open(path, "w").close()


def test_another_process_can_kill_an_actor_that_waits_for_arguments(tmp_path, name):
    path = str(tmp_path / "go")
    actor = PROCESS.options(name=name).remote(wait_for.remote(path))
    call = actor.method.remote()
    zray.get(zray.remote(lambda handle: zray.kill(handle)).remote(actor), timeout=20)
    assert_dead(actor, call)
    open(path, "w").close()


@isolation
def test_an_actor_killed_while_it_waits_for_resources_is_dead(kind, name):
    first = kind.options(num_cpus=2).remote()
    zray.get(first.method.remote(), timeout=20)
    actor = kind.options(name=name, num_cpus=2).remote()
    call = actor.method.remote()
    zray.kill(actor)
    assert_dead(actor, call)
    zray.kill(first)
    again = kind.options(name=name, num_cpus=2).remote()
    assert zray.get(again.method.remote(), timeout=20) == 0


@isolation
def test_an_actor_killed_during_init_is_dead(kind, tmp_path, name):
    begun, until = str(tmp_path / "begun"), str(tmp_path / "until")
    actor = kind.options(name=name, num_cpus=2).remote(begun=begun, until=until)
    call = actor.method.remote()
    wait_until(lambda: os.path.exists(begun), 20)
    zray.kill(actor)
    assert_dead(actor, call)
    open(until, "w").close()
    again = kind.options(name=name, num_cpus=2).remote()
    assert zray.get(again.method.remote(), timeout=20) == 0


def test_a_shared_worker_frees_an_actor_killed_during_init(tmp_path):
    class Heavy(_Actor):
        def __del__(self):
            open(tmp_path / "gone", "w").close()

    begun, until = str(tmp_path / "begun"), str(tmp_path / "until")
    heavy = zray.remote(num_cpus=0, isolation="shared")(Heavy)
    actor = heavy.remote(begun=begun, until=until)
    wait_until(lambda: os.path.exists(begun), 20)
    zray.kill(actor)
    wait_until(lambda: is_dead(actor))
    open(until, "w").close()
    wait_until(lambda: (tmp_path / "gone").exists())


def test_an_actor_killed_while_queued_in_a_shared_worker_is_never_constructed(tmp_path):
    until = str(tmp_path / "until")
    begun = [str(tmp_path / f"begun{number}") for number in range(8)]
    actors = [SHARED.remote(begun=path, until=until) for path in begun]
    wait_until(lambda: any(map(os.path.exists, begun)), 20)
    early = [path for path in begun if os.path.exists(path)]
    for actor in actors:
        zray.kill(actor)
    wait_until(lambda: all(map(is_dead, actors)))
    open(until, "w").close()
    after = SHARED.remote()
    assert zray.get(after.method.remote(), timeout=20) == 0
    assert len(early) <= sum(map(os.path.exists, begun)) <= 2, (
        "at most one extra call per shared worker"
    )


def test_a_named_actor_reserves_its_name_while_waiting_for_arguments(tmp_path, name):
    path = str(tmp_path / "go")
    actor = PROCESS.options(name=name).remote(wait_for.remote(path))
    with pytest.raises(zray.exceptions.NameTakenError):
        PROCESS.options(name=name).remote()
    found = zray.get_actor(name)
    open(path, "w").close()
    assert zray.get(found.method.remote(), timeout=20) == 1
    assert zray.get(actor.method.remote(), timeout=20) == 1


# -- jobs ------------------------------------------------------------------------------------------


@zray.remote(num_cpus=0)
def make_one():
    return PROCESS.remote()


def test_an_actor_created_by_a_task_belongs_to_the_job():
    actor = zray.get(make_one.remote(), timeout=20)
    zray.get(actor.method.remote(), timeout=20)
    job = zray.get_runtime_context().get_job_id()
    assert {row["job_id"] for row in ask("actors")} == {job}


# -- release of arguments ------------------------------------------------------------------------


@isolation
@pytest.mark.parametrize("large", [True, False])
def test_constructor_arguments_are_released_after_init(kind, large):
    value = np.ones(4 * MB, "u1")
    actor = kind.remote(value if large else zray.put(value), [zray.put(value)])
    assert zray.get(actor.method.remote(), timeout=20) == 2
    wait_for_empty_store()
    assert zray.get(actor.method.remote(), timeout=20) == 2


def test_constructor_arguments_are_kept_while_the_actor_can_restart():
    value = np.ones(4 * MB, "u1")
    actor = PROCESS.options(max_restarts=1, max_task_retries=-1).remote(
        [zray.put(value)], zray.put(value)
    )
    assert zray.get(actor.method.remote(), timeout=20) == 2
    zray.kill(actor, no_restart=False)
    wait_until(lambda: any(row["incarnation"] and row["state"] == "ALIVE" for row in ask("actors")))
    assert zray.get(actor.method.remote(), timeout=20) == 2
    wait_for_empty_store()


@isolation
def test_a_dead_restartable_actor_releases_its_arguments_while_the_driver_is_idle(kind):
    actor = kind.options(max_restarts=1).remote(np.ones(4 * MB, "u1"))
    assert zray.get(actor.method.remote(), timeout=20) == 1
    del actor
    wait_until(lambda: not ask("objects"))


def test_map_items_are_released_when_the_map_finishes():
    values = zray.get(
        zray.remote(lambda item: len(item)).map([[zray.put(np.ones(MB, "u1"))] for _ in range(8)])
    )
    assert values == [1] * 8
    wait_for_empty_store()


def test_no_call_is_lost_when_an_actor_restarts_in_the_same_shared_worker(tmp_path):
    """Resent calls can overtake both the old incarnation's exit and the new one's start."""
    options = {"max_restarts": -1, "max_task_retries": -1}
    stays = SHARED.options(name="stays").remote()
    zray.get(stays.method.remote(), timeout=20)  # Keeps the worker alive.
    for number in range(10):
        actor = SHARED.options(**options).remote()
        hold = str(tmp_path / f"hold{number}")
        first = actor.wait.remote(hold)
        others = [actor.method.remote() for _ in range(5)]
        zray.kill(actor, no_restart=False)
        later = actor.method.remote()
        open(hold, "w").close()
        assert zray.get([*others, later], timeout=20) == [0] * 6
        zray.get(first, timeout=20)
        del actor
