"""Tests that the concurrency groups of an actor do not block each other."""

import asyncio
import threading

import pytest

import zray as ray
from tests.waiting import wait_until


class Gates:
    """Base class whose methods block until their gate is opened."""

    def __init__(self):
        self.gates = {name: threading.Event() for name in ("slow", "health", "")}
        self.ended = []

    def pass_gate(self, name):
        assert self.gates[name].wait(20)
        self.ended.append(name)
        return name

    def open(self, name):
        self.gates[name].set()
        return list(self.ended)


class Threaded(Gates):
    @ray.method(concurrency_group="slow")
    def slow(self, value=None):
        return self.pass_gate("slow")

    @ray.method(concurrency_group="health")
    def health(self, opens):
        return self.open(opens)

    def plain(self):
        return self.pass_gate("")


class Async(Gates):
    def __init__(self):
        super().__init__()
        self.loop = asyncio.get_running_loop()

    @ray.method(concurrency_group="slow")
    async def slow(self, value=None):
        return self.pass_gate("slow")  # Blocks the event loop, as synchronous code does.

    @ray.method(concurrency_group="health")
    async def health(self, opens):
        await asyncio.sleep(0)
        return self.open(opens)

    async def plain(self):
        assert asyncio.get_running_loop() is self.loop
        return self.pass_gate("")


@pytest.fixture(params=[Threaded, Async])
def actor(request):
    return ray.remote(concurrency_groups={"slow": 1, "health": 1})(request.param).remote()


def test_a_blocked_method_does_not_block_other_groups(actor):
    working = [actor.slow.remote(), actor.plain.remote()]
    assert ray.get(actor.health.remote("slow"), timeout=20) == []
    assert ray.get(working[0], timeout=20) == "slow"
    assert ray.get(actor.health.remote(""), timeout=20) == ["slow"]
    assert ray.get(working[1], timeout=20) == ""


def test_a_call_waiting_for_its_argument_does_not_block_other_groups(actor):
    @ray.remote(num_cpus=0)
    def late(handle):
        return ray.get(handle.health.remote("slow"))

    # The task depends on a call that is submitted after the call that waits for the task.
    waits = actor.slow.remote(late.remote(actor))
    assert ray.get(actor.health.remote(""), timeout=20) == []
    assert ray.get(waits, timeout=20) == "slow"


def test_an_async_actor_call_waits_only_for_its_own_arguments():
    @ray.remote
    class Echo:
        async def echo(self, value):
            return value

    @ray.remote(num_cpus=0)
    def through(handle):
        return ray.get(handle.echo.remote("through"))

    echo = Echo.remote()
    first = echo.echo.remote(through.remote(echo))
    assert ray.get([echo.echo.remote(each) for each in range(20)], timeout=20) == list(range(20))
    assert ray.get(first, timeout=20) == "through"


def test_actor_exit_cancels_the_coroutines_of_all_groups(tmp_path):
    began, path = tmp_path / "began", tmp_path / "ended"

    @ray.remote(concurrency_groups={"slow": 1})
    class Waits:
        @ray.method(concurrency_group="slow")
        async def wait(self):
            began.touch()
            try:
                await asyncio.Event().wait()
            finally:
                path.touch()

        async def end(self):
            ray.actor.exit_actor()

    actor = Waits.remote()
    waits = actor.wait.remote()
    wait_until(began.exists)
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(actor.end.remote(), timeout=20)
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(waits, timeout=20)
    wait_until(path.exists)


def test_a_cancelled_call_frees_its_group():
    @ray.remote(concurrency_groups={"slow": 1})
    class Waits:
        @ray.method(concurrency_group="slow")
        async def wait(self):
            await asyncio.Event().wait()

        @ray.method(concurrency_group="slow")
        async def next(self):
            return "next"

    actor = Waits.remote()
    waits, behind = actor.wait.remote(), actor.next.remote()
    ray.cancel(waits)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(waits, timeout=20)
    assert ray.get(behind, timeout=20) == "next"


def test_groups_are_independent_in_a_shared_worker():
    actor_class = ray.remote(concurrency_groups={"slow": 1, "health": 1}, isolation="shared")(Async)
    actor, other = actor_class.remote(), actor_class.remote()
    working = actor.slow.remote()
    assert ray.get([actor.health.remote("slow"), other.health.remote("slow")], timeout=20)
    assert ray.get(working, timeout=20) == "slow"
    ray.kill(actor)
    assert ray.get(other.slow.remote(), timeout=20) == "slow"
