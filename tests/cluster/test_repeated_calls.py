"""Tests the calls of journaled actors that run more than once, or that keep failing."""

import dataclasses
import datetime
import os
import signal
import time
import uuid

import pytest

import zray
from tests.cluster.durable_methods import Runner, World, create
from tests.waiting import wait_until
from zray.errors import CallRecoveryError, ReplayError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]
MODES = pytest.mark.parametrize("recovery", ["replay", "state"])
POLICY = zray.RestartPolicy(on=(ConnectionError,))


def attempt(path):
    with open(path, "a") as file:
        file.write("x")
    return os.path.getsize(path)


def die():
    signal.raise_signal(signal.SIGKILL)


def disconnect():
    raise ConnectionError


def recorded():
    return uuid.uuid4(), time.time()


@zray.remote(num_cpus=0)
def gated(gate):
    while not gate.exists():
        time.sleep(0.01)
    return "task"


@zray.remote
class Ledger:
    def __init__(self):
        self.rows = []

    def add(self, row):
        self.rows.append(row)
        return row

    def read(self):
        return self.rows

    def make(self, source):
        return self.add(source())

    def book(self, method, source, path, fail=die):
        if attempt(path) > 1:
            time.monotonic_ns()  # A reading of another clock must not shift the recorded values.
        zray.get(method.remote(row := source()))
        if os.path.getsize(path) == 1:
            fail()
        return self.add(row)

    def book_once(self, other, path):
        if attempt(path) == 1:
            zray.get(other.add.remote("first"))
            die()

    def stream(self, source, path):
        is_first = attempt(path) == 1
        for index in range(4):
            if is_first and index == 2:
                die()
            yield self.add(source())

    def fail(self, path, how, times):
        self.rows.append(path.name)
        if attempt(path) <= times:
            how()

    def remind(self, *args, **options):
        zray.get_runtime_context().current_actor.fail.options(after=0, **options).remote(*args)

    def forward(self, method, *args):
        return self.add(zray.get(method.remote(*args)))

    def race(self, gate):
        me = zray.get_runtime_context().current_actor
        me.add.remote(gated.remote(gate))
        me.add.remote("after the task")
        for step in (2, 1, 3):
            me.add.options(after=0.2 * step).remote(step)

    def hold(self, gate):
        gate.with_name("held").touch()
        while not gate.exists():
            time.sleep(0.01)
        return self.add("released")


def get(ref):
    return zray.get(ref, timeout=60)


@MODES
def test_a_call_that_keeps_killing_its_worker_fails_alone(recovery, tmp_path):
    ledger = Ledger.options(recovery=recovery).remote()
    before = [ledger.add.remote(each) for each in range(20)]
    poison, after = ledger.fail.remote(tmp_path / "call", die, 9), ledger.add.remote(20)
    with pytest.raises(CallRecoveryError, match=r"Ledger.fail, has killed 3"):
        get(poison)
    assert get([*before, after]) == get(ledger.read.remote()) == [*range(21)]
    assert (tmp_path / "call").read_text() == "xxx"


@MODES
def test_a_timer_that_keeps_killing_its_worker_is_given_up(recovery, tmp_path):
    ledger, path = Ledger.options(recovery=recovery).remote(), tmp_path / "timer"
    get(ledger.remind.remote(path, die, 9))
    wait_until(lambda: path.exists() and len(path.read_text()) >= 3)
    get(ledger.remind.remote(tmp_path / "next", die, 0))
    wait_until(lambda: get(ledger.read.remote()) == ["next"])
    assert path.read_text() == "xxx"


@MODES
def test_timers_and_persistent_calls_use_their_retries(recovery, tmp_path):
    options = {"recovery": recovery, "restart_policy": POLICY}
    ledger = Ledger.options(name=recovery, durable=tmp_path / "state", **options).remote()
    get(ledger.remind.remote(tmp_path / "given up", disconnect, 9, max_task_retries=1))
    get(ledger.remind.remote(tmp_path / "timer", disconnect, 1, max_task_retries=1))
    wait_until(lambda: get(ledger.read.remote()) == ["timer"])
    sender, method = Ledger.options(**options).remote(), ledger.fail.options(max_task_retries=1)
    get(sender.forward.remote(method, tmp_path / "call", disconnect, 1))
    assert get(ledger.read.remote()) == ["timer", "call"]
    assert (tmp_path / "given up").read_text() == "xx"


@pytest.mark.parametrize(
    ("recovery", "fail", "isolation"),
    [("state", die, "process"), ("state", disconnect, "shared"), ("replay", disconnect, "process")],
)
def test_a_second_attempt_sends_the_values_of_the_first(recovery, fail, isolation, tmp_path):
    options = {"restart_policy": POLICY, "max_task_retries": 1, "isolation": isolation}
    order = Ledger.options(recovery=recovery, **options).remote()
    journaled, plain = Ledger.options(recovery="state").remote(), Ledger.remote()
    row = get(order.book.remote(journaled.add, recorded, tmp_path / "a", fail))
    assert get(journaled.read.remote()) == [row]
    other = get(order.book.remote(plain.add, recorded, tmp_path / "b", fail))
    assert get(plain.read.remote()) == [other, other]
    assert get(order.read.remote()) == [row, other] != [row, row]


def test_a_second_attempt_calls_the_same_member_of_a_group(tmp_path):
    group = zray.ActorGroup(Ledger.options(recovery="state"), size=3)
    order = Ledger.options(recovery="state").remote()
    get(order.forward.remote(group.any.add, "first"))
    row = get(order.book.remote(group.any.add, recorded, tmp_path / "a"))
    assert [each for rows in get(group.all.read.remote()) for each in rows if each != "first"] == [
        row
    ]


@MODES
def test_a_second_attempt_that_sends_something_else_is_an_error(recovery, tmp_path):
    order, other = (Ledger.options(recovery=recovery).remote() for _ in range(2))
    with pytest.raises(CallRecoveryError, match="called add with other arguments"):
        get(order.book.remote(other.add, datetime.datetime.now, tmp_path / "a"))
    with pytest.raises(CallRecoveryError, match="left out a call of add"):
        get(order.book_once.remote(other, tmp_path / "b"))
    assert (len(get(order.read.remote())), len(get(other.read.remote()))) == (0, 2)


@MODES
def test_a_stream_never_mixes_two_attempts(recovery, tmp_path):
    chat = Ledger.options(recovery=recovery).remote()
    seen = [*map(get, chat.stream.remote(recorded, tmp_path / "a"))]
    assert len(seen) == 4
    assert seen == get(chat.read.remote())
    with pytest.raises(CallRecoveryError, match="another value as item 0"):
        list(map(get, chat.stream.remote(datetime.datetime.now, tmp_path / "b")))


def test_a_replay_notices_another_date_inside_a_record():
    @dataclasses.dataclass
    class Order:
        placed: datetime.datetime

    ledger = Ledger.options(recovery="replay").remote()
    before = get(ledger.make.remote(lambda: Order(datetime.datetime.now())))
    zray.kill(ledger, no_restart=False)
    try:
        after = get(ledger.read.remote())  # A slow call is followed by a checkpoint.
    except ReplayError:
        return
    assert after == [before]


@MODES
def test_timers_overtake_a_call_that_waits_for_its_argument(recovery, tmp_path):
    ledger = Ledger.options(recovery=recovery).remote()
    get(ledger.race.remote(tmp_path / "gate"))
    wait_until(lambda: get(ledger.read.remote()) == [1, 2, 3])
    (tmp_path / "gate").touch()
    wait_until(lambda: len(get(ledger.read.remote())) == 5)
    zray.kill(ledger, no_restart=False)
    assert get(ledger.read.remote()) == [1, 2, 3, "task", "after the task"]


@MODES
def test_an_overtaken_call_runs_once_although_its_reply_is_lost(recovery, tmp_path):
    ledger = Ledger.options(recovery=recovery).remote()
    late = ledger.add.remote(gated.remote(tmp_path / "gate"))
    fatal = ledger.fail.remote(tmp_path / "fatal", die, 1)
    assert get(ledger.add.options(after=0).remote("timer")) == "timer"
    (tmp_path / "gate").touch()
    assert get([late, fatal, ledger.read.remote()]) == ["task", None, ["timer", "task", "fatal"]]


@MODES
def test_an_actor_is_ready_while_its_last_call_waits_for_one_that_comes_later(recovery, tmp_path):
    def create(name):
        return Ledger.options(
            name=name + recovery, recovery=recovery, durable=tmp_path / "s"
        ).remote()

    order, stock = create("order"), create("stock")
    order.forward.remote(stock.hold, tmp_path / "gate")
    wait_until((tmp_path / "held").exists)
    for each in (order, stock):
        zray.kill(each)
    (tmp_path / "gate").touch()
    order = create("order")
    assert get(order.__ray_ready__.remote())
    stock = create("stock")
    assert get(order.read.remote()) == get(stock.read.remote()) == ["released"]


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_a_failed_repeat_names_only_the_programs_calls_and_steps(kind, tmp_path):
    def body(_self, name, world):
        if not world.has("crashed"):
            keys = zray.get_actor(name)
            zray.get([keys["a"].add.remote(1), keys["b"].add.remote(1)])
            keys.delete("b")
            zray.step(world.ask, "price")
        world.crash()

    name = uuid.uuid4().hex
    _keys = zray.KeyedActors(Runner, name=name, shards=1)
    with pytest.raises(CallRecoveryError, match="left out a call of add") as raised:
        get(create(kind).run.remote(body, name, World(tmp_path)))
    standing = "a call of add (2 times), a call of KeyedActors.delete(), the step World.ask."
    assert f"stands: {standing}" in str(raised.value)
    assert "shard_count" not in str(raised.value)


@pytest.mark.parametrize("kind", ["state", "key"])
@pytest.mark.parametrize("looks_up_first", [True, False])
def test_a_repeat_may_add_or_leave_out_a_lookup(kind, looks_up_first, tmp_path):
    def body(_self, keys, name, world):
        if world.has("crashed") != looks_up_first:  # A global may cache the result.
            keys = zray.get_actor(name)
        zray.get(keys["a"].add.remote(1))
        listed = keys.keys()
        world.crash()
        return listed, keys.keys()

    name = uuid.uuid4().hex
    keys = zray.KeyedActors(Runner, name=name, shards=1)
    assert get(create(kind).run.remote(body, keys, name, World(tmp_path))) == (["a"], ["a"])
    assert get(keys["a"].read.remote()) == [1]
