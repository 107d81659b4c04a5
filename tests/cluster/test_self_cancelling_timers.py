"""A timer's method that cancels its own timer runs to its end."""

import asyncio
import os
import signal
import uuid
from itertools import product
from pathlib import Path

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


class Show:
    def __init__(self, _key=None):
        self.free = 0

    def add(self, seats):
        self.free += seats
        return self.free


class Order:
    def __init__(self, _key=None):
        self.timer, self.ends = None, 0

    def hold(self, method, options, *args):
        me = zray.get_runtime_context().current_actor
        self.timer = getattr(me, method).options(**options).remote(*args)

    def adopt(self, timers):
        (self.timer,) = timers

    def expire(self, show, mark=None):
        if mark is not None and not Path(mark).exists():
            Path(mark).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        zray.cancel(self.timer)
        zray.get(show.add.remote(1))
        show.add.remote(3)
        self.ends += 1
        return "expired"

    def count(self):
        return self.ends


class AsyncOrder(Order):
    async def expire(self, show, mark=None):
        zray.cancel(self.timer)
        await asyncio.sleep(0.1)
        await show.add.remote(1)
        show.add.remote(3)
        self.ends += 1
        return "expired"


def create(cls, kind):
    if kind == "key":
        return zray.KeyedActors(cls, name=uuid.uuid4().hex, shards=1)["a"]
    options = {} if kind == "plain" else {"recovery": kind, "max_restarts": -1}
    return zray.remote(cls).options(num_cpus=0, **options).remote()


def assert_expires_once(order, show):
    wait_until(lambda: zray.get(show.add.remote(0)) >= 4)
    assert zray.get(order.count.options(after=0.3).remote()) == 1
    assert zray.get(show.add.remote(0)) == 4


@pytest.mark.parametrize("option", ["after", "every"])
@pytest.mark.parametrize(
    ("kind", "cls"),
    [("replay", Order), *product(["plain", "state", "key"], [Order, AsyncOrder])],
)
def test_a_method_that_cancels_its_own_timer_runs_to_its_end(kind, cls, option):
    order, show = create(cls, kind), create(Show, "state")
    zray.get(order.hold.remote("expire", {option: 0.05}, show))
    assert_expires_once(order, show)


@pytest.mark.parametrize("option", ["after", "every"])
@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_the_method_runs_to_its_end_after_a_crash_too(kind, option, tmp_path):
    order, show = create(Order, kind), create(Show, "state")
    zray.get(order.hold.remote("expire", {option: 0.05}, show, tmp_path / "crashed"))
    assert_expires_once(order, show)


@pytest.mark.parametrize("option", ["after", "every"])
@pytest.mark.parametrize("kind", ["plain", "key"])
def test_the_timer_may_be_that_of_another_process(kind, option):
    order, show = create(AsyncOrder, kind), create(Show, "state")
    zray.get(order.count.remote())
    timer = order.expire.options(**{option: 0.5}).remote(show)
    order.adopt.remote([timer])
    assert_expires_once(order, show)
    assert option == "every" or zray.get(timer) == "expired"
