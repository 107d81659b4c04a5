"""Whether a process waits, judged by the CPU time it uses; and who is told, and when."""

from __future__ import annotations

import time

from tests.waiting import wait_until
from zray.actors.tasks.blocked_detection import (
    FIRST_SAMPLE_S,
    BlockedNotifier,
    IdleDetector,
    demand_s,
)


def test_who_uses_no_cpu_waits():
    idleness = IdleDetector(10.0, 1.0)
    assert idleness.sample(10.001, 1.0001)
    assert idleness.sample(10.004, 1.0002)


def test_who_computes_does_not():
    idleness = IdleDetector(10.0, 1.0)
    assert not idleness.sample(10.001, 1.001)
    assert idleness.sample(10.003, 1.001), "it has begun to wait"
    assert not idleness.sample(10.008, 1.005), "it goes on"


def test_looks_become_rare_and_are_soon_after_a_change():
    idleness = IdleDetector(0.0, 0.0)
    now = 0.0
    pauses = []
    for _ in range(12):
        now += idleness.pause_s
        idleness.sample(now, 0.0)
        pauses.append(idleness.pause_s)
    assert pauses == sorted(pauses)
    assert pauses[-1] == 0.05
    idleness.sample(now + 1, 1.0)
    assert idleness.pause_s == 2 * FIRST_SAMPLE_S


def test_a_wait_is_told_once_and_its_end_at_once():
    awaited, told = [True], []
    lender = BlockedNotifier(lambda: bool(awaited), lambda: told.append(lender.is_idle))
    lender.on_awaited()
    wait_until(lambda: told == [True])
    lender.on_resumed()
    assert told[:2] == [True, False]
    awaited.clear()
    wait_until(lambda: not lender.is_idle)
    lender.on_awaited()
    assert not lender.is_idle, "nothing is awaited"


def test_a_wait_that_follows_another_one_at_once_is_told_too():
    awaited, told = [True], []
    lender = BlockedNotifier(lambda: bool(awaited), lambda: told.append(lender.is_idle))
    lender.on_awaited()
    wait_until(lambda: told == [True])
    lender.on_awaited()
    wait_until(lambda: told[:3] == [True, False, True])
    awaited.clear()


def test_computing_shows_in_the_demand():
    began, end = demand_s(), time.process_time() + 0.05
    while time.process_time() < end:
        pass
    assert demand_s() - began >= 0.05
