"""Tests that an upgrade keeps the state from __init__, and the items of queues in progress."""

import asyncio
import queue
import random
import sys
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


class Shipping:
    def __init__(self, kind):
        self.kind, self.done, self.ticks = kind, [], {"count": 0}
        self.orders = queue.Queue() if "thread" in kind else asyncio.Queue()
        self.backlog = []

    def __zray_start__(self):
        self.ticker, self.pool = asyncio.create_task(count(self.ticks)), ThreadPoolExecutor(1)
        if "thread" in self.kind:
            threading.Thread(target=getattr(self, self.kind), daemon=True).start()
        elif self.kind not in ("call", "pool"):
            self.tasks = [asyncio.create_task(getattr(self, self.kind)()) for _ in range(2)]

    async def accept(self, seconds):
        if self.kind == "call":
            asyncio.create_task(self.ship(seconds))  # noqa: RUF006
        elif self.kind == "pool":
            self.pool.submit(lambda done: time.sleep(seconds) or done.append(seconds), self.done)
        elif "list" in self.kind:
            self.backlog.append(seconds)
        else:
            self.orders.put_nowait(seconds)

    async def ship(self, seconds):
        self.done.append(await asyncio.sleep(seconds, seconds))

    async def counted(self):
        while True:
            seconds = await self.orders.get()
            try:
                await self.ship(seconds)
            finally:
                self.orders.task_done()

    async def uncounted(self):
        while True:
            await self.ship(await self.take())

    async def take(self):
        return await asyncio.wait_for(self.orders.get(), 999)

    async def polling(self):
        while True:
            try:
                await self.ship(self.orders.get_nowait())
            except asyncio.QueueEmpty:
                await asyncio.sleep(0.01)

    async def flushing(self):
        while True:
            await asyncio.sleep(0.01)
            while not self.orders.empty():
                await self.ship(await self.orders.get())

    async def iterating(self):
        async def items(orders):
            while True:
                yield await orders.get()

        async for seconds in items(self.orders):
            await self.ship(seconds)

    async def supervised(self):
        await asyncio.gather(self.uncounted(), self.uncounted())

    async def spawning(self):
        while True:
            asyncio.create_task(self.ship(await self.orders.get()))  # noqa: RUF006

    async def list_variable(self):
        while True:
            if self.backlog:
                seconds = self.backlog.pop(0)
                await self.ship(seconds)
            else:
                await asyncio.sleep(0.01)

    async def list_argument(self):
        while True:
            await asyncio.sleep(0.01)
            while self.backlog:
                await self.ship(self.backlog.pop())

    def polling_thread(self):
        while True:
            while not self.orders.empty():
                time.sleep(seconds := self.orders.get())
                self.done.append(seconds)
            time.sleep(0.05)

    def thread(self):
        while True:
            time.sleep(seconds := self.orders.get())
            self.done.append(seconds)


class Cancelling(Shipping):
    async def __ray_shutdown__(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)


def check_items_in_upgrades(actor, whole, cls):
    """`whole` is the actor itself, or the KeyedActors of a key."""

    def accept(*items):
        zray.get([*map(actor.accept.remote, items)])
        # An item that is still in a list is part of the state, and the upgrade need not wait.
        wait_until(lambda: not run(actor, lambda self: getattr(self, "backlog", None)))

    with printed() as output:
        accept(0.2, 0.2, 0.2)
        zray.upgrade(whole, cls)
        assert run(actor, lambda self: self.done) == [0.2] * 3
        run(actor, lambda _self: print("upgrade is over", file=sys.stderr))
        wait_until(lambda: "upgrade is over" in output())
        assert "lost" not in output()
        accept(999)
        zray.upgrade(whole, cls, drain_timeout=0.2)
        wait_until(lambda: "lost" in output())
    zray.kill(whole)


KINDS = ["counted", "uncounted", "polling", "supervised", "spawning", "thread", "call", "pool"]
KINDS += ["flushing", "iterating", "list_variable", "list_argument", "polling_thread"]


@pytest.mark.parametrize(
    ("cls", "kind", "isolation"),
    [
        *((Shipping, each, "process") for each in KINDS),
        *((Shipping, "uncounted", "shared"), (Cancelling, "counted", "process")),
    ],
)
def test_items_in_progress_finish_in_silence_or_end_with_a_warning(cls, kind, isolation):
    actor = zray.remote(cls).options(isolation=isolation).remote(kind)
    check_items_in_upgrades(actor, actor, cls)


class Journaled(Shipping):
    def __init__(self, kind):
        self.kind, self.done, self.ticks = kind, [], {"count": 0}

    def __zray_start__(self):
        self.orders = asyncio.Queue()
        super().__zray_start__()

    async def batching(self):
        if asyncio.current_task() is self.tasks[0]:
            while True:
                batch = [await self.orders.get()]
                while len(batch) < 3:
                    batch.append(await self.orders.get())
                self.done += batch


@pytest.mark.parametrize("kind", ["counted", "uncounted", "batching", "call"])
@pytest.mark.parametrize("is_keyed", [False, True])
def test_the_same_holds_with_a_journal_and_for_keys(is_keyed, kind):
    if is_keyed:
        actor = (whole := zray.KeyedActors(Journaled, name=kind, shards=1))[kind]
    else:
        actor = whole = zray.remote(Journaled).options(recovery="state").remote(kind)
    check_items_in_upgrades(actor, whole, Journaled)


def test_an_eviction_waits_for_a_consumer_and_saves_its_work(tmp_path):
    class Mailer:
        def __init__(self, key):
            self.key, self.sent = key, []

        def __zray_start__(self):
            if self.key == "busy":
                self.letters = asyncio.Queue()
                self.task = asyncio.create_task(self.work())

        async def work(self):
            try:
                while True:
                    letter = await self.letters.get()
                    while not (tmp_path / "open").exists():
                        await asyncio.sleep(0.01)
                    self.sent.append(letter)
            finally:
                (tmp_path / "evicted").touch()

    def is_evicted():
        zray.get([keys[each].__ray_ready__.remote() for each in range(2500)], timeout=60)
        return (tmp_path / "evicted").exists()

    keys = zray.KeyedActors(Mailer, name="mailers", shards=1)
    run(keys["busy"], lambda self: self.letters.put_nowait("letter"))
    assert not is_evicted()
    (tmp_path / "open").touch()
    wait_until(is_evicted, 60)
    assert run(keys["busy"], lambda self: self.sent) == ["letter"]
    zray.kill(keys)
