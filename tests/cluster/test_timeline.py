"""Tests that the timeline includes tasks and calls that bypass the node."""

import asyncio
import os
import signal
import time

import pytest

import zray
from tests.waiting import wait_until
from zray.state import ask


@pytest.fixture(scope="module", autouse=True)
def node():
    zray.init(num_cpus=2)
    yield
    zray.shutdown()


@zray.remote
def leased(value):
    return value


@zray.remote
def failing():
    raise KeyError("missing")


class Calls:
    def quick(self):
        return os.getpid()

    def other(self):
        return None

    def fail(self):
        raise KeyError("missing")

    def leave(self):
        zray.actor.exit_actor()


class AsyncCalls:
    async def doze(self, seconds):
        await asyncio.sleep(seconds)

    async def fail(self):
        await asyncio.sleep(0)
        raise KeyError("missing")

    def plain(self):
        return None


class SharedCalls(Calls):
    pass


class ThreadedCalls:
    def rest(self, seconds):
        time.sleep(seconds)


def spans(name):
    return [each for each in zray.timeline() if each["ph"] == "X" and each["name"] == name]


def tasks_in(found):
    return sum(each["args"]["tasks"] for each in found)


def fails(ref, error=KeyError):
    with pytest.raises(error):
        zray.get(ref)


def test_every_finished_task_of_a_synchronous_caller_is_in_the_timeline():
    for number in range(50):
        zray.get(leased.remote(number))
    found = spans("leased")
    assert tasks_in(found) == 50
    assert [each["args"]["failed"] for each in found] == [False] * len(found)
    assert all(each["args"]["pid"] for each in found)


def test_a_failed_task_is_marked_failed_whether_leased_or_queued():
    fails(failing.remote())
    queued = spans("failing")
    assert [each["args"]["failed"] for each in queued] == [True]
    for _ in range(20):
        fails(failing.remote())
    found = spans("failing")
    assert all(each["args"]["failed"] for each in found)
    assert tasks_in(found) == 21


@pytest.mark.parametrize("made", [Calls, SharedCalls], ids=["own worker", "shared worker"])
def test_each_synchronous_call_of_an_actor_is_a_span_with_the_workers_pid(made):
    isolation = "shared" if made is SharedCalls else "process"
    actor = zray.remote(made).options(isolation=isolation).remote()
    began = time.time()
    (pid,) = {zray.get(actor.quick.remote()) for _ in range(10)}
    fails(actor.fail.remote())
    found = spans(f"{made.__name__}.quick")
    assert [each["args"]["tasks"] for each in found] == [1] * 10
    for span in found:
        assert span["args"]["pid"] == pid
        assert not span["args"]["failed"]
        assert began - 0.1 < span["ts"] / 1e6 <= time.time()
    assert [each["args"]["failed"] for each in spans(f"{made.__name__}.fail")] == [True]
    assert tasks_in(spans(f"{made.__name__}.__init__")) == 1


def test_queued_calls_are_coalesced_into_spans_with_a_count():
    actor = zray.remote(Calls).remote()
    before = tasks_in(spans("Calls.quick"))
    zray.get([actor.quick.remote() for _ in range(3000)])
    found = spans("Calls.quick")
    assert tasks_in(found) - before == 3000
    assert len(found) < 2000


def test_async_calls_have_full_length_spans_in_separate_lanes():
    actor = zray.remote(AsyncCalls).remote()
    zray.get([actor.doze.remote(0.05) for _ in range(3)])
    fails(actor.fail.remote())
    zray.get(actor.plain.remote())
    found = spans("AsyncCalls.doze")
    assert len(found) == 3
    assert all(each["dur"] >= 0.045e6 for each in found)
    assert len({each["tid"] for each in found}) == 3
    assert [each["args"]["failed"] for each in spans("AsyncCalls.fail")] == [True]
    assert tasks_in(spans("AsyncCalls.plain")) == 1


def test_calls_of_a_threaded_actor_are_spans():
    actor = zray.remote(ThreadedCalls).options(max_concurrency=2).remote()
    zray.get([actor.rest.remote(0.02) for _ in range(4)])
    found = spans("ThreadedCalls.rest")
    assert len(found) == 4
    assert all(each["dur"] >= 0.015e6 for each in found)


def test_events_reach_the_node_without_being_requested():
    actor = zray.remote(Calls).remote()
    zray.get(actor.quick.remote())
    zray.timeline()
    before = ask("status")["gcs"]["events_recorded"]
    zray.get(actor.other.remote())
    wait_until(lambda: ask("status")["gcs"]["events_recorded"] > before)


def test_calls_of_an_actor_that_exited_are_in_the_timeline():
    class Leaving(Calls):
        pass

    actor = zray.remote(Leaving).remote()
    zray.get(actor.quick.remote())
    fails(actor.leave.remote(), zray.exceptions.ActorDiedError)
    wait_until(lambda: spans("Leaving.leave"))
    assert tasks_in(spans("Leaving.quick")) == 1


def test_a_stalled_worker_does_not_block_the_timeline():
    actor = zray.remote(Calls).remote()
    pid = zray.get(actor.quick.remote())
    os.kill(pid, signal.SIGSTOP)
    try:
        assert zray.timeline()
    finally:
        os.kill(pid, signal.SIGCONT)
    assert zray.get(actor.quick.remote()) == pid
