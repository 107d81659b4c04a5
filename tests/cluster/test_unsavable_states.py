"""Tests that an actor with recovery="state" answers no call whose state it cannot pickle."""

import asyncio
import os
import threading

import pytest

import zray
from tests.cluster.durable_methods import World, get
from zray.errors import SerializationError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


class Account:
    def __init__(self):
        self.rows, self.extra = [], None

    def add(self, row):
        """Only computes, so pipelined calls share a checkpoint without snapshots."""
        self.rows.append(row)
        if row < 0:
            self.extra = (each for each in self.rows)
        return row

    @zray.method(may_block=True)
    def log(self, row, path):
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        os.write(descriptor, b"%d " % row)
        os.close(descriptor)
        return self.add(row)

    def run(self, body, *args):
        return body(self, *args)

    def stream(self):
        yield self.add(-1)

    def read(self):
        return self.rows


class AsyncAccount(Account):
    async def add(self, row):
        await asyncio.sleep(0)
        return super().add(row)

    async def corrupt_later(self, world):
        async def corrupt():
            await world.reach("begun")
            self.extra = threading.Lock()
            world.mark("corrupted")

        self.__class__.task = asyncio.create_task(corrupt())


def create(cls=Account, **options):
    return zray.remote(cls).options(recovery="state", **options).remote()


def outcome_of(ref):
    try:
        return get(ref)
    except SerializationError:
        return "failed"


@pytest.fixture(params=["plain", "async", "shared", "durable", "one restart"])
def account(request, tmp_path):
    options = {
        "shared": {"isolation": "shared"},
        "durable": {"name": tmp_path.name, "durable": tmp_path / "state"},
        "one restart": {"max_restarts": 1},
    }
    cls = AsyncAccount if request.param == "async" else Account
    return create(cls, **options.get(request.param, {}))


def test_the_call_fails_and_the_actor_goes_on_from_its_last_checkpoint(account):
    assert get(account.add.remote(1)) == 1
    with pytest.raises(SerializationError, match=r"Account.add.*fault: self.extra.*_transient__"):
        get(account.add.remote(-1))
    assert get(account.add.remote(2)) == 2
    assert get(account.read.remote()) == [1, 2]


def test_only_the_calls_to_blame_fail_among_pipelined_ones(account):
    rows = [-row if row in (40, 41, 130) else row for row in range(200)]
    get([account.read.remote() for _ in range(5)])
    refs = [account.add.remote(row) for row in rows]
    assert [*map(outcome_of, refs)] == ["failed" if row < 0 else row for row in rows]
    assert get(account.read.remote()) == [row for row in rows if row >= 0]


def test_a_crash_after_a_rollback_loses_no_answered_call():
    account = create()
    refs = [account.add.remote(row) for row in (1, -1, 2)]
    assert [*map(outcome_of, refs)] == [1, "failed", 2]
    zray.kill(account, no_restart=False)
    assert get(account.read.remote()) == [1, 2]


def test_pipelined_calls_with_effects_run_once(tmp_path):
    account, rows = create(), [-row if row % 45 == 44 else row for row in range(150)]
    refs = [account.log.remote(row, str(tmp_path / "log")) for row in rows]
    assert [*map(outcome_of, refs)] == ["failed" if row < 0 else row for row in rows]
    assert [*map(int, (tmp_path / "log").read_text().split())] == rows


def test_the_error_names_the_calls_that_stand():
    def transfer(self, other):
        zray.get(other.add.remote(5))
        self.add(-5)

    account, other = create(), create()
    with pytest.raises(SerializationError, match="stands: a call of add"):
        get(account.run.remote(transfer, other))
    assert get([account.read.remote(), other.read.remote()]) == [[], [5]]


def test_a_call_that_a_crash_has_interrupted_fails_too(tmp_path):
    def transfer(self, other, world):
        zray.get(other.add.remote(5))
        world.crash()

    account, other = create(), create()
    get([account.add.remote(0) for _ in range(5)])
    refs = [account.add.remote(row) for row in (1, 2)]
    refs.append(account.run.remote(lambda *a: (transfer(*a), a[0].add(-1)), other, World(tmp_path)))
    assert [*map(outcome_of, refs)] == [1, 2, "failed"]
    assert get([account.read.remote(), other.read.remote()]) == [[0] * 5 + [1, 2], [5]]


def test_a_stream_ends_with_the_error():
    account = create()
    with pytest.raises(SerializationError):
        get([*account.stream.remote()])
    assert get(account.read.remote()) == []


def test_a_task_gets_the_error_and_its_later_calls_count():
    @zray.remote(max_retries=1, num_cpus=0)
    def client(account):
        return [outcome_of(account.add.remote(row)) for row in (1, -1, 2)]

    assert get(client.remote(account := create())) == [1, "failed", 2]
    assert get(account.read.remote()) == [1, 2]


def test_the_call_after_a_background_task_with_such_a_change_fails(tmp_path):
    account, world = create(AsyncAccount), World(tmp_path)
    get([account.add.remote(1), account.corrupt_later.remote(world)])
    world.mark("begun")
    world.block("corrupted")
    assert [outcome_of(account.add.remote(row)) for row in (2, 3)] == ["failed", 3]
    assert get(account.read.remote()) == [1, 3]


def repair(self):
    self.extra = None
    return self.rows


@pytest.mark.parametrize("options", [{}, {"isolation": "shared"}])
def test_with_a_checkpoint_interval_calls_fail_until_a_repair_and_none_is_undone(options):
    account = create(checkpoint_every=3, **options)
    outcomes = [outcome_of(account.add.remote(row)) for row in (1, 2, 3, 4, -5, 6)]
    assert outcomes == [1, 2, 3, 4, -5, "failed"]
    with pytest.raises(SerializationError, match=r"has run the call.*fault: self.extra"):
        get(account.add.remote(7))
    with pytest.raises(SerializationError):
        get([*account.stream.remote()])
    assert get(account.run.remote(repair)) == [1, 2, 3, 4, -5, 6, 7, -1]
    zray.kill(account, no_restart=False)
    assert get(account.read.remote()) == [1, 2, 3, 4, -5, 6, 7, -1]


def test_with_a_checkpoint_interval_no_pipelined_call_is_undone():
    account, rows = create(checkpoint_every=5), [-row if row == 42 else row for row in range(99)]
    outcomes = [*map(outcome_of, [account.add.remote(row) for row in rows])]
    assert outcomes[-50:] == ["failed"] * 50
    assert get(account.run.remote(repair)) == rows


def test_a_crash_during_the_failures_of_a_checkpoint_interval_restores_the_last_checkpoint():
    account = create(checkpoint_every=3)
    assert [outcome_of(account.add.remote(row)) for row in (1, 2, 3, 4, -5, 6)][-1] == "failed"
    zray.kill(account, no_restart=False)
    assert get(account.read.remote()) == [1, 2, 3]


def test_a_replay_actor_skips_the_checkpoints_of_its_interval_and_undoes_no_answered_call():
    def submit(self):
        self.rows.append(zray.get(zray.remote(num_cpus=0)(lambda: 0).remote()))

    account = zray.remote(Account).options(recovery="replay", checkpoint_every=3).remote()
    rows = [1, 2, 3, 4, -5, *range(6, 200)]
    assert get([account.add.remote(row) for row in rows]) == rows
    assert outcome_of(account.run.remote(submit)) == "failed"
    assert get(account.add.remote(0)) == 0
    zray.kill(account, no_restart=False)
    assert get(account.read.remote()) == [*rows, 0]
