"""Tests that a key's plain method is ordinary Python, and that what it owns lasts as its key."""

import asyncio
import contextvars
import decimal
import os
import random
import signal
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import zray
from tests.cluster.programs import wait_for
from tests.printed import printed
from tests.waiting import wait_until
from zray import errors
from zray.util import state

pytestmark = pytest.mark.slow

SETTING = contextvars.ContextVar("setting", default=None)


def get(refs):
    return zray.get(refs, timeout=60)


def setting(_self):
    return SETTING.get()


@zray.remote(num_cpus=0)
class Gate:
    def __init__(self):
        self.event, self.count = asyncio.Event(), 0

    async def wait(self, until_count=None):
        self.count += 1
        if self.count == until_count:
            self.event.set()
        await self.event.wait()

    def open(self):
        self.event.set()

    def waiting(self):
        return self.count


class Key:
    def __init__(self, key):
        self.key, self.rows = key, []

    def __zray_start__(self):
        SETTING.set(self.key)

    def add(self, row):
        self.rows.append(row)
        return self.rows

    def pid(self):
        return os.getpid()

    def run(self, function, *args):
        return function(self, *args)

    def ask(self, method, *args):
        return zray.get(method.remote(*args))


class MixedKey(Key):
    async def run_async(self, function, *args):
        return await function(self, *args)


@pytest.fixture
def make(node):
    made = []

    def create(cls=Key, shards=1, **options):
        made.append(zray.KeyedActors(cls, name=f"k{len(made)}", shards=shards, **options))
        return made[-1]

    yield create
    for each in made:
        each.close()


either_class = pytest.mark.parametrize("cls", [Key, MixedKey])


def of_each_shard(keys, count):
    by_pid = {}
    for key, pid in enumerate(get([keys[each].pid.remote() for each in range(40)])):
        by_pid.setdefault(pid, []).append(keys[key])
    return [each[:count] for each in by_pid.values()]


# -- Interleaving ----------------------------------------------------------------------------------


def transact(self, path, method, *args):
    with sqlite3.connect(path, timeout=0) as database:  # Another key would find it locked.
        database.execute("INSERT INTO rows VALUES (?)", (self.key,))
        zray.get(method.remote(*args))
    database.close()


@either_class
@pytest.mark.parametrize("awaited", ["a task", "a key of its shard", "a key of another shard"])
def test_no_unrelated_key_runs_inside_a_transaction(make, cls, awaited, tmp_path):
    keys, path = make(cls), tmp_path / "rows.db"
    with sqlite3.connect(path) as database:
        database.execute("CREATE TABLE rows (key)")
    other = (keys if awaited == "a key of its shard" else make(cls))["other"]
    method = zray.remote(lambda row: row) if awaited == "a task" else other.add
    get([keys[each].run.remote(transact, path, method, each) for each in range(50)])
    assert sorted(database.execute("SELECT key FROM rows")) == [(each,) for each in range(50)]
    database.close()


@pytest.mark.quick
def test_an_async_method_does_not_resume_inside_a_plain_wait(make, tmp_path):
    keys, others, gate, path = make(MixedKey), make(MixedKey), Gate.remote(), tmp_path / "log"

    def log(text):
        with open(path, "a") as file:
            file.write(text)

    async def resume(self):
        await gate.wait.remote()
        log("a")

    async def open_gate(self):
        await gate.open.remote()
        await keys["needed"].add.remote(1)  # The shard has read the gate's reply before this call.

    def plain(self):
        log("(")
        zray.get(others[0].run_async.remote(open_gate))
        log(")")

    waiting = keys["async"].run_async.remote(resume)
    wait_until(lambda: get(gate.waiting.remote()))
    get([keys["plain"].run.remote(plain), waiting])
    assert path.read_text() == "()a"


@either_class
def test_unrelated_calls_between_two_shards_need_no_fallback(make, cls):
    first, second = of_each_shard(make(cls, shards=2), 4)
    pairs = [(first[0], second[1]), (second[0], first[1]), (first[2], second[3])]
    with printed() as output:
        get([one.ask.remote(other.add, step) for step in range(100) for one, other in pairs])
        assert get(first[1].add.remote(None)) == [*range(100), None]
    assert "held up" not in output()


@either_class
def test_with_the_option_all_keys_run_during_any_wait_also_after_an_upgrade(make, cls):
    keys = make(cls, interleave=True)
    zray.upgrade(zray.get_actor("k0"), cls)
    gate = Gate.remote()
    with printed() as output:
        get([keys[each].ask.remote(gate.wait, 20) for each in range(20)])
    assert "held up" not in output()


@either_class
def test_a_shard_that_must_not_interleave_refuses_a_wait_for_its_own_keys(make, cls):
    keys, others = make(cls, interleave=False), make(cls)
    with pytest.raises(errors.DeadlockError, match="interleave=False"):
        get(keys["a"].ask.remote(keys["b"].add, 1))
    assert get(keys["a"].ask.remote(others["b"].add, 2)) == [2]
    assert get(keys["b"].add.remote(3)) == [3]
    with pytest.raises(errors.DeadlockError):
        get(keys["a"].ask.remote(others["b"].ask, keys["c"].add, 4))


def test_the_option_must_be_a_bool(node):
    with pytest.raises(errors.OptionTypeError, match="interleave"):
        zray.KeyedActors(Key, name="k", interleave="yes")


@pytest.mark.parametrize("polls", [False, True])
def test_a_program_that_needs_interleaving_finishes_with_a_warning(make, polls):
    keys, gate = make(), Gate.remote()

    def poll(self):
        while not zray.get(gate.waiting.remote()):
            time.sleep(0.05)

    with printed() as output:
        first = keys[0].run.remote(poll) if polls else keys[0].ask.remote(gate.wait, 5)
        get([first, *(keys[each].ask.remote(gate.wait, 5 - polls) for each in range(1, 5))])
        wait_until(lambda: "interleave=True" in output())


@either_class
def test_a_kill_ends_a_plain_wait_at_once(make, cls):
    keys, gate = make(cls), Gate.remote()
    with printed() as output:
        waiting = keys["a"].ask.remote(gate.wait)
        wait_until(lambda: get(gate.waiting.remote()))
        zray.kill(keys["a"])
        with pytest.raises(errors.ActorDiedError):
            get(waiting)
    assert "held up" not in output()


@either_class
def test_a_signal_handler_raises_in_the_waiting_method(make, cls):
    def limited(self, gate):
        def expire(*_args):
            raise TimeoutError

        signal.signal(signal.SIGALRM, expire)
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        try:
            zray.get(gate.wait.remote())
        except TimeoutError:
            return "too slow"

    assert get(make(cls)["a"].run.remote(limited, Gate.remote())) == "too slow"


# -- What belongs to a key -------------------------------------------------------------------------


@either_class
def test_context_variables_last_as_long_as_the_activation(make, cls):
    keys = make(cls)

    def settings(self):
        return setting(self), decimal.getcontext().prec

    get(keys["a"].run.remote(lambda self: decimal.setcontext(decimal.Context(prec=5))))
    assert get([keys[each].run.remote(settings) for each in "abab"]) == [("a", 5), ("b", 28)] * 2
    zray.kill(keys["a"])
    assert get(keys["a"].run.remote(settings)) == ("a", 28)


def test_context_variables_of_an_async_actor_with_a_journal_last(node):
    actor = zray.remote(MixedKey).options(recovery="state").remote("own")
    assert get([actor.run.remote(setting) for _ in "ab"]) == ["own", "own"]


@pytest.mark.parametrize(
    "library", ["random", "numpy", pytest.param("torch", marks=pytest.mark.slow)]
)
def test_each_key_continues_its_own_random_numbers(make, library):
    if library == "torch":
        pytest.importorskip("torch")

    def seed_and_draw(_self, seed=None):
        if library == "torch":
            import torch

            start, draw = torch.manual_seed, lambda: torch.rand(1).item()
        else:
            module = random if library == "random" else np.random
            start, draw = module.seed, module.random
        if seed is not None:
            start(seed)
        return draw()

    keys, steps = make(), [42, None, None, None]
    drawn = get([keys[key].run.remote(seed_and_draw, step) for step in steps for key in range(5)])
    expected = [seed_and_draw(None, step) for step in steps]
    assert drawn == [each for each in expected for _ in range(5)]
    unseeded = get([keys[key].run.remote(seed_and_draw) for key in range(5, 25)])
    assert len({*unseeded, seed_and_draw(None)}) == 21


class Seeded(Key):
    def __zray_start__(self):
        random.seed(42)


def sender_that_dies_once(tmp_path):
    def send(_self, other):
        zray.get(other.add.remote(number := random.random()))
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return number

    return send


def test_a_repeat_continues_the_numbers_of_a_key_that_is_seeded_by_its_hook(make, tmp_path):
    send = sender_that_dies_once(tmp_path)
    key, oracle = make(Seeded)["a"], random.Random(42)
    calls = [key.run.remote(lambda _self: random.random()), key.run.remote(send, make()["b"])]
    assert get(calls) == [oracle.random(), oracle.random()]


def test_a_repeat_draws_the_numbers_of_an_active_key_without_a_seed(make, tmp_path):
    send = sender_that_dies_once(tmp_path)
    key, other = make()["a"], make()["b"]
    get(key.add.remote(None))
    assert [get(key.run.remote(send, other)), None] == get(other.add.remote(None))


def test_the_task_of_a_method_keeps_its_key_in_memory(make):
    keys, gate = make(MixedKey), Gate.remote()

    async def start(_self):
        async def later():
            await gate.wait.remote()
            keys["other"].add.remote("sent")

        asyncio.get_running_loop().create_task(later())

    get(keys["a"].run_async.remote(start))
    get([keys[each].pid.remote() for each in range(12_000)])
    gate.open.remote()
    wait_until(lambda: "sent" in get(keys["other"].add.remote(None)))


@pytest.mark.parametrize("end", ["kill", "delete", "undo"])
def test_the_tasks_of_a_key_end_with_it_and_send_nothing(make, end, tmp_path):
    keys, path = make(MixedKey), tmp_path / "log"

    async def start(self, waits):
        async def background():
            try:
                path.write_text("started")
                await asyncio.Event().wait()
            finally:
                try:
                    keys["other"].add.remote("sent")
                except errors.TaskCancelledError:
                    path.write_text("refused")

        async def spawn():
            await asyncio.sleep(0)
            await asyncio.wait([asyncio.create_task(background())])

        task = asyncio.create_task(spawn())
        if waits:
            await asyncio.wait([task])

    call = keys["a"].run_async.remote(start, end == "kill")
    wait_until(lambda: path.exists() and path.read_text())
    if end == "undo":
        call = keys["a"].run.remote(lambda self: self.rows.append(threading.Lock()))
    else:
        zray.kill(keys["a"], delete_state=end == "delete")
    call.future().exception()
    wait_until(lambda: path.read_text() == "refused")
    assert get(keys["other"].add.remote("last")) == ["last"]


# -- Held calls ------------------------------------------------------------------------------------


def in_a_loop(self, gates):
    refs = [gate.wait.remote(2) for gate in gates]
    return [zray.get(ref) for ref in refs]


def in_threads(self, gates):
    with ThreadPoolExecutor(1) as pool:
        return [*pool.map(zray.get, [gate.wait.remote(2) for gate in gates])]


async def in_an_executor(self, gates):
    refs = [gate.wait.remote(2) for gate in gates]
    return [await asyncio.get_running_loop().run_in_executor(None, zray.get, each) for each in refs]


@zray.remote(num_cpus=0)
class Rank:
    def __init__(self, gate):
        self.gate = gate

    def wait(self, count):
        zray.get(self.gate.wait.remote(count))


@pytest.mark.parametrize("function", [in_a_loop, in_threads, in_an_executor])
def test_a_wait_releases_every_call_whose_reference_the_method_holds(make, function):
    key, gate = make(MixedKey)["a"], Gate.remote()
    method = key.run_async if function is in_an_executor else key.run
    assert get(method.remote(function, [Rank.remote(gate), Rank.remote(gate)])) == [None, None]


def test_one_way_calls_and_messages_stay_in_the_outbox_during_a_wait(make):
    keys, others, gate, topic = make(), make(), Gate.remote(), zray.topic("plain waits")
    topic.subscribe(others["reader"].run)

    def send(self):
        others["b"].add.remote("one-way")
        topic.publish("note", None)
        zray.get(gate.wait.remote())

    call = keys["a"].run.remote(send)
    wait_until(lambda: get(gate.waiting.remote()))
    zray.kill(keys["a"])
    call.future().exception()
    assert others.keys() == []


# -- Diagnosis -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["blocks", "is parked", "awaits"])
def test_why_follows_a_stuck_key_to_what_it_waits_for(make, how, tmp_path):
    key, path = make(MixedKey, interleave=how == "is parked" or None)["a"], str(tmp_path / "go")

    async def stuck_here(self):
        ref = wait_for.remote(path)
        return await ref if how == "awaits" else zray.get(ref)

    call = key.run_async.remote(stuck_here)
    wait_until(
        lambda: (
            "in stuck_here" in (text := str(state.why(call)))
            and "wait_for" in text.partition("in stuck_here")[2].partition("\n")[2]
        )
    )
    open(path, "w").close()
    get(call)


@pytest.mark.parametrize("after_s", [0.1, pytest.param(3.0, marks=pytest.mark.long)])
def test_a_waiting_call_that_keeps_killing_its_shard_fails_alone(make, after_s):
    keys, gate = make(MixedKey), Gate.remote()

    async def wait(self, is_culprit):
        if is_culprit:
            asyncio.get_running_loop().call_later(after_s, os._exit, 1)
        await gate.wait.remote()

    calls = [keys[each].run_async.remote(wait, each == 2) for each in range(5)]
    with pytest.raises(errors.CallRecoveryError, match="has killed 3"):
        zray.get(calls.pop(2), timeout=100)
    gate.open.remote()
    assert get(calls) == [None] * 4


@either_class
@pytest.mark.parametrize("interleave", [None, False])
def test_a_key_may_look_up_and_list_keys_without_holding_up_its_shard(make, cls, interleave, capfd):
    def look_up(self, name):
        return self.key in zray.get_actor(name).keys()  # noqa: SIM118

    both = [make(cls, shards=2, interleave=interleave) for _ in range(2)]
    get([keys[key].pid.remote() for keys in both for key in range(6)])
    calls = [
        keys[key].run.remote(look_up, name)
        for name in ("k0", "k1")
        for keys in both
        for key in range(6)
    ]
    assert all(get(calls))
    assert "held up" not in capfd.readouterr().err


def test_a_deleted_key_leaves_no_seed_for_its_successor(make):
    keys = make()
    get(keys["a"].run.remote(lambda _self: random.seed(7)))
    keys.delete("a")
    get(keys["a"].pid.remote())
    zray.upgrade(keys, Key)
    assert get(keys["a"].run.remote(lambda _self: random.random())) != random.Random(7).random()
