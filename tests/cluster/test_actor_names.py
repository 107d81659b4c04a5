"""Names of actors while actors come and go: whoever is told of one can use it.

What    A named actor taken again while its last handle goes, from threads and tasks; its name after
        kill(), after a failed __init__, after a crash, after a creation that Ctrl-C ended.
Never   sleeps but inside actors: each round begins where the last one ended.
"""

from __future__ import annotations

import concurrent.futures
import os
import signal
import threading
import time
from pathlib import Path

import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import ActorDiedError, NameTakenError
from zray.util import list_named_actors

pytestmark = pytest.mark.usefixtures("node")

ROUNDS = 40
POLL_S = 0.005
LONG_S = 60.0


@zray.remote(num_cpus=0)
class Named:
    def __init__(self, text=""):
        if text:
            raise ValueError(text)
        self.calls = 0

    def call(self):
        self.calls += 1
        return self.calls

    def wait_for(self, path, begun=None):
        if begun is not None:
            Path(begun).touch()
        while not os.path.exists(path):
            time.sleep(POLL_S)
        return self.call()


def take(name, **options):
    return Named.options(name=name, get_if_exists=True, **options).remote()


def get_or_make(name):
    try:
        return zray.get_actor(name)
    except ValueError:
        return Named.options(name=name).remote()


def test_get_if_exists_gives_up_on_a_name_that_is_taken_and_not_found(monkeypatch):
    holder = take("hidden")
    monkeypatch.setattr("zray.actor.named_handle", lambda _name, _namespace: None)
    with pytest.raises(zray.errors.ActorUnavailableError, match="the name 'hidden' is taken"):
        take("hidden")
    zray.kill(holder)


@pytest.mark.parametrize("isolation", ["process", "shared"])
@pytest.mark.parametrize("taken", [take, get_or_make])
def test_a_named_actor_is_taken_again_while_its_last_handle_goes(taken, isolation):
    name = f"{taken.__name__}-{isolation}"
    for _ in range(ROUNDS):
        actor = taken(name) if taken is get_or_make else taken(name, isolation=isolation)
        assert zray.get(actor.call.remote(), timeout=20) >= 1
        del actor


def test_many_threads_take_a_named_actor_and_drop_it():
    def once(_number):
        return zray.get(take("churn", isolation="shared").call.remote(), timeout=20)

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert min(pool.map(once, range(3 * ROUNDS))) == 1


def test_tasks_take_the_actor_that_their_driver_has():
    @zray.remote(num_cpus=0.25)
    def once():
        return zray.get(take("common").call.remote())

    keep = take("common")
    counts = zray.get([once.remote() for _ in range(ROUNDS)], timeout=60)
    assert sorted(counts) == list(range(1, ROUNDS + 1))
    assert zray.get(keep.call.remote(), timeout=20) == ROUNDS + 1


@pytest.mark.parametrize("isolation", ["process", "shared"])
@pytest.mark.parametrize("lifetime", [None, "detached"])
def test_a_name_is_free_when_kill_has_returned(lifetime, isolation):
    @zray.remote(num_cpus=0)
    def is_free():
        return ["", "killed"] not in [list(each.values()) for each in list_named_actors(True)]

    for _ in range(ROUNDS // 4):
        actor = Named.options(name="killed", lifetime=lifetime, isolation=isolation).remote()
        assert zray.get(actor.call.remote(), timeout=20) == 1
        zray.kill(actor)
        assert "killed" not in list_named_actors()
        with pytest.raises(ValueError, match="Failed to look up actor"):
            zray.get_actor("killed")
        with pytest.raises(ActorDiedError, match=r"Named.*kill"):
            zray.get(actor.call.remote(), timeout=20)


def test_an_actor_that_restarts_keeps_its_name():
    actor = Named.options(name="kept", max_restarts=1).remote()
    assert zray.get(actor.call.remote(), timeout=20) == 1
    zray.kill(actor, no_restart=False)
    assert zray.get(zray.get_actor("kept").call.remote(), timeout=20) == 1
    with pytest.raises(NameTakenError):
        Named.options(name="kept").remote()
    zray.kill(actor, no_restart=False)
    assert "kept" not in list_named_actors(), "it had one restart"
    with pytest.raises(ActorDiedError, match=r"'kept' of class Named.*max_restarts=1 are used up"):
        zray.get(actor.call.remote(), timeout=20)


def test_the_name_of_an_actor_whose_init_fails_is_free_for_who_has_heard_of_it():
    for number in range(ROUNDS // 2):
        actor = Named.options(name="fails").remote(f"failure {number}")
        with pytest.raises(ActorDiedError, match=f"failure {number}"):
            zray.get(actor.call.remote(), timeout=20)
        assert "fails" not in list_named_actors()
        actor = Named.options(name="fails").remote()
        assert zray.get(actor.call.remote(), timeout=20) == 1
        zray.kill(actor)


def test_the_name_of_an_actor_whose_process_died_is_free_for_who_has_heard_of_it():
    @zray.remote(num_cpus=0)
    class Fragile:
        def pid(self):
            return os.getpid()

        def wait(self):
            time.sleep(LONG_S)

    for _ in range(5):
        actor = Fragile.options(name="fragile").remote()
        pid = zray.get(actor.pid.remote(), timeout=20)
        waiting = actor.wait.remote()
        os.kill(pid, signal.SIGKILL)
        with pytest.raises(ActorDiedError, match=r"'fragile' of class Fragile.*SIGKILL"):
            zray.get(waiting, timeout=20)


def test_one_name_in_two_namespaces_is_that_of_two_actors():
    here, there = take("both", namespace="here"), take("both", namespace="there")
    assert here != there
    zray.kill(here)
    assert zray.get(zray.get_actor("both", namespace="there").call.remote(), timeout=20) == 1
    with pytest.raises(ValueError, match="here"):
        zray.get_actor("both", namespace="here")
    assert there == take("both", namespace="there")


def test_who_asks_for_an_actor_that_ends_waits_until_it_has(tmp_path):
    """Its only holder was killed in the midst of a call, which runs to its end."""
    go, begun = str(tmp_path / "go"), tmp_path / "begun"

    @zray.remote(max_retries=0, num_cpus=0)
    def holds():
        zray.get(take("ends").wait_for.remote(go, str(begun)))

    task = holds.remote()
    wait_until(begun.exists)
    zray.cancel(task, force=True)
    with pytest.raises(zray.exceptions.ZrayError):
        zray.get(task, timeout=20)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        taken = pool.submit(lambda: zray.get(take("ends").call.remote(), timeout=20))
        Path(go).touch()
        assert taken.result(20) in (1, 2)


@pytest.mark.any_driver
def test_a_creation_that_ctrl_c_has_ended_leaves_no_name_taken():
    """At any moment of it: each round is interrupted a little later."""
    main = threading.main_thread().ident
    assert main is not None
    interrupted = 0
    for number in range(ROUNDS):
        timer = threading.Timer(number * 20e-6, signal.pthread_kill, (main, signal.SIGINT))
        actor = None
        try:
            timer.start()
            actor = Named.options(name="interrupted", isolation="shared").remote()
            timer.join()
        except KeyboardInterrupt:
            interrupted += 1
        try:
            timer.join()
        except KeyboardInterrupt:
            interrupted += 1
        if actor is not None:
            zray.kill(actor)
        wait_until(lambda: "interrupted" not in list_named_actors(), what="the name to be free")
    assert interrupted
