"""Tests async methods and hooks of single actors with recovery="state"."""

import asyncio
import os
import time
import uuid

import pytest

import zray
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow

ISOLATIONS = pytest.mark.parametrize("isolation", ["process", "shared"])


def get(refs):
    return zray.get(refs, timeout=30)


class Ledger:
    def __init__(self):
        self.rows, self.beats = [], 0

    def add(self, row):
        self.rows.append(row)

    def beat(self, _now):
        self.beats += 1
        return self.beats

    def read(self):
        return self.rows


class Account:
    __zray_transient__ = ("beaten",)

    async def __init__(self, folder, ledger):
        await asyncio.sleep(0)
        self.folder, self.ledger, self.steps = folder, ledger, []

    async def __zray_start__(self):
        self.beaten = asyncio.Event()
        self.keep_alive = asyncio.create_task(self._beat())

    async def __zray_stop__(self):
        await self._next_beat()
        (self.folder / "shut down").touch()

    async def _beat(self):
        while True:
            await self.ledger.beat.remote(time.time())
            (self.folder / "beat").touch()
            self.beaten.set()
            await asyncio.sleep(0.01)

    async def _next_beat(self):
        self.beaten.clear()
        await self.beaten.wait()

    async def pay(self, crashes=False):
        self.steps.append("begin")
        await self._next_beat()
        rows = [time.time(), uuid.uuid4()]
        await asyncio.gather(*map(self._send, rows))
        if crashes and not (self.folder / "crashed").exists():
            (self.folder / "crashed").touch()
            os._exit(1)
        self.steps.append("end")
        return rows

    async def _send(self, row):
        await self.ledger.add.remote(row)

    async def hang(self):
        try:
            (self.folder / "hangs").touch()
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.steps.append("cancelled")
            raise

    async def await_itself(self, gathers):
        ref = zray.get_runtime_context().current_actor.read.remote()
        await (asyncio.gather(ref) if gathers else ref)

    async def leave(self):
        zray.actor.exit_actor()

    def read(self):
        assert asyncio.get_running_loop() is self.keep_alive.get_loop()
        return self.steps


def create(folder, isolation):
    options = {"recovery": "state", "isolation": isolation, "num_cpus": 0}
    ledger = zray.remote(Ledger).options(**options).remote()
    return zray.remote(Account).options(**options).remote(folder, ledger), ledger


@pytest.mark.quick
@ISOLATIONS
def test_async_calls_run_one_at_a_time_and_exactly_once(node, tmp_path, isolation):
    account, ledger = create(tmp_path, isolation)
    paid = get([account.pay.remote(crashes=turn == 1) for turn in range(3)])
    assert get(ledger.read.remote()) == [row for rows in paid for row in rows]
    assert get(account.read.remote()) == ["begin", "end"] * 3
    for _ in range(3):  # The background task runs between calls too.
        (tmp_path / "beat").unlink()
        wait_until((tmp_path / "beat").exists)
    zray.upgrade(account, Account)
    (tmp_path / "shut down").unlink()
    assert get(account.read.remote()) == ["begin", "end"] * 3
    with pytest.raises(errors.ActorDiedError):
        get(account.leave.remote())
    wait_until((tmp_path / "shut down").exists)


@ISOLATIONS
def test_an_await_ends_with_a_cancellation_a_deadline_or_a_deadlock(node, tmp_path, isolation):
    account, _ledger = create(tmp_path, isolation)
    ref = account.hang.remote()
    wait_until((tmp_path / "hangs").exists)
    zray.cancel(ref)
    with pytest.raises(errors.TaskCancelledError):
        get(ref)
    assert get(account.read.remote()) == ["cancelled"]
    with pytest.raises(errors.DeadlineExceededError):
        get(account.hang.options(timeout=0.2).remote())
    for gathers in False, True:
        with pytest.raises(errors.DeadlockError):
            get(account.await_itself.remote(gathers))


def test_an_upgrade_adds_async_methods_to_a_group_but_not_to_a_replayed_actor(node):
    class Later(Ledger):
        async def read(self):
            return await asyncio.sleep(0, ["async", *self.rows])

    group = zray.ActorGroup(zray.remote(Ledger), size=1, recovery="state")
    replayed = zray.remote(Ledger).options(recovery="replay").remote()
    get([group[0].add.remote(1), replayed.add.remote(1)])
    zray.upgrade(group, Later)
    with pytest.raises(errors.UpgradeError, match="async methods"):
        zray.upgrade(replayed, Later)
    assert get([group[0].read.remote(), replayed.read.remote()]) == [["async", 1], [1]]


@pytest.mark.parametrize("option", [{"max_concurrency": 2}, {"concurrency_groups": {"io": 1}}])
def test_concurrent_calls_are_refused_by_name(option):
    with pytest.raises(errors.OptionError, match=next(iter(option))):
        zray.remote(recovery="state", **option)(Account)


@ISOLATIONS
def test_a_killed_call_saves_nothing_and_a_generator_repeats_its_items(node, tmp_path, isolation):
    class Clock:
        def __init__(self):
            self.times, self.began = [], 0

        async def tell(self):
            self.began += 1
            async with asyncio.timeout(60):
                for index in range(3):
                    self.times.append(await asyncio.sleep(0.001, time.time()))
                    yield self.times[-1]
                    if index == 1 and not (tmp_path / "crashed").exists():
                        (tmp_path / "crashed").touch()
                        os._exit(1)

        async def hang(self):
            self.began += 1
            (tmp_path / "hangs").touch()
            await asyncio.Event().wait()

        async def read(self):
            return self.began, self.times

    options = {"name": "clock", "durable": tmp_path / "state", "isolation": isolation}
    create = zray.remote(Clock).options(recovery="state", **options).remote
    times = get(list((clock := create()).tell.remote()))
    hanging = clock.hang.remote()
    wait_until((tmp_path / "hangs").exists)
    zray.kill(clock)
    with pytest.raises(errors.ActorDiedError):
        get(hanging)
    clock = create()
    assert get(clock.read.remote()) == (1, times)
    zray.kill(clock)
