"""Tests how a worker measures the CPU and memory usage of its tasks and actors."""

import mmap
from typing import Any

import pytest

from tests.actors.fakes import task_range
from zray.actors.telemetry.resource_usage import MEASURED_S, Reading, UsageMonitor, read_process

MIB = 1 << 20


class Process:
    """A fake process whose readings the test sets."""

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


def test_the_report_of_a_long_task_includes_its_usage():
    process, work = Process(), task_range()
    assert process.run(work, 2.0, cpu_s=7.8, peak=2150) == (2_000_000, 7_800_000, 2100 * MIB)


def test_short_tasks_are_not_measured_and_their_cpu_time_is_subtracted():
    process, work = Process(), task_range()
    for _ in range(1000):
        assert process.run(work, 0.0001, cpu_s=0.0001) is None
    assert process.looks == 1, "only the initial sample is taken"
    took_us, cpu_us, _peak = process.run(work, 1.0, cpu_s=1.0)
    assert (took_us, cpu_us) == (1_000_000, pytest.approx(1_000_000, abs=10))
    process.run(work, 0.04, cpu_s=0.3)
    assert process.run(work, MEASURED_S, cpu_s=0.1)[1] == -1, (
        "the CPU time cannot be attributed to one task"
    )


def test_memory_retained_by_other_functions_is_not_counted():
    process = Process()
    load, other = task_range(), task_range()
    other.task_class.name = "other"
    assert process.run(load, 1.0, has=1050, peak=1250)[2] == 1200 * MIB
    assert process.run(load, 1.0, has=1050, peak=1250)[2] == 1200 * MIB, (
        "the process has retained that memory"
    )
    assert process.run(other, 1.0, has=1050, peak=1060)[2] == 10 * MIB


def test_the_first_runs_of_an_auto_sized_function_are_always_measured():
    process, work = Process(), task_range()
    work.task_class.measurements_left = 2
    # CPU time spent on reading and replying does not belong to the task.
    assert [process.run(work, 0.001, cpu_s=0.01) for _ in range(3)] == [(1000, -1, 0)] * 2 + [None]


def test_loading_a_function_does_not_count_toward_its_cpu_time():
    process, work = Process(), task_range()
    process.now = Reading(process.now.cpu_s + 3.0, 150 * MIB, 150 * MIB)
    process.usage.code_loaded()
    used = process.run(work, 1.0, cpu_s=0.5, has=150, peak=150)
    assert used == (1_000_000, 500_000, 100 * MIB), "the task's imports count as memory"


def test_actor_calls_accumulate_until_they_reach_the_measurement_threshold():
    process = Process()
    for _ in range(4):
        process.now = Reading(process.now.cpu_s + 0.02, 50 * MIB, 50 * MIB)
        process.usage.calls_finished([("Learner.fit", 0.02)])
    ((_name, _is_class, used),) = process.told
    assert used == (60_000, 60_000, 0)


def test_usage_is_reported_for_leased_tasks_and_per_actor_class():
    process, work = Process(), task_range()
    work.direct = True
    process.run(work, 1.0, cpu_s=1.0)
    process.now = Reading(process.now.cpu_s + 3.0, 80 * MIB, 90 * MIB)
    process.usage.calls_finished([("Learner.fit", 0.5), ("Learner.loss", 0.5)])
    process.usage.calls_finished([("Learner.fit", 0.01)])
    process.usage.calls_finished([("Learner.fit", 0.5), ("Other.fit", 0.5)])
    name = work.task_class.name
    assert process.told == [
        (name, False, (1_000_000, 1_000_000, 0)),
        ("Learner", True, (1_000_000, 3_000_000, 40 * MIB)),
    ]


def test_reading_the_process_returns_and_resets_its_peak_memory():
    read_process()
    before = read_process()
    taken = mmap.mmap(-1, 64 * MIB, mmap.MAP_PRIVATE)  # The heap may have resident free space.
    taken[::4096] = b"1" * len(taken[::4096])
    del taken
    after = read_process()
    assert after.peak_bytes - before.memory_bytes > 60 * MIB
    assert after.memory_bytes - before.memory_bytes < 30 * MIB
    assert read_process().peak_bytes < after.peak_bytes - 30 * MIB
    assert after.cpu_s > before.cpu_s
