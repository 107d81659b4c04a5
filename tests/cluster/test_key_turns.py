"""Tests that the keys of one shard wait, commit, fail and keep timers independently."""

import asyncio
import os
import random
import signal
import sqlite3
import threading
import time
import uuid

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow

ACTIVE_MAX = 12_000


def get(refs):
    return zray.get(refs, timeout=60)


def me():
    return zray.get_runtime_context().current_actor


def attempt(path):
    with open(path, "a") as file:
        file.write("x")
    return os.path.getsize(path)


def die():
    signal.raise_signal(signal.SIGKILL)


@zray.remote(num_cpus=0)
class Gate:
    def __init__(self):
        self.event, self.count = asyncio.Event(), 0

    async def wait(self):
        self.count += 1
        await self.event.wait()

    def open(self):
        self.event.set()

    def waiting(self):
        return self.count


class Account:
    def __init__(self, key):
        self.key, self.rows = key, []

    def add(self, row):
        self.rows.append(row)
        return row

    def read(self):
        return self.rows

    def run(self, function, *args, **kwargs):
        return function(self, *args, **kwargs)

    def ask(self, method, *args):
        return zray.get(method.remote(*args))

    def count(self, end):
        for each in range(end):
            yield self.add(each)

    @zray.method(batch_size=4, batch_wait=30)
    def together(self, values):
        return [(self.key, values)] * len(values)


class AsyncAccount(Account):
    async def __zray_start__(self):
        await asyncio.sleep(0)
        self.lock = threading.Lock()

    async def ask(self, method, *args):
        (result,) = await asyncio.gather(method.remote(*args))
        return result

    async def count(self, end):
        for each in range(end):
            await asyncio.sleep(0)
            yield self.add(each)


@pytest.fixture
def make(node, tmp_path):
    made = []

    def create(cls=Account, **options):
        made.append(zray.KeyedActors(cls, name="k", shards=1, durable=tmp_path / "s", **options))
        return made[-1]

    yield create
    made[-1].close()


@pytest.fixture(params=[Account, AsyncAccount])
def keys(request, make):
    return make(request.param)


def crash():
    zray.kill(zray.get_actor("k/0"), no_restart=False)


@pytest.mark.parametrize("cls", [Account, AsyncAccount])
def test_waiting_keys_block_no_others_and_keep_their_own_order_through_a_crash(make, cls):
    keys, gate = make(cls, interleave=True), Gate.remote()
    blocked = [keys[each].ask.remote(gate.wait) for each in range(30)]
    blocked.append(keys[30].run.remote(lambda self: zray.get(gate.wait.remote())))
    later = [keys[each].add.remote(step) for step in range(3) for each in range(31)]
    lacking = keys["argument"].add.remote(gate.wait.remote())
    stream = keys["stream"].count.options(_generator_backpressure_num_objects=1).remote(5)
    assert get(next(stream)) == 0
    wait_until(lambda: get(gate.waiting.remote()) == 32)
    assert get(keys["a"].ask.remote(keys["b"].add, 1)) == 1
    crash()
    assert get(keys["b"].add.remote(2)) == 2
    assert zray.wait([*blocked, *later, lacking], timeout=0)[0] == []
    gate.open.remote()
    get([*blocked, *later, lacking])
    assert get(list(stream)) == [1, 2, 3, 4]
    crash()
    assert get([keys[each].read.remote() for each in range(31)]) == [[0, 1, 2]] * 31
    others = get([keys[each].read.remote() for each in ("b", "argument", "stream")])
    assert others == [[1, 2], [None], [*range(5)]]


@pytest.mark.quick
def test_only_a_real_cycle_is_a_deadlock_and_its_call_never_runs(keys):
    a, b, c = (keys[each] for each in "abc")
    with pytest.raises(errors.DeadlockError, match=r"'c'\) waits for .*'a'\) waits for .*'b'"):
        get(a.ask.remote(b.ask, c.ask, a.add, "cycle"))
    assert get([a.ask.remote(b.ask, c.add, 1), b.ask.remote(c.add, 1)]) == [1, 1]

    def either(self):
        return zray.get(zray.wait([a.read.remote(), c.add.remote(2)])[0])

    assert get(a.ask.remote(b.run, either)) == [2]
    # The call from a to b lacks its argument, and must not block the one from c to b.
    assert get(a.run.remote(lambda self: zray.get(b.add.remote(c.ask.remote(b.add, 3))))) == 3
    with pytest.raises(errors.DeadlockError):
        get(a.run.remote(lambda self: zray.get(b.add.remote(a.add.remote("cycle")))))
    assert get(a.read.remote()) == []


def test_a_committed_call_to_a_plain_actor_survives_crashes_before_it_can_leave(make):
    keys, gate, plain = make(), Gate.remote(), zray.remote(Account).remote("plain")

    def send(self):
        plain.add.remote(keys["b"].ask.remote(gate.wait))
        plain.add.remote("second")

    get(keys["a"].run.remote(send))
    for _ in range(2):
        crash()
        get(keys["a"].add.remote(1))
    gate.open.remote()
    wait_until(lambda: get(plain.read.remote()) == [None, "second"])


def test_a_key_may_keep_a_clock_and_be_the_first_user_of_numpys_generator(make, tmp_path):
    keys = make()

    def draw(self):
        self.sources = [time.time, os.urandom, os.getpid]
        zray.get(keys["copy"].add.remote(self.add(np.random.rand())))
        return die() if attempt(tmp_path / "once") == 1 else self.rows

    assert get(keys["a"].run.remote(draw)) == get(keys["copy"].read.remote())


def test_state_timers_and_unawaited_calls_commit_together_or_not_at_all(keys, tmp_path):
    plain = zray.remote(Account).remote("plain")

    def pay(self, end):
        self.add("debit")
        keys["b"].add.remote("credit")
        plain.add.remote("credit")
        keys["timer"].add.options(after=0).remote("fired")
        zray.get(keys["audit"].add.remote("asked"))
        end(self)

    with pytest.raises(errors.SerializationError, match="keeps its earlier state"):
        get(keys["a"].run.remote(pay, lambda self: self.add(threading.Lock())))
    with pytest.raises(errors.CallRecoveryError, match="has killed 3"):
        get(keys["a"].run.remote(pay, lambda self: die()))
    get(keys["a"].run.remote(pay, lambda self: attempt(tmp_path / "once") == 1 and die()))
    wait_until(lambda: get(keys["timer"].read.remote()) and get(plain.read.remote()))
    rows = get([keys[each].read.remote() for each in ("a", "b", "timer", "audit")])
    assert rows == [["debit"], ["credit"], ["fired"], ["asked"] * 3]
    assert get(plain.read.remote()) == ["credit"]


@pytest.mark.parametrize("resumes", [False, True])
def test_an_interrupted_call_finishes_with_the_values_that_it_has_sent(make, resumes, tmp_path):
    keys, path = make(interleave=True), tmp_path / "gate"

    def book(self, keys, array, nested):
        row = (uuid.uuid4(), time.time(), random.random(), array.sum() + zray.get(nested[0]))
        zray.get(keys[self.key, "copy"].add.remote(row))
        while not path.exists():
            zray.get(zray.remote(lambda: time.sleep(0.02)).remote())
        self.add(row)

    get(keys["other"].run.remote(lambda self: random.random()))
    refs = [keys[each].run.remote(book, keys, np.ones(50_000), [zray.put(1)]) for each in range(3)]
    wait_until(lambda: all(get([keys[each, "copy"].read.remote() for each in range(3)])))
    if resumes:
        keys.close()
        del refs
        keys = make(interleave=True)
    else:
        crash()
    path.touch()
    rows = get([keys[each].read.remote() for each in range(3)])
    assert rows == get([keys[each, "copy"].read.remote() for each in range(3)])
    assert len({row[2] for (row,) in rows}) == 3


def test_a_retried_task_may_call_its_keys_in_another_order(keys, tmp_path):
    @zray.remote
    def deposit():
        is_first = attempt(tmp_path / "task") == 1
        rows = [zray.get(keys[each].add.remote(each)) for each in ("ab" if is_first else "cba")]
        return die() if is_first else rows

    assert get(deposit.remote()) == [*"cba"]
    assert get([keys[each].read.remote() for each in "abc"]) == [["a"], ["b"], ["c"]]


def test_timers_outlive_eviction_and_resume_and_end_with_their_key(make):
    def remind(self, target, **options):
        self.timer = (target or me()).add.options(**options).remote(self.key)

    keys = make()
    for each in ("cancelled", "deleted", "kept"):
        get(keys[each].run.remote(remind, None, after=3600))
    get(keys["ticking"].run.remote(remind, None, every=0.01))
    wait_until(lambda: len(get(keys["ticking"].read.remote())) > 2)
    assert keys.delete("ticking")
    get([keys[each].run.remote(remind, keys["log"], after=1.5) for each in range(150)])
    get([keys["filler", each].read.remote() for each in range(ACTIVE_MAX)])
    get(keys["cancelled"].run.remote(lambda self: zray.cancel(self.timer)))
    get(keys["deleted"].run.remote(remind, keys["log"], after=3))
    assert keys.delete("deleted")
    get(keys["last"].run.remote(remind, keys["log"], after=3))
    keys.close()
    keys = make()
    wait_until(lambda: "last" in get(keys["log"].read.remote()))
    assert get(keys["log"].read.remote()) == [*range(150), "last"]
    assert not {"ticking", "deleted"} & {*keys.keys()}
    results = [keys[each].run.remote(lambda self: zray.get(self.timer)) for each in range(150)]
    assert get(results) == [*range(150)]
    for key, error in (("cancelled", errors.TaskCancelledError), ("kept", errors.DeadlockError)):
        with pytest.raises(error):
            get(keys[key].run.remote(lambda self: zray.get(self.timer)))


@pytest.mark.parametrize("cls", [Account, AsyncAccount])
def test_batches_cancellation_deadlines_and_exit_apply_to_one_key(make, cls):
    keys = make(cls, interleave=True)
    batches = [keys[each % 2].together.remote(each) for each in range(8)]
    assert get(batches) == [(0, [0, 2, 4, 6]), (1, [1, 3, 5, 7])] * 4
    gate, key = Gate.remote(), keys[uuid.UUID(int=7), 1]
    blocked = key.ask.remote(gate.wait)
    cancelled, expired = key.add.remote("cancelled"), key.add.options(timeout=0.05).remote("late")
    get(keys["other"].add.remote(1))
    zray.cancel(cancelled)
    for ref, error in ((cancelled, errors.TaskCancelledError), (expired, TimeoutError)):
        with pytest.raises(error):
            get(ref)
    gate.open.remote()
    get(blocked)
    pid = get(keys["other"].run.remote(lambda self: os.getpid()))
    with pytest.raises(errors.ActorDiedError, match="exit_actor"):
        get(key.run.remote(lambda self: self.add(self.key) and zray.actor.exit_actor()))
    assert get(key.read.remote()) == [(uuid.UUID(int=7), 1)]
    assert get(keys["other"].run.remote(lambda self: os.getpid())) == pid


def test_a_listed_exception_undoes_and_retries_the_call_in_the_same_process(make, tmp_path):
    keys = make(restart_policy=zray.RestartPolicy(on=(ConnectionError,)), max_task_retries=1)

    def send(self, path, failures):
        zray.get(keys["copy"].add.remote(self.add(uuid.uuid4())))
        keys["mail"].add.remote("sent")
        if attempt(path) <= failures:
            raise ConnectionError
        return os.getpid()

    pids = [get(keys["a"].run.remote(send, tmp_path / str(each), each)) for each in (0, 1)]
    with pytest.raises(ConnectionError):
        get(keys["a"].run.remote(send, tmp_path / "always", 9))
    own, copy, mail = get([keys[each].read.remote() for each in ("a", "copy", "mail")])
    assert (len({*pids}), own, len(copy), mail) == (1, copy[:2], 3, ["sent"] * 2)


def test_a_synchronous_key_keeps_its_thread_and_may_run_its_own_loop(make, tmp_path):
    class Connected(Account):
        def __zray_start__(self):
            self.database = sqlite3.connect(":memory:")

        def __ray_shutdown__(self):
            self.database.close()
            attempt(tmp_path / "closed")

    keys, plain = make(Connected), zray.remote(Account).remote("plain")

    async def awaited():
        return await plain.add.remote(1) + await keys["b"].add.remote(1)

    def work(self):
        total = asyncio.run(awaited()) + keys["b"].add.remote(1).future().result()
        return self.database.execute("select ?", [total]).fetchone()

    assert get([keys[each].run.remote(work) for each in range(3)]) == [(3,)] * 3
    keys.delete(0)
    assert (tmp_path / "closed").read_text() == "x"


def test_random_transfers_keep_every_balance_through_kills(keys):
    def transfer(self, other, amount, how):
        self.add(-amount)
        ref = (other.add.options(after=0.001) if how == "timer" else other.add).remote(amount)
        if how == "wait":
            zray.get(ref)

    chance, expected, refs = random.Random(0), [0] * 12, []
    for step in range(600):
        low, high = sorted(chance.sample(range(12), 2))  # So that no waits form a cycle.
        expected[low], expected[high] = expected[low] - step, expected[high] + step
        refs.append(
            keys[low].run.remote(
                transfer, keys[high], step, chance.choice(["wait", "send", "timer"])
            )
        )
        if step % 150 == 149:
            get(refs[:-100])
            crash()
    get(refs)
    wait_until(lambda: sum(map(len, get([keys[each].read.remote() for each in range(12)]))) >= 1200)
    assert [*map(sum, get([keys[each].read.remote() for each in range(12)]))] == expected


def test_the_tasks_and_threads_of_an_async_key_are_a_part_of_its_call(make, tmp_path):
    keys = make(AsyncAccount)

    async def work(self, add):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(asyncio.wait_for(add.remote(1), 60))
        held = await asyncio.to_thread(zray.get, add.remote(2))
        own = await asyncio.to_thread(lambda: zray.get(add.remote(3)))
        return die() if attempt(tmp_path / "once") == 1 else [task.result(), held, own]

    assert get(keys["a"].run.remote(work, keys["b"].add)) == [1, 2, 3]
    with pytest.raises(errors.CallRecoveryError):
        get(keys["a"].run.remote(lambda self: asyncio.to_thread(lambda: time.sleep(0.05) or die())))
    assert get(keys["b"].read.remote()) == [1, 2, 3]


def test_a_timer_whose_key_kills_the_shard_at_its_start_fires_after_an_upgrade(make, tmp_path):
    path = tmp_path / "starts"

    class Faulty(Account):
        def __zray_start__(self):
            if self.key == "bad" and attempt(path) > 1:
                die()

    def remind(self, log):
        log.add.options(after=0).remote("fired")
        zray.actor.exit_actor()

    keys = make(Faulty)
    with pytest.raises(errors.ActorDiedError):
        get(keys["bad"].run.remote(remind, keys["log"]))
    wait_until(lambda: path.read_text() == "xxxx")
    assert [get(keys["log"].read.remote()) for _ in range(3)] == [[]] * 3
    zray.upgrade(keys, Account)
    wait_until(lambda: get(keys["log"].read.remote()) == ["fired"])


def test_a_crash_between_the_end_of_a_call_and_its_commit_counts_against_that_call(node):
    class Fatal:
        def __init__(self, _key):
            pass

        async def ping(self):
            return "pong"

        async def die_afterwards(self):
            asyncio.get_running_loop().call_soon(os._exit, 1)

    keys = zray.KeyedActors(Fatal, name="fatal", shards=1)
    get(keys["b"].ping.remote())
    with pytest.raises(errors.CallRecoveryError, match="has killed 3"):
        get(keys["a"].die_afterwards.remote())
    assert get(keys["b"].ping.remote()) == "pong"
