"""Tests that an upgrade keeps the state from __init__, and the jobs of executors."""

import asyncio
import queue
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import UpgradeError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]
ISOLATIONS = pytest.mark.parametrize("isolation", ["process", "shared"])


def run(actor, function):
    return zray.get(actor.__ray_call__.remote(function), timeout=60)


async def count(ticks):
    while True:
        ticks["count"] += 1
        await asyncio.sleep(0.001)


def assert_ticking(actor, at_least):
    first = run(actor, lambda self: self.ticks["count"])
    assert first >= at_least
    wait_until(lambda: run(actor, lambda self: self.ticks["count"]) > first)


class Service:
    def __init__(self, prepare):
        self.ticks = ticks = {"count": 0}
        self.task = asyncio.create_task(count(ticks))
        prepare(self)

    async def ping(self):
        pass

    def __zray_stop__(self):
        pass


def nested(self):
    self.data = {"a": [1]}
    self.data["a"][0] = 0


def array(self):
    self.data = np.empty(2)
    self.data[:] = 1


def converted(self):
    self.data = []
    self.data.append(1)
    self.data = tuple(self.data)


def full_queue(self):
    self.data = queue.Queue(1)
    self.data.put("token")


def in_pool(self):
    self.data, self.pool = {}, ThreadPoolExecutor(1)
    self.pool.submit(lambda: self.data.update(a=0)).result()


def weights(self):
    import torch

    self.data = torch.nn.Linear(1, 1, bias=False)
    self.data.load_state_dict({"weight": torch.ones(1, 1)})


CHANGES = {
    nested: (lambda data: data["a"].insert(0, 100), repr),
    array: (lambda data: data.fill(6), repr),
    converted: (len, repr),
    full_queue: (lambda data: data.put(data.get() * 2), lambda data: [*data.queue]),
    in_pool: (lambda data: data.update(a=100), repr),
    weights: (lambda data: data.weight.data.add_(5).item(), lambda data: data.weight.item()),
}


@pytest.mark.parametrize(
    ("prepare", "isolation"), [*((each, "process") for each in CHANGES), (nested, "shared")]
)
def test_an_init_that_would_change_the_state_fails_the_upgrade(prepare, isolation):
    class Hooked:
        def __init__(self, prepare):
            if prepare is not in_pool:
                prepare(self)

        async def __zray_start__(self):
            self.task = asyncio.create_task(count(self.ticks))

        async def ping(self):
            pass

    if prepare is weights:
        pytest.importorskip("torch")
    change, read = CHANGES[prepare]
    actor = zray.remote(Service).options(isolation=isolation).remote(prepare)
    run(actor, lambda self: (change(self.data), self.ticks.update(count=10**6)))
    before = run(actor, lambda self: read(self.data))
    with pytest.raises(UpgradeError, match="__zray_start__"):
        zray.upgrade(actor, Service)
    assert_ticking(actor, 10**6)
    zray.upgrade(actor, Hooked)
    assert run(actor, lambda self: read(self.data)) == before


def spin(self, rows):
    while True:
        rows[0] += 1
        self.spins += 1
        time.sleep(0.001)


def with_thread(self):
    self.rows, self.spins = [0], 0
    threading.Thread(target=spin, args=(self, self.rows), daemon=True).start()
    sum(range(500_000))


def with_same_values(self):
    self.table, self.tasks = {"other": "name"}, set()
    self.table.update(name="name", method=self.ping, function=lambda: 1)
    self.values = [np.random.default_rng(), random.Random(), {"a", "b"}, zray.put(1)]
    self.values = zray.get_runtime_context().current_actor, np.eye(3).T, self.values
    self.tasks.add(task := asyncio.create_task(self.ping()))
    task.add_done_callback(self.tasks.discard)


def with_libraries(self):
    import pandas as pd
    import torch

    self.model, self.frame = torch.nn.Linear(2, 2), pd.DataFrame({"a": [1], "b": ["x"]})
    self.model.eval().to("cpu")
    self.optimizer = torch.optim.Adam(self.model.parameters())
    self.total = self.frame["a"].sum()


@pytest.mark.parametrize("prepare", [with_thread, with_same_values, with_libraries])
def test_an_init_that_only_starts_work_is_no_obstacle(prepare):
    if prepare is with_libraries:
        pytest.importorskip("torch")
    actor = zray.remote(Service).remote(prepare)
    run(actor, lambda self: self.ticks.update(count=10**6))
    zray.upgrade(actor, Service)
    assert_ticking(actor, 10**6)


@ISOLATIONS
@pytest.mark.parametrize("resets", [False, True])
def test_only_the_tasks_of_an_async_init_may_change_the_state(isolation, resets):
    class Slow(Service):
        async def __init__(self):
            self.ticks = {"count": 0}
            self.task = asyncio.create_task(count(self.ticks))
            await asyncio.sleep(0)
            if resets:
                self.ticks["count"] = 0

    actor = zray.remote(Slow).options(isolation=isolation).remote()
    run(actor, lambda self: self.ticks.update(count=10**6))
    zray.upgrade(actor, Slow)
    assert_ticking(actor, 10**6)


def test_a_second_init_replaces_no_entry_and_restores_no_deleted_attribute():
    def prepare(self):
        self.stats, self.coupon = {}, "unused"
        self.stats["started"] = time.time()

    actor = zray.remote(Service).remote(prepare)
    before = run(actor, lambda self: delattr(self, "coupon") or self.stats)
    with printed() as output:
        for _ in range(2):
            zray.upgrade(actor, Service)
            assert run(actor, lambda self: (self.stats, hasattr(self, "coupon"))) == (before, False)
        wait_until(lambda: "keeps the saved 'started' of its attribute 'stats'" in output())


def test_an_upgrade_waits_for_the_jobs_of_an_executor():
    class Pooled:
        def __init__(self):
            self.done = []

        def __zray_start__(self):
            self.pool = ThreadPoolExecutor(1)

        async def accept(self, seconds):
            self.pool.submit(lambda done: time.sleep(seconds) or done.append(seconds), self.done)

    actor = zray.remote(Pooled).remote()
    zray.get([actor.accept.remote(0.2) for _ in range(3)])
    zray.upgrade(actor, Pooled)
    assert run(actor, lambda self: self.done) == [0.2] * 3


def test_work_that_would_keep_a_new_object_in_place_of_the_saved_one_fails_the_upgrade():
    class Sampler:
        def __init__(self):
            self.rng = rng = random.Random()
            self.task = asyncio.create_task(self.sample(rng))

        async def sample(self, rng):
            await asyncio.Event().wait()

        async def __zray_stop__(self):
            pass

    actor = zray.remote(Sampler).remote()
    with pytest.raises(UpgradeError, match=r"has got a new Random.*__zray_start__"):
        zray.upgrade(actor, Sampler)
    zray.get(actor.__ray_ready__.remote(), timeout=60)
