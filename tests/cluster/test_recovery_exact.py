"""Tests that a recovered actor equals one that never crashed, or says that it does not."""

import os
import random
import signal
import sys
import threading
import time
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.errors import ActorDiedError, ReplayError

pytestmark = pytest.mark.slow

MODES = pytest.mark.parametrize("recovery", ["replay", "state"])
ISOLATIONS = pytest.mark.parametrize("isolation", ["process", "shared"])


def get(refs):
    return zray.get(refs, timeout=60)


def crash(actor):
    zray.kill(actor, no_restart=False)


def die_once(path):
    if not os.path.exists(path):
        Path(path).touch()
        os.kill(os.getpid(), signal.SIGKILL)


# -- random generators, views and gradients ------------------------------------------------------


class Gambler:
    def __init__(self):
        random.seed(1)
        np.random.seed(2)

    def draw(self):
        return random.random(), random.gauss(0, 1), float(np.random.normal())


@MODES
def test_the_generators_of_random_and_numpy_continue(node, recovery):
    local = Gambler()
    expected = [local.draw() for _ in range(9)]
    gambler, drawn = zray.remote(Gambler).options(recovery=recovery).remote(), []
    for _ in range(3):
        drawn += [get(gambler.draw.remote()) for _ in range(3)]
        crash(gambler)
    assert drawn == expected


class Learner:
    def __init__(self):
        import torch

        torch.manual_seed(0)
        layers = torch.nn.Linear(4, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 1)
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.first_row = self.model[0].weight.detach().numpy()[0]

    def accumulate(self):
        import torch

        self.model(torch.randn(8, 4)).square().mean().backward()

    def step(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.first_row.copy()


@pytest.mark.parametrize(
    "options",
    sweep(
        [
            {"recovery": "replay", "checkpoint_every": 3},
            {"recovery": "state"},
            {"recovery": "state", "isolation": "shared"},
        ],
        in_ci=1,
    ),
    ids=str,
)
def test_a_torch_learner_keeps_its_generator_gradients_and_views(node, options):
    pytest.importorskip("torch")
    local, learner = Learner(), zray.remote(Learner).options(**options).remote()
    for round_number in range(4):
        local.accumulate()
        get(learner.accumulate.remote())
        if round_number % 2:
            crash(learner)
        assert get(learner.step.remote()).tobytes() == local.step().tobytes()


@pytest.mark.parametrize("size", [3, 300_000], ids=["inline", "stored"])
def test_an_array_that_differs_in_a_replay_is_an_error(node, size):
    @zray.remote(recovery="replay")
    class Sampler:
        def sample(self):
            self.last = np.full(size, datetime.now().timestamp())
            return {"batch": [self.last]}

    sampler = Sampler.remote()
    get(sampler.sample.remote())
    crash(sampler)
    with pytest.raises(ReplayError, match=r"Sampler\.sample, returned a different result"):
        get(sampler.sample.remote())


def test_a_call_that_raises_only_in_a_replay_is_an_error(node, tmp_path):
    @zray.remote(recovery="replay")
    class Reader:
        def load(self, path):
            self.text = Path(path).read_text()
            return threading.Event

    (path := tmp_path / "input").write_text("rows")
    reader = Reader.remote()
    get(reader.load.remote(path))
    path.unlink()
    crash(reader)
    with pytest.raises(ReplayError, match="different result"):
        get(reader.load.remote(path))


# -- __zray_start__ ------------------------------------------------------------------------------


class Connected:
    __zray_transient__ = ("pid",)

    def __init__(self):
        self.total, self.lock = 0, None

    def __zray_start__(self):
        self.lock, self.pid = threading.Lock(), os.getpid()
        random.random()

    def add(self):
        with self.lock:
            self.total += 1
        return self.total

    def is_started_here(self):
        return self.pid == os.getpid()


@MODES
@ISOLATIONS
def test_the_start_hook_runs_in_each_incarnation_and_is_not_saved(node, recovery, isolation):
    actor = zray.remote(Connected).options(recovery=recovery, isolation=isolation).remote()
    for total in (1, 2, 3):
        assert get([actor.is_started_here.remote(), actor.add.remote()]) == [True, total]
        crash(actor)


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 2}, {"isolation": "shared"}], ids=str)
def test_the_start_hook_runs_in_actors_without_a_journal(node, options):
    assert get(zray.remote(Connected).options(**options).remote().add.remote()) == 1


@pytest.mark.parametrize("groups", [None, {"io": 1}], ids=str)
def test_an_async_start_hook_runs_after_an_async_init(node, groups):
    @zray.remote(concurrency_groups=groups)
    class Client:
        async def __init__(self):
            self.steps = ["init"]

        async def __zray_start__(self):
            self.steps.append("start")

        async def read(self):
            return self.steps

    assert get(Client.remote().read.remote()) == ["init", "start"]


def test_an_error_in_the_start_hook_ends_the_actor(node):
    @zray.remote(recovery="state")
    class Offline:
        def __zray_start__(self):
            raise ConnectionError("no database")

    with pytest.raises(ActorDiedError, match="no database"):
        get(Offline.remote().__ray_ready__.remote())


# -- interactions --------------------------------------------------------------------------------


@zray.remote
class Counter:
    def __init__(self):
        self.total = 0

    def add(self, amount=1):
        self.total += amount
        return self.total

    def array(self):
        return np.full(100_000, self.add())

    def block(self, path):
        if not os.path.exists(path):
            Path(path).touch()
            threading.Event().wait()

    def pid(self):
        return os.getpid()


@zray.remote(recovery="replay")
class Interacting:
    """Counts its checkpoints in a file. Its state is too large for one after __init__."""

    def __init__(self, path):
        self.path, self.padding, self.seen, self.refs = path, bytes(2 << 20), [], []

    def __getstate__(self):
        with open(self.path, "a") as file:
            file.write(".")
        return vars(self)

    def work(self, seconds):
        time.sleep(seconds)

    def send(self, other):
        other.add.remote()

    def ask(self, other):
        self.seen.append(zray.get(other.add.remote()))

    def ask_for_array(self, other):
        self.seen.append(int(zray.get([other.array.remote()])[0][0]))

    def keep(self, other):
        self.refs += [other.add.remote(), zray.put(np.full(100_000, len(self.refs)))]
        zray.wait(self.refs, num_returns=len(self.refs))

    def read(self):
        return self.seen, [int(np.max(each)) for each in zray.get(self.refs)]


def test_a_cache_that_a_new_process_fills_again_does_not_disturb_a_replay(node):
    @zray.remote(recovery="replay", checkpoint_every=2)
    class Lazy:
        def look_up(self, table, index):
            if not hasattr(sys, "table"):
                sys.table = zray.get(table[0])
            self.last = zray.get(zray.put(sys.table[index]))
            return self.last

    lazy, table = Lazy.remote(), [zray.put([10, 11, 12, 13])]
    assert [get(lazy.look_up.remote(table, each)) for each in range(3)] == [10, 11, 12]
    crash(lazy)
    assert get(lazy.look_up.remote(table, 3)) == 13


def test_large_arguments_count_towards_the_size_of_the_journal(node, tmp_path):
    @zray.remote(recovery="replay")
    class Sink(Interacting.__wrapped__):
        def take(self, _array):
            pass

    sink = Sink.remote(tmp_path / "checkpoints")
    get(sink.take.remote(np.zeros(10)))
    before = len((tmp_path / "checkpoints").read_text())
    for _ in range(10):
        get(sink.take.remote(np.zeros(16 << 20, np.uint8)))
    assert len((tmp_path / "checkpoints").read_text()) >= before + 2


# -- calls between journaled actors --------------------------------------------------------------


@zray.remote
class Payer:
    def __init__(self):
        self.paid = 0

    def pay(self, payee):
        self.paid += 10
        payee.add.remote(10)

    def pay_and_die(self, payee, source, path):
        amount = zray.get(source.add.remote()) * 1000 + time.time_ns() % 1000
        self.paid += amount
        zray.get(payee.add.remote(amount))
        die_once(path)

    def read(self):
        return self.paid

    def pid(self):
        return os.getpid()


@pytest.mark.parametrize(
    "options",
    [{"recovery": "replay"}, {"recovery": "replay", "checkpoint_every": 1}, {"recovery": "state"}],
    ids=str,
)
def test_a_call_that_is_not_awaited_runs_once_if_both_actors_die(node, tmp_path, options):
    payer, payee = Payer.options(**options).remote(), Counter.options(**options).remote()
    pids = get([payer.pid.remote(), payee.pid.remote()])
    get(payer.pay.remote(payee))
    wait_until(lambda: get(payee.add.remote(0)) == 10)
    payee.block.remote(tmp_path / "blocked")
    wait_until((tmp_path / "blocked").exists)
    get([payer.pay.remote(payee), payer.pay.remote(payee)])
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for paid in (30, 40, 50):
        assert get(payer.read.remote()) == paid
        wait_until(lambda paid=paid: get(payee.add.remote(0)) == paid)
        get(payer.pay.remote(payee))
        crash(payer)


def test_an_interrupted_call_repeats_with_the_values_that_it_has_passed_on(node, tmp_path):
    payer, payee = (each.options(recovery="replay").remote() for each in (Payer, Counter))
    get(payer.pay_and_die.remote(payee, Counter.remote(), tmp_path / "died"))
    received = get(payee.add.remote(0))
    assert get(payer.read.remote()) == received
    crash(payer)
    assert get(payer.read.remote()) == received
