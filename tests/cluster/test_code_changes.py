"""Tests edits and upgrades with real modules, in which the stored and the new code both run."""

import importlib
import os
import signal
import sys

import pytest

import zray
from tests.cluster.test_actor_groups import coordinator_pid
from tests.cluster.test_recovery_exact import get
from tests.waiting import wait_until
from zray.errors import ReplayError, UpgradeError

SHOP = """
import enum, os, pathlib, socket, time
import zray
from {package}.rates import PRICES

class Kind(enum.Enum):
    TEA = 1

def takes_mark(name):
    path = pathlib.Path(__file__).with_name(name)
    return path.exists() and not path.unlink()

def crash_point(step):
    if takes_mark(f"{{step}} {{PRICES['tea']}}"):
        os._exit(1)

class Till:
    def __init__(self):
        self.total, self.kind, self.address = 0, Kind.TEA, b"\\0" + os.urandom(8)
    def __zray_start__(self):
        crash_point("start")
        assert not takes_mark(f"refuse {{PRICES['tea']}}"), "no database"
        assert PRICES["tea"] > 0, "no price"
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.bind(self.address)
    def __ray_shutdown__(self):
        crash_point("stop")
    def __getstate__(self):
        crash_point("save")
        return vars(self)
    def sell(self):
        from {package}.late import fee
        self.total += PRICES["tea"] + fee.FEE
    def sell_and_tell(self, other):
        zray.get(other.sell.remote())
        if takes_mark("block"):
            time.sleep(600)
        self.sell()
    def read(self):
        return self.total
    def has(self, kind):
        return self.kind is kind
    def pid(self):
        return os.getpid()
"""


class Shop:
    """A package of the user's, with a table in one module and a lazy import of another."""

    def __init__(self, root):
        self.name = f"shop_{os.urandom(4).hex()}"
        self.path = root / self.name
        (self.path / "late").mkdir(parents=True)
        (self.path / "__init__.py").write_text(SHOP.format(package=self.name))
        self.edit(1)
        importlib.invalidate_caches()
        self.module = importlib.import_module(self.name)
        self.cls = self.module.Till

    def edit(self, price, fee=0):
        (self.path / "rates.py").write_text(f"PRICES = dict(tea={price})")
        (self.path / "late" / "fee.py").write_text(f"FEE = {fee}")

    def create(self, **options):
        return zray.remote(self.cls).options(**options).remote()

    def mark(self, *names):
        """Arm crash points, and return a function that tells whether all were reached."""
        for name in names:
            (self.path / name).touch()
        return lambda: not any((self.path / name).exists() for name in names)


@pytest.fixture(scope="module")
def root(own_nodes, tmp_path_factory):
    path = tmp_path_factory.mktemp("modules")
    sys.path.insert(0, str(path))
    with zray.init(address="local", num_cpus=2):
        yield path
    sys.path.remove(str(path))


@pytest.fixture
def shop(root):
    return Shop(root)


def sell(till):
    return get([till.sell.remote(), till.read.remote()])[1]


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_a_resume_replays_with_the_stored_code_through_a_kill_at_each_step(shop, isolation):
    options = {"name": shop.name, "recovery": "replay", "isolation": isolation}
    options["durable"] = shop.path / "state"
    till = shop.create(**options)
    assert sell(till) == 1
    get(till.__ray_call__.remote(lambda self: self.socket.close()))  # A shared worker lives on.
    zray.kill(till)
    shop.edit(5, fee=2)
    steps = ("start 1", "save 1", "stop 1", "start 5", "save 5") if isolation == "process" else ()
    were_reached = shop.mark(*steps)
    till = shop.create(**options)
    assert sell(till) == 8
    assert were_reached()
    zray.kill(till)


def test_a_restart_notices_a_lazy_import_and_outlives_a_broken_edit(shop):
    till = shop.create(recovery="replay")
    assert sell(till) == 1
    for price, fee, total in [(1, 9, 11), ("(", 0, 21), (3, 0, 24)]:
        shop.edit(price, fee)
        zray.kill(till, no_restart=False)
        assert sell(till) == total


@pytest.mark.parametrize("is_resumed", [False, True])
def test_the_stored_code_finishes_an_interrupted_call(shop, is_resumed):
    options = {"recovery": "state", "durable": shop.path / "state", "namespace": shop.name}
    till, other = shop.create(name="till", **options), shop.create(name="other", **options)
    assert sell(till) == 1
    is_blocked = shop.mark("block")
    interrupted = till.sell_and_tell.remote(other)
    wait_until(is_blocked)
    shop.edit(100)
    zray.kill(till, no_restart=is_resumed)
    if is_resumed:
        zray.wait([interrupted])
        shop.mark("refuse 1")
        with pytest.raises(ReplayError, match=r"the stored code.*no database.*--last-checkpoint"):
            get(shop.create(name="till", **options).read.remote())
        till = shop.create(name="till", **options)
    assert (sell(till), get(other.read.remote())) == (102, 1)


@pytest.mark.parametrize("options", [{}, {"recovery": "replay"}], ids=str)
def test_a_failed_upgrade_leaves_the_old_modules_whose_files_are_gone(shop, options):
    till = shop.create(**options)
    assert sell(till) == 1
    shop.edit(0)
    (shop.path / "late").rename(shop.path / "moved")
    with pytest.raises(UpgradeError, match="no price"):
        zray.upgrade(till, shop.cls)
    assert sell(till) == 2
    (shop.path / "moved").rename(shop.path / "late")
    shop.edit(5)
    were_reached = shop.mark("start 5", *(("stop 1",) if options else ()))
    zray.upgrade(till, shop.cls)
    assert (sell(till), were_reached()) == (7, True)


@pytest.mark.parametrize("options", [{}, {"recovery": "state"}], ids=str)
def test_shared_actors_move_to_fresh_workers_and_leave_their_neighbours_alone(shop, options):
    tills = [shop.create(isolation="shared", **options) for _ in range(6)]
    assert [*map(sell, tills)] == [1] * 6
    before = {*get([each.pid.remote() for each in tills])}
    shop.edit(5)
    for till in tills[1:]:
        zray.upgrade(till, shop.cls)
    assert [*map(sell, tills)] == [2] + [6] * 5
    assert all(get([each.has.remote(shop.module.Kind.TEA) for each in tills]))
    after = {*get([each.pid.remote() for each in tills[1:]])}
    assert len(after) <= 2, "a node has one shared worker for each CPU"
    assert not after & before
    shop.edit(7)
    zray.upgrade(tills[0], shop.cls)
    assert sell(tills[0]) == 9


def test_preloaded_modules_are_replaced_for_the_replay_and_for_an_upgrade(shop):
    till = shop.create(recovery="replay", runtime_env={"preload": [shop.name]})
    assert sell(till) == 1
    shop.edit(5)
    zray.upgrade(till, shop.cls)
    assert sell(till) == 6
    shop.edit(7)
    zray.kill(till, no_restart=False)
    assert sell(till) == 13


@pytest.mark.parametrize("options", [{}, {"isolation": "shared"}, {"recovery": "replay"}], ids=str)
def test_objects_children_timers_and_own_calls_move_with_an_actor(shop, options):
    class Busy:
        def begin(self, cls):
            self.me, self.seen = zray.get_runtime_context().current_actor, set()
            self.child, self.data = zray.remote(cls).remote(), zray.put(bytes(200_000))
            self.timer = self.me.see.options(every=0.05).remote("tick")
            zray.watch(self.child, notify=self.me.on_end)
            self.me.spin.remote()

        def spin(self):
            self.see("spin")
            self.me.spin.remote()

        def see(self, event):
            self.seen.add((type(self).__name__, event))

        def on_end(self, _end):
            self.see("end")

    class New(Busy):
        def use(self):
            values = len(zray.get(self.data)), zray.get(self.child.read.remote())
            zray.kill(self.child)
            return (*values, zray.get_runtime_context().was_current_actor_reconstructed)

        def events(self):
            return {event for name, event in self.seen if name == "New"}

    busy = zray.remote(Busy).options(**options).remote()
    get(busy.begin.remote(shop.cls))
    zray.upgrade(busy, New)
    assert get(busy.use.remote()) == (200_000, 0, False)
    wait_until(lambda: get(busy.events.remote()) == {"tick", "spin", "end"})
    zray.kill(busy)


def test_a_group_gives_its_upgrade_to_later_members_and_forgets_a_failed_one(shop):
    class New(shop.cls):
        def twice(self):
            return 2 * self.total

    group = zray.ActorGroup(shop.cls, size=2, name=shop.name)
    get(group.all.sell.remote())
    shop.edit(5)
    zray.upgrade(group, New)
    with pytest.raises(UpgradeError, match=r"member 0 of group.*ZeroDivisionError"):
        zray.upgrade(group, type("Bad", (), {"__zray_start__": lambda _self: 1 / 0}))
    os.kill(pid := coordinator_pid(shop.name), signal.SIGKILL)
    wait_until(lambda: coordinator_pid(shop.name) not in (None, pid))
    group.resize(3)
    ended = zray.watch(group[0])
    zray.kill(group[0])
    get(ended)
    get(group.all.sell.remote())
    assert get(group.all.twice.remote()) == [10, 12, 10]
    zray.kill(group)


def test_a_child_that_the_stored_start_hook_resumes_gets_the_new_code(shop):
    options = {"recovery": "replay", "durable": str(shop.path / "state"), "namespace": shop.name}
    base = shop.cls

    def create(version):
        class Child:
            def read(self):
                return version

        class Parent(base):
            __zray_transient__ = ("child",)

            def __zray_start__(self):
                own = {**options, "name": "child", "get_if_exists": True, "recovery": "state"}
                self.child = zray.remote(Child).options(**own).remote()

            def ask(self):
                return zray.get(self.child.read.remote())

        return zray.remote(Parent).options(name="parent", **options).remote()

    parent = create(1)
    assert (get(parent.ask.remote()), sell(parent)) == (1, 1)
    child = zray.get_actor("child", namespace=shop.name)
    zray.kill(parent)
    zray.kill(child)
    shop.edit(5)
    parent = create(2)
    assert (get(parent.ask.remote()), sell(parent)) == (2, 6)
