"""Tests actors that recover their state, with recovery="replay" and "state"."""

import os
import random
import secrets
import signal
import threading
import time
from datetime import datetime

import numpy as np
import pytest
from numpy.random import rand

import zray
from tests.cluster.observing import keep_printed
from tests.waiting import wait_until
from zray.errors import (
    ActorDiedError,
    OptionError,
    ReplayError,
    SerializationError,
    WorkerCrashedError,
)
from zray.state import ask


@zray.remote(recovery="replay")
class Log:
    """Each call appends a row and returns its index."""

    def __init__(self, *rows):
        self.rows = list(rows)
        self.ref = None

    def add(self, caller, number):
        self.rows.append((caller, number))
        return len(self.rows) - 1

    def add_and_die(self, path):
        self.rows.append(path)
        if not os.path.exists(path):
            with open(path, "w"):
                os.kill(os.getpid(), signal.SIGKILL)
        return len(self.rows) - 1

    def tell_and_die(self, other, path, caller):
        told = len(self.rows)
        self.rows.append("told")
        zray.get(other.add.remote("was told", told))
        if not os.path.exists(path):
            with open(path, "w"):
                os.kill(caller, signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)

    def draw(self):
        chance = (
            random.random(),
            os.urandom(8),
            secrets.token_hex(),
            np.random.default_rng().random(),
        )
        self.rows.append((*chance, time.time(), time.monotonic_ns(), time.perf_counter()))
        return self.rows[-1]

    def all(self):
        return self.rows

    def pid(self):
        return os.getpid()


def pid_of(actor):
    """Return the actor's pid. Call this before the calls that will be replayed."""
    return zray.get(actor.pid.remote(), timeout=20)


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_an_actor_recovers_its_state_after_its_worker_is_killed(node, recovery):
    log = Log.options(recovery=recovery).remote("first")
    pid = pid_of(log)
    assert zray.get([log.add.remote("me", each) for each in range(300)], timeout=20)[-1] == 300
    for life in range(3):
        os.kill(pid, signal.SIGKILL)
        pid = pid_of(log)
        assert zray.get(log.add.remote("later", life), timeout=20) == 301 + life
    rows = zray.get(log.all.remote(), timeout=20)
    assert rows == [
        "first",
        *[("me", each) for each in range(300)],
        *[("later", life) for life in range(3)],
    ]


def test_an_interrupted_call_takes_effect_exactly_once(node, tmp_path):
    log = Log.remote()
    before, cut_off, behind = (
        log.add.remote("me", 1),
        log.add_and_die.remote(str(tmp_path / "died")),
        log.add.remote("me", 2),
    )
    assert zray.get([before, cut_off, behind], timeout=20) == [0, 1, 2]
    assert len(zray.get(log.all.remote(), timeout=20)) == 3


def test_replay_reproduces_random_numbers_and_clocks(node):
    log = Log.remote()
    pid = pid_of(log)
    said = zray.get([log.draw.remote() for _ in range(10)], timeout=20)
    os.kill(pid, signal.SIGKILL)
    assert zray.get(log.all.remote(), timeout=20) == said
    assert zray.get(log.draw.remote(), timeout=20) not in said


def test_replay_reproduces_the_random_initialization_of_a_large_state(node):
    """__init__ is replayed after numpy is imported, and that import also draws random numbers."""

    @zray.remote(recovery="replay")
    class Weights:
        def __init__(self):
            self.weights = rand(300, 500)
            self.born = time.time(), secrets.token_hex()

        def look(self):
            return self.weights.sum(), self.born

        def pid(self):
            return os.getpid()

    weights = Weights.remote()
    seen = zray.get(weights.look.remote(), timeout=20)
    os.kill(pid_of(weights), signal.SIGKILL)
    assert zray.get(weights.look.remote(), timeout=20) == seen


def test_replay_reuses_values_that_are_specific_to_one_incarnation(node):
    @zray.remote(recovery="replay")
    class Worker:
        def __init__(self):
            self.ids = []

        def note(self):
            context = zray.get_runtime_context()
            self.ids.append((context.get_worker_id(), context.was_current_actor_reconstructed))
            return self.ids

        def wait(self, seconds):
            began = time.perf_counter()
            while time.perf_counter() < began + seconds:
                self.ids.append(time.perf_counter())
            return len(self.ids)

        def pid(self):
            return os.getpid()

    worker = Worker.remote()
    pid = pid_of(worker)
    ids = zray.get([worker.note.remote() for _ in range(3)], timeout=20)[-1]
    os.kill(pid, signal.SIGKILL)
    later = zray.get(worker.note.remote(), timeout=20)
    assert later[:3] == ids
    assert later[3][0] != ids[0][0]
    assert later[3][1]
    pid = pid_of(worker)
    count = zray.get(worker.wait.remote(0.05), timeout=20)
    os.kill(pid, signal.SIGKILL)
    assert len(zray.get(worker.note.remote(), timeout=20)) == count + 1


def test_replayed_calls_print_nothing(node, monkeypatch):
    printed = keep_printed(monkeypatch)

    @zray.remote(recovery="replay")
    class Talks:
        def say(self, word):
            print(word)

        def pid(self):
            return os.getpid()

    talks = Talks.remote()
    pid = pid_of(talks)
    zray.get([talks.say.remote(word) for word in ("one", "two")], timeout=20)
    os.kill(pid, signal.SIGKILL)
    zray.get(talks.say.remote("three"), timeout=20)
    wait_until(lambda: "three" in printed.getvalue())
    assert [printed.getvalue().count(word) for word in ("one", "two", "three")] == [1, 1, 1]


def test_an_unpicklable_state_is_reported_with_the_attribute_at_fault(node, monkeypatch):
    printed = keep_printed(monkeypatch)

    @zray.remote(recovery="replay")
    class Locks:
        def __init__(self):
            self.lock = threading.Lock()
            self.count = 0

        def add(self):
            self.count += 1
            return self.count

        def add_and_read_pid(self):
            self.count += 1
            return os.getpid()  # A replay cannot repeat that, so the call needs a checkpoint.

    locks = Locks.remote()
    assert zray.get([locks.add.remote() for _ in range(3)], timeout=20) == [1, 2, 3]
    with pytest.raises(SerializationError, match=r"'_thread.lock' .* at fault: self.lock"):
        zray.get(locks.add_and_read_pid.remote(), timeout=20)
    assert zray.get(locks.add.remote(), timeout=20) == 4
    zray.kill(locks, no_restart=False)
    assert zray.get(locks.add.remote(), timeout=20) == 5
    wait_until(lambda: "keeps its whole journal" in printed.getvalue())
    assert "Traceback" not in printed.getvalue()


@pytest.mark.parametrize("caller", ["driver", "task"])
def test_a_slow_call_is_not_replayed(node, tmp_path, caller):
    @zray.remote(recovery="replay")
    class Trains:
        def __init__(self):
            self.steps = 0

        def train(self, path, seconds=0):
            with open(path, "a") as file:
                file.write("trained ")
            time.sleep(seconds)
            self.steps += 1
            return self.steps

        def count(self):
            return self.steps

        def pid(self):
            return os.getpid()

    @zray.remote
    def call(trains, *args):
        return zray.get(trains.train.remote(*args))

    trains, path = Trains.remote(), tmp_path / "trained"
    zray.get(trains.count.remote())
    began, pid = time.monotonic(), pid_of(trains)
    zray.get(trains.count.remote())
    # A checkpoint has followed pid(), and postpones the next one by 50 times its duration.
    args = str(path), 0.3 + 50 * (time.monotonic() - began)
    step = call.remote(trains, *args) if caller == "task" else trains.train.remote(*args)
    assert zray.get(step, timeout=20) == 1
    assert zray.get(trains.count.remote(), timeout=20) == 1
    os.kill(pid, signal.SIGKILL)
    assert zray.get(trains.train.remote(str(path)), timeout=20) == 2
    assert path.read_text() == "trained " * 2


def test_a_call_that_kills_three_incarnations_in_a_row_is_named(node, tmp_path):
    @zray.remote(recovery="replay")
    class Fragile:
        def add(self, number):
            return number

        def fall(self, path):
            with open(path, "a") as crashes:
                crashes.write("x")
            if os.path.getsize(path) <= 3:  # A fourth attempt would succeed.
                os.kill(os.getpid(), signal.SIGKILL)

    fragile = Fragile.remote()
    assert zray.get(fragile.add.remote(1), timeout=20) == 1
    with pytest.raises(
        ReplayError, match=r"its call 2, of Fragile.fall, has killed 3 incarnations"
    ):
        zray.get(fragile.fall.remote(str(tmp_path / "crashes")), timeout=20)
    assert (tmp_path / "crashes").read_text() == "xxx"


def test_a_call_with_visible_side_effects_completes_even_if_its_caller_died(node, tmp_path):
    @zray.remote(max_retries=0)
    def tell(log, other, path):
        zray.get(log.tell_and_die.remote(other, path, os.getpid()))

    log, other = Log.remote(), Log.remote()
    with pytest.raises(WorkerCrashedError):
        zray.get(tell.remote(log, other, str(tmp_path / "died")), timeout=20)
    assert zray.get(log.add.remote("me", 1), timeout=20) == 1
    assert zray.get(log.all.remote(), timeout=20) == ["told", ("me", 1)]
    assert zray.get(other.all.remote(), timeout=20) == [("was told", 0)]


def test_replay_does_not_resubmit_the_tasks_of_a_call(node, tmp_path):
    @zray.remote
    def note(path):
        with open(path, "a") as file:
            file.write("noted ")

    @zray.remote(recovery="replay")
    class Clerk:
        def note(self, path):
            zray.get(note.remote(path))

        def pid(self):
            return os.getpid()

    clerk, path = Clerk.remote(), tmp_path / "notes"
    pid = pid_of(clerk)
    for _ in range(3):
        zray.get(clerk.note.remote(str(path)), timeout=20)
    os.kill(pid, signal.SIGKILL)
    zray.get(clerk.note.remote(str(path)), timeout=20)
    assert path.read_text() == "noted " * 4


@pytest.mark.parametrize("behind", [0, 1])
def test_replay_detects_an_unrecorded_clock_and_names_the_call(node, behind):
    @zray.remote(recovery="replay")
    class Diary:
        def write(self, text):
            return f"{datetime.now()}: {text}"

        def pid(self):
            return os.getpid()

    diary = Diary.remote()
    assert zray.get(diary.write.remote("first"), timeout=20)
    assert zray.get(diary.write.remote("second"), timeout=20)
    pid = zray.get(diary.pid.remote(), timeout=20)
    zray.get([diary.write.remote(each) for each in range(3)], timeout=20)
    zray.get([diary.write.remote("last") for _ in range(behind)], timeout=20)
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(ReplayError, match=r"call 4, of Diary.write, returned a different"):
        zray.get(diary.write.remote("never"), timeout=20)


def test_a_checkpoint_releases_an_argument_that_was_passed_twice(node):
    @zray.remote(recovery="replay", checkpoint_every=2)
    class Counter:
        def count(self, *arrays):
            return len(arrays)

    counter = Counter.remote()
    twice, once = zray.put(np.ones(100_000)), zray.put(np.ones(100_000))
    assert zray.get(counter.count.remote(twice, twice, once), timeout=20) == 3
    del twice, once

    def are_released():
        zray.get(counter.count.remote(), timeout=20)
        return not any(row["bytes"] for row in ask("objects"))

    wait_until(are_released)


def test_large_arguments_are_available_for_replay(node):
    @zray.remote(recovery="replay")
    class Total:
        def __init__(self):
            self.total = 0

        def add(self, array):
            self.total += int(array.sum())
            return self.total

        def pid(self):
            return os.getpid()

    total = Total.remote()
    pid = zray.get(total.pid.remote(), timeout=20)
    for turn in range(1, 6):  # Each array is dropped with its call.
        assert zray.get(total.add.remote(np.ones(100_000, int)), timeout=20) == turn * 100_000
    os.kill(pid, signal.SIGKILL)
    assert zray.get(total.add.remote(np.ones(1, int)), timeout=20) == 500_001


def test_unrecoverable_actors_are_rejected_with_the_reason(node):
    class Waits:
        async def wait(self):
            return 1

    with pytest.raises(OptionError, match="Waits has async methods"):
        zray.remote(recovery="replay")(Waits)

    @zray.remote(recovery="state")
    class Holds:
        def __init__(self):
            self.lock = threading.Lock()

        def hold(self):
            return 1

    with pytest.raises(ActorDiedError, match="lock"):
        zray.get(Holds.remote().hold.remote(), timeout=20)

    @zray.remote(recovery="replay")
    class NeedsCheckpoint:
        def __init__(self):
            self.lock, self.pid = threading.Lock(), os.getpid()

    with pytest.raises(ActorDiedError, match=r"at fault: self\.lock"):
        zray.get(NeedsCheckpoint.remote().__ray_ready__.remote(), timeout=20)


@pytest.mark.parametrize("how", ["put", "call"])
def test_a_replay_runs_the_reducers_of_what_a_call_has_sent(node, how):
    class Batch:
        def __init__(self):
            self.rows = []

        def __reduce__(self):
            rows, self.rows = self.rows, []
            return list, (rows,)

    @zray.remote(recovery="replay", num_cpus=0)
    class Sender:
        rows = ()

        def send(self, other):
            batch = Batch()
            batch.rows.append(1)
            zray.put(batch) if how == "put" else zray.get(other.read.remote(batch))
            self.rows = batch.rows

        def read(self, *_batch):
            return self.rows

    sender, other = Sender.remote(), Sender.remote()
    zray.get(sender.send.remote(other), timeout=20)
    zray.kill(sender, no_restart=False)
    assert zray.get(sender.read.remote(), timeout=20) == []


@pytest.mark.parametrize("options", [{}, {"recovery": "state"}], ids=["plain", "journaled"])
@pytest.mark.parametrize("how", ["call", "topic", "unanswered topic", "group"])
def test_a_replay_runs_a_reducer_as_often_as_the_first_run(node, tmp_path, how, options):
    class Counted:
        count = 0

        def __reduce__(self):
            self.count += 1
            return list, ()

    @zray.remote(num_cpus=0, **options)
    class Receiver:
        def take(self, *_message):
            if how == "unanswered topic":
                wait_until((tmp_path / "replayed").exists)

    @zray.remote(recovery="replay", num_cpus=0)
    class Sender:
        def __init__(self, group):
            self.group = group

        def send(self):
            value = Counted()
            if "topic" in how:
                zray.topic(tmp_path.name).publish("", value)
                zray.topic(tmp_path.name).flush(None if how == "topic" else 0)
            else:
                target = self.group.all if how == "group" else self.group[0]
                zray.get(target.take.remote(value))
            with open(tmp_path / "counts", "a") as file:
                print(value.count, file=file)

        def ping(self):
            pass

    group = zray.ActorGroup(Receiver, size=1)
    zray.topic(tmp_path.name).subscribe(group[0].take)
    sender = Sender.remote(group)
    zray.get(sender.send.remote(), timeout=20)
    zray.kill(sender, no_restart=False)
    zray.get(sender.ping.remote(), timeout=20)
    (tmp_path / "replayed").touch()
    first, replayed = (tmp_path / "counts").read_text().split()
    assert first == replayed
