"""The reply of a finished call does not wait for a later call that blocks."""

import asyncio
import dataclasses
import enum
import itertools
import os
import random
import time

import numpy as np
import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]


@zray.remote(num_cpus=0)
def opened(gate):
    wait_until(lambda: os.path.exists(gate))


class Orders:
    def __init__(self, _key=None):
        self.counts, self.draws = np.zeros(1), []

    def place(self, how="", gate=""):
        """Count a call in place. With a gate, block until that exists."""
        self.counts += 1
        if how == "draw":
            self.draws.append(random.random())
        if how == "get":
            zray.get(opened.remote(gate))
        while gate and not os.path.exists(gate):
            if how != "compute":
                time.sleep(0.005)
        return int(self.counts[0])

    def pause(self, gate):
        gate.with_suffix(".begun").touch()
        wait_until(lambda: os.path.exists(gate))

    def read(self):
        return os.getpid(), self.draws


class AsyncOrders(Orders):
    async def place(self, how="", gate=""):
        while how == "await" and not os.path.exists(gate):
            await asyncio.sleep(0.005)
        return super().place(how, gate)


def create(kind, cls, tmp_path):
    options = {"name": tmp_path.name, "num_cpus": 0}
    if "durable" in kind:
        options["durable"] = str(tmp_path / "state")
    if "keys" in kind:
        keys = zray.KeyedActors(cls, shards=1, **options)
        return keys["first"], keys["second"]
    if kind == "shared":
        options["isolation"] = "shared"
    actor = zray.remote(recovery="state", max_restarts=-1)(cls).options(**options).remote()
    return actor, actor


@pytest.mark.parametrize(
    ("kind", "cls", "how"),
    [
        ("single", Orders, "get"),
        ("single", Orders, "compute"),
        ("single", AsyncOrders, "await"),
        ("shared", Orders, "sleep"),
        ("durable", Orders, "sleep"),
        ("keys", Orders, "compute"),
        ("keys", AsyncOrders, "sleep"),
        ("durable keys", Orders, "sleep"),
    ],
)
def test_the_reply_arrives_and_a_crash_keeps_its_call(kind, cls, how, tmp_path):
    first, second = create(kind, cls, tmp_path)
    for attempt in range(3):
        start, gate = tmp_path / f"start{attempt}", tmp_path / f"gate{attempt}"
        pid, _draws = zray.get(first.read.remote())
        other = zray.get(second.place.remote())
        count = zray.get([first.place.remote() for _ in range(300)])[-1]
        second.pause.remote(start)
        wait_until(start.with_suffix(".begun").exists)
        if first is second:  # The next snapshot replaces the one with this draw.
            first.place.remote(), first.place.remote("draw")
            count += 2
        quick, blocked = first.place.remote(), second.place.remote(how, str(gate))
        zray.wait([blocked], timeout=0.05)  # This sends the calls.
        start.touch()
        try:
            assert zray.get(quick, timeout=10) == count + 1
            if attempt:
                os.kill(pid, 9)
        finally:
            gate.touch()
        assert zray.get(blocked) == (count + 2 if first is second else other + 1)
        assert zray.get(first.place.remote("draw")) == count + 2 + (first is second)
    _pid, draws = zray.get(first.read.remote())
    assert len({*draws}) == len(draws)


class Relay:
    def __init__(self, _key=None):
        self.count = 0

    def add(self, sink=None, pause_s=0.0):
        self.count += 1
        if sink is not None:
            self.kept = zray.put([zray.put(self.count)])
            sink.add.remote()
        if pause_s:
            time.sleep(pause_s)
        return self.count

    def read(self, sink):
        return os.getpid(), zray.get(sink.add.remote())


@pytest.mark.parametrize("kind", ["single", "shared", "durable", "keys", "durable keys"])
def test_calls_that_end_while_the_watchdog_commits_run_once(kind, tmp_path):
    @zray.remote(num_cpus=0)
    def send(relay, sink, seed):
        rng, (pid, _count) = random.Random(seed), zray.get(relay.read.remote(sink))
        pauses = [rng.uniform(0.015, 0.045) * (n % 100 == 99) for n in range(1000)]
        refs = [relay.add.remote(None if n % 45 else sink, s) for n, s in enumerate(pauses)]
        zray.get(refs[rng.randrange(198, 900, 100)])
        os.kill(pid, 9)
        return zray.get(refs)

    relay, _other = create(kind, Relay, tmp_path)
    sink = zray.remote(recovery="state", num_cpus=0)(Relay).remote()
    counts = [each for seed in range(4) for each in zray.get(send.remote(relay, sink, seed))]
    assert counts == [*range(1, 4001)]
    assert zray.get(relay.read.remote(sink))[1] == 4 * 24 + 1


class Index:
    pickles = 0

    def __init__(self):
        self.rows, self.count, self.check = dict.fromkeys(range(20_000)), 0, bool

    def __getstate__(self):
        type(self).pickles += 1
        return vars(self)

    def add(self, gate=""):
        self.count += 1
        self.check(gate)
        return self.count

    def use_gates(self):
        self.check = lambda gate: gate and wait_until(lambda: os.path.exists(gate))

    def read(self):
        return os.getpid(), self.pickles


@pytest.mark.parametrize("kind", ["single", "shared", "durable"])
def test_calls_share_a_pickle_until_they_may_block(kind, tmp_path):
    index, _same = create(kind, Index, tmp_path)
    zray.get([index.add.remote() for _ in range(1000)])
    pid, pickles = zray.get(index.read.remote())
    assert pickles < 400
    refs = [index.add.remote() for _ in range(1000)]
    zray.get(refs[100])
    os.kill(pid, 9)
    assert zray.get(refs) == [*range(1001, 2001)]
    zray.get([index.add.remote() for _ in range(300)])
    zray.get(index.use_gates.remote())
    refs = [index.add.remote(gate) for gate in [""] * 30 + [str(tmp_path / "gate")]]
    try:
        assert zray.get(refs[-2], timeout=10) == 2330
    finally:
        (tmp_path / "gate").touch()


def test_the_crash_of_a_later_call_repeats_no_slow_outside_effect(tmp_path):
    class Mailer:
        def __init__(self):
            self.rows = dict.fromkeys(range(200_000))

        def send(self, number):
            if number == 4 and not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os._exit(1)
            time.sleep(0.0003)
            with open(tmp_path / "sent", "a") as file:
                file.write(str(number))

    mailer, _same = create("single", Mailer, tmp_path)
    zray.get([mailer.send.remote(number) for number in range(6)])
    assert (tmp_path / "sent").read_text() == "012345"


class Ledger(Index):
    def __init__(self):
        super().__init__()
        self.rows = {number: str(number) for number in self.rows}

    def put(self, _value):
        self.count += 1
        return self.count

    def trim(self):
        while len(self.rows) > 30_000:
            self.rows.popitem()

    @zray.method(may_block=True)
    def trim_knowingly(self):
        self.trim()

    @zray.method(may_block=False)
    def trim_declared(self, sink=None, gate=""):
        self.trim()
        if gate:
            wait_until(lambda: os.path.exists(gate))
        self.count += 1
        return self.count if sink is None else (self.count, zray.get(sink.add.remote()))


class Color(enum.Enum):
    RED = 1


@pytest.mark.parametrize("kind", ["enum", "path", "function", "objects", "result", "stored result"])
def test_an_argument_that_is_data_costs_no_pickle(kind, tmp_path):
    class Size(enum.Enum):
        LARGE = 1

    @dataclasses.dataclass
    class Row:
        size: Size

    ledger, _same = create("single", Ledger, tmp_path)
    values = {
        "enum": [Row(Size.LARGE), Color.RED],
        "path": tmp_path,
        "function": lambda: kind,
        "objects": [Ticket() for _ in range(500)],  # Their load is not quick.
        "result": zray.remote(lambda: Color.RED).remote(),
        "stored result": zray.remote(lambda: np.ones(30_000)).remote(),
    }
    zray.get([ledger.put.remote(values[kind]) for _ in range(600)])
    assert zray.get(ledger.read.remote())[1] < 400


class Ticket:
    loads = 0

    def __init__(self):
        self.seat = 1

    def __setstate__(self, _state):
        Ticket.loads += 1
        self.number = Ticket.loads


class Gated:
    def __init__(self, gate):
        self.gate = gate

    def __reduce__(self):
        return await_gate, (self.gate,)


def await_gate(gate):
    while gate and not os.path.exists(gate):
        time.sleep(0.005)


def test_an_argument_is_loaded_once(tmp_path):
    class Office(Index):
        def number_of(self, ticket):
            return ticket.number

    office, _same = create("single", Office, tmp_path)
    numbers = zray.get([office.number_of.remote(Ticket()) for _ in range(500)])
    assert numbers == [*range(1, 501)]


def test_a_reply_does_not_wait_for_the_load_of_a_later_argument(tmp_path):
    ledger, _same = create("single", Ledger, tmp_path)
    zray.get([ledger.put.remote(Gated("")) for _ in range(3)])
    zray.get([ledger.put.remote(1) for _ in range(297)])
    refs = [ledger.put.remote(each) for each in [1] * 30 + [Gated(str(tmp_path / "gate"))]]
    try:
        assert zray.get(refs[-2], timeout=10) == 330
    finally:
        (tmp_path / "gate").touch()


@pytest.mark.parametrize("kind", ["single", "shared", "durable"])
def test_declared_calls_share_a_pickle_and_run_once_although_some_send(kind, tmp_path):
    ledger, _same = create(kind, Ledger, tmp_path)
    sink = zray.remote(recovery="state", num_cpus=0)(Relay).remote()
    zray.get([ledger.trim_declared.remote() for _ in range(1000)])
    pid, pickles = zray.get(ledger.read.remote())
    assert pickles < 400
    refs = [ledger.trim_declared.remote(None if n % 5 else sink) for n in range(1, 501)]
    zray.get(refs[100])
    os.kill(pid, 9)
    assert zray.get(refs) == [1000 + n if n % 5 else (1000 + n, n // 5) for n in range(1, 501)]


def test_an_actor_says_once_that_pickles_take_its_time(tmp_path):
    def has_warned():
        zray.get([ledger.trim.remote() for _ in range(300)])
        return "may_block=False" in output()

    ledger, _same = create("single", Ledger, tmp_path)
    with printed() as output:
        for method in (ledger.trim_knowingly, ledger.trim_declared):
            zray.get([method.remote() for _ in range(500)])
        wait_until(has_warned, timeout_s=60)
        has_warned()
    (line,) = (each for each in output().splitlines() if "may_block" in each)
    assert "trim()" in line


def test_a_declared_method_that_waits_gets_a_warning(tmp_path):
    ledger, _same = create("single", Ledger, tmp_path)
    zray.get([ledger.trim_declared.remote() for _ in range(300)])
    with printed() as output:
        for attempt in itertools.count():  # A commit may happen to precede the waiting call.
            gate = tmp_path / f"gate{attempt}"
            refs = [ledger.trim_declared.remote(gate=each) for each in [""] * 30 + [str(gate)]]
            if not zray.wait([refs[-2]], timeout=5)[0]:
                break
            gate.touch()
        wait_until(lambda: "Ledger.trim_declared has may_block=False" in output())
    gate.touch()
    assert zray.get(refs[-1]) == 331 + 31 * attempt


def test_a_declaration_that_cannot_hold_is_refused(tmp_path):
    with pytest.raises(zray.errors.OptionError, match="generator"):
        zray.method(may_block=False)(lambda _self: (yield))
    with pytest.raises(zray.errors.OptionError, match="batch_size"):
        zray.method(may_block=False, batch_size=2)
    with pytest.raises(zray.errors.OptionError, match=r"set it in @zray\.method"):
        create("single", Ledger, tmp_path)[0].trim.options(may_block=False)


def test_a_slow_call_that_has_dropped_its_client_commits_alone(tmp_path):
    class Mail:
        def send(self):
            time.sleep(0.002)
            with open(tmp_path / "sent", "a") as file:
                file.write("x")

    class Outbox(Orders):
        def __init__(self):
            self.rows, self.mails = dict.fromkeys(range(20_000)), [Mail()]

        def deliver(self):
            mails, self.mails = self.mails, []
            for mail in mails:
                mail.send()

        def crash(self, died):
            if died and not died.exists():
                died.touch()
                os._exit(1)

    outbox, _same = create("single", Outbox, tmp_path)
    zray.get([outbox.crash.remote(None) for _ in range(50)])
    outbox.pause.remote(gate := tmp_path / "gate")
    wait_until(gate.with_suffix(".begun").exists)
    refs = [outbox.deliver.remote(), outbox.crash.remote(tmp_path / "died")]
    zray.wait(refs, timeout=0.05)  # This sends the calls.
    gate.touch()
    zray.get(refs)
    assert (tmp_path / "sent").read_text() == "x"
