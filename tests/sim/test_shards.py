"""Runs the real code of keyed actors through crashes: the bank's sweep, and single scenarios."""

import ast
import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import zray
from tests.sim import programs
from tests.sim.bank import INGREDIENTS, Account, AsyncAccount, open_bank, simulate_bank
from tests.sim.bank_accounts import RefusedError
from tests.sim.crash_points import SHARD_POINTS
from tests.sim.scenario import scenario
from tests.tiers import sweep
from zray import errors
from zray.actors import keyed

pytestmark = pytest.mark.sim

SEEDS = 200
ENTERED_SHARE_MIN = 0.8
CLASSES = pytest.mark.parametrize("cls", [Account, AsyncAccount])
MIXES = {
    "drains": 0,
    "changed_repeats": 0,
    "reordered_repeats": 0,
    "held_references": 0,
    "deleted_subscribers": 0,
    "deleted_tasks": 0,
    "plain_waits": 0,
    "cycles": 0,
    "awaited plain_waits interleave_option": 0,
    "streams crashes": 11,
    "one_way cancel": 2,
    "awaited cancel": 5,
    "one_way awaited deadline": 0,
    "one_way awaited kill": 0,
    "tasks kill killed_tasks": 1,
    "topics resumes": 2,
    "awaited resumes edits": 4,
    "awaited upgrades": 0,
    "steps client_retries crashes joins": 1,
    "frames": 0,
    "awaited retries full_dedup_table": 9,
}
"""Ingredients that meet only now and then in the whole sweep, each with a seed in which they do."""


def balances(bank, keys):
    statements = zray.get([bank[key].statement.remote() for key in keys])
    return [sum(entry.amount for entry in entries) for entries in statements]


# -- the sweep -----------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("number", range(SEEDS))
def test_the_money_of_a_bank_of_keys_adds_up(number):
    simulate_bank(number)


@pytest.mark.slow
@pytest.mark.parametrize("mix", MIXES)
def test_the_money_adds_up_with_a_few_ingredients(mix):
    assert set(mix.split()) <= set(INGREDIENTS)
    simulate_bank(MIXES[mix], ingredients=mix.split())


@pytest.mark.slow
@pytest.mark.parametrize("first", sweep((0, 1000, 2000), in_ci=1))
@pytest.mark.parametrize("point", SHARD_POINTS)
def test_a_crash_at_any_step_of_a_shard_loses_and_repeats_nothing(point, first):
    first += 20 * SHARD_POINTS.index(point)
    seeds = range(first, first + 20)
    assert any(point in simulate_bank(each, point).crash_points.fired for each in seeds)


def functions_of_shards():
    """Return the file and first line of each function in actors/keyed."""
    return {
        (str(path), min(each.lineno for each in (node, *node.decorator_list)))
        for path in Path(keyed.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }


@pytest.mark.long
@pytest.mark.slow
def test_the_sweep_enters_most_functions_of_shards():
    functions, entered = functions_of_shards(), set()
    for seed in range(20):
        codes, tracer = set(), sys.gettrace()
        sys.settrace(lambda frame, _event, _arg: codes.add(frame.f_code))  # noqa: B023
        try:
            simulate_bank(seed)
        finally:
            sys.settrace(tracer)
        entered |= functions & {(each.co_filename, each.co_firstlineno) for each in codes}
        if len(entered) >= ENTERED_SHARE_MIN * len(functions):
            return
    pytest.fail(f"the sweep enters only {len(entered)} of {len(functions)} functions")


@pytest.mark.slow
def test_a_seed_of_the_bank_gives_the_same_trace_in_every_process():
    # The trace of a seed with a directory has digests of that directory's random name.
    program = "from tests.sim.bank import *; print(*simulate_bank(3).lines(), sep=chr(10))"
    # Both processes are new, because a function's pickle depends on the imported submodules.
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", program],
            cwd=Path(__file__).parents[2],
            text=True,
            env={**os.environ, "PYTHONHASHSEED": seed},
        )
        for seed in "12"
    )
    assert first.count("\n") > 100
    assert first == second


# -- scenarios -----------------------------------------------------------------------------------


@CLASSES
@scenario
def test_an_open_call_finishes_after_its_caller_and_its_node_are_gone(cluster, cls):
    head = cluster.start()
    with cluster.driver(head):
        bank = open_bank(cls, shards=1, durable=True)
        cluster.crash_at("call: after")
        bank["ann"].pay.remote("rent", 30, bank["bob"])
        cluster.run_until(lambda: cluster.has_crashed)
        cluster.kill(head)
    with cluster.driver(cluster.restart(head)):
        bank = open_bank(cls, shards=1, durable=True)
        cluster.run_until(lambda: balances(bank, ["ann", "bob"]) == [-30, 30])


@CLASSES
@scenario
def test_a_timer_fires_once_after_its_node_has_restarted(cluster, cls):
    head = cluster.start()
    with cluster.driver(head):
        bank = open_bank(cls, durable=True)
        zray.get(bank["ann"].schedule.remote("rent", 30, bank["bob"], 1.0))
        cluster.kill(head)
    with cluster.driver(cluster.restart(head)):
        bank = open_bank(cls, durable=True)
        cluster.sleep(2.0)
        assert balances(bank, ["ann", "bob"]) == [-30, 30]


@scenario
def test_a_deleted_key_loses_its_timers(cluster):
    with cluster.driver(cluster.start()):
        bank = open_bank()
        zray.get(bank["ann"].schedule.remote("rent", 30, bank["bob"], 1.0))
        assert bank.delete("ann")
        cluster.sleep(2.0)
        assert bank.keys() == []


@scenario
def test_a_key_that_waits_for_itself_gets_a_deadlock_error(cluster):
    with cluster.driver(cluster.start()):
        ann = open_bank()["ann"]
        with pytest.raises(errors.DeadlockError):
            zray.get(ann.pay.remote("rent", 30, ann))
        assert [entry.amount for entry in zray.get(ann.statement.remote())] == [-30]


@scenario
def test_a_cancelled_transfer_keeps_both_of_its_halves_or_neither(cluster):
    with cluster.driver(cluster.start()):
        bank = open_bank()
        transfer = bank["ann"].send.remote("rent", 30, bank["bob"], 1.0)
        cluster.sleep(0.5)
        zray.cancel(transfer)
        cluster.sleep(2.0)
        assert sum(balances(bank, ["ann", "bob"])) == 0


class Hasty(AsyncAccount):
    async def send_in_a_task(self, other):
        async def transfer():
            await asyncio.sleep(1.0)
            await self.send("rent", 30, other)

        await asyncio.wait([asyncio.create_task(transfer())])

    async def pay_slowly(self, other):
        programs.sleep(0.1)
        return await self.pay("rent", 30, other)


@scenario
def test_the_task_of_a_killed_key_sends_nothing(cluster):
    with cluster.driver(cluster.start()):
        bank = open_bank(Hasty, shards=1)
        bank["ann"].send_in_a_task.remote(bank["bob"])
        cluster.sleep(0.5)
        zray.kill(bank["ann"])
        cluster.sleep(2.0)
        assert balances(bank, ["ann", "bob"]) == [0, 0]


@scenario
def test_keys_of_two_shards_that_wait_for_each_other_get_a_deadlock_error(cluster):
    with cluster.driver(cluster.start(2)):
        bank = open_bank(Hasty)
        ann = bank[0]
        bob = next(bank[key] for key in range(20) if bank[key]._actor_id != ann._actor_id)
        with pytest.raises(errors.DeadlockError):
            zray.get([ann.pay_slowly.remote(bob), bob.pay_slowly.remote(ann)], timeout=15)


class SlowToStop(AsyncAccount):
    async def __ray_shutdown__(self):
        await asyncio.sleep(0.1)

    async def pay_in_a_task(self, other):
        async def pay():
            await asyncio.sleep(0.01)
            await other.book.remote("rent", 30)

        task = asyncio.create_task(pay())
        if not programs.is_noted("refused"):
            programs.note("refused")
            raise RefusedError
        await task


@scenario
def test_a_task_of_an_undone_call_sends_nothing_while_its_key_shuts_down(cluster):
    with cluster.driver(cluster.start()):
        bank = open_bank(SlowToStop, shards=1)
        zray.get(bank["ann"].pay_in_a_task.remote(bank["bob"]))
        assert balances(bank, ["bob"]) == [30]
