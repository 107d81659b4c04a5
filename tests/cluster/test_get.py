"""Tests that get() returns at its timeout, and raises the first error without waiting."""

import asyncio
import time
from decimal import Decimal

import numpy as np
import pytest

import zray
from zray.util import as_completed
from zray.util.actor_pool import ActorPool
from zray.util.multiprocessing import Pool
from zray.util.queue import Queue

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.node(num_cpus=4), pytest.mark.slow]
LONG_S = 60
SOON_S = 20
"""Much shorter than the long tasks, but long enough for a busy machine."""


@zray.remote(num_cpus=0)
def sleep(seconds):
    time.sleep(seconds)


@zray.remote(num_cpus=0)
def fail(after_s=0.0):
    time.sleep(after_s)
    raise ValueError("at once")


@zray.remote(num_cpus=0)
def sleep_or_fail(seconds):
    if seconds is None:
        raise ValueError("at once")
    time.sleep(seconds)


@zray.remote(num_cpus=0)
class Member:
    """Blocks as if in a collective operation, or fails first."""

    def meet(self, fails):
        if fails:
            raise ValueError("at once")
        time.sleep(LONG_S)


def cancel(refs):
    for ref in refs:
        zray.cancel(ref, force=True)


def test_a_list_raises_when_one_has_failed():
    """The failing task is last in the list, and may fail while get() is already waiting."""
    began = time.monotonic()
    for refs in ([sleep.remote(LONG_S), fail.remote()], [sleep.remote(LONG_S), fail.remote(0.2)]):
        with pytest.raises(ValueError, match="at once"):
            zray.get(refs)
        cancel(refs[:1])
    assert time.monotonic() - began < SOON_S


def test_get_raises_while_other_collective_members_are_still_blocked():
    members = [Member.remote() for _ in range(3)]
    began = time.monotonic()
    with pytest.raises(ValueError, match="at once"):
        zray.get([member.meet.remote(member is members[1]) for member in members])
    assert time.monotonic() - began < SOON_S
    for member in members:
        zray.kill(member)


def test_a_map_raises_when_one_item_has_failed():
    refs = sleep_or_fail.map([LONG_S, None])
    began = time.monotonic()
    with pytest.raises(ValueError, match="at once"):
        zray.get(refs)
    with pytest.raises(ValueError, match="at once"):
        zray.get(refs)  # An error that precedes the wait is also raised at once.
    assert time.monotonic() - began < SOON_S
    zray.cancel(refs[0], force=True)


def test_a_list_in_a_task_raises_when_one_has_failed():
    @zray.remote
    def parent(refs):
        try:
            zray.get(refs)
        except ValueError:
            return "raised"

    slow = sleep.remote(LONG_S)
    assert zray.get(parent.remote([slow, fail.remote(0.2)]), timeout=SOON_S) == "raised"
    cancel([slow])


def test_gather_raises_when_one_has_failed():
    slow = sleep.remote(LONG_S)

    async def both():
        await asyncio.gather(slow, fail.remote())

    began = time.monotonic()
    with pytest.raises(ValueError, match="at once"):
        asyncio.run(both())
    assert time.monotonic() - began < SOON_S
    cancel([slow])


def test_errors_of_other_refs_do_not_end_a_get():
    noise = [fail.remote() for _ in range(50)]
    refs = [sleep.remote(0.2) for _ in range(3)]
    assert zray.get(refs) == [None] * 3
    zray.wait(noise, num_returns=50)


def test_a_get_of_one_ref_times_out():
    ref = sleep.remote(LONG_S)
    with pytest.raises(TimeoutError):
        zray.get(ref, timeout=0.1)
    cancel([ref])


@pytest.mark.parametrize("given", [float("inf"), 1e300, np.float32(60), Decimal(60)])
def test_every_timeout_parameter_accepts_any_real_number(given):
    ref = sleep.remote(0)
    assert zray.get(ref, timeout=given) is None
    assert zray.get([ref], timeout=given) == [None]
    assert zray.wait([ref], timeout=given) == ([ref], [])
    assert ref.future().result(timeout=given) is None
    assert list(as_completed([ref], timeout=given)) == [None]
    queue = Queue()
    queue.put(1, timeout=given)
    assert queue.get(timeout=given) == 1
    pool = ActorPool([Member.remote()])
    pool.submit(lambda member, _value: member.__ray_ready__.remote(), None)
    assert pool.get_next(timeout=given) is True
    with Pool(1) as processes:
        assert processes.apply_async(abs, (-1,)).get(timeout=given) == 1


@pytest.mark.parametrize("given", [float("nan"), "5", True, 1j])
def test_every_timeout_parameter_rejects_invalid_values_by_name(given):
    ref = sleep.remote(0)
    queue, pool = Queue(), ActorPool([object()])
    pool.submit(lambda _actor, _value: ref, None)
    with Pool(1) as processes:
        result = processes.apply_async(abs, (-1,))
        for call in (
            lambda: zray.get(ref, timeout=given),
            lambda: zray.get([], timeout=given),
            lambda: zray.wait([ref], timeout=given),
            lambda: ref.future().result(timeout=given),
            lambda: ref.future().exception(timeout=given),
            lambda: list(as_completed([ref], timeout=given)),
            lambda: queue.put(1, timeout=given),
            lambda: queue.get(timeout=given),
            lambda: pool.get_next(timeout=given),
            lambda: pool.get_next_unordered(timeout=given),
            lambda: result.get(timeout=given),
            lambda: result.wait(timeout=given),
            lambda: processes.imap(abs, [1]).next(timeout=given),
        ):
            with pytest.raises((TypeError, ValueError), match="timeout="):
                call()


def test_an_actor_pool_raises_when_a_later_call_has_failed():
    members = [Member.remote() for _ in range(2)]
    began = time.monotonic()
    with pytest.raises(ValueError, match="at once"):
        list(ActorPool(members).map(lambda member, fails: member.meet.remote(fails), [False, True]))
    assert time.monotonic() - began < SOON_S
    for member in members:
        zray.kill(member)


def test_a_pool_of_processes_raises_when_one_call_has_failed():
    def sleep_or_fail(seconds):
        if seconds is None:
            raise ValueError("at once")
        time.sleep(seconds)

    told = []
    began = time.monotonic()
    with Pool(2) as processes:
        with pytest.raises(ValueError, match="at once"):
            processes.map(sleep_or_fail, [LONG_S, None])
        result = processes.map_async(sleep_or_fail, [None, None], error_callback=told.append)
        result.wait(SOON_S)
    assert time.monotonic() - began < SOON_S


def test_as_completed_times_out():
    slow = sleep.remote(LONG_S)
    with pytest.raises(TimeoutError, match="1 of 2 refs are not ready"):
        list(as_completed([sleep.remote(0), slow], timeout=1))
    cancel([slow])


@pytest.mark.parametrize("at", [1, 100, 299])
def test_one_failure_among_many_ends_the_get_while_the_first_task_still_runs(at):
    began = time.monotonic()
    refs = [sleep.options(name="long").remote(LONG_S), *map(sleep.remote, [0] * 299)]
    refs[at] = fail.remote(0.2)
    with pytest.raises(ValueError, match="at once"):
        zray.get(refs)
    cancel(refs[:1])
    assert time.monotonic() - began < SOON_S
