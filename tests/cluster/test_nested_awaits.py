"""Tests that a task or actor releases its CPU however it waits for a nested task.

The node has one CPU, so each test would deadlock if the waiter kept it.
"""

import asyncio
import concurrent.futures
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.node(num_cpus=1), pytest.mark.slow]
TIMEOUT_S = 30
PAUSE_S = 0.1


@zray.remote
def child(x):
    return x


@zray.remote
def children(count):
    yield from range(count)


def by_gather():
    async def both():
        return sum(await asyncio.gather(child.remote(1), child.remote(2)))

    return asyncio.run(both())


def by_future():
    return child.remote(3).future().result()


def by_futures():
    futures = [child.remote(1).future(), child.remote(2).future()]
    done, _others = concurrent.futures.wait(futures)
    return sum(each.result() for each in done)


def by_the_first_future():
    futures = [child.remote(1).future(), child.remote(2).future()]
    return sum(each.result() for each in concurrent.futures.as_completed(futures))


def by_async_for():
    async def total():
        return sum([await ref async for ref in children.remote(3)])

    return asyncio.run(total())


def by_map():
    async def total():
        return sum(await child.map([1, 2]))

    return asyncio.run(total())


def by_threads():
    with ThreadPoolExecutor(2) as pool:
        return sum(pool.map(lambda x: zray.get(child.remote(x)), [1, 2]))


def by_loop_in_a_thread():
    found = []
    thread = threading.Thread(target=lambda: found.append(by_gather()))
    thread.start()
    thread.join()
    return found[0]


WAYS = [
    by_gather,
    by_future,
    by_futures,
    by_the_first_future,
    by_async_for,
    by_map,
    by_threads,
    by_loop_in_a_thread,
]


@pytest.mark.parametrize("way", WAYS)
def test_a_task_that_awaits_releases_its_cpu(way):
    assert zray.get(zray.remote(way).remote(), timeout=TIMEOUT_S) == 3


@pytest.mark.parametrize("way", [by_gather, by_future, by_threads])
def test_a_method_that_awaits_releases_the_cpu_of_its_actor(way):
    @zray.remote(num_cpus=1)
    class Sync:
        def work(self):
            return way()

    actor = Sync.remote()
    assert zray.get(actor.work.remote(), timeout=TIMEOUT_S) == 3
    zray.kill(actor)


@zray.remote(num_cpus=1)
class Async:
    async def awaits(self):
        return sum(await asyncio.gather(child.remote(1), child.remote(2)))

    async def executor(self):
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(None, zray.get, child.remote(3))

    async def thread(self):
        return await asyncio.to_thread(zray.get, child.remote(3))

    async def items(self):
        return sum([await ref async for ref in children.remote(3)])


@pytest.mark.parametrize("method", ["awaits", "executor", "thread", "items"])
def test_an_async_actor_that_awaits_releases_its_cpu(method):
    actor = Async.remote()
    assert zray.get(getattr(actor, method).remote(), timeout=TIMEOUT_S) == 3
    zray.kill(actor)


def test_many_awaits_in_a_row_are_not_slow():
    """Each await releases the CPU again, and must not wait for a long poll interval first."""

    async def in_a_row():
        return [await child.remote(index) for index in range(100)]

    @zray.remote
    def parent():
        return asyncio.run(in_a_row())

    assert zray.get(parent.remote(), timeout=TIMEOUT_S) == list(range(100))


def test_a_task_reacquires_its_cpu_when_it_stops_waiting():
    @zray.remote
    def sleep(seconds):
        time.sleep(seconds)

    def free():
        return zray.available_resources().get("CPU", 0)

    @zray.remote
    def gives_up():
        slow = sleep.options(num_cpus=0).remote(60)

        async def short():
            waiting = asyncio.ensure_future(asyncio.wait_for(slow, 2))
            lent = False
            while not waiting.done():
                await asyncio.sleep(PAUSE_S)
                lent = lent or free() == 1
            return lent

        lent = asyncio.run(short())
        end = time.process_time() + 15
        while free() == 1 and time.process_time() < end:
            sum(range(100_000))
        taken_back = free() == 0
        zray.cancel(slow, force=True)
        return lent, taken_back

    assert zray.get(gives_up.remote(), timeout=TIMEOUT_S) == (True, True)
    wait_until(lambda: free() == 1, what="the CPU to be free")
