"""Tests that each kind of actor keeps answering calls with deadlines under overload."""

import asyncio
import itertools
import time

import pytest

import zray
from tests.waiting import wait_until
from zray.errors import DeadlineExceededError
from zray.state import ask

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

WORK_S, TIMEOUT_S, SECONDS, LOAD = 0.025, 0.4, 3, 3


class Plain:
    def __init__(self, key=None):
        self.started = []

    def work(self, number):
        self.started.append(number)
        time.sleep(WORK_S)

    @zray.method(batch_size=3)
    def work_all(self, numbers):
        self.started += numbers
        time.sleep(WORK_S)
        return numbers

    def history(self):
        return self.started


class Async(Plain):
    async def work(self, number):
        self.started.append(number)
        await asyncio.sleep(WORK_S)

    async def block(self, number):
        Plain.work(self, number)

    @zray.method(batch_size=3)
    async def work_all(self, numbers):
        self.started += numbers
        await asyncio.sleep(WORK_S)
        return numbers


class Grouped(Plain):
    @zray.method(concurrency_group="work")
    def work(self, number):
        super().work(number)


def actor(cls, **options):
    return lambda: [zray.remote(cls).options(num_cpus=0, **options).remote()]


def keys(cls, count):
    def create():
        shard = zray.KeyedActors(cls, name=f"overloaded-{time.monotonic_ns()}", shards=1)
        return [shard[key] for key in range(count)]

    return create


KINDS = {
    "serial": (actor(Plain), "work", 1),
    "threaded": (actor(Plain, max_concurrency=2), "work", 2),
    "async": (actor(Async, max_concurrency=2), "work", 2),
    "async that blocks": (actor(Async), "block", 1),
    "group": (actor(Grouped, concurrency_groups={"work": 2}), "work", 2),
    "replay": (actor(Plain, recovery="replay"), "work", 1),
    "state": (actor(Plain, recovery="state"), "work", 1),
    "async state": (actor(Async, recovery="state"), "work", 1),
    "batches": (actor(Plain), "work_all", 3),
    "async batches": (actor(Async, max_concurrency=1), "work_all", 3),
    "journaled batches": (actor(Plain, recovery="replay"), "work_all", 3),
    "hot key": (keys(Plain, 1), "work", 1),
    "hot async key": (keys(Async, 1), "work", 1),
    "many keys": (keys(Plain, 200), "work", 1),
    "many async keys that block": (keys(Async, 200), "block", 1),
    "batches of a key": (keys(Plain, 1), "work_all", 3),
}
"""For each kind: its handles, its method, and the calls that it finishes in WORK_S."""


def overload(handles, method, width):
    """Send calls in an open loop. Return the numbers of the timely ones, and of those that ran."""
    zray.get([each.history.remote() for each in handles], timeout=60)
    rate, start, refs = LOAD * width / WORK_S, time.monotonic(), []
    for number, handle in zip(range(int(rate * SECONDS)), itertools.cycle(handles)):
        while (left_s := start + number / rate - time.monotonic()) > 0:
            time.sleep(left_s)
        timeout_s = None if number % 100 == 99 else TIMEOUT_S
        refs.append(getattr(handle, method).options(timeout=timeout_s).remote(number))
    timely = []
    for number, ref in enumerate(refs):
        try:
            zray.get(ref, timeout=60)
            timely.append(number)
        except DeadlineExceededError:
            assert number % 100 != 99, "a call without a deadline was shed"
    histories = zray.get([each.history.remote() for each in handles], timeout=60)
    return timely, [*itertools.chain(*histories)]


@pytest.mark.parametrize("kind", KINDS)
def test_most_calls_that_an_overloaded_actor_starts_finish_in_time(kind):
    create, method, width = KINDS[kind]
    handles, shed = create(), ask("status")["calls_shed"]
    timely, started = overload(handles, method, width)
    assert len(timely) > 0.6 * len(started)
    wait_until(lambda: ask("status")["calls_shed"] > shed)


def test_a_replay_skips_the_calls_that_were_shed():
    (handle,) = actor(Plain, recovery="replay", max_restarts=1)()
    _timely, started = overload([handle], "work", 1)
    zray.kill(handle, no_restart=False)
    assert zray.get(handle.history.remote(), timeout=60) == started
