"""Tests actor exits through sys.exit() and exit_actor(), and cancellation."""

import argparse
import asyncio
import atexit
import contextlib
import os
import sys
import threading

import pytest

import zray as ray
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


class Worker:
    def pid(self):
        return os.getpid()

    def exit(self, status, path=None):
        if path is None or not os.path.exists(path):
            if path is not None:
                open(path, "w").close()
            sys.exit(status)
        return "ran again"


class AsyncWorker(Worker):
    async def exit(self, status, path=None):
        return super().exit(status, path)


KINDS = {
    "plain": (Worker, {}),
    "threaded": (Worker, {"max_concurrency": 2}),
    "async": (AsyncWorker, {}),
}


@pytest.fixture(params=KINDS)
def kind(request):
    cls, options = KINDS[request.param]
    return ray.remote(cls).options(max_restarts=1, **options)


def test_an_actor_that_exits_with_a_status_restarts_as_after_a_crash(kind):
    actor = kind.remote()
    before = ray.get(actor.pid.remote())
    with pytest.raises(ray.exceptions.RayActorError, match="status 3"):
        ray.get(actor.exit.remote(3), timeout=20)
    assert ray.get(actor.pid.remote(), timeout=20) != before
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(actor.exit.remote("words"), timeout=20)


def test_a_call_that_exits_with_a_status_is_retried(kind, tmp_path):
    actor = kind.options(max_task_retries=1).remote()
    assert ray.get(actor.exit.remote(1, str(tmp_path / "once")), timeout=20) == "ran again"


def test_an_actor_that_exits_without_a_status_does_not_restart(kind):
    actor = kind.remote()
    with pytest.raises(ray.exceptions.ActorDiedError, match="ended itself"):
        ray.get(actor.exit.remote(None), timeout=20)
    with pytest.raises(ray.exceptions.ActorDiedError, match="ended itself"):
        ray.get(actor.pid.remote(), timeout=20)


@pytest.mark.parametrize("how", ["exit_actor", "sys.exit"])
def test_an_actor_exits_even_if_its_method_catches_the_exit(kind, how, request):
    class Catches(kind.__wrapped__):
        def end(self):
            try:
                if how == "sys.exit":
                    sys.exit(0)
                ray.actor.exit_actor()
            except BaseException:
                return "still here"

    _cls, options = KINDS[request.node.callspec.params["kind"]]
    actor = ray.remote(Catches).options(**options).remote()
    with pytest.raises(ray.exceptions.ActorDiedError, match="ended itself"):
        ray.get(actor.end.remote(), timeout=20)
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(actor.pid.remote(), timeout=20)


def test_an_actor_exits_even_if_its_async_method_catches_the_exit():
    @ray.remote
    class Catches:
        async def end(self):
            with contextlib.suppress(BaseException):
                ray.actor.exit_actor()
            return "still here"

    with pytest.raises(ray.exceptions.ActorDiedError, match="ended itself"):
        ray.get(Catches.remote().end.remote(), timeout=20)


class ExitsInInit:
    def __init__(self, path):
        atexit.register(path.touch)
        ray.actor.exit_actor()

    async def plain(self):
        """Make it an async actor."""


class LeavesItsExitToTheLoop(ExitsInInit):
    def __init__(self, path):
        atexit.register(path.touch)
        self.exits = asyncio.create_task(self.exit())

    async def exit(self):
        ray.actor.exit_actor()


@pytest.mark.parametrize("cls", [ExitsInInit, LeavesItsExitToTheLoop])
def test_an_actor_may_exit_during_construction(cls, tmp_path):
    actor = ray.remote(cls).remote(tmp_path / "exited")
    wait_until((tmp_path / "exited").exists)
    with pytest.raises(ray.exceptions.ActorDiedError, match="ended itself"):
        ray.get(actor.plain.remote(), timeout=20)


def test_a_method_may_catch_the_system_exit_of_a_library(kind):
    class Parses(kind.__wrapped__):
        def parse(self):
            try:
                argparse.ArgumentParser().parse_args(["--help"])
            except SystemExit as exited:
                return exited.code

    actor = ray.remote(Parses).remote()
    assert ray.get(actor.parse.remote(), timeout=20) == 0
    assert ray.get(actor.pid.remote(), timeout=20)


def test_a_borrower_of_its_ref_can_cancel_a_task(tmp_path):
    path = str(tmp_path / "began")

    @ray.remote
    def slow():
        open(path, "w").close()
        threading.Event().wait(50)

    @ray.remote
    def stop(refs):
        wait_until(lambda: os.path.exists(path))
        ray.cancel(refs[0])

    ref = slow.remote()
    ray.get(stop.remote([ref]), timeout=20)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(ref, timeout=20)


def test_a_borrower_of_its_ref_can_cancel_a_call(tmp_path):
    path = str(tmp_path / "began")

    @ray.remote
    class Looks:
        def __init__(self):
            self.looked = False

        def look(self):
            open(path, "w").close()
            wait_until(ray.get_runtime_context().is_canceled)
            self.looked = True

        def has_looked(self):
            return self.looked

    @ray.remote
    def stop(refs):
        wait_until(lambda: os.path.exists(path))
        ray.cancel(refs[0])

    looks = Looks.remote()
    ref = looks.look.remote()
    ray.get(stop.remote([ref]), timeout=20)
    assert ray.get(looks.has_looked.remote(), timeout=20) is True
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(ref, timeout=20)


@ray.remote
class Notes:
    def __init__(self):
        self.began = self.undone = 0

    def begin(self):
        self.began += 1

    def undo(self):
        self.undone += 1

    def counts(self):
        return self.began, self.undone


@ray.remote(max_retries=0)
def undone_task(notes):
    try:
        ray.get(notes.begin.remote())
        threading.Event().wait(50)
    except KeyboardInterrupt:
        ray.get(notes.undo.remote())
        raise


@ray.remote
class Undone:
    async def call(self, notes):
        try:
            await notes.begin.remote()
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            # The caller no longer wants a value, so the method may return.
            ray.get(notes.undo.remote())


@pytest.mark.parametrize("what", ["a task", "an async call"])
def test_a_cancelled_task_or_call_can_run_cleanup(what):
    notes = Notes.remote()
    begin = undone_task.remote if what == "a task" else Undone.remote().call.remote
    for count in range(1, 16):
        ref = begin(notes)
        wait_until(lambda count=count: ray.get(notes.counts.remote())[0] == count)
        ray.cancel(ref)
        with pytest.raises(ray.exceptions.TaskCancelledError):
            ray.get(ref, timeout=20)
        assert ray.get(notes.counts.remote()) == (count, count)


@pytest.mark.parametrize("what", ["a task", "an async call"])
def test_cancelling_running_work_raises_an_error_that_is_also_a_task_error(what):
    notes = Notes.remote()
    ref = (undone_task.remote if what == "a task" else Undone.remote().call.remote)(notes)

    @ray.remote
    def passes_on(refs):
        return ray.get(refs[0])

    outer = passes_on.remote([ref])
    wait_until(lambda: ray.get(notes.counts.remote())[0] == 1)
    ray.cancel(ref)
    for each in (ref, outer):
        with pytest.raises(ray.exceptions.RayTaskError, match="was cancelled") as caught:
            ray.get(each, timeout=20)
        assert isinstance(caught.value, ray.exceptions.TaskCancelledError)
        assert caught.value.task_id == ref.task_id().hex()


def test_a_cancellation_error_identifies_the_task():
    @ray.remote(num_cpus=2, max_retries=0)
    def busy(*_arguments):
        threading.Event().wait(50)

    running = [busy.remote(), busy.remote()]
    queued, waits = busy.remote(), busy.remote(running[0])
    given = busy.remote(running[1])
    for ref in [waits, queued, *running]:
        ray.cancel(ref, force=ref is running[1])
        with pytest.raises(ray.exceptions.TaskCancelledError, match="busy") as caught:
            ray.get(ref, timeout=20)
        assert caught.value.task_id == ref.task_id().hex()
        assert caught.value.task_id in str(caught.value)
    with pytest.raises(ray.exceptions.TaskCancelledError) as caught:
        ray.get(given, timeout=20)
    assert caught.value.task_id == running[1].task_id().hex(), "the error names the cancelled call"


@pytest.mark.parametrize("kind", [Worker, AsyncWorker])
def test_atexit_handlers_run_when_an_actor_exits(kind, tmp_path):
    path = tmp_path / "ended"

    class Registers(kind):
        def __init__(self):
            atexit.register(path.touch)

    actor = ray.remote(Registers).remote()
    ray.get(actor.pid.remote(), timeout=20)
    del actor
    wait_until(path.exists)
