"""Tests that the names in stored values are bound to the code and the actors of the current run."""

import subprocess
import sys

import pytest

import zray
from tests.waiting import wait_until


def run(place, text, *arguments, address="local"):
    """Run a version of one script, and return its lines."""
    done = subprocess.run(
        [sys.executable, place.program(text, "shop.py"), *arguments],
        env=place.env | {"ZRAY_ADDRESS": address},
        cwd=place.folder,
        capture_output=True,
        text=True,
        timeout=80,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


SHOP = """
import collections, dataclasses, enum, functools, time, zray
RELEASE = {release}
Step = enum.Enum("Step", "NEW PAID" if RELEASE == 1 else "DRAFT NEW PAID")

@dataclasses.dataclass
class Item:  # Only arguments have this class and the next function.
    def price(self): return RELEASE
def rebate(): return RELEASE
def tax(): return RELEASE
def constant(value): return lambda: value

class Peer:
    def __init__(self, key=None): self.seen = []
    def on(self, key, value): self.seen.append(value)
    def read(self): return self.seen
    if RELEASE == 1:
        def grown(self): return 1
    else:
        def grown(self, value): return value
        def added(self): return 2

class Shop:
    def __init__(self, key=None):
        self.counts = collections.defaultdict(lambda: tax())
        self.rules = [self.__price, functools.partial(Shop.fee, self), tax]
        self.sales, self.step, self.late = zray.topic("sales"), Step.PAID, None
    def __price(self): return RELEASE
    def fee(self): return RELEASE
    def keep(self, item, rule, closure):
        self.item, self.closure = item, closure; self.rules += [rule]
    def read(self):
        self.sales.publish("tea", RELEASE); self.sales.flush()
        prices = [each() for each in self.rules] + [self.counts[RELEASE], self.item.price()]
        return prices, self.closure(), self.step is Step.PAID, self.item
    def link(self, *peers):
        self.peers, self.boxed = peers, zray.put([self.item, tax])
        me = zray.get_runtime_context().current_actor
        me.remind.options(every=0.2).remote(Step.NEW, tax)
    def remind(self, step, rule): self.late = RELEASE, step is Step.NEW, rule()
    def reminded(self): return self.late
    def ask(self):
        refs = [ref for p in self.peers for ref in (p.added.remote(), p.grown.remote(2))]
        item, rule = zray.get(self.boxed)
        return zray.get(refs), (item, rule()) == (self.item, 2)
    def token(self): return zray.fencing_token()

zray.init(num_cpus=2)
durable = dict(durable="state", recovery="state", isolation="shared")
shop = zray.remote(Shop).options(name="shop", durable="state", recovery="replay").remote()
key = zray.KeyedActors(Shop, name="shops", shards=1, durable="state")["a"]
peers = [
    zray.remote(Peer).options(name="plain").remote(),
    zray.remote(Peer).options(name="durable", **durable).remote(),
    zray.ActorGroup(Peer, 1, name="group", **durable),
    zray.KeyedActors(Peer, name="peers", shards=1, durable="state")["a"],
]
zray.topic("sales").subscribe(peers[0].on)
if RELEASE == 1:
    zray.get([each.keep.remote(Item(), rebate, constant(7)) for each in (shop, key)])
    zray.get(shop.link.remote(*peers))
for restarts in range(2):
    print("token", zray.get(shop.token.remote()))
    for each in (shop, key):
        assert (got := zray.get(each.read.remote())) == ([RELEASE] * 6, 7, True, Item()), got
    if RELEASE == 2:
        assert (got := zray.get(shop.ask.remote())) == ([2] * 8, True), got
        while (got := zray.get(shop.reminded.remote()) or [0])[0] != 2: time.sleep(0.02)
        assert got == (2, True, 2), got
    if not restarts:
        zray.kill(shop, no_restart=False)
assert (got := zray.get(peers[0].read.remote())) == [RELEASE] * 4, got
"""


CRASH = """
import contextlib, os, psutil
zray.get(shop.fee.remote())  # The stored code must replay a call.
children = psutil.Process().children(recursive=True)
for stop in (psutil.Process.suspend, psutil.Process.kill):
    for child in children:
        with contextlib.suppress(psutil.NoSuchProcess): stop(child)
os._exit(0)
"""


@pytest.mark.parametrize("end", ["", CRASH], ids=["clean stop", "crash"])
def test_everything_stored_is_bound_to_the_next_release(place, end):
    lines = run(place, SHOP.format(release=1) + end) + run(place, SHOP.format(release=2))
    tokens = [int(line.split()[1]) for line in lines if line.startswith("token")]
    assert tokens[:2] == [1, 2]
    assert 2 < tokens[2] < tokens[3] < 10


TALLY = """
import dataclasses, enum, sys, zray
class Size(enum.Enum):
    BIG = 1
@dataclasses.dataclass(frozen=True)
class Tag:
    def text(self): return RUN
class Tally:
    def __init__(self, key): self.counts = {Size.BIG: 0}
    def add(self, size, tag):
        for each in (size, tag): self.counts[each] = self.counts.get(each, 0) + 1
        return self.counts, tag.text()
RUN = int(sys.argv[1])
zray.init(namespace="shop")
tally = zray.KeyedActors(Tally, name="tally", shards=1, lifetime="detached")["a"]
got = zray.get(tally.add.remote(Size.BIG, Tag()))
assert got == ({Size.BIG: RUN, Tag(): RUN}, RUN), got
"""
RENAMED = """
import enum, zray
class {name}(enum.Enum):
    {members} = 1
{alias}
class Order:
    def __init__(self, key=None): self.step, self.calls = {name}.OPEN, 0
    def read(self): self.calls += 1; return self.step is {name}.OPEN, self.calls
order = zray.remote(Order).options(name="order", recovery="state", durable="state").remote()
orders = zray.KeyedActors(Order, name="orders", shards=1, durable="state")
for each in (order, orders["a"]):
    try:
        print("result", zray.get(each.read.remote()))
    except zray.exceptions.ZrayError as error:
        print("result", "add `Step = <its new name>`" in str(error) or repr(str(error)))
"""


def test_each_run_shares_its_classes_with_a_detached_actor(place):
    place.start()
    for number in "123":
        run(place, TALLY, number, address=str(place.node))


def test_a_renamed_class_is_an_error_until_it_has_an_alias(place):
    place.start()
    for name, alias, expected in (
        ("Step", "", "(True, 1)"),
        ("Stage", "", "True"),
        ("Stage", "Step = Stage", "(True, 2)"),
        ("Stage", "", "(True, 3)"),
    ):
        members = "OPEN" if name == "Step" else "BEGUN = OPEN"
        lines = run(
            place, RENAMED.format(name=name, members=members, alias=alias), address=str(place.node)
        )
        assert [line for line in lines if line.startswith("result")] == [f"result {expected}"] * 2


RULE = """
def fee(): return 1
@dataclasses.dataclass
class Rule:
    step: int = 2
    rates, uses = {"tea": 3}, 0
    def apply(self, extra=4): Rule.uses += 7; return fee() + 5
"""
CELLS = f"""
import dataclasses, sys, zray
sys.stderr = sys.stdout
exec(RULE := {RULE!r})
class Till:
    def quote(self, rule): return (rule or Rule()).apply()
till = zray.remote(recovery="state")(Till).remote()
for text in (RULE, "\\n" + RULE, *(RULE.replace(old, "9") for old in sys.argv[1])):
    exec(text)
    zray.get([till.quote.remote(Rule()) for _ in range(3)])
"""


@pytest.mark.slow
@pytest.mark.parametrize("edits", ["", *"12345"])
def test_each_edit_of_an_arguments_class_that_the_actor_does_not_run_is_named(place, edits):
    lines = run(place, CELLS, edits)
    assert ["another version of the class Rule" in line for line in lines] == [True] * len(edits)


class Sessions:
    def __init__(self):
        self.users, self.starts, self.timer, self.ticks = [], 0, None, []

    def __zray_start__(self):
        self.users = [each for each in self.users if each != "guest"]
        self.starts += 1
        if self.timer is None:
            me = zray.get_runtime_context().current_actor
            self.timer = me.tick.options(every=0.02).remote(self.starts, len(self.users))

    def tick(self, *timer):
        self.ticks.append(timer)

    def last_ticks(self):
        return self.ticks[-6:]

    def add(self, user):
        self.users.append(user)
        return self.users, self.starts


@pytest.mark.slow
@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_the_start_hook_changes_the_acknowledged_state_once_and_has_one_timer(node, recovery):
    actor = zray.remote(Sessions).options(recovery=recovery).remote()
    for starts in (1, 2, 3):
        actor.add.remote("guest")
        users = [*range(1, starts), "guest", starts]
        assert zray.get(actor.add.remote(starts), timeout=30) == (users, starts)
        ticks = [(starts, starts - 1)] * 6
        wait_until(lambda ticks=ticks: zray.get(actor.last_ticks.remote()) == ticks)
        zray.kill(actor, no_restart=False)
