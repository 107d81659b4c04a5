"""Tests the node's timers, coroutines and pending requests."""

import math
from functools import partial

import pytest

from tests.brokers.virtual_loop import VirtualLoop, outcome
from zray.brokers.processes.futures import Future, gather
from zray.brokers.processes.loop import Condition
from zray.brokers.processes.requests import PendingRequests


@pytest.fixture
def loop():
    return VirtualLoop()


def test_timers_fire_by_time_and_then_in_fifo_order_unless_cancelled(loop):
    fired = []
    times = {"late": 2, "first": 1, "cancelled": 0, "second": 1}
    timers = {name: loop.call_at(at, partial(fired.append, name)) for name, at in times.items()}
    loop.cancel(timers["cancelled"])
    assert loop.next_timer_at == 1
    loop.advance(2)
    assert fired == ["first", "second", "late"]


def test_a_periodic_timer_fires_once_after_a_pause(loop):
    fired = []
    loop.call_every(1, lambda: fired.append(loop.now))
    loop.now = 10
    loop.advance(1)
    assert fired == [10, 11]


def test_a_coroutine_that_always_yields_cannot_starve_the_loop(loop):
    steps = []

    async def count():
        for step in range(5):
            steps.append(step)
            await loop.sleep(0)

    loop.spawn(count())
    assert steps == [0]
    loop.run_timers()
    assert steps == [0, 1]


def test_an_unhandled_exception_reaches_the_code_that_resumed_the_coroutine(loop):
    async def fail():
        await loop.sleep(1)
        raise KeyError

    loop.spawn(fail())
    with pytest.raises(KeyError):
        loop.advance(1)


def test_gather_keeps_the_order_of_its_arguments():
    first, second = Future(), Future()
    results = outcome(gather(first, second))
    second.complete(2)
    first.complete(1)
    assert results == [[1, 2]]


def test_the_waiters_of_a_condition_resume_after_the_notifier(loop):
    condition = Condition(loop)
    woken = outcome(condition.wait(), outcome(condition.wait()))
    condition.notify_all()
    assert not woken
    loop.advance()
    assert len(woken) == 2


def test_a_request_takes_only_the_first_reply_of_its_peer_to_its_id(loop):
    requests, sent = PendingRequests(loop), []
    replies = outcome(requests.request(b"a", sent.append, 2))
    requests.on_reply(b"b", sent[0], "another peer")
    requests.on_reply(b"a", sent[0] + 1, "another id")
    requests.on_reply(b"a", sent[0], "first")
    requests.on_reply(b"a", sent[0], "second")
    assert replies == ["first"]
    assert loop.next_timer_at == math.inf


def test_a_request_fails_if_its_peer_is_lost_or_silent(loop):
    requests, errors = PendingRequests(loop), []
    for peer in (b"silent", b"lost", b"lost"):
        outcome(requests.request(peer, lambda _id: None, 2), errors)
    requests.peer_lost(b"lost", "gone")
    loop.advance(2)
    assert list(map(str, errors)) == ["gone", "gone", "it has not answered within 2 s"]
