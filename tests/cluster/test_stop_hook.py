"""Tests that only __zray_stop__ lets zray end background work, and that its effects are saved."""

import asyncio
import queue
import threading
import time

import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import SerializationError, UpgradeError, UserError

pytestmark = pytest.mark.slow
ROWS = [1, 2, 3]


class Flusher:
    """Its loop swaps the buffer, and holds that batch until the hook or a call opens the gate."""

    __zray_transient__ = ("gate", "busy")

    def __init__(self, _key=None):
        self.buffer, self.written, self.starts = [], [], 0

    def __zray_start__(self):
        self.starts += 1
        self.gate, self.busy = asyncio.Event(), False
        self.task = asyncio.create_task(self.flush())

    async def flush(self):
        while True:
            batch, self.buffer = self.buffer, []
            if batch:
                self.busy = True
                await self.gate.wait()
                self.written += batch
                self.busy = False
            await asyncio.sleep(0.001)

    async def add(self, rows):
        self.buffer += rows
        while not self.busy:
            await asyncio.sleep(0.001)

    async def open(self):
        self.gate.set()

    async def read(self):
        return self.written

    async def grow(self):
        self.document = bytes(1 << 20)


class Stopping(Flusher):
    async def __zray_stop__(self):
        self.gate.set()
        while self.busy:
            await asyncio.sleep(0.001)


class Threaded:
    __zray_transient__ = ("items", "gate")

    def __init__(self, _key=None):
        self.written = []

    def __zray_start__(self):
        self.items, self.gate = queue.Queue(), threading.Event()
        self.thread = threading.Thread(target=self.flush, daemon=True)
        self.thread.start()

    def flush(self):
        self.gate.wait()
        while (rows := self.items.get()) is not None:
            self.written += rows

    def add(self, rows):
        self.items.put(rows)

    def open(self):
        self.gate.set()

    def read(self):
        return self.written

    def grow(self):
        self.document = bytes(1 << 20)


class Joining(Threaded):
    def __zray_stop__(self):
        self.gate.set()
        self.items.put(None)
        self.thread.join()


SINGLES = {
    "plain": {},
    "shared": {"isolation": "shared"},
    "threads": {"max_concurrency": 2},
    "state": {"recovery": "state"},
    "shared state": {"recovery": "state", "isolation": "shared"},
    "replay": {"recovery": "replay"},
}
KINDS = [*SINGLES, "key"]


def create(cls, kind, **options):
    """Return what upgrade() takes, and a handle."""
    if kind == "key":
        keys = zray.KeyedActors(cls, name=f"{cls.__name__}{time.time_ns()}", shards=1, **options)
        return keys, keys["a"]
    actor = zray.remote(cls).options(**SINGLES[kind], **options).remote()
    return actor, actor


def get(ref):
    return zray.get(ref, timeout=60)


def pairs(async_class, sync_class, kinds=KINDS):
    found = [(async_class, each) for each in kinds if each not in ("threads", "replay")]
    return [*found, *((sync_class, each) for each in kinds)]


@pytest.mark.parametrize(("cls", "kind"), pairs(Stopping, Joining))
def test_an_upgrade_saves_what_the_hook_lets_the_work_finish(node, cls, kind):
    target, actor = create(cls, kind)
    with printed() as output:
        for count in (1, 2):
            get(actor.add.remote(ROWS))
            zray.upgrade(target, cls)
            assert get(actor.read.remote()) == ROWS * count
    assert not output()


@pytest.mark.parametrize(("cls", "kind"), pairs(Flusher, Threaded, [*SINGLES]))
def test_an_upgrade_without_the_hook_is_refused_and_the_work_goes_on(node, cls, kind):
    target, actor = create(cls, kind)
    get(actor.add.remote(ROWS))
    with pytest.raises(UpgradeError, match=r"flush.*has no __zray_stop__.*cancel_tasks=True"):
        zray.upgrade(target, Stopping if cls is Flusher else Joining, drain_timeout=0.2)
    get(actor.open.remote())
    wait_until(lambda: get(actor.read.remote()) == ROWS)


@pytest.mark.parametrize("cls", [Flusher, Threaded])
def test_a_key_whose_start_leaves_work_needs_the_hook(node, cls):
    _keys, key = create(cls, "key")
    for _ in range(2):
        with pytest.raises(UserError, match=r"flush.*async def __zray_stop__"):
            get(key.read.remote())


class Export:
    def __init__(self, _key=None):
        self.status = "new"

    async def start(self, path):
        self.status = "running"
        asyncio.get_running_loop().create_task(self.run(path))

    async def run(self, path):
        try:
            while not path.exists():
                await asyncio.sleep(0.001)
            self.status = "done"
        except asyncio.CancelledError:
            self.status = "cancelled"
            raise

    async def read(self):
        return self.status

    async def grow(self):
        self.document = bytes(1 << 20)


@pytest.mark.parametrize("kind", ["plain", "shared", "state", "key"])
def test_the_task_of_a_call_ends_only_by_itself_or_by_the_option(node, tmp_path, kind):
    target, actor = create(Export, kind)
    get(actor.start.remote(tmp_path / "never"))
    with pytest.raises(UpgradeError, match=r"Export\.run"):
        zray.upgrade(target, Export, drain_timeout=0.2)
    assert get(actor.read.remote()) == "running"
    with printed() as output:
        zray.upgrade(target, Export, cancel_tasks=True)
        assert get(actor.read.remote()) == "cancelled"
        wait_until(lambda: "stops with its asyncio task Export.run" in output())
    get(actor.start.remote(tmp_path / "go"))
    threading.Timer(0.2, (tmp_path / "go").touch).start()
    zray.upgrade(target, Export, drain_timeout=60)
    assert get(actor.read.remote()) == "done"


class Stuck(Flusher):
    async def __zray_stop__(self):
        await asyncio.Event().wait()


class Blocked(Threaded):
    def __zray_stop__(self):
        self.thread.join()


@pytest.mark.parametrize(("cls", "kind"), pairs(Stuck, Blocked, ["plain", "state", "key"]))
def test_a_hook_that_overruns_its_limit_fails_the_upgrade_and_loses_nothing(node, cls, kind):
    target, actor = create(cls, kind)
    get(actor.add.remote(ROWS))
    with pytest.raises(UpgradeError, match=r"__zray_stop__ has not returned within 0\.3 s"):
        zray.upgrade(target, cls, drain_timeout=0.3)
    get(actor.open.remote())
    wait_until(lambda: get(actor.read.remote()) == ROWS)


class Sentinel(Flusher):
    """Its hook awaits the loop, which ends after its batch."""

    async def flush(self):
        while not self.buffer:
            await asyncio.sleep(0.001)
        batch, self.buffer, self.busy = self.buffer, [], True
        await self.gate.wait()
        self.written += batch

    async def __zray_stop__(self):
        await self.task


class LateJoining(Threaded):
    def __zray_stop__(self):
        self.items.put(None)
        self.thread.join()


@pytest.mark.parametrize(("cls", "kind"), pairs(Sentinel, LateJoining, ["plain", "state", "key"]))
def test_work_that_a_late_hook_ends_keeps_its_items_and_starts_again(node, cls, kind):
    def is_restarted(self):
        return not self.gate.is_set()

    target, actor = create(cls, kind)
    get(actor.add.remote(ROWS))
    with pytest.raises(UpgradeError, match="has not returned"):
        zray.upgrade(target, cls, drain_timeout=0.3)
    get(actor.open.remote())
    wait_until(lambda: get(actor.__ray_call__.remote(is_restarted)))
    get([actor.add.remote(ROWS), actor.open.remote()])
    wait_until(lambda: get(actor.read.remote()) == ROWS * 2)


class Failing(Stopping):
    async def __zray_stop__(self):
        await super().__zray_stop__()
        self.task.cancel()
        await asyncio.wait([self.task])
        raise OSError("no disk")


@pytest.mark.parametrize("kind", ["plain", "state", "key"])
def test_work_that_a_failed_hook_has_ended_starts_again(node, kind):
    target, actor = create(Failing, kind)
    get(actor.add.remote(ROWS))
    with pytest.raises(UpgradeError, match="__zray_stop__ has raised OSError: no disk"):
        zray.upgrade(target, Stopping)
    get(actor.open.remote())
    get(actor.__ray_call__.remote(lambda self: self.buffer.extend(ROWS)))
    wait_until(lambda: get(actor.read.remote()) == ROWS * 2)


def fill_memory(keys):
    for number in range(40):
        get(keys[number].grow.remote())


@pytest.mark.parametrize("cls", [Stopping, Joining])
def test_an_eviction_saves_what_the_hook_lets_the_work_finish(node, cls):
    keys, key = create(cls, "key")
    get(key.add.remote(ROWS))
    fill_memory(keys)
    assert get(key.read.remote()) == ROWS


def test_a_task_keeps_a_key_without_the_hook_in_memory(node, tmp_path):
    keys, key = create(Export, "key")
    get(key.start.remote(tmp_path / "go"))
    fill_memory(keys)
    (tmp_path / "go").touch()
    wait_until(lambda: get(key.read.remote()) == "done")


class InThread(Export):
    def start(self, path):
        threading.Thread(target=lambda: asyncio.run(self.run(path)), daemon=True).start()


def test_the_thread_of_a_call_keeps_its_key_in_memory(node, tmp_path):
    keys, key = create(InThread, "key")
    get(key.start.remote(tmp_path / "go"))
    fill_memory(keys)
    (tmp_path / "go").touch()
    wait_until(lambda: get(key.read.remote()) == "done")


def test_a_key_is_not_saved_in_the_middle_of_its_task(node, tmp_path):
    class Paged(Export):
        async def run(self, path):
            self.status = "half"
            await asyncio.gather(asyncio.sleep(0), asyncio.sleep(0))
            for _ in range(20):  # A turn would start meanwhile.
                await asyncio.sleep(0)
            self.lock = threading.Lock()
            asyncio.get_running_loop().create_task(asyncio.sleep(0))
            (path.parent / "half").touch()
            await super().run(path)
            self.lock = None

        @zray.method(read_only=True)
        def view(self):
            return self.status

    _keys, key = create(Paged, "key")
    get(key.start.remote(tmp_path / "go"))
    wait_until((tmp_path / "half").exists)
    assert {get(key.view.remote()) for _ in range(20)} == {"running"}
    (tmp_path / "go").touch()
    wait_until(lambda: get(key.view.remote()) == "done")


@pytest.mark.parametrize("cls", [Export, InThread])
def test_a_key_commits_what_its_finished_work_has_changed(node, tmp_path, cls):
    class Viewed(cls):
        @zray.method(read_only=True)
        def view(self):
            return self.status

    keys, key = create(Viewed, "key")
    get(key.start.remote(tmp_path / "go"))
    (tmp_path / "go").touch()
    wait_until(lambda: get(key.view.remote()) == "done")
    zray.kill(keys, no_restart=False)
    assert get(key.view.remote()) == "done"


@pytest.mark.parametrize(("cls", "kind"), pairs(Stopping, Joining))
def test_the_hook_precedes_the_shutdown_hook_of_an_actor_that_exits(node, tmp_path, cls, kind):
    class Exiting(cls):
        def __ray_shutdown__(self):
            (tmp_path / "new").write_text(repr(self.written))
            (tmp_path / "new").rename(tmp_path / "written")

    _target, actor = create(Exiting, kind)
    get(actor.add.remote(ROWS))
    actor.__ray_terminate__.remote()
    wait_until((tmp_path / "written").exists)
    assert (tmp_path / "written").read_text() == repr(ROWS)


# -- The attributes of __zray_start__ --------------------------------------------------------------


class Account:
    def __init__(self, _key=None):
        self.count = 0

    def pay(self):
        self.count += 1
        return self.count


class Undeclared(Account):
    __zray_transient__ = ("client",)

    def __zray_start__(self):
        self.client, self.lock = None, threading.Lock()
        if not hasattr(self, "payments"):
            self.payments = []


LINE = r"__zray_transient__ = \['client', 'payments'\]"


@pytest.mark.parametrize("kind", KINDS)
def test_an_undeclared_attribute_that_could_be_saved_is_refused(node, kind):
    policy = zray.RestartPolicy(on=(Exception,), max_restarts=2, backoff=0)
    _target, actor = create(Undeclared, kind, restart_policy=policy)
    for _ in range(3):
        with pytest.raises(SerializationError, match=LINE):
            get(actor.pay.remote())


@pytest.mark.parametrize("kind", ["plain", "state", "replay"])
def test_an_upgrade_to_such_a_class_fails_and_keeps_the_state(node, kind):
    target, actor = create(Account, kind)
    get(actor.pay.remote())
    with pytest.raises(UpgradeError, match=LINE):
        zray.upgrade(target, Undeclared)
    assert get(actor.pay.remote()) == 2


@pytest.mark.parametrize("kind", ["state", "key"])
def test_an_attribute_that_getstate_drops_needs_no_declaration(node, kind):
    class Cached(Account):
        def __zray_start__(self):
            self.cache = {}

        def __getstate__(self):
            return {"count": self.count}

    assert get(create(Cached, kind)[1].pay.remote()) == 1
