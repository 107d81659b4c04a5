"""Tests durable actors across programs, most of which are killed with all their processes."""

import contextlib
import os
import signal
from pathlib import Path

import pytest

from tests.cluster.nodes import line_of
from tests.tiers import sweep

MODES = pytest.mark.parametrize("recovery", ["replay", "state"])
PRELUDE = """
import dataclasses, os, sys, time
import numpy as np
import zray

def create(cls, name, *args):
    options = {"name": name, "recovery": sys.argv[1], "durable": "state"}
    return zray.remote(cls).options(**options).remote(*args)

def show(*values):
    print(*values, flush=True)
    if sys.argv[2] == "killed":
        time.sleep(600)
"""


def kill_all(place, child):
    """Kill a program with all its processes, and give none of them time to react."""
    pids = [child.pid, *(each.pid for each in place.processes())]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    child.wait()
    place.await_no_process()


def run(place, text, recovery, *, ends="killed"):
    """Run a program until it has shown a line, and return that line."""
    child = place.launch(PRELUDE + text, recovery, ends, embedded=True)
    line = line_of(child)
    if ends == "killed":
        kill_all(place, child)
    else:
        _out, err = child.communicate(timeout=60)
        others = [each for each in err.splitlines() if "the exit waits for" not in each]
        assert (child.returncode, others) == (0, [])
    return line


SHOP = """
@dataclasses.dataclass
class Order:
    amount: int

class Shop:
    def __init__(self):
        self.orders, self.refs, self.tags = [], [], []
    def order(self, order, array, nested):
        assert all(isinstance(each, Order) for each in [order, *self.orders])
        self.orders.append(order)
        self.refs += [nested[0], zray.put([zray.put(array[:2].sum())])]
        self.tags += list({"tea", "milk", "bread", "jam"})
        return self.tags[-4:]
    def read(self):
        values = zray.get(self.refs)
        sums = [int(each.sum()) for each in values[::2]]
        inner = [int(zray.get(each[0])) for each in values[1::2]]
        return self.orders.count(Order(5)), sums, inner

shop = create(Shop, "shop")
big = zray.put(np.ones(200_000))
zray.get(shop.order.remote(Order(5), np.full(200_000, 4), [big]))
show([*zray.get(shop.read.remote())])
"""


@MODES
def test_classes_arguments_and_references_survive_the_death_of_all_processes(place, recovery):
    for count, ends in enumerate(["killed", "killed", "normally", "killed"], 1):
        assert run(place, SHOP, recovery, ends=ends) == str([count, [200_000] * count, [8] * count])


BANK = """
class Account:
    def __init__(self):
        self.balance = 0
    def know(self, other):
        self.other = other
    def add(self, amount, _padding=None):
        self.balance += amount
        return np.full(100_000, self.balance)
    def block_once(self):
        if not os.path.exists("blocked"):
            open("blocked", "w").close()
            time.sleep(600)
    def pay(self):
        self.balance -= 10
        self.receipt = self.other.add.remote(10, np.zeros(100_000))
    def pay_and_block(self):
        self.pay()
        zray.get(self.receipt)
        self.block_once()
    def read(self):
        return self.balance, int(zray.get(self.receipt)[0])

payer, payee = create(Account, "payer"), create(Account, "payee")
if not os.path.exists("blocked"):
    zray.get(payer.know.remote(payee))
    {first_run}
    show("first")
show(*zray.get(payer.read.remote()), zray.get(payee.add.remote(0))[0])
"""
WAIT = "while not os.path.exists('blocked'): time.sleep(0.01)"


@MODES
@pytest.mark.parametrize(
    "first_run",
    sweep(
        [
            f"payee.block_once.remote()\n    {WAIT}\n    zray.get(payer.pay.remote())",
            f"payer.pay_and_block.remote()\n    {WAIT}",
        ],
        in_ci=1,
    ),
    ids=["the payee had not started", "the payer had not finished"],
)
def test_a_payment_happens_once_across_programs(place, recovery, first_run):
    program = BANK.format(first_run=first_run)
    assert run(place, program, recovery) == "first"
    assert run(place, program, recovery) == "-10 10 10"
    assert run(place, program, recovery) == "-10 10 10"


TILL = """
@dataclasses.dataclass
class Rule:
    def tax(self):
        return {tax}

class Till:
    def __init__(self, rule):
        self.total, self.rule = 0, rule
    def sell(self):
        self.total += {price} + self.rule.tax()
        return self.total

def main():
    till = create(Till, "till", Rule())
    try:
        show(zray.get(till.sell.remote()))
    except zray.exceptions.ReplayError as error:
        show(error)
    return till

{keep}main()
"""


@pytest.mark.parametrize(
    "keep", sweep(["", "kept = "], in_ci=1), ids=["handle dropped", "handle kept"]
)
def test_new_code_resumes_after_an_orderly_exit_and_after_a_kill(place, keep):
    old, new = TILL.format(price=1, tax=0, keep=keep), TILL.format(price=20, tax=300, keep=keep)
    assert run(place, old, "replay") == "1"
    assert run(place, new, "replay", ends="normally") == "321"
    assert run(place, old, "replay") == "322"


@pytest.mark.quick
def test_new_code_resumes_a_killed_actor_that_does_not_replay(place):
    assert run(place, TILL.format(price=1, tax=0, keep=""), "state") == "1"
    assert run(place, TILL.format(price=20, tax=300, keep=""), "state") == "321"


def test_a_second_copy_is_refused_with_the_name_of_the_holder(place):
    program = TILL.format(price=1, tax=0, keep="")
    first = place.launch(PRELUDE + program, "state", "killed", embedded=True)
    assert line_of(first) == "1"
    refusal = run(place, program, "state", ends="normally")
    assert "is in use by actor 'till' of class Till" in refusal
    assert any(f"in process {each.pid} " in refusal for each in place.processes())
    kill_all(place, first)
    assert run(place, program, "state") == "2"


LOST = """
class Plain:
    def read(self):
        return 1

class Holder:
    def __init__(self):
        self.plain = zray.remote(Plain).remote()
        self.pending = zray.remote(time.sleep).remote(600)
    def read(self):
        names = []
        for ref in (self.plain.read.remote(), self.pending):
            try:
                names.append(zray.get(ref, timeout=20 if os.path.exists("ran") else 0.1))
            except zray.exceptions.ZrayError as error:
                names.append(type(error).__name__)
        return names

names = zray.get(create(Holder, "holder").read.remote())
open("ran", "w").close()
show(*names)
"""


def test_what_cannot_outlive_a_program_raises_a_typed_error(place):
    program = LOST.replace("zray.remote(time.sleep)", "zray.remote(lambda s: time.sleep(s))")
    run(place, program, "state")
    assert run(place, program, "state") in (
        "ActorDiedError OwnerDiedError",
        "ActorDiedError ObjectLostError",
    )


def test_a_busy_actor_does_not_hold_up_the_exit_of_its_program(place):
    program = """
class Slow:
    def work(self, seconds):
        time.sleep(seconds)
slow = create(Slow, "slow")
zray.get(slow.work.remote(0))
slow.work.remote(600)
"""
    child = place.launch(PRELUDE + program, "replay", "normally", embedded=True)
    _out, err = child.communicate(timeout=60)
    assert "'slow' ends without a last checkpoint (it is busy), and 1 calls" in err


def test_the_exit_reports_a_busy_actor_that_is_not_durable(place):
    program = """
class Slow:
    def work(self, seconds):
        time.sleep(seconds)
    def __zray_stop__(self):
        pass
slow = zray.remote(Slow).options(recovery="state").remote()
zray.get(slow.work.remote(0))
slow.work.remote(600)
"""
    child = place.launch(PRELUDE + program, "state", "normally", embedded=True)
    _out, err = child.communicate(timeout=60)
    assert "'Slow' ends before its __zray_stop__ has returned (it is busy), and 1 calls" in err
    assert "durable" not in err


SLOW_START = """
import asyncio

class Mail:
    def __init__(self, _key=None):
        self.rows = []
    def __zray_start__(self):
        time.sleep({start_s})
    def add(self, row):
        self.rows.append(row)
    def read(self):
        return self.rows

class AsyncMail(Mail):
    async def __zray_start__(self):
        await asyncio.sleep({start_s})
    async def read(self):
        return self.rows

cls = AsyncMail if "async" in {kind!r} else Mail
if "key" in {kind!r}:
    mail = zray.KeyedActors(cls, name="mail", shards=1, durable="state")["a"]
else:
    mail = create(cls, "mail")
"""
READS_MAIL = """
give_up_at = time.monotonic() + 15
while not zray.get(mail.read.remote()) and time.monotonic() < give_up_at:
    time.sleep(0.05)
show(zray.get(mail.read.remote()))
"""


@pytest.mark.parametrize(
    ("kind", "after"), [("single", None), ("key", None), ("async key", None), ("key", 4)]
)
def test_the_exit_waits_for_a_receiver_that_is_slow_to_start(place, kind, after):
    program = SLOW_START.format(kind=kind, start_s="5 * os.path.exists('slow')")
    send = f"mail.add.options(after={after}).remote('sent')\nshow()"
    (place.folder / "slow").touch()
    run(place, program + send, "state", ends="normally")
    (place.folder / "slow").unlink()
    assert run(place, program + READS_MAIL, "state") == "['sent']"


BACKLOGS = """
import asyncio

class Ledger:
    def __init__(self, _key=None):
        self.count = 0
    def add(self, seconds):
        time.sleep(seconds)
        self.count += 1
    def read(self):
        return self.count

class AsyncLedger(Ledger):
    async def add(self, seconds):
        await asyncio.sleep(seconds)
        self.count += 1

ledgers = [create(Ledger, name) for name in ("first", "second", "slow")]
for cls in (Ledger, AsyncLedger):
    ledgers.append(zray.KeyedActors(cls, name=cls.__name__, shards=1, durable="state")["a"])
show(zray.get([each.read.remote() for each in ledgers]))
for ledger, (count, seconds) in zip(ledgers, {backlogs}):
    for _ in range(count):
        ledger.add.remote(seconds)
"""


def test_the_exit_waits_for_the_backlog_of_each_actor_and_shard(place):
    backlogs = [(25, 0.1), (50, 0.1), (2, 2.5), (50, 0.1), (70, 0.1)]
    run(place, BACKLOGS.format(backlogs=backlogs), "state", ends="normally")
    assert run(place, BACKLOGS.format(backlogs=[]), "state") == "[25, 50, 2, 50, 70]"


DELAYED = """
class Cart:
    def __init__(self, _key=None):
        self.events = []
    def add(self, event):
        self.events.append(event)
    def read(self):
        return self.events

carts = [create(Cart, "cart"), zray.KeyedActors(Cart, name="carts", shards=1, durable="state")["a"]]
"""
SETS_TIMERS = """
for cart in carts:
    zray.get(cart.add.options(after=0).remote("at once"))
    zray.cancel(cart.add.options(after=2).remote("cancelled"))
    cart.add.options(after=2.1).remote(event="last")
    cart.add.options(after=2).remote(zray.put("first"))
show(zray.get([cart.read.remote() for cart in carts]))
"""
AWAITS_TIMERS = """
while any("last" not in each for each in zray.get([cart.read.remote() for cart in carts])):
    time.sleep(0.05)
show(zray.get([cart.read.remote() for cart in carts]))
"""


@pytest.mark.parametrize("ends", ["normally", "killed"])
@MODES
def test_a_delayed_call_survives_the_program_that_has_made_it(place, recovery, ends):
    assert run(place, DELAYED + SETS_TIMERS, recovery, ends=ends) == str([["at once"]] * 2)
    events = run(place, DELAYED + AWAITS_TIMERS, recovery, ends="normally")
    assert events == str([["at once", "first", "last"]] * 2)


@pytest.mark.mandatory
def test_the_stored_delayed_calls_still_run(place):
    """The fixture is the directory that a killed DELAYED + SETS_TIMERS has left."""
    place.unpack(Path(__file__).with_name("stored_delayed_calls.tar.xz"))
    assert run(place, DELAYED + AWAITS_TIMERS, "state") == str([["at once", "first", "last"]] * 2)


CARTS = """
@dataclasses.dataclass
class Item:
    price: int

class Cart:
    def __init__(self, key):
        self.items = []
    def add(self, item):
        self.items.append(item)
        return self.items.count(item) {more}

carts = zray.KeyedActors(Cart, name="carts", shards=2, durable="state")
show(set(zray.get([carts[key].add.remote(Item(3)) for key in range({keys})])), len(carts.keys()))
"""


@pytest.mark.long
def test_keyed_instances_survive_killed_programs_and_take_new_code(place):
    assert run(place, CARTS.format(keys=8000, more=""), "") == "{1} 8000"
    assert run(place, CARTS.format(keys=0, more=""), "") == "set() 8000"
    assert run(place, CARTS.format(keys=8000, more="* 100"), "") == "{200} 8000"


@pytest.mark.long
def test_the_replay_command_reads_a_durable_journal_whose_class_is_in_a_module(place):
    module = "class Sum:\n    n = 0\n    def add(self, n):\n        self.n += n\n"
    (place.folder / "sums.py").write_text(module)
    program = "import sums\nshow(zray.get(create(sums.Sum, 'sum').add.remote(7)))\n"
    assert run(place, program, "replay") == "None"
    (journal,) = (place.folder / "state").glob("*.journal")
    assert place.run("replay", str(journal), "--export", "calls").returncode == 0
    for path in (str(journal), "calls"):
        assert place.run("replay", path).stdout.endswith("-> None\nthe state after that: n=7\n")


@pytest.mark.long
def test_a_failed_last_checkpoint_does_not_block_the_resume(place):
    text = """
import threading

class Counter:
    total = 0
    def add(self):
        self.lock, self.total = threading.Lock(), self.total + 1
        return self.total

zray.init("local", num_cpus=1)
counter = create(Counter, "counter")
show(zray.get(counter.add.remote()))
"""
    for expected in "12":
        child = place.launch(PRELUDE + text, "replay", "exit", embedded=True)
        out, err = child.communicate(timeout=60)
        assert (out.split()[0], "without a last checkpoint" in err) == (expected, True)
