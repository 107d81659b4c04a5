"""The scheduler, event by event: what it is told, and what it commands.

What    Handing out, taking back, crashes and whose fault they are, blocked workers, leases,
        cancels, reconciling. Random orders are tests/property/test_scheduler_machine.py's.
Never   starts a worker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

import pytest

from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.state import MANY_KEYS
from zray.brokers.scheduling.types import Command, Fail, Fork, Kill, LeaseReply, Run, WorkerRequest
from zray.protocol import messages

ONE = 10_000
CLIENT, OTHER = b"client-1", b"client-2"
W1, W2, W3 = b"worker-1", b"worker-2", b"worker-3"


class Node:
    """A scheduler of two CPUs, and what it has commanded since the last look."""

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
        self.scheduler.submit(client, [[number, first, count, 0, count, 0, retries]], [b"payload"])

    def commands(self) -> list[Command | Notify | Send]:
        return self.scheduler.commands.take()

    def runs(self) -> list[tuple[bytes, int, int, int]]:
        """Return (worker, first, low, high) of the Runs since the last look."""
        return [
            (each.worker, each.work.first, each.low, each.high)
            for each in self.commands()
            if isinstance(each, Run)
        ]

    def items(self, worker: bytes) -> list[int]:
        """Return the items that a worker has, in its order."""
        return [
            item
            for work in self.scheduler.workers[worker].outstanding
            for item in range(work.low, work.high)
        ]

    def give_back(self, worker: bytes) -> None:
        """The worker gives back all but the task it runs."""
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


def test_tasks_that_take_less_than_a_message_go_together(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.classes[(CLIENT, 0)].observe(10.0, 100)
    node.scheduler.classes[(CLIENT, 0)].estimate_us = 10.0
    node.submit(1, 8)
    assert node.runs() == [(W2, 1, 0, 8)]
    node.submit(9, 40)
    assert sorted(high - low for _worker, _first, low, high in node.runs()) == [10, 10, 20]


def test_a_batch_of_tasks_as_quick_as_their_caller_wakes_one_worker(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.classes[(CLIENT, 0)].observe(2.0, 100)
    node.scheduler.classes[(CLIENT, 0)].estimate_us = 2.0
    node.submit(1, 128)
    assert node.runs() == [(W2, 1, 0, 128)]


def test_a_class_is_introduced_to_each_worker_once(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    (first,) = [each for each in node.commands() if isinstance(each, Run)]
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 1, 10]], 1.0)
    node.submit(2, 1)
    (second,) = [each for each in node.commands() if isinstance(each, Run)]
    assert (first.introduce, second.introduce) == (True, False)


def test_a_worker_is_forked_where_resources_are_free_and_nobody_is_idle(node: Node) -> None:
    node.submit(1, 5)
    assert node.commands() == [Fork((), 2)]
    node.submit(6, 5)
    assert node.commands() == [], "they are on their way"


def test_what_is_done_gives_its_resources_back(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 1, 10]], 1.0)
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


def test_a_suspect_runs_alone(node: Node) -> None:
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


def test_a_task_without_retries_shares_its_worker_with_nobody(node: Node) -> None:
    """Else it would run twice: its worker's death could be laid at another task's door."""
    node.start(W1)
    node.declare(CLIENT, 1, {"CPU": ONE})
    node.submit(1, 1)
    node.submit(2, 1, number=1, retries=0)
    assert [first for _worker, first, _low, _high in node.runs()] == [1]


def test_nobody_is_blamed_for_a_worker_that_is_killed_on_purpose(node: Node) -> None:
    node.start(W1)
    node.submit(1, 2, retries=0)
    node.scheduler.suppress_retry(W1, CLIENT, 1, 0)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    assert not [each for each in node.commands() if isinstance(each, Fail)]
    assert [(work.low, work.high) for work in node.scheduler.queues.all_ranges()] == [(1, 2)]


def test_the_work_of_a_dead_client_ends_with_it(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1)
    node.submit(2, 1, client=OTHER)
    node.commands()
    node.scheduler.client_died(CLIENT)
    assert [each.worker for each in node.commands() if isinstance(each, Kill)] == [W1]
    node.scheduler.worker_died(W1, "killed")
    assert [work.task_class.client for work in node.scheduler.queues.all_ranges()] == [OTHER]


def test_a_worker_lives_on_that_has_done_what_a_process_had_submitted(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1, client=OTHER)
    node.commands()
    node.scheduler.client_died(OTHER, is_done=True)
    assert not [each for each in node.commands() if isinstance(each, Kill)]
    node.scheduler.worker_died(W1, "killed")
    assert not list(node.scheduler.queues.all_ranges()), "it would run for nobody"


# -- taking back ---------------------------------------------------------------------------------


def test_what_waits_behind_a_long_task_is_taken_back_when_resources_are_free(node: Node) -> None:
    node.start(W1)
    node.submit(1, 4)
    node.commands()
    node.scheduler.tick(1.0)
    assert Notify(W1, messages.STEAL_REQUEST, (None,)) in node.commands()
    node.start(W2)
    node.give_back(W1)
    assert node.items(W1) == [0]
    assert node.items(W2)


def test_a_worker_that_drains_while_its_refill_goes_elsewhere_holds_nothing(node: Node) -> None:
    """Found by simulation (seed 243): it kept its CPU for ever."""
    node.start(W1)
    node.submit(1, 2)
    node.scheduler.tick(1.0)
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 1, 10]], 1.1)
    node.submit(3, 1)
    node.scheduler.finished(W1, [[CLIENT, 1, 1, 2, 10]], 1.2)
    worker = node.scheduler.workers[W1]
    assert (worker.grant is not None) == bool(worker.outstanding)


def test_a_blocked_worker_lends_its_cpu_and_is_asked_for_what_it_has_not_begun(node: Node) -> None:
    node.start(W1)
    node.submit(1, 3)
    node.commands()
    node.scheduler.blocked(W1)
    assert Notify(W1, messages.STEAL_REQUEST, (None,)) in node.commands()
    assert node.resources.available["CPU"] == 2 * ONE
    node.scheduler.unblocked(W1)
    assert node.resources.available["CPU"] == ONE


def test_what_a_task_has_submitted_goes_first_and_others_have_their_turns(node: Node) -> None:
    """All tasks that wait for their own would else begin before these, each in its own worker."""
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
        node.scheduler.finished(W2, [report], float(now))
        firsts += [first for _worker, first, _low, _high in node.runs()]
    assert firsts == [101] * 16 + [3] + [101] * 3


def test_what_waits_for_another_node_is_in_nobodys_way_here(node: Node) -> None:
    node.start(W1)
    node.declare(CLIENT, 1, {"gpu": ONE})
    node.submit(90, 1, number=1)
    node.submit(1, 3)
    assert node.items(W1) == [0, 1, 2], "a worker is given work ahead"
    node.scheduler.request_worker(WorkerRequest(b"actor", {"gpu": ONE}, {}, ()))
    node.start(W2)
    node.scheduler.lease(OTHER, 0)
    (granted,) = [each for each in node.commands() if isinstance(each, LeaseReply)]
    assert granted.worker == W2


def test_an_actor_takes_no_cpu_from_a_task_that_was_there_before(node: Node) -> None:
    node.declare(CLIENT, 1, {"CPU": 2 * ONE})
    node.submit(1, 1, number=1)
    node.scheduler.request_worker(WorkerRequest(b"actor", {"CPU": ONE}, {"CPU": ONE}, ()))
    node.scheduler.schedule()
    node.start(W1, W2)
    assert node.items(W1) == [0]
    assert node.scheduler.worker_requests, "it has no room beside the task"
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 1, 10]], 1.0)
    assert not node.scheduler.worker_requests


def test_an_actor_that_comes_back_goes_before_tasks(node: Node) -> None:
    node.submit(1, 2)
    node.scheduler.request_worker(
        WorkerRequest(b"actor", {"CPU": 2 * ONE}, {"CPU": 2 * ONE}, (), is_restart=True)
    )
    node.start(W1)
    assert not node.scheduler.worker_requests


def test_others_have_their_turns_whatever_else_is_handed_out_between(node: Node) -> None:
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
            node.scheduler.finished(worker, [report], float(now))
            firsts += [first for _worker, first, _low, _high in node.runs()]
    assert firsts.count(3) == 1


def test_a_task_that_submits_without_end_does_not_hold_up_what_others_wait_for(node: Node) -> None:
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
        node.scheduler.finished(W3, [report], float(now))
        firsts += [first for _worker, first, _low, _high in node.runs()]
        node.submit(201 + now, 1, client=W2, retries=0)
    assert 102 in firsts


def test_what_a_waiting_task_holds_up_goes_behind_what_it_waits_for(node: Node) -> None:
    node.start(W1)
    node.declare(W1, 0, {"CPU": ONE})
    node.submit(1, 3)
    assert node.items(W1) == [0, 1, 2]
    node.scheduler.blocked(W1)
    node.submit(101, 1, client=W1)
    node.give_back(W1)
    (queue,) = node.scheduler.queues.by_key.values()
    assert [work.first for work in queue] == [101, 1, 1]


def test_a_blocked_worker_is_asked_again_for_what_reached_it_late(node: Node) -> None:
    """Found by simulation: STEAL_REQUEST overtook RUN, and nested tasks waited for ever."""
    node.start(W1)
    node.submit(1, 3)
    node.scheduler.blocked(W1)
    node.commands()
    node.scheduler.reclaimed(W1, [])
    assert node.scheduler.needs_tick()
    node.scheduler.tick(1.0)
    assert Notify(W1, messages.STEAL_REQUEST, (None,)) in node.commands()
    node.give_back(W1)
    assert node.items(W1) == [0]


def test_a_worker_that_has_nothing_to_give_back_is_left_alone_for_longer_and_longer(
    node: Node,
) -> None:
    """Found by simulation (seed 16933): it was asked ten thousand times a second."""
    node.start(W1)
    node.submit(1, 3)
    node.commands()
    asked = []
    for each_ms in range(3000):
        node.scheduler.tick(each_ms / 1000)
        if Notify(W1, messages.STEAL_REQUEST, (None,)) in node.commands():
            asked.append(each_ms)
            node.scheduler.reclaimed(W1, [])
    assert 5 < len(asked) < 20
    assert asked[-1] > 1900, "nobody would notice that it has something now"
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 1, 10]], 3.0)
    node.scheduler.tick(3.01)
    assert Notify(W1, messages.STEAL_REQUEST, (None,)) in node.commands(), (
        "the pause was for another task"
    )


def test_a_worker_that_has_a_task_twice_gives_back_both(node: Node) -> None:
    """Found by simulation (seed 16933): parts of either stayed on its account for ever."""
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


# -- leases, cancels, questions ------------------------------------------------------------------


def test_a_lease_is_wanted_back_when_a_task_finds_no_resources(node: Node) -> None:
    node.start(W1, W2)
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.lease(CLIENT, 0)
    node.commands()
    node.submit(1, 1, client=OTHER)
    told = [each for each in node.commands() if isinstance(each, Notify)]
    assert told == [Notify(CLIENT, messages.REVOKE_LEASE, (W2,))]
    node.scheduler.unlease(CLIENT, W2)
    assert node.runs() == [(W2, 1, 0, 1)]


def test_only_its_holder_gives_a_lease_back(node: Node) -> None:
    node.start(W1)
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.unlease(OTHER, W1)
    assert node.resources.available["CPU"] == ONE


def test_a_queued_task_is_cancelled_in_the_queue_and_a_running_one_is_found(node: Node) -> None:
    node.submit(1, 3)
    assert node.scheduler.cancel(CLIENT, 1, 1) == (True, None)
    assert [(work.low, work.high) for work in node.scheduler.queues.all_ranges()] == [
        (0, 1),
        (2, 3),
    ]
    node.start(W1)
    assert node.scheduler.cancel(CLIENT, 1, 0) == (False, W1)


def test_a_client_hears_why_a_task_has_failed_before_it_hears_that_it_is_gone(node: Node) -> None:
    node.start(W1)
    node.submit(1, 1, retries=0)
    node.commands()
    node.scheduler.worker_died(W1, "killed")
    node.scheduler.reconcile(CLIENT, [[1, 0, 1]])
    assert [each for each in node.commands() if isinstance(each, Fail | Send)] == [
        Fail(CLIENT, 1, [0], "f0", "killed"),
        Send(CLIENT, messages.RECONCILED, ([[1, 0, 1]],)),
    ]


def test_reconciling_names_what_is_neither_queued_nor_handed_out(node: Node) -> None:
    node.start(W1)
    node.submit(1, 10)
    node.scheduler.finished(W1, [[CLIENT, 1, 0, 2, 10]], 1.0)
    node.commands()
    node.scheduler.reconcile(CLIENT, [[1, 0, 10], [50, 0, 2]])
    node.scheduler.reconcile(OTHER, [[1, 0, 1], [1, 5, 6]])
    assert node.commands() == [
        Send(CLIENT, messages.RECONCILED, ([[50, 0, 2]],)),
        Send(OTHER, messages.RECONCILED, ([[1, 0, 1], [1, 5, 6]],)),
    ]


def test_what_a_worker_has_ended_is_missing_only_when_that_is_dead(node: Node) -> None:
    """Its results may wait for a caller who reads slowly, and that had the tasks run twice."""
    node.start(W1)
    for first in (1, 20):
        node.submit(first, 4)
        for low in range(4):
            node.scheduler.finished(W1, [[CLIENT, first, low, low + 1, 10]], 1.0)
    assert len(node.scheduler.workers[W1].finished) == 2, "one entry a batch"
    node.commands()
    node.scheduler.reconcile(CLIENT, [[1, 0, 4], [20, 2, 4]])
    node.scheduler.worker_died(W1, "killed")
    node.scheduler.reconcile(CLIENT, [[1, 0, 4], [20, 2, 4]])
    told = [each for each in node.commands() if isinstance(each, Send)]
    assert told == [
        Send(CLIENT, messages.RECONCILED, ([],)),
        Send(CLIENT, messages.RECONCILED, ([[1, 0, 4], [20, 2, 4]],)),
    ]


def test_idle_workers_beyond_the_pool_are_ended(node: Node) -> None:
    node.start(W1, W2, b"worker-3")
    node.scheduler.sweep(100.0, 5.0)
    assert node.commands() == [Notify(W1, messages.EXIT, ("",))]


def test_tasks_that_each_name_amounts_of_their_own_all_run_and_leave_no_work_for_later_wakes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each wake looked at each shape for each other one, also long after they had run."""
    count, scheduler = 200, node.scheduler
    node.start(W1, W2)
    looks, others_wait = [], scheduler.feasibility.others_wait
    monkeypatch.setattr(
        scheduler.feasibility, "others_wait", lambda shape: looks.append(1) or others_wait(shape)
    )
    for number in range(1, count + 1):
        node.declare(CLIENT, number, {"CPU": ONE, "disk": number})
        node.submit(number, 1, number=number)
    ran = []
    while runs := node.runs():
        for worker, first, low, high in runs:
            ran.append(first)
            scheduler.finished(worker, [[CLIENT, first, low, high, 10]], 0.0)
    assert ran == list(range(1, count + 1))
    assert len(looks) < 15 * count
    assert max(len(scheduler.queues.by_key), len(scheduler.running)) < 2 * MANY_KEYS


def test_what_needs_no_cpu_runs_while_many_shapes_wait_for_one(node: Node) -> None:
    node.start(W1, W2, W3)
    for number in range(1, 2 * MANY_KEYS):
        node.declare(CLIENT, number, {"CPU": ONE, "disk": number})
        node.submit(number, 1, number=number)
    node.commands()
    node.declare(CLIENT, 100, {})
    node.submit(100, 1, number=100)
    assert [run[1:] for run in node.runs()] == [(100, 0, 1)]
