"""Tests which calls a restarted actor receives, and which errors the other calls raise."""

import asyncio
import os
import signal
import time

import pytest

import zray
from tests import probes
from tests.waiting import wait_until
from zray.exceptions import ActorDiedError, ActorUnavailableError, UserError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

POLL_S = 0.005


@zray.remote(max_restarts=-1, num_cpus=0)
class Lasting:
    """Logs each call that it starts to a file."""

    def pid(self):
        return os.getpid()

    def note(self, path, number, wait_for=""):
        with open(path, "a") as file:
            file.write(f"{os.getpid()} {number}\n")
        while wait_for and not os.path.exists(wait_for):
            time.sleep(POLL_S)
        return number


@zray.remote(max_restarts=-1, num_cpus=0)
class OnLoop:
    async def pid(self):
        return os.getpid()

    async def note(self, path, number, wait_for=""):
        with open(path, "a") as file:
            file.write(f"{os.getpid()} {number}\n")
        while wait_for and not os.path.exists(wait_for):
            await asyncio.sleep(POLL_S)
        return number


class Fenced:
    """Reports the fencing tokens of its __init__ and of the current call."""

    def __init__(self):
        self.born_with = zray.fencing_token()

    def token(self):
        return self.born_with, zray.fencing_token()


class FencedOnLoop(Fenced):
    async def token(self):
        await asyncio.sleep(0)
        return self.born_with, zray.fencing_token()


def lines(path):
    return path.read_text().splitlines() if path.exists() else []


def kill(pid):
    """Kill a process and wait until it has been reaped."""
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"))


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_an_idle_actor_whose_process_died_answers_the_next_call(isolation):
    actor = Lasting.options(isolation=isolation).remote()
    pid = zray.get(actor.pid.remote(), timeout=20)
    for _ in range(5):
        kill(pid)
        former, pid = pid, zray.get(actor.pid.remote(), timeout=20)
        assert pid != former


def test_an_actor_answers_calls_made_immediately_after_its_process_is_killed():
    actor = Lasting.remote()
    pid = zray.get(actor.pid.remote(), timeout=20)
    for _ in range(10):
        os.kill(pid, signal.SIGKILL)
        former = pid
        while pid == former:
            try:
                pid = zray.get(actor.pid.remote(), timeout=20)
            except ActorUnavailableError:
                continue  # The call had started before the signal arrived.


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_calls_made_after_kill_are_not_lost_with_the_old_incarnation(isolation):
    for _ in range(20):
        actor = Lasting.options(isolation=isolation).remote()
        for _ in range(3):  # The first kill happens before the driver knows the actor's location.
            zray.kill(actor, no_restart=False)
            zray.get(actor.pid.remote(), timeout=20)


@pytest.mark.parametrize("kind", ["main thread", "threads", "event loop"])
def test_unstarted_calls_reach_the_restarted_actor_once_and_in_order(tmp_path, kind):
    running = 1 if kind == "main thread" else 2
    made = OnLoop if kind == "event loop" else Lasting
    actor = made.options(max_concurrency=running).remote()
    pid = zray.get(actor.pid.remote(), timeout=20)
    path = tmp_path / "notes"
    never = str(tmp_path / "never")
    refs = [actor.note.remote(str(path), number, never) for number in range(running)]
    refs += [actor.note.remote(str(path), number) for number in range(running, 10)]
    wait_until(lambda: len(lines(path)) == running)
    kill(pid)
    for ref in refs[:running]:
        with pytest.raises(ActorUnavailableError, match=f"{made.__name__}.*had begun.*SIGKILL"):
            zray.get(ref, timeout=20)
    assert zray.get(refs[running:], timeout=20) == list(range(running, 10))
    again = [int(line.split()[1]) for line in lines(path)[running:]]
    assert sorted(again) == list(range(running, 10))
    assert running > 1 or again == sorted(again)


def test_started_calls_are_retried_up_to_max_task_retries(tmp_path):
    actor = Lasting.options(max_task_retries=1).remote()
    path, go = tmp_path / "notes", tmp_path / "go"
    first = actor.note.remote(str(path), 1, str(go))
    second = actor.note.remote(str(path), 2)
    for count in (1, 2):
        wait_until(lambda count=count: len(lines(path)) == count)
        kill(int(lines(path)[-1].split()[0]))
    with pytest.raises(ActorUnavailableError):
        zray.get(first, timeout=20)
    assert zray.get(second, timeout=20) == 2
    assert [line.split()[1] for line in lines(path)] == ["1", "1", "2"]


def test_the_error_of_a_dead_actor_gives_the_cause(tmp_path):
    actor = Lasting.options(name="mortal", max_restarts=1).remote()
    for _ in range(2):
        kill(zray.get(actor.pid.remote(), timeout=20))
    with pytest.raises(ActorDiedError) as caught:
        zray.get(actor.pid.remote(), timeout=20)
    error = caught.value
    assert not error.retryable
    assert error.actor_id == probes.actor_id(actor)
    assert "SIGKILL" in error.reason
    for part in ("'mortal'", "class Lasting", "SIGKILL", "max_restarts=1 are used up"):
        assert part in str(error)


@pytest.mark.quick
def test_the_error_of_a_restarting_actor_is_retryable(tmp_path):
    actor = Lasting.remote()
    waiting = actor.note.remote(str(tmp_path / "notes"), 1, str(tmp_path / "never"))
    wait_until(lambda: lines(tmp_path / "notes"))
    pid = int(lines(tmp_path / "notes")[0].split()[0])
    kill(pid)
    with pytest.raises(ActorUnavailableError) as caught:
        zray.get(waiting, timeout=20)
    assert caught.value.retryable
    assert "max_task_retries" in str(caught.value)
    assert zray.get(actor.pid.remote(), timeout=20) != pid


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_a_killed_incarnation_receives_no_more_calls(isolation):
    actor = Lasting.options(isolation=isolation).remote()
    for number in range(10):
        zray.kill(actor, no_restart=False)
        assert zray.get(actor.note.remote(os.devnull, number), timeout=20) == number


@pytest.mark.parametrize(
    ("kind", "options"),
    [(Fenced, {}), (Fenced, {"max_concurrency": 2}), (FencedOnLoop, {})],
    ids=["sync", "threaded", "async"],
)
def test_the_fencing_token_grows_with_each_restart(kind, options):
    actor = zray.remote(max_restarts=-1, num_cpus=0, **options)(kind).remote()
    for life in (1, 2, 3):
        assert zray.get(actor.token.remote(), timeout=20) == (life, life)
        zray.kill(actor, no_restart=False)


def test_fencing_token_raises_outside_an_actor():
    with pytest.raises(UserError, match=r"fencing_token\(\) is available only inside an actor"):
        zray.fencing_token()
    with pytest.raises(UserError, match=r"fencing_token\(\)"):
        zray.get(zray.remote(zray.fencing_token).remote(), timeout=20)
