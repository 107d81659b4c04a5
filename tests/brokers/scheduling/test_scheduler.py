"""Tests the scheduler state machine: dispatch, work stealing, crashes, leases and cancellation.

tests/property/test_scheduler_machine.py covers random event orders.
"""

import itertools
import random
from collections import deque
from collections.abc import Iterator

import pytest

from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.queues import MANY_KEYS
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import (
    Command,
    Fail,
    Fork,
    Kill,
    LeaseReply,
    Run,
    SchedulingKey,
    WorkerRequest,
)
from zray.protocol import messages
from zray.protocol.rows import Batch, Report

ONE = 10_000
CLIENT, OTHER = b"client-1", b"client-2"
W1, W2, W3 = b"worker-1", b"worker-2", b"worker-3"


class Node:
    """A two-CPU scheduler with helpers to read its commands."""

    def __init__(self) -> None:
        self.resources = ResourceSet({"CPU": 2 * ONE, "disk": ONE})
        self.scheduler = Scheduler(self.resources, pool_size=2)
        for client in (CLIENT, OTHER):
            self.declare(client, 0, {"CPU": ONE})

    def declare(self, client: bytes, number: int, resources: dict[str, int]) -> None:
        spec = [b"f", f"f{number}", resources, 1, 3, None, 0, {}, 0]
        self.scheduler.declare(client, number, spec)

    def submit(
        self, first: int, count: int, *, client: bytes = CLIENT, number: int = 0, retries: int = 3
    ) -> None:
        self.scheduler.submit(
            client, [Batch(number, first, count, 0, count, 0, retries)], [b"payload"]
        )

    def commands(self) -> list[Command | Notify | Send]:
        return self.scheduler.commands.take()

    def runs(self) -> list[tuple[bytes, int, int, int]]:
        """Return (worker, first, low, high) of each Run since the commands were last read."""
        return [
            (each.worker, each.work.first, each.low, each.high)
            for each in self.commands()
            if isinstance(each, Run)
        ]

    def items(self, worker: bytes) -> list[int]:
        """Return a worker's outstanding items in order."""
        return [
            item
            for work in self.scheduler.workers[worker].outstanding
            for item in range(work.low, work.high)
        ]

    def give_back(self, worker: bytes) -> None:
        """Make the worker return all tasks except the running one."""
        rows = []
        for position, work in enumerate(self.scheduler.workers[worker].outstanding):
            low = work.low + (position == 0)
            if low < work.high:
                rows.append([work.task_class.client, work.first, low, work.high])
        self.scheduler.reclaimed(worker, rows)

    def start(self, *workers: bytes) -> None:
        for worker in workers:
            self.scheduler.worker_forked(worker, ())
            self.scheduler.worker_ready(worker)
        self.commands()


@pytest.fixture
def node() -> Iterator[Node]:
    made = Node()
    yield made
    made.scheduler.check()


def test_the_first_workers_are_forked_at_once(node: Node) -> None:
    node.scheduler.start_pool()
    assert node.commands() == [Fork((), 2)]


def test_a_task_that_fits_goes_to_an_idle_worker(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    assert node.runs() == [(W1, 1, 0, 1)]
    assert node.resources.available["CPU"] == ONE


def test_a_batch_is_spread_over_the_idle_workers(node: Node) -> None:
    node.start(W1, W2)
    node.submit(1, 10)
    node.commands()
    assert node.items(W1)
    assert node.items(W2)
    assert sorted(node.items(W1) + node.items(W2)) == list(range(10))


def test_tasks_cheaper_than_a_message_are_dispatched_together(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.classes[(CLIENT, 0)].observe(10.0, 100)
    node.scheduler.classes[(CLIENT, 0)].estimate_us = 10.0
    node.submit(1, 8)
    assert node.runs() == [(W2, 1, 0, 8)]
    node.submit(9, 40)
    assert sorted(high - low for _worker, _first, low, high in node.runs()) == [10, 10, 20]


def test_a_batch_of_very_short_tasks_wakes_only_one_worker(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.classes[(CLIENT, 0)].observe(2.0, 100)
    node.scheduler.classes[(CLIENT, 0)].estimate_us = 2.0
    node.submit(1, 128)
    assert node.runs() == [(W2, 1, 0, 128)]


def test_a_task_class_is_sent_to_each_worker_once(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    (first,) = [each for each in node.commands() if isinstance(each, Run)]
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 1, 10)], 1.0)
    node.submit(2, 1)
    (second,) = [each for each in node.commands() if isinstance(each, Run)]
    assert (first.introduce, second.introduce) == (True, False)


def test_a_worker_is_forked_if_resources_are_free_and_no_worker_is_idle(node: Node) -> None:
    node.submit(1, 5)
    assert node.commands() == [Fork((), 2)]
    node.submit(6, 5)
    assert node.commands() == [], "the workers are already starting"


def test_a_finished_task_releases_its_resources(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 1, 10)], 1.0)
    assert node.resources.available == node.resources.total
    assert node.scheduler.statistics()["workers"] == {"idle": 1}


# -- crashes -------------------------------------------------------------------------------------


def test_a_dead_workers_tasks_run_again(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    node.start(W2)
    assert node.scheduler.workers[W2].outstanding[0].retries == 2


def test_only_the_first_unfinished_task_is_blamed_for_a_crash(node: Node) -> None:
    node.start(W1)
    node.submit(1, 3)
    node.scheduler.worker_died(W1, "killed")
    assert sorted(
        (item, work.retries)
        for work in node.scheduler.queues.all_ranges()
        for item in range(work.low, work.high)
    ) == [(0, 2), (1, 3), (2, 3)]


def test_a_task_suspected_of_a_crash_is_retried_alone(node: Node) -> None:
    node.start(W1)
    node.submit(1, 4)
    node.scheduler.worker_died(W1, "killed")
    node.commands()
    node.start(W2)
    assert [work.high - work.low for work in node.scheduler.workers[W2].outstanding] == [1]


def test_a_task_without_retries_fails_when_its_worker_dies(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1, retries=0)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    assert [each for each in node.commands() if isinstance(each, Fail)] == [
        Fail(CLIENT, 1, [0], "f0", "killed")
    ]
    assert not node.scheduler.queues.task_count


def test_a_task_without_retries_does_not_share_its_worker(node: Node) -> None:
    """Otherwise the scheduler could blame another task for a crash and run this one twice."""
    node.start(W1)
    node.declare(CLIENT, 1, {"CPU": ONE})
    node.submit(1, 1)
    node.submit(2, 1, number=1, retries=0)
    assert [first for _worker, first, _low, _high in node.runs()] == [1]


def test_no_task_is_blamed_for_a_deliberately_killed_worker(node: Node) -> None:
    node.start(W1)
    node.submit(1, 2, retries=0)
    node.scheduler.suppress_retry(W1, CLIENT, 1, 0)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    assert not [each for each in node.commands() if isinstance(each, Fail)]
    assert [(work.low, work.high) for work in node.scheduler.queues.all_ranges()] == [(1, 2)]


def test_the_tasks_of_a_dead_client_are_dropped(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    node.submit(2, 1, client=OTHER)
    node.commands()
    node.scheduler.client_died(CLIENT)
    assert [each.worker for each in node.commands() if isinstance(each, Kill)] == [W1]
    node.scheduler.worker_died(W1, "killed")
    assert [work.task_class.client for work in node.scheduler.queues.all_ranges()] == [OTHER]


def test_a_worker_that_has_finished_the_tasks_of_a_dead_client_is_not_killed(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1, client=OTHER)
    node.commands()
    node.scheduler.client_died(OTHER, is_done=True)
    assert not [each for each in node.commands() if isinstance(each, Kill)]
    node.scheduler.worker_died(W1, "killed")
    assert not list(node.scheduler.queues.all_ranges()), "no client would receive the result"


# -- work stealing -------------------------------------------------------------------------------


def test_tasks_behind_a_long_task_are_stolen_when_resources_are_free(node: Node) -> None:
    node.start(W1)
    node.submit(1, 4)
    node.commands()
    node.scheduler.tick(1.0)
    assert Notify(W1, messages.StealRequest(None)) in node.commands()
    node.start(W2)
    node.give_back(W1)
    assert node.items(W1) == [0]
    assert node.items(W2)


def test_a_worker_that_runs_out_of_tasks_during_work_stealing_releases_its_resources(
    node: Node,
) -> None:
    """Regression (simulation seed 243): the worker kept its CPU forever."""
    node.start(W1)
    node.submit(1, 2)
    node.scheduler.tick(1.0)
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 1, 10)], 1.1)
    node.submit(3, 1)
    node.scheduler.finished(W1, [Report(CLIENT, 1, 1, 2, 10)], 1.2)
    worker = node.scheduler.workers[W1]
    assert (worker.grant is not None) == bool(worker.outstanding)


def test_a_blocked_worker_releases_its_cpu_and_is_asked_to_return_unstarted_tasks(
    node: Node,
) -> None:
    node.start(W1)
    node.submit(1, 3)
    node.commands()
    node.scheduler.blocked(W1)
    assert Notify(W1, messages.StealRequest(None)) in node.commands()
    assert node.resources.available["CPU"] == 2 * ONE
    node.scheduler.unblocked(W1)
    assert node.resources.available["CPU"] == ONE


def test_nested_tasks_have_priority_but_do_not_starve_other_tasks(node: Node) -> None:
    """Otherwise all parent tasks would start before their children, each in its own worker."""
    node.start(W1, W2)
    node.declare(W1, 0, {"CPU": ONE})
    node.submit(1, 2, retries=0)
    node.submit(3, 40, retries=0)
    node.submit(101, 20, client=W1, retries=0)
    node.submit(201, 20, client=W1, retries=0)
    node.commands()
    firsts = []
    for now in range(20):
        (work,) = node.scheduler.workers[W2].outstanding
        report = [work.task_class.client, work.first, work.low, work.high, 10]
        node.scheduler.finished(W2, [Report(*report)], float(now))
        firsts += [first for _worker, first, _low, _high in node.runs()]
    assert firsts == [101] * 16 + [3] + [101] * 3


def test_locally_infeasible_work_does_not_block_local_work(node: Node) -> None:
    node.start(W1)
    node.declare(CLIENT, 1, {"gpu": ONE})
    node.submit(90, 1, number=1)
    node.submit(1, 3)
    assert node.items(W1) == [0, 1, 2], "tasks are pipelined to the worker"
    node.scheduler.request_worker(WorkerRequest(b"actor", {"gpu": ONE}, {}, ()))
    node.start(W2)
    node.scheduler.lease(OTHER, 0)
    (granted,) = [each for each in node.commands() if isinstance(each, LeaseReply)]
    assert granted.worker == W2


def test_an_actor_takes_no_cpu_from_an_earlier_task(node: Node) -> None:
    node.declare(CLIENT, 1, {"CPU": 2 * ONE})
    node.submit(1, 1, number=1)
    node.scheduler.request_worker(WorkerRequest(b"actor", {"CPU": ONE}, {"CPU": ONE}, ()))
    node.scheduler.schedule()
    node.start(W1, W2)
    assert node.items(W1) == [0]
    assert node.scheduler.worker_requests, "the request does not fit beside the task"
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 1, 10)], 1.0)
    assert not node.scheduler.worker_requests


def test_a_restarting_actor_has_priority_over_tasks(node: Node) -> None:
    node.submit(1, 2)
    node.scheduler.request_worker(
        WorkerRequest(b"actor", {"CPU": 2 * ONE}, {"CPU": 2 * ONE}, (), is_restart=True)
    )
    node.start(W1)
    assert not node.scheduler.worker_requests


def test_dispatches_from_other_queues_do_not_defeat_starvation_protection(node: Node) -> None:
    node.start(W1, W2)
    node.declare(W1, 0, {"CPU": ONE})
    node.declare(CLIENT, 1, {"disk": ONE})
    node.submit(1, 2, retries=0)
    node.start(W3)
    node.submit(3, 1, retries=0)
    node.submit(301, 40, number=1, retries=0)
    node.submit(101, 40, client=W1, retries=0)
    node.commands()
    firsts = []
    for now in range(20):
        for worker in (W2, W3):
            (work,) = node.scheduler.workers[worker].outstanding
            report = [work.task_class.client, work.first, work.low, work.high, 10]
            node.scheduler.finished(worker, [Report(*report)], float(now))
            firsts += [first for _worker, first, _low, _high in node.runs()]
    assert firsts.count(3) == 1


def test_a_task_that_submits_endlessly_does_not_starve_the_children_of_other_tasks(
    node: Node,
) -> None:
    node.start(W1, W2)
    node.declare(W1, 0, {"CPU": ONE})
    node.declare(W2, 0, {"CPU": ONE})
    node.submit(1, 2, retries=0)
    node.scheduler.blocked(W1)
    node.start(W3)
    node.submit(101, 1, client=W1, retries=0)
    node.submit(102, 1, client=W1, retries=0)
    node.submit(201, 1, client=W2, retries=0)
    node.commands()
    firsts = []
    for now in range(1, 40):
        (work,) = node.scheduler.workers[W3].outstanding
        report = [work.task_class.client, work.first, work.low, work.high, 10]
        node.scheduler.finished(W3, [Report(*report)], float(now))
        firsts += [first for _worker, first, _low, _high in node.runs()]
        node.submit(201 + now, 1, client=W2, retries=0)
    assert 102 in firsts


def test_tasks_stolen_from_a_blocked_task_are_queued_behind_its_children(node: Node) -> None:
    node.start(W1)
    node.declare(W1, 0, {"CPU": ONE})
    node.submit(1, 3)
    assert node.items(W1) == [0, 1, 2]
    node.scheduler.blocked(W1)
    node.submit(101, 1, client=W1)
    node.give_back(W1)
    (queue,) = node.scheduler.queues.by_key.values()
    assert [work.first for work in queue] == [101, 1, 1]


def test_a_blocked_worker_is_asked_again_for_tasks_that_arrived_late(node: Node) -> None:
    """Regression (simulation): STEAL_REQUEST overtook RUN, and nested tasks waited forever."""
    node.start(W1)
    node.submit(1, 3)
    node.scheduler.blocked(W1)
    node.commands()
    node.scheduler.reclaimed(W1, [])
    assert node.scheduler.needs_tick()
    node.scheduler.tick(1.0)
    assert Notify(W1, messages.StealRequest(None)) in node.commands()
    node.give_back(W1)
    assert node.items(W1) == [0]


def test_work_stealing_backs_off_from_a_worker_that_returns_nothing(
    node: Node,
) -> None:
    """Regression (simulation seed 16933): the worker got ten thousand requests per second."""
    node.start(W1)
    node.submit(1, 3)
    node.commands()
    asked = []
    for each_ms in range(3000):
        node.scheduler.tick(each_ms / 1000)
        if Notify(W1, messages.StealRequest(None)) in node.commands():
            asked.append(each_ms)
            node.scheduler.reclaimed(W1, [])
    assert 5 < len(asked) < 20
    assert asked[-1] > 1900, "the scheduler would not notice that the worker has tasks to steal"
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 1, 10)], 3.0)
    node.scheduler.tick(3.01)
    assert Notify(W1, messages.StealRequest(None)) in node.commands(), (
        "the backoff applied to another task"
    )


def test_a_worker_that_has_a_task_twice_returns_both_copies(node: Node) -> None:
    """Regression (simulation seed 16933): parts of both copies stayed outstanding forever."""
    node.start(W1)
    node.submit(1, 8)
    worker = node.scheduler.workers[W1]
    batch = worker.outstanding[0]
    bounds = [(0, 4), (4, 6), (4, 5), (5, 6)]
    worker.outstanding = deque(batch.tail(0).head(high).tail(low) for low, high in bounds)
    rows = [[CLIENT, 1, low, high] for low, high in [(1, 4), *bounds[1:]]]
    back = node.scheduler.work_stealing.take_stolen(worker, rows)
    assert [(work.low, work.high) for work in back] == [(5, 6), (4, 5), (4, 6), (1, 4)]
    assert node.items(W1) == [0]


# -- leases, cancellation and reconciliation -----------------------------------------------------


def test_a_lease_is_revoked_when_a_task_lacks_resources(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.lease(CLIENT, 0)
    node.commands()
    node.submit(1, 1, client=OTHER)
    told = [each for each in node.commands() if isinstance(each, Notify)]
    assert told == [Notify(CLIENT, messages.RevokeLease(W2))]
    node.scheduler.unlease(CLIENT, W2)
    assert node.runs() == [(W2, 1, 0, 1)]


def test_only_the_lessee_can_return_a_lease(node: Node) -> None:
    node.start(W1)
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.unlease(OTHER, W1)
    assert node.resources.available["CPU"] == ONE


def test_cancel_removes_a_queued_task_and_returns_the_worker_of_a_running_one(node: Node) -> None:
    node.submit(1, 3)
    assert node.scheduler.cancel(CLIENT, 1, 1) == (True, None)
    assert [(work.low, work.high) for work in node.scheduler.queues.all_ranges()] == [
        (0, 1),
        (2, 3),
    ]
    node.start(W1)
    assert node.scheduler.cancel(CLIENT, 1, 0) == (False, W1)


def test_a_task_failure_is_sent_before_the_reconcile_reply(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1, retries=0)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    node.scheduler.reconcile(CLIENT, [[1, 0, 1]])
    assert [each for each in node.commands() if isinstance(each, Fail | Send)] == [
        Fail(CLIENT, 1, [0], "f0", "killed"),
        Send(CLIENT, messages.Reconciled([(1, 0, 1)])),
    ]


def test_reconcile_reports_tasks_that_are_neither_queued_nor_dispatched(node: Node) -> None:
    node.start(W1)
    node.submit(1, 10)
    node.scheduler.finished(W1, [Report(CLIENT, 1, 0, 2, 10)], 1.0)
    node.commands()
    node.scheduler.reconcile(CLIENT, [[1, 0, 10], [50, 0, 2]])
    node.scheduler.reconcile(OTHER, [[1, 0, 1], [1, 5, 6]])
    assert node.commands() == [
        Send(CLIENT, messages.Reconciled([(50, 0, 2)])),
        Send(OTHER, messages.Reconciled([(1, 0, 1), (1, 5, 6)])),
    ]


def test_reconcile_reports_finished_tasks_as_missing_only_after_their_worker_dies(
    node: Node,
) -> None:
    """Regression: results were still queued for a slow caller, so the tasks ran twice."""
    node.start(W1)
    for first in (1, 20):
        node.submit(first, 4)
        for low in range(4):
            node.scheduler.finished(W1, [Report(CLIENT, first, low, low + 1, 10)], 1.0)
    assert len(node.scheduler.workers[W1].finished[CLIENT]) == 2, "one entry per batch"
    node.commands()
    node.scheduler.reconcile(CLIENT, [[1, 0, 4], [20, 2, 4]])
    node.scheduler.worker_died(W1, "killed")
    node.scheduler.reconcile(CLIENT, [[1, 0, 4], [20, 2, 4]])
    told = [each for each in node.commands() if isinstance(each, Send)]
    assert told == [
        Send(CLIENT, messages.Reconciled([])),
        Send(CLIENT, messages.Reconciled([(1, 0, 4), (20, 2, 4)])),
    ]


def test_idle_workers_beyond_the_pool_size_exit(node: Node) -> None:
    node.start(W1, W2, b"worker-3")
    node.scheduler.sweep(100.0, 5.0)
    assert node.commands() == [Notify(W1, messages.Exit(""))]


def test_many_distinct_scheduling_keys_cost_linear_time_and_are_cleaned_up(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: each iteration compared all pairs of keys, even after their tasks had run."""
    count, scheduler = 200, node.scheduler
    node.start(W1, W2)
    looks, others_wait = [], scheduler.claims.others_wait
    monkeypatch.setattr(
        scheduler.claims, "others_wait", lambda shape: looks.append(1) or others_wait(shape)
    )
    for number in range(1, count + 1):
        node.declare(CLIENT, number, {"CPU": ONE, "disk": number})
        node.submit(number, 1, number=number)
    ran = []
    while runs := node.runs():
        for worker, first, low, high in runs:
            ran.append(first)
            scheduler.finished(worker, [Report(CLIENT, first, low, high, 10)], 0.0)
    assert ran == list(range(1, count + 1))
    assert len(looks) < 15 * count
    scheduler.sweep(1.0, 1000.0)
    assert not scheduler.queues.by_key
    assert not scheduler.running


def test_the_shortlist_forgets_drained_keys_behind_keys_that_never_start(node: Node) -> None:
    node.start(W1)
    for number in range(1, 200):
        node.declare(CLIENT, number, {"CPU": (3 * ONE if number <= MANY_KEYS else ONE) + number})
        node.submit(number, 1, number=number)
        for worker, first, low, high in node.runs():
            node.scheduler.finished(worker, [Report(CLIENT, first, low, high, 10)], 0.0)
    node.scheduler.sweep(1.0, 1000.0)
    (family,) = node.scheduler.queues.shortlist._families.values()
    assert len(family.order) == MANY_KEYS


@pytest.mark.slow
def test_the_work_for_a_task_does_not_grow_with_the_number_of_keys(monkeypatch) -> None:
    def hashes_per_task(count: int) -> float:
        node, hashes = Node(), itertools.count()
        node.start(W1, W2)
        with monkeypatch.context() as patch:
            patch.setattr(SchedulingKey, "__hash__", lambda key: next(hashes) * 0 + key._hash)
            for number in range(1, count + 1):
                # A part of a CPU is always free, and no task fits into it.
                node.declare(CLIENT, number, {"CPU": 7000 + number})
                node.submit(number, 1, number=number)
            while runs := node.runs():
                for worker, first, low, high in runs:
                    node.scheduler.finished(worker, [Report(CLIENT, first, low, high, 10)], 0.0)
        assert not node.scheduler.queues.task_count
        return next(hashes) / count

    assert hashes_per_task(2000) < 1.2 * hashes_per_task(200)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_no_task_that_fits_stays_queued_behind_many_that_do_not(seed) -> None:
    """The oracle is a scan of all keys. With two varying amounts, the sweep must find the task."""
    rng, node = random.Random(seed), Node()
    scheduler, queues, has_two_amounts = node.scheduler, node.scheduler.queues, seed % 2
    node.start(*(b"worker-%d" % number for number in range(12)))
    feasible, running, ran = set(), [], []
    for number in range(1, 300):
        cpu = rng.randrange(ONE // 4, 3 * ONE)
        disk = rng.randrange(1, 2 * ONE) if has_two_amounts else 1
        node.declare(CLIENT, number, {"CPU": cpu, "disk": disk})
        node.submit(number, 1, number=number)
        if cpu <= 2 * ONE and disk <= ONE:
            feasible.add(number)
    while True:
        for _ in range(8 * has_two_amounts):  # Each sweep starts a task if any fits.
            scheduler.sweep(0.0, 1000.0)
        scheduler.check()
        assert not any(scheduler.claims.is_spare(key.amounts) for key in queues.waiting_keys())
        running += node.runs()
        if not running:
            break
        worker, first, low, high = running.pop(rng.randrange(len(running)))
        ran.append(first)
        scheduler.finished(worker, [Report(CLIENT, first, low, high, 10)], 0.0)
    assert sorted(ran) == sorted(feasible)


def test_a_task_without_cpu_needs_runs_while_many_scheduling_keys_wait_for_a_cpu(
    node: Node,
) -> None:
    node.start(W1, W2, W3)
    for number in range(1, 2 * MANY_KEYS):
        node.declare(CLIENT, number, {"CPU": ONE, "disk": number})
        node.submit(number, 1, number=number)
    node.commands()
    node.declare(CLIENT, 100, {})
    node.submit(100, 1, number=100)
    assert [run[1:] for run in node.runs()] == [(100, 0, 1)]


@pytest.mark.reaches("brokers.scheduling.queues._CANCELS_MAX", 1)
def test_a_cancellation_is_kept_while_its_task_is_in_transit_or_at_a_worker(node: Node) -> None:
    scheduler = node.scheduler
    node.start(W1)
    node.submit(1, 1)
    for first in (1, 2, 3):
        scheduler.cancel(CLIENT, first, 0)
    scheduler.sweep(1.0, 1000.0)
    node.submit(2, 1)
    assert not scheduler.queues.task_count, "the late batch is cancelled"
    scheduler.sweep(100.0, 1000.0)
    assert list(scheduler.queues.cancelled) == [(CLIENT, 1)]
    scheduler.worker_died(W1, "killed")
    assert not scheduler.queues.task_count, "the cancelled task is not retried"


def finish_batches(node: Node, numbers: range) -> None:
    for first in numbers:
        node.submit(first, 1)
        node.scheduler.finished(W1, [Report(CLIENT, first, 0, 1, 10)], 1.0)
    node.commands()


def asked_batches(node: Node) -> list[list[int]]:
    node.scheduler.sweep(1.0, 1000.0)
    return [sorted(each.message.batches) for each in node.commands() if isinstance(each, Send)]


def test_no_number_of_unread_results_makes_a_finished_task_count_as_lost(node: Node) -> None:
    node.start(W1)
    finish_batches(node, range(1, 1100))
    asked_batches(node)
    node.scheduler.reconcile(CLIENT, [[1, 0, 1], [1099, 0, 1]])
    assert node.commands() == [Send(CLIENT, messages.Reconciled([]))]


@pytest.mark.reaches("brokers.scheduling.scheduler._FINISHED_MAX", 1)
def test_a_finished_range_is_forgotten_once_its_caller_has_it_or_is_dead(node: Node) -> None:
    node.start(W1)
    worker = node.scheduler.workers[W1]
    finish_batches(node, range(1, 6))
    assert asked_batches(node) == [[1, 2, 3, 4, 5]]
    finish_batches(node, range(6, 8))
    assert asked_batches(node) == [], "a caller that does not read is asked ever less often"
    node.scheduler.received(CLIENT, messages.Received(W1, [1, 3, 4, 5]))
    assert worker.finished == {CLIENT: [(2, 0, 1), (6, 0, 1), (7, 0, 1)]}
    node.scheduler.client_died(CLIENT)
    assert (asked_batches(node), worker.finished) == ([], {})


@pytest.mark.reaches("brokers.scheduling.queues._CANCELS_MAX", 1)
def test_a_sweep_does_not_visit_the_recent_cancellations(node: Node) -> None:
    class Now(float):
        visits = 0

        def __sub__(self, other: float) -> float:
            self.visits += 1
            return float(self) - other

    queues, now = node.scheduler.queues, Now(100.0)
    for first, cancelled_at in [(1, 0.0), (2, 0.0), (1, 99.0), *((n, 99.0) for n in range(3, 50))]:
        queues.remember_cancel(CLIENT, first, 0, cancelled_at)
    queues.prune_cancels([], now)
    assert [first for _client, first in queues.cancelled] == [1, *range(3, 50)]
    assert now.visits == 2


@pytest.mark.reaches("WORKERS_MAX", 1)
def test_tasks_wait_for_a_worker_at_the_limit_of_workers(node: Node) -> None:
    node.scheduler.start_pool()
    node.submit(1, 4)
    assert [each for each in node.commands() if isinstance(each, Fork | Fail)] == [Fork((), 1)]
    assert node.scheduler.queues.task_count == 4


@pytest.mark.reaches("WORKER_BACKLOG_TASKS_MAX", 2)
def test_one_dispatch_takes_a_bounded_number_of_tasks(node: Node) -> None:
    node.start(W1)
    node.scheduler.classes[CLIENT, 0].estimate_us = 1.0
    node.submit(1, 100)
    runs = node.runs()
    assert max(high - low for _worker, _first, low, high in runs) == 2
    assert len(node.items(W1)) + node.scheduler.queues.task_count == 100


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_stopping_node_gives_its_exiting_workers_no_work(node: Node, is_stopping: bool) -> None:
    node.start(W1, W2)
    if is_stopping:
        node.scheduler.stop_forking()
    node.scheduler.request_worker(WorkerRequest(b"actor", {}, {}, ()))
    node.submit(1, 1)
    node.scheduler.schedule()
    assert bool(node.scheduler.worker_requests) == is_stopping
    assert bool(node.runs()) != is_stopping
