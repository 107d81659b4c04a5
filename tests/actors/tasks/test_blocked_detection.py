"""Tests the detection of blocked processes from their CPU time."""

import threading
import time

import pytest

from tests.waiting import wait_until
from zray.actors.tasks import blocked_detection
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


class Watched:
    """A notifier in a process without any CPU demand, whatever the machine's load is."""

    def __init__(self):
        self.is_awaited, self.samples, self.reporters = True, 0, []
        self.notifier = BlockedNotifier(lambda: self.is_awaited, self.on_changed)

    def on_changed(self):
        # The sampler may change `is_idle` again at once, so only the reporting thread is certain.
        self.reporters.append(threading.current_thread())

    def demand_s(self):
        self.samples += 1
        return 0.0


@pytest.fixture
def watched(monkeypatch):
    made = Watched()
    monkeypatch.setattr(blocked_detection, "demand_s", made.demand_s)
    made.notifier.on_awaited()
    wait_until(lambda: made.reporters)
    yield made
    made.is_awaited = False


def test_a_block_is_reported_once_and_its_end_immediately(watched):
    samples = watched.samples
    wait_until(lambda: watched.samples > samples + 2)
    assert (len(watched.reporters), watched.notifier.is_idle) == (1, True)
    watched.notifier.on_resumed()
    assert watched.reporters.count(threading.current_thread()) == 1
    wait_until(lambda: watched.notifier.is_idle)
    watched.is_awaited = False
    wait_until(lambda: not watched.notifier.is_idle)
    watched.notifier.on_awaited()
    assert not watched.notifier.is_idle, "the task is not waiting"


def test_back_to_back_waits_are_both_reported(watched):
    watched.notifier.on_awaited()
    assert watched.reporters.count(threading.current_thread()) == 1
    wait_until(lambda: len(watched.reporters) == 3)
    assert watched.notifier.is_idle


def test_computation_increases_the_cpu_demand():
    began, end = demand_s(), time.process_time() + 0.05
    while time.process_time() < end:
        pass
    assert demand_s() - began >= 0.05
