"""Tests the detection of blocked processes from their CPU time."""

from __future__ import annotations

import time

from tests.waiting import wait_until
from zray.actors.tasks.blocked_detection import (
    FIRST_SAMPLE_S,
    BlockedNotifier,
    IdleDetector,
    demand_s,
)


def test_a_process_that_uses_no_cpu_counts_as_blocked():
    idleness = IdleDetector(10.0, 1.0)
    assert idleness.sample(10.001, 1.0001)
    assert idleness.sample(10.004, 1.0002)


def test_a_process_that_computes_does_not_count_as_blocked():
    idleness = IdleDetector(10.0, 1.0)
    assert not idleness.sample(10.001, 1.001)
    assert idleness.sample(10.003, 1.001), "the task has blocked"
    assert not idleness.sample(10.008, 1.005), "the task has resumed"


def test_polling_backs_off_and_resets_after_a_change():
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


def test_a_block_is_reported_once_and_its_end_immediately():
    awaited, told = [True], []
    lender = BlockedNotifier(lambda: bool(awaited), lambda: told.append(lender.is_idle))
    lender.on_awaited()
    wait_until(lambda: told == [True])
    lender.on_resumed()
    assert told[:2] == [True, False]
    awaited.clear()
    wait_until(lambda: not lender.is_idle)
    lender.on_awaited()
    assert not lender.is_idle, "the task is not waiting"


def test_back_to_back_waits_are_both_reported():
    awaited, told = [True], []
    lender = BlockedNotifier(lambda: bool(awaited), lambda: told.append(lender.is_idle))
    lender.on_awaited()
    wait_until(lambda: told == [True])
    lender.on_awaited()
    wait_until(lambda: told[:3] == [True, False, True])
    awaited.clear()


def test_computation_increases_the_cpu_demand():
    began, end = demand_s(), time.process_time() + 0.05
    while time.process_time() < end:
        pass
    assert demand_s() - began >= 0.05
