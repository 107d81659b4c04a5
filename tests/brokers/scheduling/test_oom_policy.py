"""Tests the OOM killer and automatic resource sizing in the scheduler state machine.

tests/cluster/test_nested_waits.py uses real workers.
"""

from typing import Any

import pytest

from zray.brokers.processes.outbox import Notify
from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import (
    Fail,
    Kill,
    LeaseReply,
    Range,
    Run,
    WorkerAssigned,
    WorkerRequest,
)
from zray.protocol import messages
from zray.protocol.ids import JOB_VARIABLE
from zray.protocol.rows import Batch, Report
from zray.protocol.specs import ActorSpec
from zray.protocol.units import CPU, MEMORY, RESOURCE_UNITS

ONE = RESOURCE_UNITS
MIB = 1 << 20
LIMIT = 1600 * MIB
CLIENT = b"client-1"
NO_LEARNING: list[str] = []


class Node:
    """A scheduler with four CPUs and four workers, whose memory usage the test sets."""

    def __init__(self, *, learns: list[str] = NO_LEARNING, retries: int = 3) -> None:
        total = {CPU: 4 * ONE, MEMORY: LIMIT * ONE}
        self.scheduler = Scheduler(ResourceSet(total), pool_size=4)
        self.scheduler.sweep(1.0, 60.0)
        self.now = 1.0
        self.retries = retries
        self.sizes: dict[bytes, int] = {}
        self.runs: dict[int, bytes] = {}
        """The worker of each running task, by task number."""
        self.others: list[Any] = []
        self.started = 0
        options = [1, retries, None, 0, {}, 0, None, False, False, learns]
        self.scheduler.declare(CLIENT, 0, [b"f", "load", {CPU: ONE}, *options])
        self.scheduler.declare(CLIENT, 1, [b"g", "small", {CPU: ONE}, *options[:-1], []])
        for _ in range(4):
            self.start()
        self.heed()

    def start(self) -> None:
        self.started += 1
        process = b"wk%06d" % self.started
        self.scheduler.worker_forked(process, ())
        self.scheduler.worker_ready(process)

    def heed(self) -> None:
        while self.scheduler.commands:
            for each in self.scheduler.commands.take():
                if isinstance(each, Run):
                    self.runs[each.work.first + each.low] = each.worker
                else:
                    self.others.append(each)
            self.scheduler.check()

    def submit(self, *numbers: int, kind: int = 0) -> list[int]:
        """Submit tasks and return the numbers of the running tasks."""
        for number in numbers:
            self.scheduler.submit(CLIENT, [Batch(kind, number, 1, 0, 1, 0, self.retries)], [b""])
        self.heed()
        return sorted(self.runs)

    def finish(self, number: int, *, cpus: float = 1.0, peak: int = 0) -> list[int]:
        """Finish a task with the given usage and return the numbers of the running tasks."""
        worker = self.runs.pop(number)
        self.sizes.pop(worker, None)
        used = [1_000_000, int(cpus * 1e6), peak]
        report = [CLIENT, number, 0, 1, 1_000_000, [], used]
        self.scheduler.finished(worker, [Report(*report)], self.now)
        self.heed()
        return sorted(self.runs)

    def look(self, **sizes: int) -> list[int]:
        """Poll memory, with the given usage in MiB for tasks t1, t2 and so on."""
        for name, size in sizes.items():
            self.sizes[self.runs[int(name[1:])]] = size * MIB
        left = LIMIT - sum(self.sizes.values())
        self.now += 0.05
        shortage = self.scheduler.oom_policy
        watched = shortage.workers_to_measure(left, LIMIT)
        shortage.on_sample(
            left, LIMIT, {each: self.sizes.get(each, 0) for each in watched}, self.now
        )
        self.scheduler.schedule()
        self.heed()
        return sorted(self.runs)

    def die(self) -> int:
        """Report the death of the killed worker and return its task's number."""
        ((victim,),) = [[each.worker for each in self.others if isinstance(each, Kill)]]
        self.others.clear()
        (number,) = [number for number, worker in self.runs.items() if worker == victim]
        del self.runs[number]
        self.sizes.pop(victim, None)
        self.start()
        self.scheduler.worker_died(victim, "it was stopped")
        self.heed()
        return number


def test_no_task_is_killed_or_delayed_while_memory_suffices() -> None:
    node = Node()
    node.submit(1, 2, 3)
    assert node.look(t1=400, t2=400, t3=400) == [1, 2, 3]
    assert node.submit(4) == [1, 2, 3, 4]
    assert node.others == []


def test_the_task_furthest_above_its_usual_memory_is_killed_and_retried_alone() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=700 * MIB)
    node.submit(2)
    node.submit(11, kind=1)
    node.look(t2=800, t11=750)
    assert node.die() == 11, "tasks of this class request no memory, but use 700 MiB"
    assert node.look(t2=800) == [2], "the task waits until it can run alone"
    assert node.submit(12, kind=1) == [2], "other tasks make space for it"
    assert node.finish(2, peak=800 * MIB) == [11]
    assert node.look(t11=1000) == [11], "the task is likely to grow"
    assert node.finish(11) == [12]


def test_a_task_is_killed_even_if_all_tasks_have_their_usual_memory() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=900 * MIB)
    node.submit(2, 3)
    node.look(t2=700)
    node.submit(3)
    node.look(t2=800)
    node.scheduler.state.checks_memory = False  # The task started before its usage was known.
    node.scheduler.schedule()
    node.heed()
    node.look(t2=800, t3=780)
    assert node.die() in (2, 3)


def test_a_task_that_is_too_large_even_alone_fails_with_an_oom_error() -> None:
    node = Node(retries=0)
    node.scheduler.classes[CLIENT, 0].runs_once = False  # The task has used up its retries.
    node.submit(1)
    node.look(t1=1590)
    assert node.die() == 1
    assert node.look() == [1], "the task is retried alone"
    node.look(t1=1590)
    node.die()
    (failed,) = [each for each in node.others if isinstance(each, Fail)]
    assert failed.out_of_memory


def test_no_task_is_killed_if_other_processes_use_the_memory() -> None:
    node = Node()
    node.submit(1)
    worker = node.runs[1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 2.0)
    node.heed()
    assert node.others == []
    assert node.submit(2) == [1], "no task starts beside it"
    assert node.finish(1) == [2], "waiting for unrelated tasks could take forever"


def test_a_small_long_running_task_does_not_block_other_tasks() -> None:
    node = Node()
    node.submit(1)
    worker = node.runs[1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 2.0)
    assert node.submit(2, 3) == [1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 12.0)
    node.scheduler.schedule()
    node.heed()
    assert len(node.runs) > 1, "the task may run forever"


def test_a_large_task_does_not_wait_forever_for_a_small_one() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=1550 * MIB)
    node.submit(11, kind=1)
    assert node.look(t11=5) == [11]
    assert node.submit(2) == [11]
    node.now = 20.0
    assert node.look() == [2, 11]


def test_an_actor_is_not_starved_under_memory_pressure() -> None:
    node = Node()
    node.submit(1)
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {node.runs[1]: 5 * MIB}, 2.0)
    node.submit(2, 3)
    node.scheduler.request_worker(WorkerRequest(b"actor", {CPU: ONE}, {}, ()))
    node.scheduler.schedule()
    node.heed()
    assert node.others == []
    node.finish(1)
    assert [each.actor for each in node.others if isinstance(each, WorkerAssigned)] == [b"actor"]


@pytest.mark.parametrize("amounts", [{"disk": ONE}, {CPU: 4 * ONE}])
def test_the_node_does_not_hold_back_tasks_for_a_task_that_cannot_start_here(
    amounts: dict[str, int],
) -> None:
    node = Node()
    node.scheduler.request_worker(WorkerRequest(b"actor", {}, {CPU: ONE}, ()))
    node.scheduler.schedule()
    node.scheduler.declare(CLIENT, 2, [b"h", "far", amounts, 1, 3, None, 0, {}, 0])
    work = Range(node.scheduler.classes[CLIENT, 2], 50, 1, 0, 1, 0, b"", 3)
    work.scheduling_key = work.scheduling_key.isolated()
    node.scheduler.queue(work)
    node.scheduler.schedule()
    node.submit(1)
    assert node.look(t1=1) == [1]
    assert node.submit(2) == [1, 2]


def test_an_idle_worker_with_high_memory_usage_exits_first() -> None:
    node = Node()
    node.submit(1)
    (idle, *_others) = node.scheduler.idle[()]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {idle.process: 900 * MIB}, 2.0)
    node.heed()
    (told,) = node.others
    assert isinstance(told, Notify)
    assert (told.peer, type(told.message)) == (idle.process, messages.Exit)


def test_large_tasks_start_only_if_they_fit_even_without_a_memory_request() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=700 * MIB)
    node.look()
    assert node.submit(2, 3, 4, 5) == [2, 3], "two tasks fit"
    assert node.submit(11, kind=1) == [2, 3, 11], "small tasks run beside them"
    node.finish(2, peak=700 * MIB)
    assert node.look(t3=690) == [3, 4, 11]


def test_quick_tasks_correct_the_memory_estimate_left_by_large_ones() -> None:
    """They finish before the monitor samples them, so nothing else would correct the estimate."""
    node = Node()
    node.submit(1)
    node.finish(1, peak=1000 * MIB)
    node.look()
    assert len(node.submit(*range(2, 12))) == 1
    for _ in range(4):
        number, worker = node.runs.popitem()
        node.scheduler.finished(worker, [Report(CLIENT, number, 0, 1, 100)], node.now)
        node.heed()
    assert len(set(node.runs.values())) == 4


def test_a_blocked_task_does_not_keep_the_task_that_it_waits_for_from_starting() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=1000 * MIB)
    node.submit(2)
    node.look(t2=900)
    assert node.submit(3) == [2]
    node.scheduler.blocked(node.runs[2])
    node.heed()
    assert sorted(node.runs) == [2, 3]


# -- "auto" ----------------------------------------------------------------------------------------


def test_one_auto_sized_task_runs_first_and_then_as_many_as_fit() -> None:
    node = Node(learns=[CPU, MEMORY])
    assert node.submit(1, 2, 3, 4, 5) == [1]
    assert node.look() == [1]
    assert node.finish(1, cpus=0.5, peak=400 * MIB) == [2, 3, 4], "512 MiB each, and half a CPU"
    assert node.scheduler.resources.available == {CPU: 25_000, MEMORY: (1600 - 3 * 512) * MIB * ONE}


def test_more_auto_sized_tasks_start_if_the_first_blocks_or_runs_long() -> None:
    node = Node(learns=[CPU, MEMORY])
    assert node.submit(1, 2, 3, 4) == [1]
    node.scheduler.blocked(node.runs[1])
    node.heed()
    assert sorted(node.runs) == [1, 2]
    node.scheduler.sweep(node.now + 1.0, 60.0)
    node.heed()
    assert sorted(node.runs) == [1, 2]
    node.scheduler.sweep(node.now + 3.0, 60.0)
    node.heed()
    assert sorted(node.runs) == [1, 2, 3]


@pytest.mark.parametrize(("cpus", "count"), [(0.01, 4), (1.05, 4), (1.9, 2), (3.9, 1), (40.0, 1)])
def test_auto_cpus_follow_measured_usage_up_to_the_node_total(cpus: float, count: int) -> None:
    node = Node(learns=[CPU])
    node.submit(1, 2, 3, 4, 5)
    assert len(node.finish(1, cpus=cpus)) == count


def test_an_explicit_num_cpus_is_not_adjusted() -> None:
    node = Node(learns=[MEMORY])
    node.submit(1, 2, 3)
    node.finish(1, cpus=4.0)
    assert len(node.runs) == 2


def test_auto_memory_is_capped_at_the_node_total() -> None:
    node = Node(learns=[MEMORY])
    node.submit(1, 2)
    assert node.finish(1, peak=50_000 * MIB) == [2]


@pytest.mark.parametrize(
    ("named", "where", "expected"),
    [
        ({CPU: ONE}, None, {CPU: ONE, MEMORY: 3584 * MIB * ONE}),
        ({CPU: ONE, "gpu": ONE}, None, {CPU: 4 * ONE, "gpu": ONE, MEMORY: 800 * MIB * ONE}),
        (
            {CPU: ONE},
            ["DEFAULT", b"gpu-node", False, {}],
            {CPU: 4 * ONE, MEMORY: 800 * MIB * ONE},
        ),
    ],
)
def test_an_auto_sized_request_fits_one_of_the_eligible_nodes(
    named: dict[str, int], where: Any, expected: dict[str, int]
) -> None:
    node = Node()
    for name, total in (
        (b"gpu-node", {CPU: 4 * ONE, "gpu": ONE, MEMORY: 800 * MIB * ONE}),
        (b"big-node", {CPU: ONE, MEMORY: 9000 * MIB * ONE}),
    ):
        node.scheduler.feasibility.table.update_from_peer(NodeLoad(name, 1, 1, total, total))
    options = [1, 3, None, 0, {}, 0, where, False, False, [CPU, MEMORY]]
    node.scheduler.declare(CLIENT, 7, [b"h", "train", named, *options])
    node.scheduler.auto_resources.usage.record_usage("train", [1_000_000, 4_000_000, 2600 * MIB])
    node.scheduler.auto_resources.resize_all()
    assert node.scheduler.classes[CLIENT, 7].scheduling_key.amounts == expected


def test_a_function_with_a_known_name_needs_no_trial_run() -> None:
    node = Node(learns=[MEMORY])
    node.submit(1)
    node.finish(1, peak=100 * MIB)
    other = [b"f", "load", {CPU: ONE}, 1, 3, None, 0, {}, 0, None, False, False, [MEMORY]]
    node.scheduler.declare(CLIENT, 7, other)
    assert node.submit(21, 22, kind=7) == [21, 22]


def test_a_lone_task_may_use_almost_all_memory() -> None:
    node = Node()
    node.submit(1)
    node.look(t1=1520)
    assert node.others == [], "the memory may be just enough"
    node.look(t1=1590)
    assert node.die() == 1


def test_a_leased_worker_is_spared_because_it_may_run_a_non_retriable_task() -> None:
    node = Node()
    node.scheduler.declare(b"client-2", 0, [b"h", "once", {CPU: ONE}, 1, 0, None, 0, {}, 0])
    node.scheduler.lease(b"client-2", 0)
    node.heed()
    (leased,) = [each.worker for each in node.others if isinstance(each, LeaseReply)]
    assert leased is not None
    node.submit(1)
    sizes = {leased: 900 * MIB, node.runs[1]: 650 * MIB}
    node.scheduler.oom_policy.on_sample(50 * MIB, LIMIT, sizes, 2.0)
    node.heed()
    assert node.die() == 1


def test_a_non_retriable_task_is_killed_only_just_before_the_kernel_would_kill_it() -> None:
    node = Node(retries=0)
    node.submit(1, 2)
    node.look(t1=800, t2=740)
    assert node.others == []
    node.look(t1=850, t2=740)
    assert node.die() == 1
    (failed,) = [each for each in node.others if isinstance(each, Fail)]
    assert failed.out_of_memory


@pytest.mark.parametrize(
    ("request_mib", "size_mib", "max_restarts", "job", "is_killed"),
    [
        (100, 1500, -1, "bb", True),
        (100, 1500, 2, "bb", True),
        (100, 1500, 1, "bb", False),
        (100, 1500, -1, "", False),
        (0, 1500, -1, "bb", False),
        (800, 1500, -1, "bb", False),
        (100, 700, -1, "bb", False),
    ],
)
def test_a_restartable_actor_far_above_its_request_goes_before_a_small_task_of_another_job(
    request_mib: int, size_mib: int, max_restarts: int, job: str, is_killed: bool
) -> None:
    node, actor = Node(), b"wk-actor"
    node.submit(1)
    node.scheduler.worker_forked(actor, ((JOB_VARIABLE, job),))
    resources = {MEMORY: request_mib * MIB * ONE}
    spec = ActorSpec(class_name="Leaker", resources=resources, max_restarts=max_restarts)
    node.scheduler.oom_policy.actor_starts(actor, spec, incarnation=1)
    node.sizes[actor] = size_mib * MIB
    for _ in range(2):
        node.look(t1=1590 - size_mib)
    victims = [each.worker for each in node.others if isinstance(each, Kill)]
    assert victims == [actor if is_killed else node.runs[1]]
