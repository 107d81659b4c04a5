"""A key waits for other keys from inside the greenlet of a library."""

import os

import gevent
import pytest
from greenlet import getcurrent, gettrace, greenlet

import zray
from tests.waiting import wait_until
from zray import errors

pytestmark = [pytest.mark.slow, pytest.mark.introspection, pytest.mark.usefixtures("node")]


def nested(function):
    own = greenlet(lambda: (function(), getcurrent()))
    value, finisher = own.switch()
    assert finisher is own
    return value


def as_generator(function):
    def produce():
        for _ in range(2):
            getcurrent().parent.switch(function())

    own = greenlet(produce)
    return max(own.switch(), own.switch())


RUNNERS = {
    "nested": nested,
    "twice": lambda function: nested(lambda: nested(function)),
    "generator": as_generator,
    "gevent": lambda function: gevent.spawn(function).get(),
}


@zray.remote(num_cpus=0)
def read(product):
    return zray.get(product.read.remote())


class Product:
    def __init__(self, key):
        self.price = len(key)

    def read(self):
        return self.price

    def add(self, runner, first, *others):
        def ask():
            return zray.get(first.add.remote(runner, *others) if others else first.read.remote())

        self.price += RUNNERS[runner](ask)
        return self.price

    def read_through_task(self, other):
        return nested(lambda: zray.get(read.remote(other)))

    def meet(self, runner, own, awaited, other):
        """Wait for a key of another shard, once a key of that shard is running too."""
        own.touch()
        wait_until(awaited.exists)
        find = lambda: zray.get_actor(own.parent.name)[other]  # noqa: E731
        return RUNNERS[runner](lambda: zray.get(find().read.remote()))

    def pid(self):
        return os.getpid()

    def has_tracer(self):
        return gettrace() is not None


class AsyncProduct(Product):
    async def read(self):
        return self.price


def create(cls, tmp_path, **options):
    return zray.KeyedActors(cls, name=tmp_path.name, shards=1, num_cpus=0, **options)


@pytest.mark.parametrize("cls", [Product, AsyncProduct])
@pytest.mark.parametrize("runner", RUNNERS)
def test_the_wait_gets_the_value(cls, runner, tmp_path):
    keys = create(cls, tmp_path)
    refs = [keys["a" * size].add.remote(runner, keys["rice"]) for size in (1, 2, 3, 1)]
    assert zray.get(refs, timeout=60) == [5, 6, 7, 9]
    assert not zray.get(keys["a"].has_tracer.remote())


@pytest.mark.parametrize("runner", ["nested", "twice"])
def test_the_awaited_key_waits_in_a_greenlet_too(runner, tmp_path):
    keys = create(Product, tmp_path)
    assert zray.get(keys["a"].add.remote(runner, keys["bb"], keys["rice"]), timeout=60) == 7


@pytest.mark.parametrize("runner", RUNNERS)
def test_unrelated_calls_between_two_shards_do_not_deadlock(runner, tmp_path):
    keys = zray.KeyedActors(Product, name=tmp_path.name, shards=2, num_cpus=0)
    pids = {name: zray.get(keys[name].pid.remote()) for name in "abcdefghijkl"}
    left, right = ([name for name in pids if pids[name] == pid] for pid in {*pids.values()})
    first, second = tmp_path / "first", tmp_path / "second"
    refs = [
        keys[left[0]].meet.remote(runner, first, second, right[1]),
        keys[right[0]].meet.remote(runner, second, first, left[1]),
    ]
    assert zray.get(refs, timeout=60) == [1, 1]


def test_the_wait_lets_a_task_call_the_shard(tmp_path):
    keys = create(Product, tmp_path, interleave=True)
    assert zray.get(keys["a"].read_through_task.remote(keys["rice"]), timeout=60) == 4


def test_a_real_cycle_raises(tmp_path):
    keys = create(Product, tmp_path)
    with pytest.raises(errors.DeadlockError, match="waits for"):
        zray.get(keys["a"].add.remote("nested", keys["bb"], keys["a"]), timeout=60)


def test_two_keys_cannot_be_inside_one_scheduler(tmp_path):
    keys = create(Product, tmp_path)
    with pytest.raises(errors.DeadlockError, match="inside a greenlet of gevent"):
        zray.get(keys["a"].add.remote("gevent", keys["bb"], keys["rice"]), timeout=60)
    assert zray.get(keys["a"].add.remote("gevent", keys["bb"]), timeout=60) == 3


def test_a_key_that_enters_the_greenlet_of_a_waiting_one_fails_alone(tmp_path):
    class Caller(Product):
        shared = None

        def call(self, other):
            def serve(job):
                while True:
                    function, caller = job
                    job = caller.switch(function())

            cls = type(self)
            cls.shared = cls.shared or greenlet(serve)
            return cls.shared.switch((lambda: ask(other), getcurrent()))

    def ask(other):
        try:
            return other and zray.get(other.call.remote(None))
        except errors.DeadlockError:
            return "refused"

    keys = create(Caller, tmp_path)
    assert zray.get(keys["a"].call.remote(keys["b"]), timeout=60) == "refused"
    assert zray.get(keys["b"].call.remote(None), timeout=60) is None
