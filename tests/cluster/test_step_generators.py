"""Tests the steps whose functions are generators, against a provider that logs each item."""

import asyncio
import contextlib
import gc
import inspect
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import wraps

import pytest

import zray
from tests.cluster.durable_methods import ASYNC, PLAIN, World, create, get
from zray.errors import CallRecoveryError, DeadlineExceededError, SerializationError, UserError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

BOTH = pytest.mark.parametrize("kind", ["state", "key", "async state", "async key"])
EVERY = pytest.mark.parametrize(
    "kind", ["replay", "state", "shared", "key", "async state", "async shared", "async key"]
)


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


@zray.remote(num_cpus=0)
def task(function, *args):
    return function(*args)


def tokens(world, questions="abc", crash_after=None):
    for each in questions:
        yield world.ask(each)
        if each == crash_after:
            world.crash()


def as_async(function):
    async def generate(*args):
        with contextlib.closing(function(*args)) as items:
            for each in items:
                await asyncio.sleep(0)
                yield each

    return generate


def run(kind, body, *args, actor=None, **options):
    """Run `body(self, step, *args)`, whose `step` takes a generator function.

    An async kind gets an async generator. A plain kind gets a plain one behind the same interface,
    whose coroutines never wait.
    """

    class Plain:
        def __init__(self, function, *args):
            self.items = zray.step(function, *args)

        def __aiter__(self):
            return self

        async def __anext__(self):
            for each in self.items:
                return each
            raise StopAsyncIteration

        async def asend(self, value):
            return self.items.send(value)

        async def athrow(self, error):
            return self.items.throw(error)

        async def aclose(self):
            self.items.close()

    def method(self, *args):
        if "async" in kind:
            return body(self, lambda function, *args: zray.step(as_async(function), *args), *args)
        try:
            body(self, Plain, *args).send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError

    return get((actor or create(kind)).run.options(**options).remote(method, *args))


async def collect(items):
    return [each async for each in items]


# -- Without a journal ---------------------------------------------------------------------------


def test_without_a_journal_only_the_generator_has_the_id(world):
    def read():
        return [(each, zray.get_runtime_context().step_id) for each in zray.step(tokens, world)]

    async def read_async():
        items = zray.step(as_async(tokens), world)
        return [(each, zray.get_runtime_context().step_id) async for each in items]

    rows = read() + asyncio.run(read_async()) + get(task.remote(read))
    assert rows == [(each, None) for each in world.answers]
    assert [*map(world.step_ids.index, world.step_ids)] == [0, 0, 0, 3, 3, 3, 6, 6, 6]
    assert "None" not in world.step_ids


def test_without_a_journal_a_generator_keeps_its_whole_protocol(world):
    def echo():
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            world.ask("end")
        return "result"

    async def echo_async():
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            world.ask("end")

    async def use_async():
        items = zray.step(echo_async)
        assert inspect.isasyncgen(items)
        seen = [await anext(items), await items.asend(1), await items.athrow(KeyError())]
        await items.aclose()
        return seen

    items = zray.step(echo)
    assert inspect.isgenerator(items)
    seen = [next(items), items.send(1), items.throw(KeyError())]
    assert seen == asyncio.run(use_async()) == ["first", 1, "caught"]
    with pytest.raises(StopIteration, match="result"):
        next(items)
    next(items := zray.step(echo))
    items.close()
    assert len({*world.step_ids} - {"None"}) == 3


def test_without_a_journal_a_step_returns_a_generator_that_exists_already():
    def primed():
        next(echo := (lambda: (yield (yield)))())
        return echo

    numbers = (each for each in range(3))
    assert [next(zray.step(lambda: numbers)) for _ in range(3)] == [0, 1, 2]
    assert zray.step(primed).send(5) == 5


# -- Ends and crashes ----------------------------------------------------------------------------


@EVERY
@pytest.mark.any_driver
def test_items_arrive_as_they_come_and_a_repeat_gets_the_stored_ones(kind, world):
    async def body(_self, step):
        seen = []
        async for each in step(tokens, world):
            seen.append(each)
            assert zray.get_runtime_context().step_id is None
            assert world.has("crashed") or world.answers == seen
        world.crash()
        return seen

    assert run(kind, body) == world.answers
    assert world.questions == [*"abc"]


@EVERY
def test_an_interrupted_generator_runs_again_with_its_id(kind, world):
    async def body(self, step):
        self.seen = []
        async for each in step(tokens, world, "abc", "b"):
            self.seen.append(each)
            zray.step(int)  # This puts the items so far into the journal.
        world.crash("again")
        return self.seen

    assert run(kind, body) == world.answers[2:]
    assert (world.questions, len({*world.step_ids})) == ([*"ababc"], 1)


@BOTH
def test_a_repeat_gets_the_items_and_then_the_same_error(kind, world):
    def failing():
        yield from tokens(world, "ab")
        raise KeyError(world.ask("c"))

    async def body(_self, step):
        seen = []
        try:
            async for each in step(failing):
                seen.append(each)
        except KeyError as error:
            world.crash()
            return [*seen, *error.args]

    assert run(kind, body) == world.answers
    assert len(world.answers) == 3


@PLAIN
@pytest.mark.parametrize("form", ["lambda", "decorator", "object", "nested"])
def test_any_callable_may_return_the_generator_and_that_may_return_a_value(kind, form, world):
    def generate():
        yield from tokens(world, "ab")
        return world.ask("c")

    class Model:
        def __call__(self):
            return (yield from generate())

    def body(_self):
        def read():
            seen.append((yield from zray.step(functions[form])))

        functions = {
            "lambda": lambda: generate(),
            "decorator": wraps(generate)(lambda: generate()),
            "object": Model(),
            "nested": lambda: zray.step(generate),
        }
        seen = []
        for each in read():
            seen.append(each)
        world.crash()
        return seen

    assert get(create(kind).run.remote(body)) == world.answers
    assert len(world.answers) == 3


@BOTH
def test_a_function_that_fails_in_its_second_run_leaves_no_items_of_the_first(kind, world):
    def open_stream():
        if world.has("crashed"):
            raise KeyError(world.ask("refused"))
        return (as_async(tokens) if "async" in kind else tokens)(world, "ab", "a")

    async def body(_self, _step):
        try:
            items = zray.step(open_stream)
        except KeyError as error:
            zray.step(int)
            world.crash("again")
            return error.args[0]
        while await anext(items) if "async" in kind else next(items):
            zray.step(int)

    assert run(kind, body) == world.answers[1]
    assert world.questions == ["a", "refused"]


# -- The method stops early ----------------------------------------------------------------------


@EVERY
@pytest.mark.parametrize("how", ["break", "close", "exception", "collector"])
def test_a_repeat_gets_the_items_up_to_an_early_stop(kind, how, world):
    def generate():
        try:
            yield from tokens(world)
        finally:
            world.ask("closed")

    async def read(step, seen):
        async for each in step(generate):
            seen.append(each)
            if len(seen) == 2 and how == "break":
                break
            if len(seen) == 2:
                raise KeyError

    async def body(_self, step):
        seen = []
        if how in ("break", "exception"):
            with contextlib.suppress(KeyError):
                await read(step, seen)
        else:
            cycle = [step(generate)]
            seen += [await anext(cycle[0]), await anext(cycle[0])]
            cycle.append(await cycle[0].aclose() if how == "close" else cycle)
            del cycle
            gc.collect()
        zray.step(len, seen)  # No iteration of the loop precedes this output.
        world.crash()
        return seen

    assert run(kind, body) == world.answers[:2]
    is_cleaned = how == "close" or "async" not in kind
    assert world.questions == ["a", "b", "closed"][: 2 + is_cleaned]
    assert len({*world.step_ids}) == 1


@BOTH
def test_a_generator_that_is_closed_before_its_first_item_has_ended(kind, world):
    def open_stream():
        world.ask("open")
        return tokens(world)

    async def body(_self, _step):
        zray.step(open_stream).close()
        zray.step(len, "")
        world.crash()

    run(kind, body)
    assert world.questions == ["open"]


@ASYNC
def test_the_cleanup_after_a_break_is_a_part_of_the_step(kind, world):
    async def generate():
        try:
            yield 1
        finally:
            await world.ask_later("closed")
            world.mark("closed")

    async def body(_self):
        async for _each in zray.step(generate):
            break
        await world.reach("closed")

    get(create(kind).run.remote(body))
    assert world.step_ids != ["None"]


@PLAIN
def test_a_repeat_that_reads_beyond_an_early_stop_is_refused(kind, world):
    def body(_self):
        for _each in zray.step(tokens, world):
            if not world.has("crashed"):
                break
        zray.step(int)
        world.crash()

    with pytest.raises(CallRecoveryError, match="tokens for more than the 1 items"):
        get(create(kind).run.remote(body))
    assert world.questions == ["a"]


@BOTH
def test_an_error_of_the_cleanup_reaches_the_method_and_refuses_a_repeat(kind, world):
    def generate():
        try:
            yield 1
        finally:
            raise KeyError

    async def body(_self, step):
        await anext(items := step(generate))
        with pytest.raises(KeyError):
            await items.aclose()
        zray.step(int)
        world.crash()

    with pytest.raises(CallRecoveryError, match="raised KeyError while it was closed"):
        run(kind, body)


def test_a_replay_gets_the_items_of_finished_stopped_and_suspended_generators(world):
    async def read_async():
        return await collect(zray.step(as_async(tokens), world))

    @zray.remote(recovery="replay", max_restarts=-1)
    class Unpicklable:
        def __init__(self):
            self.lock, self.rows, self.kept = threading.Lock(), [], []
            self.ask()

        def ask(self):
            self.rows += [*zray.step(tokens, world), *asyncio.run(read_async())]
            self.rows.append(next(zray.step(tokens, world)))
            self.kept.append(zray.step(tokens, world))
            self.rows.append(next(self.kept[-1]))

        def read(self):
            world.crash()
            return self.rows

    actor = Unpicklable.remote()
    get([actor.ask.remote(), actor.ask.remote()])
    assert get(actor.read.remote()) == world.answers
    assert len(world.answers) == 24


def test_an_interrupted_constructor_runs_its_generator_again(world):
    @zray.remote(recovery="replay", max_restarts=-1)
    class Loader:
        def __init__(self):
            self.rows = [*zray.step(tokens, world, "abc", "b")]

        def read(self):
            return self.rows

    assert get(Loader.remote().read.remote()) == world.answers[2:]
    assert len({*world.step_ids}) == 1


@BOTH
@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("how", ["generator", "loop", "held", "after a later step"])
def test_a_retry_runs_the_generator_again_that_its_exception_has_ended(kind, is_listed, how, world):
    def fail_once(place):
        if how == place and world.mark("failed"):
            raise ConnectionError

    def generate():
        yield world.ask("a")
        fail_once("generator")
        yield world.ask("b")

    async def body(_self, step):
        seen, held = [], step(generate) if how == "held" else None
        async for each in held or step(generate):
            seen.append(each)
            fail_once("loop"), fail_once("held")
            if how == "after a later step":
                break
        zray.step(int)
        fail_once("after a later step")
        return seen

    options = {"restart_policy": zray.RestartPolicy(on=(ConnectionError,))} if is_listed else {}
    actor = create(kind, **options)
    seen = run(kind, body, actor=actor, max_task_retries=2, retry_exceptions=not is_listed)
    assert world.questions == (["a"] if how == "after a later step" else [*"aab"])
    assert (seen, len({*world.step_ids})) == (world.answers[-2:], 1)


@PLAIN
def test_the_generator_of_a_failed_attempt_does_not_end_the_step_of_the_retry(kind, world):
    def body(_self):
        kept, seen = vars(threading.current_thread()).setdefault("earlier", []), []
        for each in (items := zray.step(tokens, world, "ab", "a")):
            seen.append(each)
            if world.mark("failed"):
                kept.append(items)
                raise ConnectionError
            kept.clear()
            zray.step(int)
        return seen

    method = create(kind).run.options(max_task_retries=2, retry_exceptions=True)
    assert get(method.remote(body)) == world.answers[2:]


# -- The second run yields other items -----------------------------------------------------------


@BOTH
@pytest.mark.parametrize("output", ["call", "step"])
def test_a_repeat_is_refused_if_the_lost_items_have_had_effects(kind, output, world):
    async def body(self, step, ledger):
        async for each in step(tokens, world, "abc", "a"):
            self.rows.append(each)
            if output == "step":
                zray.step(lambda item: zray.get(ledger.add.remote(item)), each)
            else:
                zray.get(ledger.add.remote(each))

    with pytest.raises(CallRecoveryError, match="with other arguments"):
        run(kind, body, ledger := create("state"), actor=(actor := create(kind)))
    assert (get(ledger.read.remote()), get(actor.read.remote())) == (world.answers[:1], [])


@PLAIN
def test_a_new_item_never_gets_the_reply_for_a_lost_one(kind, world):
    @zray.remote(num_cpus=0)
    class Echo:
        def echo(self, value):
            return value

    def body(_self, ledger, echo):
        zray.get(ledger.add.remote("begun"))
        return [zray.get(echo.echo.remote(each)) for each in zray.step(tokens, world, "abc", "b")]

    assert get(create(kind).run.remote(body, create("state"), Echo.remote())) == world.answers[2:]


@pytest.mark.parametrize("kind", ["replay", "state", "key", "async key"])
@pytest.mark.parametrize("is_same", [True, False], ids=["same", "other"])
def test_a_reader_gets_the_rest_of_the_same_items_or_an_error(kind, is_same, world):
    def generate():
        for each in "abc":
            yield each if is_same else world.ask(each)
            if each == "b":
                world.block("read")
                world.crash()

    def body(self):
        self.rows.append("begun")
        yield from zray.step(generate)

    stream = (actor := create(kind)).stream.remote(body)
    first = [get(next(stream)), get(next(stream))]
    world.mark("read")
    if is_same:
        assert first + get([*stream]) == [*"abc"]
    else:
        assert first == world.answers[:2]
        with pytest.raises(CallRecoveryError, match="yielded another value as item 0"):
            get(next(stream))
    assert get(actor.read.remote()) == ["begun"] * is_same


# -- The code between two items ------------------------------------------------------------------


@EVERY
def test_the_code_between_two_items_belongs_to_the_method(kind, world):
    def generate(history):
        try:
            for each in "abc":
                yield world.ask(each), time.time(), random.random(), len(history)
        finally:
            random.random()

    async def body(self, step, ledger):
        self.history = []
        async with contextlib.aclosing(step(generate, self.history)) as items:
            async for each in items:
                row = *each, time.time(), random.random(), zray.step(world.ask, "step")
                self.history.append(zray.get(ledger.add.remote(row)))
                if len(self.history) == 2:
                    break
        self.history.append(zray.get(ledger.add.remote(random.random())))
        world.crash()
        return self.history

    assert run(kind, body, ledger := create("state")) == get(ledger.read.remote())
    assert world.questions == ["a", "step", "b", "step"]


@BOTH
def test_each_attempt_gets_its_own_copy_of_an_item(kind, world):
    def generate(self):
        message = {"words": []}
        for each in "ab":
            message["words"].append(each)
            yield message
        yield self.rows

    async def body(self, step, ledger):
        seen = []
        async for each in step(generate, self):
            seen.append((repr(each), each is self.rows))
            each.clear()
        zray.get(ledger.add.remote(seen))
        world.crash()
        return seen

    texts = ["{'words': ['a']}", "{'words': ['a', 'b']}", "[]"]
    assert run(kind, body, create("state")) == [(each, False) for each in texts]


@pytest.mark.parametrize("kind", ["state", "async key"])
@pytest.mark.parametrize("when", ["first", "later", "last", "closed"])
@pytest.mark.parametrize("what", ["self.rows", "an argument"])
def test_a_repeat_never_loses_a_change_that_the_generator_has_made(kind, when, what, world):
    async def body(self, step):
        def change(now, local):
            if now == when:
                (self.rows if what == "self.rows" else local).append(1)

        def generate(local):
            try:
                for each in ("first", "later"):
                    yield change(each, local)
            finally:
                change(when if when in ("last", "closed") else "", local)

        await anext(items := step(generate, []))
        await (items.aclose() if when == "closed" else collect(items))
        zray.step(int)
        world.crash()

    with pytest.raises(CallRecoveryError, match=f"had changed {what}"):
        run(kind, body)


@BOTH
def test_the_calls_of_a_generator_leave_with_its_items_and_happen_once(kind, world):
    @zray.remote(num_cpus=0)
    class Screen:
        def show(self, mark):
            world.mark(mark)

    def generate(ledger, screen):
        for each in "ab":
            screen.show.remote(each)
            yield zray.get(ledger.add.remote(zray.step(world.ask, each)))
        world.crash()
        screen.show.remote("c")
        yield "c"

    async def body(_self, step, ledger, screen):
        async for each in step(generate, ledger, screen):
            if each == "c":
                zray.step(int)
                zray.step(lambda: zray.get(task.remote(world.block, "c")))

    run(kind, body, ledger := create("state"), Screen.remote())
    assert get(ledger.read.remote()) == world.answers
    assert world.questions == ["a", "b"]


# -- Concurrency and time ------------------------------------------------------------------------


@PLAIN
def test_two_generators_may_alternate(kind, world):
    def body(_self):
        pairs = [*zip(zray.step(tokens, world), zray.step(tokens, world), strict=True)]
        world.crash()
        return [each for pair in pairs for each in pair]

    assert get(create(kind).run.remote(body)) == world.answers
    assert [*map(world.step_ids.index, world.step_ids)] == [0, 1] * 3


@ASYNC
def test_concurrent_generators_and_steps_keep_their_first_order(kind, world):
    async def pause():
        return await asyncio.sleep(random.random() / 50, "step")

    async def generate():
        for _ in range(10):
            await pause()
            yield world.ask("item")

    async def body(_self, ledger):
        async def read(is_slow):
            async for each in zray.step(generate):
                seen.append(each)
                for _ in range(50 * is_slow):
                    await asyncio.sleep(0)

        async def ask():
            for _ in range(5):
                seen.append(await zray.step(pause))

        seen = []
        await asyncio.gather(read(True), read(False), read(False))
        await asyncio.gather(read(False), zray.step(asyncio.sleep, 0), ask())
        await ledger.add.remote(seen)
        world.crash()
        return seen

    seen = get(create(kind).run.remote(body, ledger := create("state")))
    assert get(ledger.read.remote()) == [seen]
    assert sorted(each for each in seen if each != "step") == sorted(world.answers)


@ASYNC
@pytest.mark.parametrize("where", ["generator", "loop"])
def test_a_generator_that_has_timed_out_times_out_again(kind, where, world):
    async def generate():
        yield world.ask("a")
        await world.reach("never")
        yield "late"

    async def body(_self):
        seen = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                async for each in zray.step(generate):
                    seen.append(each)
                    timeout.reschedule(asyncio.get_running_loop().time() + 0.1)
                    if where == "loop":
                        await world.reach("crashed")
        zray.step(int)
        world.crash()
        return seen

    assert get(create(kind).run.remote(body)) == world.answers
    assert world.questions == ["a"]


@ASYNC
def test_a_repeat_lacks_the_item_that_a_timeout_has_kept_from_the_method(kind, world):
    async def generate():
        for each in tokens(world):
            yield each

    async def body(_self):
        seen = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                async for each in zray.step(generate):
                    seen.append(each)
                    delay_s = 0.2 if world.has("crashed") else 0
                    timeout.reschedule(asyncio.get_running_loop().time() + delay_s)
        zray.step(int)
        world.crash()
        return seen

    assert get(create(kind).run.remote(body)) == world.answers[:1]
    assert world.questions == ["a", "b"]


@ASYNC
def test_an_item_does_not_overtake_an_outcome_that_precedes_it_in_the_journal(kind, world):
    async def body(_self):
        async def generate():
            world.mark("waiting")
            yield await gate.wait()

        async def read():
            async for _each in zray.step(generate):
                seen.append("item")

        async def ask():
            await zray.step(open_gate)
            seen.append("outcome")

        async def open_gate():
            await world.reach("waiting")
            gate.set()

        seen, gate = [], asyncio.Event()
        await asyncio.gather(read(), ask())
        zray.step(len, seen)
        world.crash()
        return seen

    assert get(create(kind).run.remote(body)) == ["outcome", "item"]


@BOTH
def test_a_deadline_does_not_stop_a_generator(kind, world):
    def generate():
        world.mark("begun")
        yield world.block("expired")
        yield "last"

    async def body(_self, step):
        return await collect(step(generate))

    run(kind, lambda _self, step: collect(step(tokens, world)), actor=(actor := create(kind)))
    with pytest.raises(DeadlineExceededError):
        run(kind, body, actor=actor, timeout=2)
    world.mark("expired")
    assert get(actor.read.remote())[1:] == [[None, "last"]]


@ASYNC
def test_a_cancellation_closes_the_generator(kind, world):
    async def generate():
        try:
            yield world.mark("begun")
            await world.reach("never")
        finally:
            world.ask("closed")

    ref = (actor := create(kind)).run.remote(lambda _self: collect(zray.step(generate)))
    world.block("begun")
    zray.cancel(ref)
    with pytest.raises(zray.errors.TaskCancelledError):
        get(ref)
    assert (get(actor.read.remote()), world.questions) == ([], ["closed"])


@pytest.mark.parametrize("kind", ["replay", "async key"])
def test_the_cost_is_linear_while_the_method_collects_the_items(kind):
    def generate(history, count):
        for each in range(count):
            yield (chunk := {"token": each, "after": len(history)})
            assert chunk

    async def body(self, step, count):
        self.history, begun = [], time.thread_time()
        async for each in step(generate, self.history, count):
            self.history.append(each)
        return time.thread_time() - begun, len(self.history)

    actor = create(kind)
    (short_s, _), (long_s, count) = (run(kind, body, each, actor=actor) for each in (1000, 10_000))
    assert count == 10_000
    assert long_s < 30 * short_s


# -- Refusals ------------------------------------------------------------------------------------


@ASYNC
def test_a_stream_that_a_coroutine_returns_is_refused_with_advice(kind, world):
    async def open_stream():
        return as_async(tokens)(world)

    async def body(_self, _step):
        await zray.step(open_stream)

    with pytest.raises(SerializationError, match="a generator function that opens the stream"):
        run(kind, body)


@BOTH
@pytest.mark.parametrize("make", [threading.Lock, lambda: zray.put(1)], ids=["lock", "reference"])
def test_an_item_that_cannot_last_ends_the_step_with_an_error(kind, make, world):
    def generate():
        try:
            yield world.ask("a")
            yield make()
        finally:
            world.ask("closed")

    async def body(_self, step):
        first = await anext(items := step(generate))
        with pytest.raises(SerializationError):
            await anext(items)
        world.crash()
        return first

    assert run(kind, body) == world.answers[0]
    assert (world.questions, len({*world.step_ids})) == (["a", "closed"], 1)


@BOTH
@pytest.mark.parametrize("name", ["send", "throw"])
def test_send_and_throw_are_refused_in_every_attempt(kind, name, world):
    async def body(_self, step):
        first = await anext(items := step(tokens, world))
        with pytest.raises(UserError, match=rf"does not support {name}\(\)"):
            await getattr(items, f"a{name}")(KeyError())
        world.crash()
        return first

    assert [run(kind, body)] == world.answers


@PLAIN
@pytest.mark.parametrize("reader", ["thread", "step", "call"])
def test_only_its_own_thread_call_and_step_read_a_generator(kind, reader, world):
    def body(_self):
        next(items := zray.step(tokens, world))
        if reader == "thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(next, items).result()
        elif reader == "step":
            zray.step(lambda: next(items))
        threading.current_thread().kept = items

    actor = create(kind)
    with pytest.raises(UserError, match="another thread, call or step reads"):  # noqa: PT012
        get(actor.run.remote(body))
        get(actor.run.remote(lambda _self: next(vars(threading.current_thread()).pop("kept"))))
    assert world.questions == ["a"]
