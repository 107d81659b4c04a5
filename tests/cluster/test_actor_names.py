"""Tests actor names under races with creation, release, kill, crashes and Ctrl-C."""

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

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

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


def test_get_if_exists_fails_if_the_name_is_taken_but_the_lookup_finds_nothing(monkeypatch):
    holder = take("hidden")
    monkeypatch.setattr("zray.actor.named_handle", lambda _name, _namespace: None)
    with pytest.raises(zray.errors.ActorUnavailableError, match="the name 'hidden' is taken"):
        take("hidden")
    zray.kill(holder)


@pytest.mark.parametrize("isolation", ["process", "shared"])
@pytest.mark.parametrize("taken", [take, get_or_make])
def test_a_named_actor_can_be_requested_while_its_last_handle_is_released(taken, isolation):
    name = f"{taken.__name__}-{isolation}"
    for _ in range(ROUNDS):
        actor = taken(name) if taken is get_or_make else taken(name, isolation=isolation)
        assert zray.get(actor.call.remote(), timeout=20) >= 1
        del actor


def test_many_threads_get_and_drop_one_named_actor():
    def once(_number):
        return zray.get(take("churn", isolation="shared").call.remote(), timeout=20)

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert min(pool.map(once, range(3 * ROUNDS))) == 1


def test_tasks_get_the_named_actor_that_their_driver_holds():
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
    assert "kept" not in list_named_actors(), "the actor had only one restart"
    with pytest.raises(ActorDiedError, match=r"'kept' of class Named.*max_restarts=1 are used up"):
        zray.get(actor.call.remote(), timeout=20)


def test_the_name_is_free_once_a_caller_has_seen_init_fail():
    for number in range(ROUNDS // 2):
        actor = Named.options(name="fails").remote(f"failure {number}")
        with pytest.raises(ActorDiedError, match=f"failure {number}"):
            zray.get(actor.call.remote(), timeout=20)
        assert "fails" not in list_named_actors()
        actor = Named.options(name="fails").remote()
        assert zray.get(actor.call.remote(), timeout=20) == 1
        zray.kill(actor)


def test_the_name_is_free_once_a_caller_has_seen_the_actor_die():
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


def test_the_same_name_in_two_namespaces_names_two_actors():
    here, there = take("both", namespace="here"), take("both", namespace="there")
    assert here != there
    zray.kill(here)
    assert zray.get(zray.get_actor("both", namespace="there").call.remote(), timeout=20) == 1
    with pytest.raises(ValueError, match="here"):
        zray.get_actor("both", namespace="here")
    assert there == take("both", namespace="there")


def test_get_if_exists_waits_for_an_exiting_actor(tmp_path):
    """The only holder of the actor was killed during a call, which runs to completion."""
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
def test_a_creation_interrupted_by_ctrl_c_leaves_the_name_free():
    """Each round interrupts the creation a little later."""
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
