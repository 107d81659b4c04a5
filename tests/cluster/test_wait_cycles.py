"""Tests that a cycle of waits through several shards or actors raises DeadlockError."""

import asyncio
import contextlib
import inspect
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zray
from tests.cluster.test_committed_calls import make
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow

__all__ = ["make"]


class Plain:
    def __init__(self, _key=None):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count

    def items(self):
        yield self.add()

    def pay(self, wait, other, folder, count):
        meet(folder, count)
        return wait(other)


class Async(Plain):
    async def pay(self, wait, other, folder, count):
        meet(folder, count)
        return await wait(other)


class AsyncStreams(Plain):
    async def pull(self, others):
        yield [await each async for each in others[0].pull.remote(others[1:])] if others else 0


def meet(folder, count):
    (folder / str(os.getpid())).touch()
    wait_until(lambda: len([*folder.iterdir()]) >= count)


def by_get(other):
    return zray.get(other.add.remote())


def by_wait(other):
    return zray.get(zray.wait([other.add.remote()])[0][0])


def by_future(other):
    return other.add.remote().future().result()


def by_stream(other):
    return zray.get(next(other.items.remote()))


def by_thread(other):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(by_get, other).result()


async def by_await(other):
    return await other.add.remote()


async def by_gather(other):
    return (await asyncio.gather(by_await(other), asyncio.sleep(0)))[0]


async def by_task_group(other):
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(by_await(other))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return task.result()


async def by_asyncio_wait(other):
    await asyncio.wait([task := asyncio.create_task(by_await(other))])
    return task.result()


async def by_async_stream(other):
    return await (await anext(other.items.remote()))


async def by_to_thread(other):
    return await asyncio.to_thread(by_get, other)


WAITS = [by_get, by_wait, by_future, by_stream, by_thread]
WAITS += [by_await, by_gather, by_task_group, by_asyncio_wait, by_async_stream, by_to_thread]


def outcomes(actors, wait, folder):
    calls = [
        each.pay.remote(wait, actors[at - 1], folder, len(actors)) for at, each in enumerate(actors)
    ]
    return [call.future().exception(60) for call in calls]


def assert_one_deadlock(actors, wait, folder):
    (error,) = filter(None, outcomes(actors, wait, folder))
    assert isinstance(error, errors.DeadlockError), error
    assert str(error).count(".pay waits for") >= len(actors)
    assert sum(zray.get([each.add.remote() for each in actors])) == 2 * len(actors) - 1


def class_for(wait):
    return Async if inspect.iscoroutinefunction(wait) else Plain


@pytest.mark.parametrize(
    "wait",
    [
        pytest.param(each, marks=() if each in (by_get, by_await) else pytest.mark.slow)
        for each in WAITS
    ],
)
def test_one_call_of_a_cycle_of_keys_and_actors_fails_without_running(make, wait, tmp_path):
    actors = [make(kind, class_for(wait)) for kind in ("key", "state", "key")]
    assert_one_deadlock(actors, wait, tmp_path)


def test_a_cycle_of_actors_without_a_journal_fails_too(make, tmp_path):
    assert_one_deadlock([make(None, Plain), make(None, Plain)], by_get, tmp_path)


@pytest.mark.parametrize("kind", ["key", "state"])
def test_a_pool_thread_that_waits_for_its_own_process_gets_the_error(make, kind, tmp_path):
    actor = make(kind, Plain)
    other = zray.get_actor("k0")["b"] if kind == "key" else actor
    with pytest.raises(errors.DeadlockError):
        zray.get(actor.pay.remote(by_thread, other, tmp_path, 1), timeout=60)


def test_a_cycle_of_async_generators_fails(make):
    first, second = make("key", AsyncStreams), make("state", AsyncStreams)
    with pytest.raises(errors.DeadlockError):
        zray.get(next(first.pull.remote([second, first])), timeout=60)


def with_timeout(other):
    return zray.get(other.add.remote(), timeout=4)


async def with_asyncio_timeout(other):
    async with asyncio.timeout(4):
        return await by_gather(other)


async def with_wait_for(other):
    return await asyncio.wait_for(other.add.remote(), 4)


async def with_watchdog(other):
    async def watch(task):
        await asyncio.sleep(4)
        task.cancel()

    asyncio.create_task(watch(asyncio.current_task()))  # noqa: RUF006
    try:
        return await by_await(other)
    except asyncio.CancelledError:
        raise TimeoutError from None


async def with_failing_sibling(other):
    return await asyncio.gather(by_await(other), asyncio.wait_for(asyncio.Future(), 4))


ENDING = [with_asyncio_timeout, with_wait_for, with_watchdog, with_failing_sibling]


def test_an_await_of_an_own_call_may_end_by_itself(make, tmp_path):
    actors = {wait: make("state", Async) for wait in ENDING}
    calls = [actor.pay.remote(wait, actor, tmp_path, 0) for wait, actor in actors.items()]
    assert all(isinstance(each.future().exception(60), TimeoutError) for each in calls)


@pytest.mark.parametrize("wait", [with_timeout, *ENDING])
def test_a_cycle_with_timeouts_ends_by_those(make, wait, tmp_path):
    failures = outcomes([make("key", class_for(wait)) for _ in "ab"], wait, tmp_path)
    assert any(failures)
    assert all(isinstance(each, TimeoutError) for each in failures if each)


def test_a_long_chain_of_waits_is_no_cycle(make, tmp_path):
    first, second = make("key", Plain), make("state", Plain)
    slow = second.pay.remote(lambda _other: time.sleep(4), None, tmp_path, 2)
    calls = [slow, first.pay.remote(by_get, second, tmp_path, 2), first.add.remote()]
    assert zray.get(calls, timeout=60) == [None, 1, 1]


@pytest.mark.parametrize("has_started", [False, True])
def test_a_call_that_has_left_before_its_wait_fails_only_if_it_never_runs(
    make, has_started, tmp_path
):
    make("key", Async)
    keys = zray.get_actor("k0")

    async def call_back(_other):
        with contextlib.suppress(errors.DeadlockError):
            await keys["a"].add.remote()
        return await keys["c"].add.remote()

    async def wait_later(other):
        ref = other.pay.remote(call_back, None, tmp_path, 0) if has_started else other.add.remote()
        await asyncio.sleep(0.3)
        return await ref

    call = keys["a"].pay.remote(wait_later, keys["b" if has_started else "a"], tmp_path, 0)
    assert isinstance(
        call.future().exception(60), type(None) if has_started else errors.DeadlockError
    )
    assert zray.get(keys["a"].add.remote()) == 1


def test_a_reply_does_not_wait_for_a_later_call_that_may_need_it(make, tmp_path):
    class Sometimes(Plain):
        def call(self, other):
            return other and zray.get(other.add.remote())

    first, second = make("state", Sometimes), make("state", Plain)
    zray.get([first.call.remote(second), *(first.call.remote(None) for _ in range(500))])

    def both(other):
        # On a busy machine, the method counts as quick only after a burst of quick runs.
        quick = [other.call.remote(None) for _ in range(100)]
        _calls_back = other.call.remote(zray.get_runtime_context().current_actor)
        return zray.get(quick)

    for _ in range(20):
        zray.get(second.pay.remote(both, first, tmp_path, 0), timeout=60)
        zray.get(first.call.remote(None))
    assert zray.get(first.call.remote(second)) == 22
