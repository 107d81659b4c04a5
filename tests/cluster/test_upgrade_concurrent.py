"""Tests zray.upgrade() of async and threaded actors, and of their background work."""

import asyncio
import contextlib
import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import zmq
import zmq.asyncio

import zray
from tests.waiting import wait_until
from zray.errors import ActorDiedError, TaskCancelledError, UpgradeError
from zray.util import state

pytestmark = pytest.mark.slow


def get(refs):
    return zray.get(refs, timeout=60)


class Threaded:
    version = 1

    def __init__(self):
        self.rows, self.lock = [], threading.Lock()

    def add(self, row):
        with self.lock:
            self.rows.append(row)
        return self.version

    def hold(self, folder):
        (folder / "begun").touch()
        while not (folder / "open").exists():
            time.sleep(0.005)
        return zray.get(zray.get_runtime_context().current_actor.add.remote("own"))

    def read(self):
        return self.rows


class Async(Threaded):
    async def hold(self, folder):
        (folder / "begun").touch()
        while not (folder / "open").exists():
            await asyncio.sleep(0.005)
        return await zray.get_runtime_context().current_actor.add.remote("own")

    async def count(self):
        while True:
            yield await asyncio.sleep(0.01, self.version)


def newer(cls):
    return type(f"New{cls.__name__}", (cls,), {"version": 2})


GROUPS = {"concurrency_groups": {"io": 1, "late": 1}}
KINDS = {
    "async": (Async, {}),
    "shared async": (Async, {"isolation": "shared"}),
    "async with groups": (Async, GROUPS),
    "threaded": (Threaded, {"max_concurrency": 2}),
    "threaded with groups": (Threaded, GROUPS),
}


def upgrade_in_thread(actor, cls, **options):
    """Start an upgrade, and return its future once the actor has begun to hold later calls."""
    future = ThreadPoolExecutor(1).submit(zray.upgrade, actor, cls, **options)
    running = [("state", "=", "RUNNING")]
    wait_until(lambda: any("upgrade" in row["name"] for row in state.list_tasks(filters=running)))
    return future


@pytest.mark.parametrize("kind", KINDS)
def test_running_calls_finish_and_later_ones_wait_in_order(node, tmp_path, kind):
    cls, options = KINDS[kind]
    actor = zray.remote(cls).options(**options).remote()
    group = {"concurrency_group": "io"} if "groups" in kind else {}
    gate = zray.remote(num_cpus=0)(wait_until).remote((tmp_path / "argument").exists)
    overtaken = actor.add.options(**dict.fromkeys(group, "late")).remote(gate)
    running = actor.hold.options(**group).remote(tmp_path)
    wait_until((tmp_path / "begun").exists)
    upgrade = upgrade_in_thread(actor, newer(cls), drain_timeout=60)
    later = [actor.add.remote(number) for number in range(50)]
    cancelled = actor.add.remote("cancelled")
    wait_until(lambda: "in the queue" in str(state.why(cancelled)))
    zray.cancel(cancelled)
    with pytest.raises(TaskCancelledError):
        get(cancelled)
    (tmp_path / "argument").touch()
    get(gate)
    (tmp_path / "open").touch()
    upgrade.result()
    assert get([running, overtaken, *later]) == [1, *[2] * 51]
    first, *rows = (row for row in get(actor.read.remote()) if type(row) is not bool)
    assert [first, *(sorted(rows) if kind == "threaded" else rows)] == ["own", *range(50)]


@pytest.mark.parametrize("kind", ["async", "threaded"])
def test_no_call_of_a_busy_caller_is_lost_or_repeated(node, kind):
    @zray.remote(num_cpus=0, max_retries=0)
    def call_until_upgraded(actor):
        count, versions = 0, [1]
        while versions[-1] == 1:
            versions = get([actor.add.remote(count + each) for each in range(100)])
            count += 100
        return count

    cls, options = KINDS[kind]
    actor = zray.remote(cls).options(**options).remote()
    caller = call_until_upgraded.remote(actor)
    wait_until(lambda: get(actor.read.remote()))
    zray.upgrade(actor, cls)
    zray.upgrade(actor, newer(cls))
    count = get(caller)
    assert sorted(get(actor.read.remote())) == [*range(count)]


def test_a_call_or_stream_that_never_ends_fails_the_upgrade_and_goes_on(node, tmp_path):
    actor = zray.remote(Async).remote()
    endless, stream = actor.hold.remote(tmp_path), actor.count.remote()
    with pytest.raises(UpgradeError, match=r"running calls \(hold, count\).*zray.cancel"):
        zray.upgrade(actor, newer(Async), drain_timeout=0.2)
    assert get([actor.add.remote(0), next(stream)]) == [1, 1]
    zray.cancel(endless)
    zray.cancel(stream)
    zray.upgrade(actor, newer(Async))
    assert get(actor.add.remote(0)) == 2


# -- Receive loops -------------------------------------------------------------------------------


class Feed:
    """Asks a REP socket for one number after the other."""

    version = 1

    def __init__(self, endpoint):
        self.endpoint, self.rows, self.is_running = endpoint, [], True
        self.inbox = queue.Queue()

    def connect(self, context):
        self.context, self.socket = context, context.socket(zmq.REQ)
        self.socket.connect(self.endpoint)

    def note(self, body):
        self.rows.append((int(body), self.version))
        self.inbox.put(int(body))

    def read(self):
        return self.rows[:]

    def queued(self):
        return [*self.inbox.queue]


class TaskFeed(Feed):
    def begin(self):
        self.connect(zmq.asyncio.Context.instance())
        self.task = asyncio.create_task(self.follow())

    async def follow(self):
        while self.is_running:
            await self.socket.send(b"")
            self.note(await self.socket.recv())

    async def __zray_stop__(self):
        self.is_running = False
        await self.task

    def __ray_shutdown__(self):
        self.socket.close()


class ThreadFeed(Feed):
    def begin(self):
        self.connect(zmq.Context.instance())
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        while self.is_running:
            self.socket.send(b"")
            self.note(self.socket.recv())

    def __zray_stop__(self):
        self.is_running = False
        self.thread.join()

    def __ray_shutdown__(self):
        self.socket.close()


def started_in(place, base):
    def init(self, endpoint):
        Feed.__init__(self, endpoint)
        self.begin()

    def hook(self):
        self.is_running = True
        self.begin()

    async def async_hook(self):
        hook(self)

    hooks = {"hook": hook, "async hook": async_hook}
    members = {"__init__": init} if place == "init" else {"__zray_start__": hooks[place]}
    return type("Started", (base,), members)


@pytest.fixture
def endpoint(tmp_path_factory):
    """Serve the numbers from 0 on, one for each request."""
    address, is_over = f"ipc://{tmp_path_factory.mktemp('feed')}/s", threading.Event()

    def serve():
        with zmq.Context() as context, context.socket(zmq.REP) as socket:
            socket.bind(address)
            number = 0
            while not is_over.wait(0.001):
                if socket.poll(10):
                    socket.recv()
                    socket.send(b"%d" % number)
                    number += 1

    (thread := threading.Thread(target=serve)).start()
    yield address
    is_over.set()
    thread.join()


@pytest.mark.parametrize(
    ("base", "place", "options"),
    [
        (TaskFeed, "init", {}),
        (TaskFeed, "init", {"isolation": "shared"}),
        (TaskFeed, "async hook", GROUPS),
        (TaskFeed, "hook", {}),
        (ThreadFeed, "init", {"max_concurrency": 2}),
        (ThreadFeed, "hook", {"max_concurrency": 2, "isolation": "shared"}),
    ],
)
def test_a_receive_loop_loses_nothing_in_a_failed_and_a_good_upgrade(
    node, endpoint, base, place, options
):
    def fail(self):
        raise ConnectionError("no feed")

    def await_rows_of(version):
        count = len(get(feed.read.remote()))
        wait_until(lambda: version in [each for _, each in get(feed.read.remote())[count:]])

    cls = started_in(place, base)
    feed = zray.remote(cls).options(**options).remote(endpoint)
    await_rows_of(1)
    with pytest.raises(UpgradeError, match="no feed"):
        zray.upgrade(feed, type("Broken", (cls,), {"connect": lambda self, _: fail(self)}))
    await_rows_of(1)
    zray.upgrade(feed, newer(cls))
    await_rows_of(2)
    numbers, versions = zip(*get(feed.read.remote()), strict=True)
    assert [*numbers] == get(feed.queued.remote())[: len(numbers)] == [*range(len(numbers))]
    assert [*versions] == sorted(versions)
    with pytest.raises(ActorDiedError):
        get(feed.__ray_terminate__.remote())


def test_a_task_and_a_socket_with_an_empty_hook_end_in_a_shared_worker_that_lives_on(
    node, tmp_path
):
    class Ticker:
        version = 1

        def __init__(self, path):
            self.ticks = self.rings = 0
            self.socket = zmq.asyncio.Context.instance().socket(zmq.PULL)
            self.socket.bind(getattr(self, "endpoint", "tcp://127.0.0.1:*"))
            self.endpoint, self.message = self.socket.last_endpoint, self.socket.recv()
            asyncio.create_task(self.tick(path))  # noqa: RUF006
            zray.get_runtime_context().current_actor.ring.options(after=0.001).remote()

        async def tick(self, path):
            while True:
                self.ticks += 1
                with open(path, "a") as file:
                    file.write(str(self.version))
                await asyncio.sleep(0.002)

        async def read(self):
            return self.ticks, self.rings, os.getpid()

        def ring(self):
            self.rings += 1

        def __zray_stop__(self):
            pass

    shared = zray.remote(Ticker).options(isolation="shared")
    tickers = [shared.remote(tmp_path / str(number)) for number in range(6)]
    pids = [pid for *_, pid in get([each.read.remote() for each in tickers])]
    first, second = [at for at, pid in enumerate(pids) if pid == max(pids, key=pids.count)][:2]
    zray.upgrade(tickers[first], newer(Ticker))
    wait_until(lambda: (tmp_path / str(first)).read_text().count("2") > 20)
    ticks = (tmp_path / str(first)).read_text()
    assert "21" not in ticks
    count, rings, _pid = get(tickers[first].read.remote())
    assert count >= len(ticks)
    assert rings == 1
    before = get(tickers[second].read.remote())[0]
    wait_until(lambda: get(tickers[second].read.remote())[0] > before)


class Busy:
    """Has a task that is nearly always running, and that no attribute holds."""

    version = 1

    def __init__(self, path):
        self.path = path

    async def start(self):
        asyncio.create_task(self.work())  # noqa: RUF006

    async def work(self):
        while True:
            with open(self.path, "a") as file:
                file.write(str(self.version))
            time.sleep(0.01)
            await asyncio.sleep(0)


class BusyFromInit(Busy):
    def __init__(self, path):
        self.path = path
        asyncio.create_task(self.work_when_told())  # noqa: RUF006

    async def work_when_told(self):
        while not self.path.exists():
            await asyncio.sleep(0.01)
        await self.work()

    def __zray_stop__(self):
        pass


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_an_upgrade_finds_a_task_that_is_running_at_that_moment(node, tmp_path, isolation):
    actor = zray.remote(Busy).options(isolation=isolation).remote(tmp_path / "ticks")
    get(actor.start.remote())
    with pytest.raises(UpgradeError, match=r"asyncio task Busy.work.*has no __zray_stop__"):
        zray.upgrade(actor, Busy, drain_timeout=0.1)
    zray.kill(actor)


def test_an_upgrade_stops_a_task_that_is_running_at_that_moment(node, tmp_path):
    paths = [tmp_path / str(number) for number in range(6)]
    shared, actors, pids = zray.remote(BusyFromInit).options(isolation="shared"), [], []
    while len(set(pids)) == len(pids):  # A second actor keeps the worker alive.
        actors.append(shared.remote(paths[len(actors)]))
        pids.append(get(actors[-1].__ray_call__.remote(lambda _self: os.getpid())))
    (path := paths[len(actors) - 1]).touch()
    wait_until(path.read_text)
    zray.upgrade(actors[-1], newer(BusyFromInit))
    wait_until(lambda: path.read_text().count("2") > 20)
    assert "21" not in path.read_text()
    for actor in actors:
        zray.kill(actor)


@pytest.mark.quick
def test_work_and_data_that_nothing_would_restore_fail_the_upgrade(node):
    class Manual:
        async def start(self):
            self.task = asyncio.create_task(asyncio.sleep(9e8))

        async def stop(self):
            self.task.cancel()

        async def keep(self, is_kept):
            self.data = [threading.Lock(), "data"] if is_kept else None

    actor = zray.remote(Manual).remote()
    get(actor.start.remote())
    with pytest.raises(UpgradeError, match=r"asyncio task sleep.*has no __zray_stop__"):
        zray.upgrade(actor, Manual, drain_timeout=0.1)
    get([actor.stop.remote(), actor.keep.remote(True)])
    with pytest.raises(UpgradeError, match=r"its state can't be saved.*attribute 'data'"):
        zray.upgrade(actor, Manual)
    get(actor.keep.remote(False))
    zray.upgrade(actor, Manual)


def test_a_state_that_the_shutdown_hook_spoils_leaves_the_old_class_serving(node):
    class Spoiling(Async):
        def __zray_start__(self):
            pass

        def __ray_shutdown__(self):
            self.rows.append(threading.Lock())

    actor = zray.remote(Spoiling).remote()
    get(actor.add.remote("kept"))
    with pytest.raises(UpgradeError, match="state from just before"):
        zray.upgrade(actor, newer(Spoiling))
    assert get([actor.add.remote("later"), actor.read.remote()]) == [1, ["kept", "later"]]


# -- Other classes and callers -------------------------------------------------------------------


class Plain:
    def __init__(self):
        self.rows = ["first"]

    def has_loop(self):
        with contextlib.suppress(RuntimeError):
            return asyncio.get_running_loop().is_running()


class Meeting(Plain):
    async def meet(self):
        self.rows.append("met")
        while len(self.rows) < 3:
            await asyncio.sleep(0.001)
        return self.rows


def test_a_plain_actor_becomes_async_and_plain_again(node):
    actor = zray.remote(Plain).options(max_restarts=1).remote()
    zray.upgrade(actor, Meeting)
    assert get([actor.meet.remote(), actor.meet.remote()])[0] == ["first", "met", "met"]
    zray.kill(actor, no_restart=False)
    assert get(actor.has_loop.options(max_task_retries=1).remote())
    zray.upgrade(actor, Plain)
    assert not get(actor.has_loop.remote())
    thread = actor.__ray_call__.remote(lambda _self: threading.current_thread().name)
    assert get(thread) == "MainThread"


def test_a_class_that_needs_another_concurrency_group_is_refused(node):
    class Grouped(Plain):
        @zray.method(concurrency_group="io")
        def read(self):
            pass

    with pytest.raises(UpgradeError, match="no concurrency group 'io'"):
        zray.upgrade(zray.remote(Plain).remote(), Grouped)


def test_the_timers_and_subscriptions_of_an_async_group_go_on(node):
    class Listener(Async):
        async def __zray_start__(self):
            me = zray.get_runtime_context().current_actor
            me.hear.options(every=0.01).remote("timer", None)
            zray.topic("upgraded").subscribe(me.hear)

        def hear(self, key, _value):
            self.rows.append((key, self.version))

    group = zray.ActorGroup(zray.remote(Listener), 2)
    zray.upgrade(group, newer(Listener))
    zray.topic("upgraded").publish("topic", None)

    def read():
        return get([member.read.remote() for member in group])

    wait_until(lambda: all({("timer", 2), ("topic", 2)} <= {*rows} for rows in read()))
    assert [rows.count(("topic", 2)) for rows in read()] == [1, 1]
    zray.kill(group)
