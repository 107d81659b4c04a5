"""Tests that a driver gets one warning of a deadlocked actor, and none of a slow one."""

import asyncio
import queue
import re
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

import zray
from tests.knobs import shrunk
from tests.leases import DEFAULT_LEASE_S
from tests.printed import printed
from tests.waiting import wait_until
from zray.testing import Cluster

pytestmark = pytest.mark.slow

FAR = {"resources": {"far": 0.001}, "num_cpus": 0}
NEAR = {"resources": {"near": 0.001}, "num_cpus": 0}
LONG_S = 3600
NUMBERS = count()


@zray.remote(max_retries=0, **NEAR)
def call_back(actor, depth=0):
    return zray.get(call_back.remote(actor, depth - 1) if depth else actor.ping.remote())


@zray.remote(max_retries=0, **NEAR)
def slow():
    time.sleep(LONG_S)


@zray.remote(**NEAR)
class Child:
    def __init__(self, parent):
        zray.get(parent.ping.remote())

    def ping(self):
        pass


class Plain:
    def __init__(self, _key=None):
        pass

    def __zray_start__(self):
        self.event, self.items, self.futures = threading.Event(), queue.Queue(), {1: Future()}

    def ping(self):
        pass

    def decide(self):
        self.signal()

    def signal(self):
        self.event.set()
        self.items.put_nowait(1)
        self.futures[1].set_result(1)

    def task(self, me):
        zray.get(call_back.remote(me))

    def nested(self, me):
        zray.get([slow.remote(), call_back.remote(me, 1)])

    def argument(self, me):
        zray.get(call_back.remote(call_back.remote(me)), timeout=LONG_S)

    def any_task(self, me):
        zray.wait([call_back.remote(me), call_back.remote(me)])

    def child(self, me):
        child = Child.remote(me)
        zray.get(child.ping.remote())

    def on_event(self, _me):
        self.event.wait(LONG_S)

    def pauses(self, _me):
        for _ in range(LONG_S):
            self.event.wait(1)

    def on_queue(self, _me):
        self.items.get()

    def on_future(self, _me):
        self.futures[1].result()

    def forward(self, other):
        zray.get(other.task.remote(other))

    def meet(self, other, own_mark, other_mark):
        own_mark.touch()
        wait_until(other_mark.exists)
        self.task(other)

    def sleep(self, _me):
        time.sleep(LONG_S)

    def slow_task(self, _me):
        zray.get(slow.remote())

    def either(self, me):
        zray.wait([call_back.remote(me), slow.remote()])

    def timer(self, me):
        threading.Timer(LONG_S, self.signal).start()
        self.on_event(me)

    def callback(self, me):
        job = ThreadPoolExecutor().submit(time.sleep, LONG_S)
        job.add_done_callback(lambda _job: self.event.set())
        self.on_event(me)

    def ref_callback(self, me):
        future = slow.remote().future()
        future.add_done_callback(lambda _future: self.event.set())
        self.on_event(me)


class Async(Plain):
    __zray_transient__ = ("event", "items", "futures")

    def __zray_start__(self):
        self.event, self.items = asyncio.Event(), asyncio.Queue()
        self.futures = {1: asyncio.Future()}
        self.unrelated = asyncio.create_task(self.sleep(None))

    def __zray_stop__(self):
        pass

    async def awaits(self, me):
        await call_back.remote(me)

    async def gathers(self, me):
        await asyncio.wait_for(asyncio.gather(call_back.remote(me), call_back.remote(me)), LONG_S)

    async def on_event(self, _me):
        await asyncio.wait_for(self.event.wait(), LONG_S)

    async def on_queue(self, _me):
        await self.items.get()

    async def on_future(self, _me):
        await self.futures[1]

    async def sleep(self, _me):
        await asyncio.sleep(LONG_S)

    async def timer(self, me):
        asyncio.get_running_loop().call_later(LONG_S, self.signal)
        await self.on_event(me)

    async def callback(self, me):
        self.unrelated.add_done_callback(lambda _task: self.event.set())
        await self.on_event(me)

    async def background(self, me):
        async def later():
            await self.sleep(me)
            self.signal()

        self.unrelated = asyncio.create_task(later())
        await self.on_event(me)


KINDS = {
    "plain": (Plain, {}),
    "shared": (Plain, {"isolation": "shared"}),
    "threaded": (Plain, {"max_concurrency": 2}),
    "journaled": (Plain, {"recovery": "replay"}),
    "key": (Plain, {"shards": 1}),
    "interleaved_key": (Plain, {"shards": 1, "interleave": True}),
    "async": (Async, {"max_concurrency": 2}),
    "unlimited_async": (Async, {}),
    "journaled_async": (Async, {"recovery": "state"}),
    "async_key": (Async, {"shards": 1}),
}
DEADLOCKS = {
    "plain": "task nested argument any_task child on_event on_queue on_future",
    "shared": "task",
    "threaded": "task on_event",
    "journaled": "task on_event",
    "key": "task on_event",
    "interleaved_key": "task any_task",
    "async": "awaits on_event",
    "unlimited_async": "task",
    "journaled_async": "task gathers on_event on_queue on_future",
    "async_key": "task awaits gathers on_event on_future",
}
SLOW = {
    "plain": "sleep pauses slow_task either timer callback ref_callback",
    "interleaved_key": "slow_task either",
    "journaled_async": "sleep timer callback background",
    "async_key": "sleep timer callback background",
}


@pytest.fixture(scope="module")
def nodes(own_nodes):
    times = {
        "actors.telemetry.stalls._TICK_S": 0.3,
        "actors.telemetry.stalls._OLD_S": 0.3,
        "brokers.state_api.stall_warnings._CONFIRM_S": 0.2,
    }
    with shrunk(times), Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=1, resources={"near": 1})
        cluster.add_node(num_cpus=1, resources={"far": 1})
        yield cluster


class Program:
    """Creates actors, and reads the warnings about them."""

    def __init__(self, output):
        self.output, self.kept = output, []

    def create(self, kind, name="", **more):
        base, options = KINDS[kind]
        cls, options = type(name or kind, (base,), {}), FAR | options | more
        if "shards" in options:
            actor = zray.KeyedActors(cls, name=f"keys{next(NUMBERS)}", **options)["a"]
        else:
            actor = zray.remote(cls).options(name=name or None, **options).remote()
        self.kept.append(actor)
        return actor

    def block(self, kind, method, queued="decide"):
        actor = self.create(kind)
        slots = KINDS[kind][1].get("max_concurrency", 1)
        self.kept += [getattr(actor, method).remote(actor) for _ in range(slots)]
        self.kept.append(getattr(actor, queued).remote())
        return f"{kind}.{method}"

    def warned(self):
        return re.findall(r"(\S+) is stalled by a deadlock", self.output())

    def settled(self, number):
        """Return the warnings after two later deadlocks, during which all stalls are examined."""
        with suppress(AssertionError, TimeoutError):  # The caller shows which one is missing.
            wait_until(lambda: len(self.warned()) >= number)
        for name in ("later1", "later2"):
            actor = self.create("plain", name)
            self.kept.append(actor.task.remote(actor))
            wait_until(lambda name=name: f"{name}.task" in self.warned(), 60)
        return sorted(each for each in self.warned() if not each.startswith("later"))


@contextmanager
def program_on(**where):
    with printed() as output, zray.init(**where):
        yield Program(output)


@pytest.mark.parametrize("kind", DEADLOCKS)
def test_each_deadlock_causes_one_warning(nodes, kind):
    with program_on(address=nodes.address) as program:
        names = sorted(program.block(kind, each) for each in DEADLOCKS[kind].split())
        assert program.settled(len(names)) == names
        assert "in call_back: return zray.get(" in program.output()


@pytest.mark.parametrize("kind", SLOW)
def test_a_long_method_causes_no_warning(nodes, kind):
    with program_on(address=nodes.address) as program:
        for each in SLOW[kind].split():
            program.block(kind, each)
        program.block(kind, "on_event", queued="ping")  # This wait only serves as a sleep.
        assert program.settled(0) == []


def test_a_cycle_is_no_deadlock_while_another_thread_can_free_a_slot(nodes):
    with program_on(address=nodes.address) as program:
        actor, waiter = program.create("threaded"), program.create("plain")
        program.kept += actor.sleep.remote(actor), actor.task.remote(actor)
        program.kept += waiter.task.remote(actor), waiter.ping.remote()
        assert program.settled(0) == []


def test_a_cycle_of_actors_on_two_nodes_causes_one_warning(nodes, tmp_path):
    with program_on(address=nodes.address) as program:
        one, other = program.create("plain"), program.create("plain", **NEAR)
        marks = tmp_path / "one", tmp_path / "other"
        program.kept += one.meet.remote(other, *marks), other.meet.remote(one, *marks[::-1])
        assert program.settled(1) == ["plain.meet"]


def test_the_job_of_a_calling_task_gets_the_warning(nodes):
    with program_on(address=nodes.address) as program:
        actor = program.create("plain")
        program.kept.append(
            zray.remote(**NEAR)(lambda: zray.get(actor.task.remote(actor))).remote()
        )
        assert program.settled(1) == ["plain.task"]


@pytest.mark.parametrize("place", ["same node", "other node", "remote"])
def test_the_caller_of_another_jobs_detached_actor_gets_the_warning(nodes, place):
    names = ("direct", "front", "back")
    with program_on(address=nodes.address, namespace=place) as program:
        zray.get(
            [program.create("plain", each, lifetime="detached").ping.remote() for each in names]
        )
    where = {"address": nodes.nodes[place == "same node"].directory}
    if place == "remote":
        where = {"address": f"zray://{nodes.nodes[0].address}", "keys": nodes.keys}
    with program_on(**where, namespace=place) as program:
        direct, front, back = map(zray.get_actor, names)
        program.kept += direct.on_event.remote(None), direct.decide.remote()
        program.kept.append(front.forward.remote(back))
        assert program.settled(2) == ["direct.on_event", "front.forward"]
        for each in (direct, front, back):
            zray.kill(each)
