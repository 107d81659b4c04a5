"""Memory that runs short, and tasks that are given what their kind has used, event by event.

What    Who is stopped, who waits meanwhile, and that what was stopped runs again alone; tasks with
        memory="auto" and num_cpus="auto" before and after one of them was seen.
Never   starts a worker: tests/cluster/test_nested_waits.py does.
"""

from __future__ import annotations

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
from zray.protocol.units import CPU, MEMORY, RESOURCE_UNITS

ONE = RESOURCE_UNITS
MIB = 1 << 20
LIMIT = 1600 * MIB
CLIENT = b"client-1"
NO_LEARNING: list[str] = []


class Node:
    """A scheduler of four CPUs with four workers, whose memory the test says."""

    def __init__(self, *, learns: list[str] = NO_LEARNING, retries: int = 3) -> None:
        total = {CPU: 4 * ONE, MEMORY: LIMIT * ONE}
        self.scheduler = Scheduler(ResourceSet(total), pool_size=4)
        self.scheduler.sweep(1.0, 60.0)
        self.now = 1.0
        self.retries = retries
        self.sizes: dict[bytes, int] = {}
        self.runs: dict[int, bytes] = {}
        """The worker of each task that runs, by number."""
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
        """Submit tasks; returns the numbers of those that run."""
        for number in numbers:
            self.scheduler.submit(CLIENT, [[kind, number, 1, 0, 1, 0, self.retries]], [b""])
        self.heed()
        return sorted(self.runs)

    def finish(self, number: int, *, cpus: float = 1.0, peak: int = 0) -> list[int]:
        """End a task that has used this; returns the numbers of those that run."""
        worker = self.runs.pop(number)
        self.sizes.pop(worker, None)
        used = [1_000_000, int(cpus * 1e6), peak]
        report = [CLIENT, number, 0, 1, 1_000_000, [], used]
        self.scheduler.finished(worker, [report], self.now)
        self.heed()
        return sorted(self.runs)

    def look(self, **sizes: int) -> list[int]:
        """Look at the memory, of which the tasks t1, t2, … have so many MiB."""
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
        """Let the worker die that was told to; returns which task it had."""
        ((victim,),) = [[each.worker for each in self.others if isinstance(each, Kill)]]
        self.others.clear()
        (number,) = [number for number, worker in self.runs.items() if worker == victim]
        del self.runs[number]
        self.sizes.pop(victim, None)
        self.start()
        self.scheduler.worker_died(victim, "it was stopped")
        self.heed()
        return number


def test_while_there_is_memory_nobody_is_stopped_or_waits() -> None:
    node = Node()
    node.submit(1, 2, 3)
    assert node.look(t1=400, t2=400, t3=400) == [1, 2, 3]
    assert node.submit(4) == [1, 2, 3, 4]
    assert node.others == []


def test_who_has_grown_most_beyond_its_kind_is_stopped_and_runs_again_alone() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=700 * MIB)
    node.submit(2)
    node.submit(11, kind=1)
    node.look(t2=800, t11=750)
    assert node.die() == 11, "its like take nothing, and load 700 MiB"
    assert node.look(t2=800) == [2], "it waits until nobody runs beside it"
    assert node.submit(12, kind=1) == [2], "and others make room for it"
    assert node.finish(2, peak=800 * MIB) == [11]
    assert node.look(t11=1000) == [11], "it is likely to grow"
    assert node.finish(11) == [12]


def test_somebody_is_stopped_though_all_have_what_is_usual() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=900 * MIB)
    node.submit(2, 3)
    node.look(t2=700)
    node.submit(3)
    node.look(t2=800)
    node.scheduler.state.checks_memory = False  # It has begun before that was known.
    node.scheduler.schedule()
    node.heed()
    node.look(t2=800, t3=780)
    assert node.die() in (2, 3)


def test_a_task_that_is_too_large_alone_fails_by_name() -> None:
    node = Node(retries=0)
    node.scheduler.classes[CLIENT, 0].runs_once = False  # Its retries are used up.
    node.submit(1)
    node.look(t1=1590)
    assert node.die() == 1
    assert node.look() == [1], "once more, alone"
    node.look(t1=1590)
    node.die()
    (failed,) = [each for each in node.others if isinstance(each, Fail)]
    assert failed.out_of_memory


def test_where_others_have_the_memory_nobody_is_stopped() -> None:
    node = Node()
    node.submit(1)
    worker = node.runs[1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 2.0)
    node.heed()
    assert node.others == []
    assert node.submit(2) == [1], "but nobody begins beside it"
    assert node.finish(1) == [2], "to wait for strangers would be to wait for ever"


def test_who_runs_for_long_and_has_little_does_not_hold_up_others() -> None:
    node = Node()
    node.submit(1)
    worker = node.runs[1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 2.0)
    assert node.submit(2, 3) == [1]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {worker: 5 * MIB}, 12.0)
    node.scheduler.schedule()
    node.heed()
    assert len(node.runs) > 1, "it may serve for ever"


def test_a_large_task_does_not_wait_for_ever_for_a_small_one() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=1550 * MIB)
    node.submit(11, kind=1)
    assert node.look(t11=5) == [11]
    assert node.submit(2) == [11]
    node.now = 20.0
    assert node.look() == [2, 11]


def test_an_actor_has_its_turn_while_memory_is_short() -> None:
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
def test_nobody_makes_room_for_what_could_not_begin_here_anyway(amounts: dict[str, int]) -> None:
    node = Node()
    node.scheduler.request_worker(WorkerRequest(b"actor", {}, {CPU: ONE}, ()))
    node.scheduler.declare(CLIENT, 2, [b"h", "far", amounts, 1, 3, None, 0, {}, 0])
    work = Range(node.scheduler.classes[CLIENT, 2], 50, 1, 0, 1, 0, b"", 3)
    work.scheduling_key = work.scheduling_key.isolated()
    node.scheduler.queue(work)
    node.scheduler.schedule()
    node.submit(1)
    assert node.look(t1=1) == [1]
    assert node.submit(2) == [1, 2]


def test_an_idle_worker_that_has_kept_much_ends_first() -> None:
    node = Node()
    node.submit(1)
    (idle, *_others) = node.scheduler.idle[()]
    node.scheduler.oom_policy.on_sample(10 * MIB, LIMIT, {idle.process: 900 * MIB}, 2.0)
    node.heed()
    (told,) = node.others
    assert isinstance(told, Notify)
    assert (told.peer, told.kind) == (idle.process, messages.EXIT)


def test_large_tasks_begin_only_where_they_fit_without_a_word() -> None:
    node = Node()
    node.submit(1)
    node.finish(1, peak=700 * MIB)
    node.look()
    assert node.submit(2, 3, 4, 5) == [2, 3], "two have room"
    assert node.submit(11, kind=1) == [2, 3, 11], "small ones do beside them"
    node.finish(2, peak=700 * MIB)
    assert node.look(t3=690) == [3, 4, 11]


def test_quick_tasks_are_not_held_back_for_long_by_the_name_of_large_ones() -> None:
    """They end too soon to be looked at, so that nothing else would ever correct it."""
    node = Node()
    node.submit(1)
    node.finish(1, peak=1000 * MIB)
    node.look()
    assert len(node.submit(*range(2, 12))) == 1
    for _ in range(4):
        number, worker = node.runs.popitem()
        node.scheduler.finished(worker, [[CLIENT, number, 0, 1, 100]], node.now)
        node.heed()
    assert len(set(node.runs.values())) == 4


def test_who_waits_for_a_task_does_not_keep_it_from_beginning() -> None:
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


def test_one_runs_until_its_kind_is_known_then_as_many_as_fit() -> None:
    node = Node(learns=[CPU, MEMORY])
    assert node.submit(1, 2, 3, 4, 5) == [1]
    assert node.look() == [1]
    assert node.finish(1, cpus=0.5, peak=400 * MIB) == [2, 3, 4], "512 MiB each, and half a CPU"
    assert node.scheduler.resources.available == {CPU: 25_000, MEMORY: (1600 - 3 * 512) * MIB * ONE}


def test_others_begin_while_the_first_waits_for_them_or_takes_long() -> None:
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
def test_cpus_are_those_that_were_used_and_no_more_than_there_are(cpus: float, count: int) -> None:
    node = Node(learns=[CPU])
    node.submit(1, 2, 3, 4, 5)
    assert len(node.finish(1, cpus=cpus)) == count


def test_a_number_of_cpus_is_an_order() -> None:
    node = Node(learns=[MEMORY])
    node.submit(1, 2, 3)
    node.finish(1, cpus=4.0)
    assert len(node.runs) == 2


def test_nobody_asks_for_more_than_there_is() -> None:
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
def test_what_is_learnt_fits_one_of_the_nodes_that_may_run_it(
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


def test_a_function_of_a_name_that_is_known_needs_no_trial() -> None:
    node = Node(learns=[MEMORY])
    node.submit(1)
    node.finish(1, peak=100 * MIB)
    other = [b"f", "load", {CPU: ONE}, 1, 3, None, 0, {}, 0, None, False, False, [MEMORY]]
    node.scheduler.declare(CLIENT, 7, other)
    assert node.submit(21, 22, kind=7) == [21, 22]


def test_who_has_nobody_beside_it_may_take_all_but_the_very_last() -> None:
    node = Node()
    node.submit(1)
    node.look(t1=1520)
    assert node.others == [], "it may just have enough"
    node.look(t1=1590)
    assert node.die() == 1


def test_a_leased_worker_may_run_what_must_not_run_twice() -> None:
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


def test_what_must_not_run_twice_is_stopped_only_before_the_kernel_does() -> None:
    node = Node(retries=0)
    node.submit(1, 2)
    node.look(t1=800, t2=740)
    assert node.others == []
    node.look(t1=850, t2=740)
    assert node.die() == 1
    (failed,) = [each for each in node.others if isinstance(each, Fail)]
    assert failed.out_of_memory
