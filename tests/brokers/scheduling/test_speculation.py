"""Tests speculative execution of stragglers in the scheduler state machine.

tests/cluster/test_stragglers.py uses real workers.
"""

from typing import Any

import pytest
from msgspec.structs import astuple

from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fail, Fork, Kill, Range, Run, SampleCpuTime, TaskClass
from zray.protocol import messages
from zray.protocol.limits import SLOW_WORKER_BACKOFF_S, SPECULATION_SHARE
from zray.protocol.rows import Batch, Report
from zray.protocol.units import RESOURCE_UNITS

ONE = 10_000
CLIENT = b"client-1"
TASK_S = 0.1
BEFORE = 200
"""The number of earlier tasks, which earn more than enough budget for one speculative attempt."""
SLOW = 900


def spec(*, retries: int = 3, returns: int = 1, speculate: bool = True) -> list[Any]:
    resources = {"CPU": ONE}
    return [b"f", "f", resources, returns, retries, None, 0, {}, 0, None, False, speculate]


class Node:
    """A scheduler with one worker per CPU and a record of its commands."""

    def __init__(self, cpus: int = 2, *, before: int = BEFORE) -> None:
        self.scheduler = Scheduler(ResourceSet({"CPU": cpus * ONE}), pool_size=cpus)
        self.now = 0.0
        self.started = 0
        self.forks = True
        """Whether workers can be started."""
        self.told: list[tuple[bytes, int, tuple[Any, ...]]] = []
        self.runs: list[tuple[bytes, int]] = []
        """The worker and first task number of each dispatch."""
        self.others: list[Any] = []
        self.cpu_s: dict[bytes, float] = {}
        """Each worker's CPU time. A worker without an entry uses a full CPU."""
        self.scheduler.declare(CLIENT, 0, spec())
        self.scheduler.start_pool()
        self.look()
        for number in range(before):
            self.submit(number)
            self.pass_s(TASK_S)
            self.finish(self.runs[-1][0], number)
        self.runs.clear()

    def submit(self, first: int, count: int = 1) -> None:
        self.scheduler.state.now = self.now
        self.scheduler.submit(CLIENT, [Batch(0, first, count, 0, count, 0, 3)], [b"payload"])
        self.look()

    def finish(self, worker: bytes, first: int, *, busy_s: float = TASK_S) -> None:
        report = [CLIENT, first, 0, 1, int(busy_s * 1e6)]
        self.scheduler.finished(worker, [Report(*report)], self.now)
        self.look()

    def pass_s(self, seconds: float, *, steps: int = 1) -> None:
        for _ in range(steps):
            self.now += seconds / steps
            self.scheduler.tick(self.now)
            self.look()

    def look(self) -> None:
        scheduler = self.scheduler
        while scheduler.commands:
            for each in scheduler.commands.take():
                if isinstance(each, Fork):
                    for _ in range(each.count * self.forks):
                        self._start()
                elif isinstance(each, Run):
                    self.runs.append((each.worker, each.work.first))
                elif isinstance(each, Notify):
                    self.told.append((each.peer, type(each.message), astuple(each.message)))
                elif isinstance(each, SampleCpuTime):
                    scheduler.durations.on_cpu_sample(
                        each.worker, self.cpu_s.get(each.worker, self.now)
                    )
                else:
                    self.others.append(each)
            scheduler.check()

    def _start(self) -> None:
        self.started += 1
        process = b"wk%06d" % self.started
        self.scheduler.worker_forked(process, ())
        self.scheduler.worker_ready(process)

    def superseded(self) -> list[tuple[bytes, int]]:
        """Return (worker, first number) of the attempts stopped since the last call."""
        told, self.told = self.told, []
        return [(peer, fields[1]) for peer, kind, fields in told if kind == messages.Superseded]

    def race(self) -> tuple[bytes, bytes]:
        """Trigger speculation and return the workers of the first and the second attempt."""
        self.submit(SLOW)
        ((first, _number),) = self.runs
        self.pass_s(4.5 * TASK_S, steps=9)
        (_first, (second, number)) = self.runs
        assert number == SLOW
        assert second != first
        self.runs.clear()
        return first, second

    def state(self, worker: bytes) -> str:
        return self.scheduler.workers[worker].state

    def count(self) -> dict[str, Any]:
        counts: dict[str, Any] = self.scheduler.statistics()["second_runs"]
        return counts


# -- trigger conditions --------------------------------------------------------------------------


def test_a_speculative_attempt_starts_after_four_times_the_usual_duration() -> None:
    node = Node()
    node.submit(SLOW)
    node.pass_s(3.9 * TASK_S, steps=10)
    assert len(node.runs) == 1
    node.pass_s(0.2 * TASK_S)
    assert [number for _worker, number in node.runs] == [SLOW, SLOW]
    node.pass_s(20 * TASK_S, steps=20)
    assert len(node.runs) == 2, "at most two attempts run at a time"


def test_no_speculation_happens_before_the_usual_duration_is_known() -> None:
    node = Node(before=2)
    node.scheduler.speculation.share_max = 1.0
    node.submit(SLOW)
    node.pass_s(100.0, steps=10)
    assert len(node.runs) == 1


def test_non_retriable_and_streaming_tasks_are_never_speculated() -> None:
    assert TaskClass(CLIENT, 0, spec()).speculates
    assert not TaskClass(CLIENT, 0, spec(retries=0)).speculates
    assert not TaskClass(CLIENT, 0, spec(returns=-1)).speculates
    assert not TaskClass(CLIENT, 0, spec(speculate=False)).speculates
    assert not TaskClass(CLIENT, 0, spec()[:9]).speculates


def test_no_speculation_happens_while_another_task_waits_for_a_cpu() -> None:
    node = Node()
    for number in range(SLOW, SLOW + 3):
        node.submit(number)
    node.pass_s(10 * TASK_S, steps=20)
    assert len(node.runs) == 2


def test_a_straggler_that_leaves_its_cpu_idle_releases_it_to_a_speculative_attempt() -> None:
    """All CPUs are allocated and tasks are queued, but one worker does not use its CPU."""
    node = Node()
    for number in range(SLOW, SLOW + 3):
        node.submit(number)
    (idle, _), (busy, _) = node.runs
    node.cpu_s[idle] = 1.0
    node.pass_s(4.5 * TASK_S, steps=9)
    ((fresh, number),) = node.runs[2:]
    assert number == SLOW, "the attempt runs before the queued tasks"
    assert fresh not in (idle, busy)
    node.finish(busy, SLOW + 1)
    assert node.runs[3:] == [(busy, SLOW + 2)]


def test_a_worker_reacquires_its_cpu_when_it_continues_after_a_straggler() -> None:
    node = Node()
    for number in range(SLOW, SLOW + 8):
        node.submit(number)
    (idle, _), (_busy, _) = node.runs
    node.cpu_s[idle] = 1.0
    node.pass_s(4.5 * TASK_S, steps=9)
    assert len(node.runs) == 3
    resources = node.scheduler.resources
    assert not resources._debt
    node.finish(idle, SLOW)
    assert [worker for worker, _number in node.runs[3:]] == [idle]
    assert resources._debt == {"CPU": RESOURCE_UNITS}, (
        "three tasks run on two CPUs, and the node records the overcommit"
    )


def test_time_blocked_in_get_does_not_count_as_running_time() -> None:
    node = Node()
    node.submit(SLOW)
    ((worker, _),) = node.runs
    node.pass_s(2 * TASK_S)
    node.scheduler.blocked(worker)
    node.pass_s(50 * TASK_S, steps=50)
    node.scheduler.unblocked(worker)
    node.pass_s(1.9 * TASK_S)
    assert len(node.runs) == 1
    node.pass_s(0.2 * TASK_S)
    assert len(node.runs) == 2


# -- which attempt wins --------------------------------------------------------------------------


def test_the_original_attempt_stops_and_its_worker_backs_off_if_the_speculative_one_wins() -> None:
    node = Node()
    first, second = node.race()
    node.finish(second, SLOW)
    assert node.superseded() == [(first, SLOW)]
    node.finish(first, SLOW, busy_s=5.5 * TASK_S)
    assert node.count()["ended_first"] == 1
    for number in (SLOW + 1, SLOW + 2):
        node.submit(number)
    fresh = {worker for worker, _number in node.runs}
    assert len(fresh) == 2, "another worker has replaced it"
    assert first not in fresh
    for worker, number in node.runs:
        node.finish(worker, number)
    node.now += SLOW_WORKER_BACKOFF_S
    node.scheduler.sweep(node.now, idle_s=100.0)
    assert node.scheduler.idle[()][0].process == first, "the slow worker is chosen last"


def test_the_speculative_attempt_stops_if_the_original_one_wins() -> None:
    node = Node()
    first, second = node.race()
    node.finish(first, SLOW, busy_s=4.6 * TASK_S)
    assert node.superseded() == [(second, SLOW)]
    node.finish(second, SLOW, busy_s=0.1 * TASK_S)
    assert node.count()["ended_first"] == 0
    assert node.count()["seconds"] == pytest.approx(0.1 * TASK_S)
    assert {node.state(first), node.state(second)} == {"IDLE"}
    node.submit(SLOW + 1)
    assert node.runs, "both workers may run tasks"


def test_two_attempts_that_finish_together_both_complete() -> None:
    node = Node()
    first, second = node.race()
    reports = [[CLIENT, SLOW, 0, 1, 100_000]]
    node.scheduler.finished(first, [Report(*each) for each in reports], node.now)
    node.scheduler.finished(second, [Report(*each) for each in reports], node.now)
    node.look()
    assert {node.state(first), node.state(second)} == {"IDLE"}
    assert not node.scheduler.queues.task_count


def test_an_unstarted_speculative_attempt_is_dropped_when_the_original_finishes() -> None:
    node = Node()
    node.submit(SLOW)
    node.submit(SLOW + 1)
    (slow, _), (busy, _) = node.runs
    node.cpu_s[slow] = 1.0
    node.forks = False
    node.pass_s(4.5 * TASK_S, steps=9)
    assert node.scheduler.queues.task_count == 1
    node.finish(slow, SLOW)
    assert node.scheduler.queues.task_count == 0
    assert node.superseded() == []
    node.finish(busy, SLOW + 1)
    assert len(node.runs) == 2


def test_a_task_returned_by_a_superseded_worker_does_not_run_again() -> None:
    node = Node()
    first, second = node.race()
    node.finish(first, SLOW)
    node.scheduler.reclaimed(second, [[CLIENT, SLOW, 0, 1]])
    node.look()
    assert node.runs == []
    assert node.state(second) == "IDLE"


def test_reconcile_does_not_count_a_superseded_attempt_as_running() -> None:
    node = Node()
    first, second = node.race()
    node.scheduler.reconcile(CLIENT, [[SLOW, 0, 1]])
    node.finish(second, SLOW)
    node.scheduler.reconcile(CLIENT, [[SLOW, 0, 1]])
    node.look()
    answers = [astuple(each.message) for each in node.others if isinstance(each, Send)]
    assert answers == [([],), ([(SLOW, 0, 1)],)]
    assert node.state(first) == "RUNNING"


def test_a_stalled_superseded_worker_releases_its_cpu() -> None:
    node = Node()
    first, second = node.race()
    node.finish(second, SLOW)
    node.submit(SLOW + 1)
    node.submit(SLOW + 2)
    assert len(node.runs) == 1
    node.pass_s(0.1, steps=2)
    assert len(node.runs) == 2
    node.finish(first, SLOW)
    assert node.scheduler.resources.available["CPU"] == 0


# -- deaths and cancellation ---------------------------------------------------------------------


@pytest.mark.parametrize("who", [0, 1], ids=["first", "second"])
def test_the_other_attempt_continues_when_one_worker_dies(who: int) -> None:
    node = Node()
    workers = node.race()
    node.scheduler.worker_died(workers[who], "killed")
    node.look()
    assert not [each for each in node.others if isinstance(each, Fail)]
    assert node.runs == [], "the attempt is already running"
    node.finish(workers[1 - who], SLOW)
    assert node.superseded() == []
    assert not node.scheduler.queues.task_count


def test_when_both_workers_die_the_task_runs_again() -> None:
    node = Node()
    for worker in node.race():
        node.scheduler.worker_died(worker, "killed")
    node.look()
    assert [number for _worker, number in node.runs] == [SLOW]


@pytest.mark.parametrize("force", [False, True])
def test_only_one_of_two_attempts_reports_the_cancellation(force: bool) -> None:
    node = Node()
    first, second = node.race()
    assert node.scheduler.cancel(CLIENT, SLOW, 0, force=force) == (False, second)
    node.look()
    assert node.superseded() == [(first, SLOW)]
    killed = [each.worker for each in node.others if isinstance(each, Kill)]
    assert killed == [first] * force
    node.finish(second, SLOW)
    assert node.superseded() == []


def test_a_cancelled_straggler_does_not_run_again() -> None:
    node = Node()
    node.submit(SLOW)
    node.pass_s(2 * TASK_S)
    node.scheduler.cancel(CLIENT, SLOW, 0)
    node.pass_s(10 * TASK_S, steps=10)
    assert len(node.runs) == 1


def test_a_dead_caller_leaves_no_speculation_state() -> None:
    node = Node()
    workers = node.race()
    node.scheduler.client_died(CLIENT)
    for worker in workers:
        node.scheduler.worker_died(worker, "killed")
    node.look()
    assert node.runs == []
    assert not node.scheduler.speculation.needs_tick


# -- budget --------------------------------------------------------------------------------------


def test_speculative_attempts_use_at_most_five_percent_of_total_time() -> None:
    """The limit holds however long the tasks run."""
    node = Node()
    before_s = BEFORE * TASK_S
    node.submit(SLOW)
    for _ in range(2000):
        node.pass_s(TASK_S)
        stopped = node.superseded()
        for worker, number in stopped:
            node.finish(
                worker, number, busy_s=node.now - node.scheduler.workers[worker].reported_at
            )
        counts = node.count()
        all_s = before_s + 2 * node.now
        assert counts["seconds"] <= SPECULATION_SHARE * all_s
    assert 2 <= counts["begun"] < 12, "each attempt gets twice the time of the previous one"


def test_a_job_with_few_tasks_speculates_only_on_an_extreme_straggler() -> None:
    node = Node(before=4)
    node.submit(SLOW)
    node.pass_s(10 * TASK_S, steps=20)
    assert len(node.runs) == 1
    node.pass_s(10 * TASK_S, steps=20)
    assert len(node.runs) == 2


def test_a_reconstruction_task_is_not_speculated() -> None:
    node = Node()
    task_class = node.scheduler.classes[CLIENT, 0]
    node.scheduler.resubmit(Range(task_class, SLOW, 1, 0, 1, 2, b"payload", 3))
    node.look()
    node.pass_s(20 * TASK_S, steps=40)
    assert [number for _worker, number in node.runs] == [SLOW]
