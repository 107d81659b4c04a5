"""What a worker measures of its tasks and actors.

What    Usage over a process that the test makes up; once over this one.
Never   starts a worker.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.actors.fakes import task_range
from zray.actors.telemetry.resource_usage import MEASURED_S, Reading, UsageMonitor, read_process

MIB = 1 << 20


class Process:
    """What the next looks find."""

    def __init__(self) -> None:
        self.now = Reading(1.0, 50 * MIB, 50 * MIB)
        self.told: list[Any] = []
        self.looks = 0
        self.usage = UsageMonitor(lambda *told: self.told.append(told), self.read)

    def read(self) -> Reading:
        self.looks += 1
        return self.now

    def run(self, work: Any, took_s: float, *, cpu_s: float = 0.0, has: int = 50, peak: int = 50):
        self.now = Reading(self.now.cpu_s + cpu_s, has * MIB, peak * MIB)
        self.usage.tasks_finished(work, took_s)
        used, work.used = work.used, None
        return used


def test_a_long_task_has_what_it_used_in_its_report():
    process, work = Process(), task_range()
    assert process.run(work, 2.0, cpu_s=7.8, peak=2150) == [2_000_000, 7_800_000, 2100 * MIB]


def test_quick_tasks_are_not_looked_at_and_their_time_is_taken_off():
    process, work = Process(), task_range()
    for _ in range(1000):
        assert process.run(work, 0.0001, cpu_s=0.0001) is None
    assert process.looks == 1, "that of the beginning"
    took_us, cpu_us, _peak = process.run(work, 1.0, cpu_s=1.0)
    assert (took_us, cpu_us) == (1_000_000, pytest.approx(1_000_000, abs=10))
    process.run(work, 0.04, cpu_s=0.3)
    assert process.run(work, MEASURED_S, cpu_s=0.1)[1] == -1, "nobody knows whose time it was"


def test_what_others_have_left_in_the_worker_is_not_counted():
    process = Process()
    load, other = task_range(), task_range()
    other.task_class.name = "other"
    assert process.run(load, 1.0, has=1050, peak=1250)[2] == 1200 * MIB
    assert process.run(load, 1.0, has=1050, peak=1250)[2] == 1200 * MIB, "it has kept that"
    assert process.run(other, 1.0, has=1050, peak=1060)[2] == 10 * MIB


def test_of_what_is_to_be_learnt_the_first_runs_are_measured_however_quick():
    process, work = Process(), task_range()
    work.task_class.measurements_left = 2
    # What a worker takes to read and answer it is not the task's.
    assert [process.run(work, 0.001, cpu_s=0.01) for _ in range(3)] == [[1000, -1, 0]] * 2 + [None]


def test_to_load_a_function_is_no_run_of_it():
    process, work = Process(), task_range()
    process.now = Reading(process.now.cpu_s + 3.0, 150 * MIB, 150 * MIB)
    process.usage.code_loaded()
    used = process.run(work, 1.0, cpu_s=0.5, has=150, peak=150)
    assert used == [1_000_000, 500_000, 100 * MIB], "what it imports is in memory"


def test_calls_of_an_actor_add_up_until_they_are_worth_a_look():
    process = Process()
    for _ in range(4):
        process.now = Reading(process.now.cpu_s + 0.02, 50 * MIB, 50 * MIB)
        process.usage.calls_finished([("Learner.fit", 0.02)])
    ((_name, _is_class, used),) = process.told
    assert used == [60_000, 60_000, 0]


def test_the_node_is_told_of_leased_tasks_and_of_actors_by_their_class():
    process, work = Process(), task_range()
    work.direct = True
    process.run(work, 1.0, cpu_s=1.0)
    process.now = Reading(process.now.cpu_s + 3.0, 80 * MIB, 90 * MIB)
    process.usage.calls_finished([("Learner.fit", 0.5), ("Learner.loss", 0.5)])
    process.usage.calls_finished([("Learner.fit", 0.01)])
    process.usage.calls_finished([("Learner.fit", 0.5), ("Other.fit", 0.5)])
    name = work.task_class.name
    assert process.told == [
        (name, False, [1_000_000, 1_000_000, 0]),
        ("Learner", True, [1_000_000, 3_000_000, 40 * MIB]),
    ]


def test_a_process_sees_its_own_peak_and_begins_a_new_one():
    read_process()
    before = read_process()
    taken = bytearray(64 * MIB)
    taken[::4096] = b"1" * len(taken[::4096])
    del taken
    after = read_process()
    assert after.peak_bytes - before.memory_bytes > 60 * MIB
    assert after.memory_bytes - before.memory_bytes < 30 * MIB
    assert read_process().peak_bytes < after.peak_bytes - 30 * MIB
    assert after.cpu_s > before.cpu_s
