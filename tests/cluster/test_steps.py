"""Tests zray.step() against a provider that logs each request."""

import asyncio
import datetime
import gc
import io
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr
from functools import cached_property
from types import SimpleNamespace

import httpx
import numpy as np
import pytest

import zray
from tests.cluster.durable_methods import ASYNC, PLAIN, World, create, get
from tests.waiting import wait_until
from zray.errors import CallRecoveryError, SerializationError, UserError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


@zray.remote(num_cpus=0)
def task(function, *args):
    return function(*args)


def test_without_a_journal_a_step_is_a_call_with_an_id_of_its_own(world):
    answers = [zray.step(world.ask, question="a"), asyncio.run(zray.step(world.ask_later, "a"))]
    answers.append(get(task.remote(zray.step, world.ask, "a")))
    assert answers == world.answers
    assert len({*world.step_ids} - {"None"}) == 3
    assert zray.get_runtime_context().step_id is None
    assert zray.step(dict, function=1) == {"function": 1}
    with pytest.raises(TypeError, match=r"zray.step\(f, x\)"):
        zray.step(1)


@PLAIN
@pytest.mark.any_driver
def test_only_the_interrupted_step_runs_again_and_it_keeps_its_id(kind, world):
    def interrupted():
        return world.ask("b"), world.crash()

    def body(_self):
        first = [zray.step(world.ask, "a") for _ in range(2)]
        return [*first, zray.step(interrupted)[0]]

    actor = create(kind)
    assert get(actor.run.remote(body)) == [world.answers[each] for each in (0, 1, 3)]
    get(actor.run.remote(body))
    assert world.questions == [*"aabbaab"]
    assert [*map(world.step_ids.index, world.step_ids)] == [0, 1, 2, 2, 4, 5, 6]


@PLAIN
def test_a_method_that_makes_progress_survives_any_number_of_crashes(kind, world):
    def body(_self):
        return [(zray.step(world.ask, each), world.crash(each))[0] for each in "abcde"]

    assert get(create(kind).run.remote(body)) == world.answers


@PLAIN
def test_a_repeat_gets_the_same_exceptions(kind, world):
    class DeclinedError(Exception):
        def __init__(self, *, code):
            super().__init__(f"declined {code}")
            self.code, self.lock = code, threading.Lock()

    def decline():
        raise DeclinedError(code=world.ask("a"))

    def body(_self, ledger):
        for function in (decline, lambda: zray.get(task.remote(decline))):
            try:
                zray.step(function)
            except DeclinedError as error:
                zray.get(ledger.add.remote((error.code, type(error).__name__, str(error))))
        world.crash()

    get(create(kind).run.remote(body, ledger := create("state")))
    assert [code for code, *_rest in get(ledger.read.remote())] == world.answers
    assert len(world.answers) == 2


@PLAIN
def test_what_a_step_reads_and_draws_shifts_nothing_after_it(kind, world):
    def noisy():
        return time.time(), random.random(), np.random.rand(300_000), datetime.datetime.now()

    def body(_self, ledger):
        row = [zray.step(noisy), time.time(), random.random(), np.random.rand()]
        zray.get(ledger.add.remote(row))
        world.crash()
        return row

    row = get(create(kind).run.remote(body, ledger := create("state")))
    np.testing.assert_equal(get(ledger.read.remote()), [row])


def test_a_replay_and_a_repeated_constructor_get_the_outcomes(world):
    @zray.remote(recovery="replay", max_restarts=-1)
    class Unpicklable:
        def __init__(self):
            self.lock, self.rows = threading.Lock(), [zray.step(world.ask, "init")]

        def ask(self, mark):
            self.rows.append(zray.step(world.ask, mark))
            self.rows.append(asyncio.run(zray.step(world.ask_later, mark)))
            world.crash(mark)
            return self.rows

    actor = Unpicklable.remote()
    assert get([actor.ask.remote(each) for each in "aabbc"])[-1] == world.answers
    assert len({*world.step_ids}) == 11


@PLAIN
@pytest.mark.parametrize("how", ["argument", "closure", "function", "left out"])
def test_a_repeat_with_another_step_is_refused_before_that_runs(kind, how, world):
    def body(_self):
        amount = 70 if world.has("crashed") else 10
        if how == "closure" or (how == "function" and amount == 70):
            zray.step(lambda: world.ask(amount))
        elif how == "argument" or amount == 10:
            zray.step(world.ask, amount)
        world.crash()

    actor = create(kind)
    with pytest.raises(CallRecoveryError, match=r"the step .*zray\.step\(\)"):
        get(actor.run.remote(body))
    assert (world.questions, get(actor.read.remote())) == (["10"], [])


@PLAIN
def test_clients_and_the_order_of_steps_may_differ_in_a_repeat(kind, world):
    def body(_self):
        client, lock = random.Random(), [threading.Lock(), httpx.Client(timeout=os.getpid())]
        zray.step(client.random)
        names = sorted("abc", reverse=world.has("crashed"))
        found = {each: zray.step(lambda name, _: world.ask(name), each, lock) for each in names}
        world.crash()
        return found

    assert get(create(kind).run.remote(body)) == dict(zip("abc", world.answers, strict=True))


@PLAIN
def test_the_calls_and_steps_inside_a_step_happen_once(kind, world):
    def book(ledger, name):
        zray.get(ledger.add.remote(zray.step(world.ask, name)))
        world.crash(name)

    def body(_self, ledger):
        zray.step(book, ledger, "a")
        zray.step(book, ledger, "b")
        return zray.get(ledger.add.remote("after"))

    assert get(create(kind).run.remote(body, ledger := create("key"))) == "after"
    assert get(ledger.read.remote()) == [*world.answers, "after"]
    assert world.questions == ["a", "b"]


@PLAIN
@pytest.mark.parametrize(
    "effect",
    [
        "changed self.rows",
        "self.weights",
        "self.rng",
        "self.orders",
        "an argument",
        "set a timer",
        "without waiting",
    ],
)
def test_a_repeat_never_loses_the_side_effect_of_a_step(kind, effect, world):
    def body(self):
        me = zray.get_runtime_context().current_actor
        local, self.weights, self.rng = [], np.zeros(3), np.random.default_rng()
        self.orders = {"ann": [SimpleNamespace(paid=False)]}
        effects = {
            "self.orders": lambda: setattr(self.orders["ann"][0], "paid", True),
            "changed self.rows": lambda: self.rows.append(1),
            "an argument": lambda: local.append(1),
            "self.weights": lambda: self.weights.fill(1),
            "self.rng": self.rng.random,
            "set a timer": me.read.options(after=600).remote,
            "without waiting": me.read.remote,
        }
        zray.step(lambda function: function() and None, effects[effect])
        world.crash()

    with pytest.raises(CallRecoveryError, match=effect):
        get(create(kind).run.remote(body))


@PLAIN
def test_results_that_cannot_last_and_other_threads_are_refused(kind, world):
    def in_threads(function):
        with ThreadPoolExecutor() as pool:
            return pool.submit(function, "a").result()

    actor = create(kind)
    for function in (threading.Lock, lambda: [zray.put(1)]):
        with pytest.raises(SerializationError):
            get(actor.run.remote(lambda _self, function: zray.step(function), function))
    with pytest.raises(UserError, match="to_thread"):
        get(actor.run.remote(lambda _self: in_threads(lambda each: zray.step(world.ask, each))))
    assert [get(actor.run.remote(lambda _self: zray.step(in_threads, world.ask)))] == world.answers
    assert world.step_ids != ["None"]


@PLAIN
@pytest.mark.parametrize("is_listed", [False, True])
def test_a_retry_for_the_exception_of_a_step_runs_only_that_step_again(kind, is_listed, world):
    def flaky():
        world.ask("b")
        if world.mark("failed"):
            raise ConnectionError

    def body(_self):
        return zray.step(world.ask, "a"), zray.step(flaky)

    options = {"restart_policy": zray.RestartPolicy(on=(ConnectionError,))} if is_listed else {}
    run = create(kind, **options).run.options(max_task_retries=2, retry_exceptions=not is_listed)
    assert get(run.remote(body)) == (world.answers[0], None)
    assert [*map(world.step_ids.index, world.step_ids)] == [0, 1, 1]


@ASYNC
def test_concurrent_steps_keep_their_own_answers_and_their_order(kind, world):
    async def body(_self, ledger):
        finished = []

        async def branch(number):
            await zray.step(asyncio.sleep, random.random() / 10)
            finished.append((number, await zray.step(lambda: world.ask_later("same"))))
            await zray.step(asyncio.to_thread, world.ask, number)

        await asyncio.gather(*map(branch, range(30)))
        await ledger.add.remote(finished)
        world.crash()
        return finished

    finished = get(create(kind).run.remote(body, ledger := create("state")))
    assert get(ledger.read.remote()) == [finished]
    assert len(world.answers) == len({*world.step_ids}) == 60


@ASYNC
def test_a_step_that_has_timed_out_times_out_again(kind, world):
    async def body(_self):
        try:
            return await asyncio.wait_for(zray.step(world.ask_later, "slow", "crashed"), 0.2)
        except TimeoutError:
            return zray.step(world.ask, "fallback"), world.crash()

    assert get(create(kind).run.remote(body)) == (*world.answers, None)


@ASYNC
def test_a_killed_saga_cancels_the_flight_that_it_has_booked(kind, world, tmp_path):
    async def book_hotel():
        await task.remote(world.ask, "hotel")
        world.crash()

    async def book(_self):
        flight = await zray.step(task.remote, world.ask, "flight")
        if await zray.step(book_hotel) is None:
            await zray.step(lambda: task.remote(world.ask, f"cancel-{flight}"))

    get(create(kind, name=tmp_path.name, durable=tmp_path / "state").run.remote(book))
    assert world.questions == ["flight", "hotel", "hotel", f"cancel-{world.answers[0]}"]


@ASYNC
def test_a_killed_agent_finishes_its_turn_with_its_one_ticket(kind, world, tmp_path):
    async def ask_model(text):
        answer = await task.remote(world.ask, text)
        if text == "summarize":
            world.crash()
        return answer

    async def turn(_self, tickets):
        await tickets.add.remote(title := await zray.step(ask_model, "printer"))
        return title, await zray.step(ask_model, "summarize")

    agent = create(kind, name=tmp_path.name, durable=tmp_path / "state")
    title, summary = get(agent.run.remote(turn, tickets := create("key")))
    assert (get(tickets.read.remote()), world.answers[::2]) == ([title], [title, summary])


@PLAIN
def test_a_repeat_that_submits_tasks_outside_a_step_warns_once(kind, world):
    def body(_self, run, mark):
        run(lambda: zray.get([task.remote(int), task.remote(int)]))
        world.crash(mark)
        print(mark, "has ended", file=sys.stderr)

    actor = create(kind)
    with redirect_stderr(io.StringIO()) as stderr:
        for mark, run, count in (("inside", zray.step, 0), ("outside", lambda each: each(), 1)):
            get(actor.run.remote(body, run, mark))
            wait_until(lambda mark=mark: stderr.getvalue().count(f"{mark} has ended"))
            assert (
                stderr.getvalue().count("Runner.run runs again, and submits its tasks again")
                == count
            )


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_the_records_of_finished_calls_go(kind, tmp_path):
    actor = create(kind, name=tmp_path.name, durable=tmp_path)
    for _ in range(120):
        get(actor.run.remote(lambda _self: len(zray.step(bytes, 4 << 20))))
    assert sum(each.stat().st_blocks * 512 for each in tmp_path.rglob("*")) < 240 << 20


@PLAIN
def test_another_call_of_a_retried_task_has_its_own_steps(kind, world):
    def body(self):
        self.rows.append(zray.step(world.ask, "second"))
        world.crash("actor")

    def client(actor):
        if world.has("task"):
            return get(actor.__ray_call__.remote(body))
        get(actor.run.remote(lambda _self: zray.step(world.ask, "first")))
        return world.crash("task")

    get(task.remote(client, actor := create(kind)))
    assert get(actor.read.remote()) == world.answers


@PLAIN
def test_a_repeat_may_read_a_result_that_was_pending_when_it_was_passed(kind, world):
    def body(_self, ledger):
        reply = ledger.add.remote(ref := task.remote(world.block, "restarted"))
        zray.wait([reply], timeout=0.01)
        world.crash()
        world.mark("restarted")
        return zray.get([ref, reply])

    with redirect_stderr(io.StringIO()) as stderr:
        assert get(create(kind).run.remote(body, create("state"))) == [None, None]
        wait_until(lambda: stderr.getvalue().count("while it was pending"))


@ASYNC
def test_a_hedged_request_is_hedged_again(kind, world):
    async def body(_self):
        first = asyncio.ensure_future(zray.step(world.ask_later, "slow", "hedged"))
        if not (await asyncio.wait([first], timeout=0.2))[0]:
            zray.step(world.mark, "hedged")
        return await first, world.crash()

    assert get(create(kind).run.remote(body)) == (*world.answers, None)


@PLAIN
def test_each_attempt_gets_a_copy_of_an_attribute(kind):
    assert not get(create(kind).run.remote(lambda self: zray.step(lambda: self.rows) is self.rows))


@ASYNC
def test_the_executor_of_an_async_step_has_its_id(kind, world):
    async def ask():
        world.ask("loop")
        await asyncio.get_running_loop().run_in_executor(None, world.ask, "thread")

    get(create(kind).run.remote(lambda _self: zray.step(ask)))
    assert world.step_ids[0] == world.step_ids[1]


@PLAIN
def test_a_retry_in_place_may_ask_something_else(kind, world):
    def body(self):
        self.rows.append(zray.step(world.ask, len(self.rows)))
        assert len(self.rows) == 2

    get(create(kind).run.options(max_task_retries=1, retry_exceptions=True).remote(body))
    assert world.questions == ["0", "1"]


@pytest.mark.parametrize("kind", ["key", "async key"])
@pytest.mark.any_driver
def test_a_crash_does_not_shorten_the_streams_of_a_live_reader(kind, world):
    def body(_self):
        for each in range(100):
            yield zray.step(lambda value: zray.get(task.remote(int, value)), each)
            if each == 2:
                world.crash()

    actor = create(kind, interleave=True)
    streams = [actor.stream.remote(body) for _ in range(2)]
    assert [get([*each]) for each in streams] == [[*range(100)]] * 2


@ASYNC
def test_a_race_has_the_same_winner_in_a_repeat(kind, world):
    async def body(_self):
        slow = asyncio.ensure_future(zray.step(world.reach, "decided"))
        quick = asyncio.ensure_future(zray.step(asyncio.sleep, 0))
        done, _pending = await asyncio.wait([slow, quick], return_when=asyncio.FIRST_COMPLETED)
        world.mark("decided")
        await slow
        world.crash()
        return done == {quick}

    assert get(create(kind).run.remote(body))


@pytest.mark.parametrize("kind", ["state", "key", "async key"])
def test_a_finished_call_frees_its_outcomes_without_the_garbage_collector(kind):
    def body(_self):
        gc.disable()
        zray.step(bytes, 1 << 20)
        return sum(type(each).__name__ == "StepTable" for each in gc.get_objects())

    actor = create(kind)
    assert [get(actor.run.remote(body)) for _ in range(5)][-1] <= 2


@PLAIN
def test_a_step_may_read_a_cached_property(kind, world):
    class Settings:
        __hash__ = None

        def __eq__(self, other):
            return type(other) is type(self)

    def body(self):
        Settings.question = cached_property(lambda _settings: "a")
        Settings.question.__set_name__(Settings, "question")
        self.settings = Settings()
        answer = zray.step(lambda: world.ask(self.settings.question))
        del self.settings, Settings.question
        world.crash()
        return answer

    assert [get(create(kind).run.remote(body))] == world.answers


class Order:
    is_paid = False

    def pay(self):
        self.is_paid = True


@pytest.mark.parametrize("change", ["member", "element", "object", "method", "argument", "thread"])
def test_a_repeat_loses_no_change_deep_in_the_state(change, world):
    async def body(self):
        self.counts, self.weights, local = [0] * 500, np.zeros(500), [0] * 500
        self.orders = [Order() for _ in range(500)]
        if change == "thread":
            await zray.step(asyncio.to_thread, lambda: time.sleep(0.05) or self.orders[-1].pay())
        else:
            functions = {
                "member": lambda: self.counts.__setitem__(-1, 1),
                "element": lambda: self.weights.put(499, 1),
                "object": lambda: self.orders[-1].pay(),
                "method": self.orders[-1].pay,
                "argument": lambda: local.__setitem__(-1, 1),
            }
            zray.step(functions[change])
        world.crash()

    with pytest.raises(CallRecoveryError, match="had changed"):
        get(create("async state").run.remote(body))


@PLAIN
@pytest.mark.parametrize("is_captured", [False, True])
def test_a_repeat_loses_no_change_of_a_local_object(kind, is_captured, world):
    def body(self):
        order = Order()
        zray.step(*[lambda: order.pay()] if is_captured else [Order.pay, order])
        world.crash()
        self.order = order

    with pytest.raises(CallRecoveryError, match="had changed an argument"):
        get(create(kind).run.remote(body))


@ASYNC
def test_a_local_client_and_a_sibling_task_may_change_during_a_step(kind, world):
    async def body(self):
        async def ask(question, pay):
            pay()
            await asyncio.sleep(0.01 * len(self.rows))
            return world.ask(question)

        async def sibling(question):
            self.rows.append(question)
            self.rows.append(await zray.step(ask, question, client.pay))

        client = Order()
        await asyncio.gather(sibling("a"), sibling("b"))
        task = asyncio.create_task(sibling("c"))
        await sibling("d")
        await task
        world.crash()

    get(create(kind).run.remote(body))
    assert sorted(world.questions) == [*"abcd"]
