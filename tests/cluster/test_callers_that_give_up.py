"""Tests that a journaled method with effects runs to its end without its caller."""

import asyncio
import io
import itertools
import time
from contextlib import redirect_stderr

import pytest

import zray
from tests.cluster.durable_methods import ASYNC, PLAIN, World, create, get
from tests.cluster.programs import echo
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import DeadlineExceededError, TaskCancelledError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]
TIMEOUT_S = 1.0


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


@zray.remote(num_cpus=0)
def gated(world):
    world.block("expired")
    return "task"


def expire(actor, world, body, *args):
    """Return the actor's rows after a call that has outlasted its deadline."""
    get(actor.read.remote())
    with pytest.raises(DeadlineExceededError):
        get(actor.run.options(timeout=TIMEOUT_S).remote(body, *args))
    # The node has passed the cancellation on before it starts another worker.
    get(create("state").read.remote())
    world.mark("expired")
    return get(actor.read.remote())


@ASYNC
@pytest.mark.parametrize("effect", ["call", "one-way call", "step"])
@pytest.mark.any_driver
def test_an_async_method_and_its_work_outlast_the_deadline(kind, effect, world):
    async def body(_self, stock):
        before = [gated.remote(world), *gated.map([world])]
        if effect == "call":
            await stock.run.remote(lambda _stock: world.block("expired"))
        elif effect == "step":
            await zray.step(asyncio.sleep, 0)
        else:
            stock.add.remote(1)
        return [*await asyncio.gather(*before, gated.remote(world)), await gated.remote(world)]

    assert expire(create(kind), world, body, create("key")) == [["task"] * 4]


@PLAIN
def test_the_work_of_a_plain_method_expires_only_by_its_own_timeout(kind, world):
    def body(_self, stock):
        before = gated.remote(world)
        zray.get(stock.add.remote(1))
        with pytest.raises(DeadlineExceededError):
            zray.get(gated.options(timeout=0.01).remote(World(world.folder / "none")))
        return zray.get([before, gated.remote(world)]), zray.get_runtime_context().is_canceled()

    assert expire(create(kind), world, body, create("state")) == [(["task"] * 2, True)]


@ASYNC
def test_a_deadline_that_has_not_interrupted_the_method_yet_is_revoked(kind, world):
    async def body(_self, stock):
        world.block("expired")
        return await stock.add.remote(1), await gated.remote(world)

    assert expire(create(kind), world, body, create("state")) == [(1, "task")]


@ASYNC
def test_an_async_method_without_effects_still_stops(kind, world):
    assert expire(create(kind), world, lambda _self: world.reach("never")) == []


@PLAIN
def test_the_map_of_a_method_without_effects_still_expires(kind, world):
    never = World(world.folder / "none")
    assert expire(create(kind), world, lambda _self: zray.get(gated.map([never] * 2))) == []


@ASYNC
@pytest.mark.parametrize("how", ["cancel", "kill"])
@pytest.mark.parametrize("effect", ["call", "step"])
def test_an_explicit_end_stops_the_method_and_warns(kind, how, effect, world):
    async def body(_self, stock):
        await (stock.add.remote(1) if effect == "call" else zray.step(asyncio.sleep, 0))
        world.mark("begun")
        await world.reach("never")

    actor = create(kind)
    with redirect_stderr(io.StringIO()) as stderr:
        ref = actor.run.options(timeout=600).remote(body, create("state"))
        wait_until(lambda: world.has("begun"))
        zray.cancel(ref, recursive=False) if how == "cancel" else zray.kill(actor)
        with pytest.raises(TaskCancelledError if how == "cancel" else zray.errors.ActorDiedError):
            get(ref)
        wait_until(lambda: stderr.getvalue().count(" stand"))


@pytest.mark.parametrize("kind", ["replay", "async state", "key", "async key"])
@pytest.mark.parametrize(("length", "crashes"), [(10, False), (10, True), (None, False)])
def test_a_stream_runs_on_unless_it_is_long(kind, length, crashes, world):
    def body(self, stock):
        zray.get(stock.add.remote(1))
        world.block("expired")
        if crashes:
            world.crash()
        for each in itertools.islice(itertools.count(), length):
            yield zray.get(stock.add.remote(each))
        self.rows.append("end")

    actor = create(kind)
    with redirect_stderr(io.StringIO()) as stderr:
        get(actor.read.remote())
        with pytest.raises(DeadlineExceededError):
            get([*actor.stream.options(timeout=TIMEOUT_S).remote(body, create("state"))])
        world.mark("expired")
        assert get(actor.read.remote()) == (["end"] if length else [])
        wait_until(lambda: length or stderr.getvalue().count("has stopped at a yield"))


@pytest.mark.parametrize("kind", ["replay", "state", "shared", "key", "async state", "async key"])
@pytest.mark.parametrize("polled", ["journaled actor", "task", "step"])
@pytest.mark.any_driver
def test_a_cancellation_after_the_deadline_stops_a_polling_method(kind, polled, world):
    def body(self, stock):  # It never awaits, even in an async method.
        zray.get(stock.add.remote(0))
        polls = {
            "journaled actor": lambda: zray.get(stock.read.remote()),
            "task": lambda: zray.get(echo.remote(None)),
            "step": lambda: zray.step(time.sleep, 0.01),
        }
        try:
            while True:
                polls[polled]()
                if zray.get_runtime_context().is_canceled():
                    world.mark("late")
        except TaskCancelledError, asyncio.CancelledError:
            self.rows.append(zray.get(stock.add.remote("cleaned up")))
            raise

    actor, stock = create(kind), create("state")
    get([actor.read.remote(), stock.read.remote()])
    ref = actor.run.options(timeout=TIMEOUT_S).remote(body, stock)
    with pytest.raises(DeadlineExceededError):
        get(ref)
    wait_until(lambda: world.has("late"))
    with redirect_stderr(io.StringIO()) as stderr:
        zray.cancel(ref)
        assert get(actor.read.remote()) == ["cleaned up"]
        wait_until(lambda: stderr.getvalue().count("was cancelled, but its calls"))
    with pytest.raises(DeadlineExceededError):
        get(ref)


@pytest.mark.parametrize("kind", ["state", "shared", "key"])
def test_a_late_cancellation_that_ends_the_awaited_task_spares_the_cleanup(kind, world):
    @zray.remote(num_cpus=0)
    def endless():
        world.mark("late")
        world.block("never")

    def body(self, stock):
        zray.get(stock.add.remote(0))
        wait_until(zray.get_runtime_context().is_canceled)
        try:
            zray.get(endless.remote())
        except TaskCancelledError:
            self.rows.append(zray.get(stock.add.remote("cleaned up")))
            raise

    actor, stock = create(kind), create("state")
    get([actor.read.remote(), stock.read.remote()])
    ref = actor.run.options(timeout=TIMEOUT_S).remote(body, stock)
    wait_until(lambda: world.has("late"))
    with redirect_stderr(io.StringIO()) as stderr:
        zray.cancel(ref)
        assert get(actor.read.remote()) == ["cleaned up"]
        wait_until(lambda: stderr.getvalue().count("was cancelled, but its calls"))
    with pytest.raises(DeadlineExceededError):
        get(ref)


@ASYNC
def test_another_holder_of_the_reference_stops_an_overdue_async_method(kind, world):
    async def body(_self, stock):
        await stock.add.remote(1)
        await world.reach("never")

    actor, stock = create(kind), create("state")
    get([actor.read.remote(), stock.read.remote()])
    ref = actor.run.options(timeout=TIMEOUT_S).remote(body, stock)
    with pytest.raises(DeadlineExceededError):
        get(ref)
    get(zray.remote(lambda refs: zray.cancel(refs[0])).remote([ref]))
    assert get(actor.read.remote()) == []


@pytest.mark.parametrize("kind", ["state", "async key"])
def test_a_method_that_runs_on_after_its_deadline_gets_one_warning(kind, world):
    def body(_self, stock, mark):
        zray.get(stock.add.remote(1))
        world.block(mark)

    stock, options = create("state"), {"runtime_env": {"env_vars": {"ZRAY_STALL_S": "0.5"}}}
    late, timely = create(kind, **options), create(kind, **options)
    get([late.read.remote(), timely.read.remote(), stock.read.remote()])
    with printed() as output:
        in_time = timely.run.options(timeout=600, name="timely").remote(body, stock, "end")
        ref = late.run.options(timeout=TIMEOUT_S, name="late").remote(body, stock, "end")
        with pytest.raises(DeadlineExceededError):
            get(ref)
        wait_until(lambda: "late is still running 0.5 s after its deadline" in output(), 30)
        world.mark("end")
        get([in_time, late.read.remote()])
        assert output().count("is still running") == 1
