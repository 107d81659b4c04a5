"""Tests spillback: requesting, granting, revoking and returning remote worker leases."""

from dataclasses import replace

import pytest

from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import Grant, ResourceSet
from zray.brokers.resources.node_selection import ANYWHERE, NodeConstraints, parse_selector
from zray.brokers.scheduling import types
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Command, WorkerRequest
from zray.protocol import peer_messages
from zray.protocol.codec import name_of
from zray.protocol.limits import BATCH_TASKS
from zray.protocol.rows import Batch, Report
from zray.protocol.units import RESOURCE_UNITS

ONE = RESOURCE_UNITS
OWN, OTHER, THIRD = b"NODE\0\0\0\0", b"OTHR\0\0\0\0", b"THRD\0\0\0\0"
CLIENT = b"NODEclnt"
LENT = b"OTHR0001"


class Home:
    """A scheduler with one CPU and one worker, and a two-CPU peer."""

    def __init__(
        self,
        *,
        others: int = 1,
        cpus: int = 1,
        pool: int = 1,
        runs_work: bool = True,
        resources: ResourceSet | None = None,
    ) -> None:
        total = {"CPU": cpus * ONE} if cpus else {}
        self.scheduler = Scheduler(
            resources or ResourceSet(total), pool_size=pool, node=OWN, runs_work=runs_work
        )
        self.borrowing = self.scheduler.spillback
        self.lending = self.scheduler.remote_grants
        self.now = 1.0
        self.next_number = 1
        self.classes = 0
        self.revision = 0
        self.scheduler.start_pool()
        self.take()
        for number in range(pool):
            process = b"NODE%04d" % number
            self.scheduler.worker_forked(process, ())
            self.scheduler.worker_ready(process)
        for node in (OTHER, THIRD)[:others]:
            self.hear(node, {"CPU": 2 * ONE, "disk": ONE})

    def hear(
        self, node: bytes, total: dict[str, int], available: dict[str, int] | None = None
    ) -> None:
        self.revision += 1
        free = total if available is None else available
        self.borrowing.on_load_report(NodeLoad(node, 1, self.revision, total, free, {"zone": "b"}))

    def take(self) -> list[Command | Notify | Send]:
        """Return the commands since the last call."""
        commands = self.scheduler.commands.take()
        self.scheduler.check()
        return commands

    def submit(
        self, count: int, where: object = None, nbytes: int = 0, stage: int = 0, **amounts: int
    ) -> int:
        """Submit tasks that need the given resource units, or one CPU by default."""
        number, self.classes = self.classes, self.classes + 1
        spec = [b"f", "f", amounts or {"CPU": ONE}, 1, 3, None, 0, {}, 0, where]
        self.scheduler.declare(CLIENT, number, spec)
        first, self.next_number = self.next_number, self.next_number + count
        self.scheduler.submit(
            CLIENT, [Batch(number, first, count, 0, count, 0, 3, (), stage)], [bytes(nbytes)]
        )
        return first

    def seek(self, after_s: float = 0.0) -> list[types.RequestRemoteWorker]:
        """Advance time and return the worker requests."""
        self.now += after_s
        self.scheduler.tick(self.now)
        self.borrowing.request_workers(self.now)
        return [each for each in self.take() if isinstance(each, types.RequestRemoteWorker)]

    def waits(self, count: int, **amounts: int) -> list[types.RequestRemoteWorker]:
        """Submit tasks and return the worker requests after a short queueing delay."""
        self.submit(count, **amounts)
        self.seek()
        return self.seek(0.02)

    def borrow(self, **amounts: int) -> int:
        """Lease a remote worker for two tasks and return the first task's number."""
        first = self.submit(2, disk=ONE, **amounts)
        (asked,) = self.seek()
        self.borrowing.on_grant(OTHER, asked.request, LENT, (), self.now)
        return first

    def finish(self, worker: bytes, first: int, low: int, high: int, busy_us: int = 100) -> None:
        self.scheduler.finished(worker, [Report(CLIENT, first, low, high, busy_us)], self.now)


def kinds(commands: list[Command | Notify | Send]) -> list[str]:
    """Return the type name of each command, or the message name for a message."""
    return [
        name_of(type(each.message)) if isinstance(each, Notify | Send) else type(each).__name__
        for each in commands
    ]


def wanted_back(worker: bytes, *, if_idle: bool) -> Send:
    """Return the message that revokes a worker lease from OTHER."""
    return Send(OTHER, peer_messages.RevokeWorker(worker, if_idle))


# -- requesting workers --------------------------------------------------------------------------


@pytest.mark.parametrize(("free", "asked"), [(1, 0), (2, 1)])
def test_a_task_that_must_run_alone_spills_only_to_an_idle_node(free: int, asked: int) -> None:
    home = Home()
    home.hear(OTHER, {"CPU": 2 * ONE}, {"CPU": free * ONE})
    home.submit(1)
    stopped = types.Range(home.scheduler.classes[CLIENT, 0], 50, 1, 0, 1, 0, b"", 3)
    stopped.scheduling_key = stopped.scheduling_key.isolated()
    home.scheduler.queue(stopped)
    home.seek()
    assert len(home.seek(after_s=0.3)) == asked


@pytest.mark.parametrize(
    ("consumer", "waited_s", "returned"),
    [
        ({"stage": 1, "CPU": 2 * ONE}, 0.3, 2),
        ({"stage": 1, "CPU": ONE // 2}, 0.3, 1),
        ({"stage": 1, "CPU": 2 * ONE}, 0.1, 0),
        ({"stage": 1, "CPU": 2 * ONE}, 4.1, 0),  # The producers have a turn.
        ({"stage": 1, "CPU": ONE, "disk": ONE}, 0.3, 0),  # Another job has the disk.
        ({"stage": 0, "CPU": 2 * ONE}, 0.3, 0),
    ],
)
def test_producers_return_the_remote_workers_that_waiting_consumers_need(
    consumer: dict[str, int], waited_s: float, returned: int
) -> None:
    home = Home(cpus=0, pool=0, runs_work=False)
    home.submit(100_000)
    for at, asked in enumerate(home.seek()[:2]):
        home.borrowing.on_grant(OTHER, asked.request, b"OTHR%04d" % at, (), home.now)
    home.hear(OTHER, {"CPU": 2 * ONE, "disk": ONE}, {"CPU": 0, "disk": 0})
    home.borrowing.store_usage = lambda: (60, 100)
    home.submit(1, **consumer)
    home.seek()
    home.seek(waited_s)
    workers = home.borrowing.remote_workers.values()
    assert (len(workers), sum(each.is_revoked for each in workers)) == (2, returned)
    asking = [each.demand for each in home.borrowing.requests.values()]
    assert any(each.key.amounts == {"CPU": ONE} for each in asking) == (not returned)


def test_an_actor_starts_locally_if_its_preferred_nodes_stay_full() -> None:
    home = Home()
    home.hear(OTHER, {"CPU": 2 * ONE}, {"CPU": 0})
    wish = NodeConstraints(preferred=parse_selector({"zone": "b"}))
    home.scheduler.request_worker(WorkerRequest(b"actor", {"CPU": ONE}, {}, (), where=wish))
    home.seek()
    home.now += 0.3
    home.borrowing.request_workers(home.now)
    assert "WorkerAssigned" in kinds(home.take())


def test_dropping_preferences_keeps_hard_node_affinity() -> None:
    bound = NodeConstraints(node=OTHER, preferred=parse_selector({"zone": "b"}))
    assert bound.without_preferences() == NodeConstraints(node=OTHER)
    assert NodeConstraints(node=OTHER, soft=True).without_preferences() is ANYWHERE


def test_a_task_that_can_start_locally_does_not_spill() -> None:
    home = Home()
    home.submit(1)
    assert home.seek(1.0) == []


def test_a_locally_infeasible_task_spills_immediately() -> None:
    home = Home()
    home.submit(1, disk=ONE)
    (asked,) = home.seek()
    assert (asked.node, asked.resources, asked.may_wait) == (OTHER, {"disk": ONE}, True)


def test_long_tasks_behind_a_busy_worker_spill_after_a_short_delay() -> None:
    home = Home()
    asked = home.waits(30)
    assert [each.node for each in asked] == [OTHER, OTHER]


def test_tasks_cheaper_than_their_messages_stay_local() -> None:
    home = Home()
    first = home.submit(20_000)
    for _ in range(10):
        for command in home.take():
            if isinstance(command, types.Run):
                busy_us = 10 * (command.high - command.low)
                home.finish(command.worker, first, command.low, command.high, busy_us)
    assert home.scheduler.queues.task_count > 200
    home.seek()
    assert home.seek(0.006) == []
    assert home.seek(0.1) != [], "a worker that makes no progress triggers spillback"


@pytest.mark.parametrize(
    ("each_bytes", "each_us", "is_asked"),
    [(10, 150, True), (40_000, 150, False), (40_000, 300, True), (200_000, 500, True)],
)
def test_tasks_stay_local_if_sending_their_arguments_costs_more_than_running_them(
    each_bytes, each_us, is_asked
):
    home = Home()
    first = home.submit(600, nbytes=600 * each_bytes)
    for _ in range(4):
        for command in home.take():
            if isinstance(command, types.Run):
                busy_us = each_us * (command.high - command.low)
                home.finish(command.worker, first, command.low, command.high, busy_us)
    assert home.scheduler.queues.task_count > 200
    home.seek()
    asked = home.seek(0.006)
    assert bool(asked) == is_asked
    assert asked or home.seek(0.1), "a worker that makes no progress triggers spillback"


@pytest.mark.parametrize(("held_up_us", "is_asked"), [(300, False), (5_000, True)])
def test_the_minimum_duration_decides_whether_a_task_is_short(
    held_up_us: int, is_asked: bool
) -> None:
    """CPU contention makes a task take longer, and more remote workers would not help."""
    home = Home()
    first = home.submit(20_000)
    for step in range(8):
        for command in home.take():
            if isinstance(command, types.Run):
                count = command.high - command.low
                busy_us = (10 if step < 2 else held_up_us) * count
                home.finish(command.worker, first, command.low, command.high, busy_us)
    assert home.scheduler.queues.task_count > 200
    home.seek()
    assert bool(home.seek(0.006)) == is_asked


def test_a_node_that_rejected_a_request_is_asked_again_only_after_a_backoff() -> None:
    home = Home()
    home.submit(1, disk=ONE)
    (asked,) = home.seek()
    home.borrowing.on_grant(OTHER, asked.request, None, (), home.now)
    assert home.seek() == []
    assert [each.node for each in home.seek(0.05)] == [OTHER]


def test_requests_do_not_exceed_the_free_resources_of_a_node() -> None:
    home = Home()
    home.hear(OTHER, {"CPU": 2 * ONE, "disk": ONE}, {"CPU": ONE})
    assert len(home.waits(30)) == 1


def test_only_one_request_at_a_time_is_queued_at_a_full_node() -> None:
    home = Home()
    home.hear(OTHER, {"CPU": 2 * ONE, "disk": ONE}, {})
    home.submit(5, disk=ONE)
    (asked,) = home.seek()
    assert asked.may_wait
    assert home.seek(0.1) == []


def test_unstarted_tasks_are_stolen_if_another_node_has_capacity() -> None:
    home = Home()
    home.submit(5)
    assert kinds(home.take()) == ["Run"]
    home.scheduler.tick(1.05)
    assert "STEAL_REQUEST" in kinds(home.take())


# -- options ---------------------------------------------------------------------------------------


def test_node_affinity_requests_workers_only_from_that_node() -> None:
    home = Home(others=2)
    home.submit(3, where=["DEFAULT", THIRD, False, {}])
    assert {each.node for each in home.seek()} == {THIRD}


def test_affinity_to_an_unknown_node_fails_the_tasks() -> None:
    home = Home()
    home.submit(2, where=["DEFAULT", THIRD, False, {}])
    (failed,) = home.take()
    assert isinstance(failed, types.Unschedulable)
    assert failed.items == [0, 1]
    assert "not alive" in failed.reason


def test_affinity_to_a_node_that_is_lost_fails_the_waiting_tasks_and_actors() -> None:
    home = Home(others=2)
    home.submit(2, where=["DEFAULT", THIRD, False, {}])
    home.scheduler.request_worker(
        WorkerRequest(b"a", {}, {}, (), where=NodeConstraints(node=THIRD))
    )
    home.borrowing.node_lost(THIRD)
    assert set(kinds(home.take())) == {"Unschedulable", "WorkerRequestRefused"}


def test_soft_affinity_falls_back_to_this_node() -> None:
    home = Home()
    home.submit(1, where=["DEFAULT", THIRD, True, {}])
    assert kinds(home.take()) == ["Run"]


def test_a_label_selector_keeps_tasks_off_this_node() -> None:
    home = Home()
    home.submit(1, where=["DEFAULT", b"", False, {"zone": "b"}])
    assert home.take() == []
    assert [each.node for each in home.seek()] == [OTHER]


def test_a_label_that_the_only_node_lacks_fails_the_tasks() -> None:
    home = Home(others=0)
    home.submit(1, where=["DEFAULT", b"", False, {"zone": "b"}])
    assert kinds(home.take()) == ["Unschedulable"]


def test_spread_splits_a_batch_evenly() -> None:
    home = Home(others=2)
    home.submit(9, where=["SPREAD", b"", False, {}])
    queues = home.scheduler.queues.counts
    dealt = {shape.where.node: count for shape, count in queues.items()}
    assert dealt[OTHER] == dealt[THIRD] == 3


def dealt(home: Home, busy_us: float, *counts: int) -> list[list[int]]:
    """Return the part sizes into which SPREAD splits batches of tasks of this duration."""
    spec = [b"f", "f", {"CPU": ONE}, 1, 3, None, 0, {}, 0, ["SPREAD", b"", False, {}]]
    task_class = types.TaskClass(CLIENT, 0, spec)
    for _ in range(20):
        task_class.observe(busy_us, 100)
    sizes, nodes = [], set()
    for count in counts:
        parts = home.borrowing.spread_range(types.Range(task_class, 1, count, 0, count, 0, b"", 3))
        sizes.append([part.high - part.low for part in parts])
        nodes |= {part.scheduling_key.where.node for part in parts}
    assert len(nodes) == 3, "a node was skipped"
    return sizes


def test_spread_assigns_whole_batches_in_a_stream_of_short_tasks() -> None:
    sizes = dealt(Home(others=2), 10.0, *[BATCH_TASKS] * 4)
    assert sizes == [[43, 43, 42]] + [[BATCH_TASKS]] * 3


def test_spread_splits_a_single_batch_of_short_tasks_evenly() -> None:
    assert dealt(Home(others=2), 10.0, 1, 99) == [[1], [33, 33, 33]]


def test_spread_splits_each_batch_in_a_stream_of_longer_tasks() -> None:
    assert dealt(Home(others=2), 100.0, *[BATCH_TASKS] * 4) == [[43, 43, 42]] * 4


def test_an_idle_remote_worker_is_kept_if_queued_tasks_target_another_node() -> None:
    home = Home(others=2)
    first = home.borrow()
    home.take()
    home.finish(LENT, first, 0, 2)
    home.submit(1, ["DEFAULT", THIRD, False, {}])
    home.seek(0.001)
    assert LENT in home.borrowing.remote_workers
    home.submit(1, ["DEFAULT", OTHER, False, {}])
    home.seek(0.001)
    assert LENT not in home.borrowing.remote_workers


def test_tasks_spread_to_a_full_node_eventually_move_to_another_node() -> None:
    home = Home(others=2)
    home.hear(THIRD, {"CPU": ONE}, {})
    home.submit(3, where=["SPREAD", b"", False, {}], CPU=ONE)
    home.seek()
    home.seek(0.3)
    assert not any(
        count and shape.where.node == THIRD for shape, count in home.scheduler.queues.counts.items()
    )


# -- using a remote worker -----------------------------------------------------------------------


def test_a_remote_worker_receives_tasks_like_a_local_one() -> None:
    home = Home()
    first = home.borrow()
    (run,) = [each for each in home.take() if isinstance(each, types.Run)]
    assert run.worker == LENT
    home.finish(LENT, first, 0, run.high)
    assert not home.scheduler.queues.task_count or kinds(home.take()) == ["Run"]


def test_an_idle_remote_worker_is_returned_after_a_timeout() -> None:
    home = Home()
    first = home.borrow()
    home.take()
    home.finish(LENT, first, 0, 2)
    home.borrowing.tick(home.now + 0.1)
    assert home.take() == []
    home.borrowing.tick(home.now + 0.3)
    assert home.take() == [types.ReturnWorker(LENT, OTHER)]


def test_a_revoked_worker_is_returned_when_its_task_finishes() -> None:
    home = Home()
    first = home.borrow()
    home.take()
    home.borrowing.on_revoke(LENT)
    assert kinds(home.take()) == ["STEAL_REQUEST"]
    home.scheduler.reclaimed(LENT, [[CLIENT, first, 1, 2]])
    assert home.take() == []
    home.finish(LENT, first, 0, 1)
    assert home.take() == [types.ReturnWorker(LENT, OTHER)]
    assert home.scheduler.queues.task_count == 1


def test_revoking_an_already_returned_worker_has_no_effect() -> None:
    home = Home()
    first = home.borrow()
    home.finish(LENT, first, 0, 2)
    home.borrowing.tick(home.now + 1)
    home.take()
    home.borrowing.on_revoke(LENT)
    assert home.take() == []


def test_a_worker_that_is_granted_too_late_is_returned_immediately() -> None:
    home = Home()
    home.scheduler.request_worker(WorkerRequest(b"actor", {"disk": ONE}, {"disk": ONE}, ()))
    (asked,) = home.seek()
    home.scheduler.cancel_request(b"actor")
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    assert home.take() == [types.ReturnWorker(LENT, OTHER)]
    home.borrowing.on_grant(OTHER, 99, b"OTHR0002", (), home.now)
    assert home.take() == [types.ReturnWorker(b"OTHR0002", OTHER)]


def test_a_worker_that_reached_max_calls_is_returned_as_spent() -> None:
    home = Home()
    spec = [b"f", "f", {"disk": ONE}, 1, 3, None, 0, {}, 1]
    home.scheduler.declare(CLIENT, 50, spec)
    home.scheduler.submit(CLIENT, [Batch(50, 500, 1, 0, 1, 0, 3)], [b""])
    (asked,) = home.seek()
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    home.take()
    home.finish(LENT, 500, 0, 1)
    assert home.take() == [types.ReturnWorker(LENT, OTHER, spent=True)]


def test_tasks_of_a_lost_node_are_queued_again() -> None:
    home = Home()
    home.borrow()
    home.take()
    assert home.borrowing.node_lost(OTHER) == [LENT]
    home.scheduler.worker_died(LENT, "its node is gone")
    assert home.scheduler.queues.task_count == 2
    home.take()


def test_the_remote_workers_of_a_job_are_returned_when_the_job_ends() -> None:
    home = Home()
    first = home.borrow()
    home.finish(LENT, first, 0, 2)
    home.take()
    home.scheduler.job_ended("")
    assert types.ReturnWorker(LENT, OTHER, spent=True) in home.take()


# -- granting workers ----------------------------------------------------------------------------


def ask(home: Home, number: int = 1, node: bytes = OTHER, *, patient: bool = False) -> None:
    home.lending.on_request(
        node,
        number,
        {"CPU": ONE},
        {"CPU": ONE},
        (),
        for_actor=False,
        may_wait=patient,
        now=home.now,
    )


def lent(home: Home) -> types.GrantWorker:
    (command,) = [each for each in home.take() if isinstance(each, types.GrantWorker)]
    return command


def test_granting_a_worker_allocates_its_resources() -> None:
    home = Home()
    ask(home)
    assert lent(home).worker == b"NODE0000"
    assert home.scheduler.resources.available == {"CPU": 0}
    home.lending.worker_returned(OTHER, b"NODE0000", spent=False)
    assert home.scheduler.resources.available == {"CPU": ONE}


def test_a_worker_that_is_returned_after_it_was_killed_gets_no_more_work() -> None:
    home = Home()
    ask(home)
    worker = lent(home).worker
    home.scheduler.evict([home.scheduler.workers[worker].grant.number], "its group was removed")
    home.lending.worker_returned(OTHER, worker, spent=False)
    home.take()
    ask(home, 2)
    assert worker not in [getattr(each, "worker", None) for each in home.take()]


def test_a_busy_node_grants_no_worker() -> None:
    home = Home()
    home.submit(1)
    home.take()
    ask(home)
    assert lent(home).worker is None


def test_a_queued_worker_request_has_priority_over_later_local_tasks() -> None:
    home = Home()
    first = home.submit(1)
    home.take()
    ask(home, patient=True)
    home.submit(5)
    assert home.take() == []
    home.finish(b"NODE0000", first, 0, 1)
    assert lent(home).worker == b"NODE0000"


def test_infeasible_work_does_not_block_worker_requests() -> None:
    home = Home()
    home.submit(1, gpu=ONE)
    home.scheduler.request_worker(types.WorkerRequest(b"actor", {"gpu": ONE}, {}, ()))
    home.seek(0.02)
    ask(home)
    assert lent(home).worker == b"NODE0000"
    home.hear(OTHER, {"gpu": ONE})
    assert [each.for_actor for each in home.seek(0.02)] == [False, True]


def test_a_queued_worker_request_is_served_under_memory_pressure() -> None:
    home = Home()
    first = home.submit(1)
    home.take()
    home.scheduler.state.memory_is_low = True
    ask(home, patient=True)
    home.submit(5)
    assert home.take() == []
    home.finish(b"NODE0000", first, 0, 1)
    assert lent(home).worker == b"NODE0000"


def test_a_node_can_queue_only_one_request() -> None:
    home = Home()
    home.submit(1)
    home.take()
    ask(home, 1, patient=True)
    ask(home, 2, patient=True)
    assert lent(home) == types.GrantWorker(OTHER, 2, None)
    ask(home, 1, THIRD, patient=True)
    assert home.take() == []


def test_a_queued_request_is_rejected_after_a_timeout() -> None:
    home = Home()
    home.submit(1)
    home.take()
    ask(home, patient=True)
    home.lending.tick(home.now + 0.9)
    assert home.take() == []
    home.lending.tick(home.now + 1.1)
    assert lent(home).worker is None
    assert not home.scheduler.worker_requests


def test_a_lease_is_revoked_once_when_local_tasks_are_waiting() -> None:
    home = Home()
    ask(home)
    home.lending.tick(home.now)
    home.submit(3)
    home.take()
    home.lending.tick(home.now)
    assert home.take() == [wanted_back(b"NODE0000", if_idle=True)], (
        "the lease is revoked immediately"
    )
    home.lending.tick(home.now + 0.009)
    assert home.take() == [wanted_back(b"NODE0000", if_idle=False)]
    home.lending.tick(home.now + 0.02)
    assert home.take() == []


def test_a_rejected_request_revokes_the_idle_leases_of_other_nodes() -> None:
    home = Home(others=2)
    ask(home)
    home.take()
    home.lending.on_request(
        THIRD, 2, {"CPU": ONE}, {"CPU": ONE}, (), for_actor=False, may_wait=False, now=home.now
    )
    refused, wanted = home.take()
    assert isinstance(refused, types.GrantWorker)
    assert refused.worker is None
    assert wanted == wanted_back(b"NODE0000", if_idle=True)
    ask(home, number=3)
    assert [type(each) for each in home.take()] == [types.GrantWorker], (
        "the requester is not asked for a worker"
    )


def test_a_rejected_node_gets_an_offer_when_a_worker_is_free_again() -> None:
    home = Home()
    first = home.submit(1)
    home.take()
    ask(home)
    assert lent(home).worker is None
    home.scheduler.idle_offers.tick(home.now)
    assert home.take() == []
    home.finish(b"NODE0000", first, 0, 1)
    home.take()
    home.scheduler.idle_offers.tick(home.now)
    assert home.take() == [types.Offer(OTHER)]
    home.scheduler.idle_offers.tick(home.now)
    assert home.take() == []


def test_an_idle_remote_worker_is_returned_early_if_other_nodes_have_queues() -> None:
    home = Home(others=2)
    first = home.borrow()
    home.finish(LENT, first, 0, 2)
    home.take()
    home.borrowing.tick(home.now + 0.01)
    assert home.take() == []
    row = home.borrowing.table.rows[THIRD]
    home.revision += 1
    home.borrowing.on_load_report(replace(row, queue_tasks=5, revision=home.revision))
    home.borrowing.tick(home.now + 0.01)
    assert kinds(home.take()) == ["ReturnWorker"]


def test_an_if_idle_revocation_does_not_affect_a_busy_worker() -> None:
    home = Home()
    first = home.borrow()
    home.take()
    home.borrowing.on_revoke(LENT, if_idle=True)
    assert home.take() == []
    home.finish(LENT, first, 0, 2)
    home.take()
    home.borrowing.on_revoke(LENT, if_idle=True)
    assert kinds(home.take()) == ["ReturnWorker"]


def test_the_worker_of_an_actor_is_not_revoked() -> None:
    home = Home()
    home.lending.on_request(
        OTHER, 1, {"CPU": ONE}, {"CPU": ONE}, (), for_actor=True, may_wait=False, now=home.now
    )
    home.submit(3)
    home.take()
    home.lending.tick(home.now)
    home.lending.tick(home.now + 1)
    assert home.take() == []


def test_an_actor_may_hold_fewer_resources_than_its_placement_needs() -> None:
    home = Home()
    home.lending.on_request(
        OTHER, 1, {"CPU": ONE}, {}, (), for_actor=True, may_wait=False, now=home.now
    )
    assert lent(home).worker is not None
    assert home.scheduler.resources.available == {"CPU": ONE}


def test_the_lessee_is_notified_when_its_worker_dies() -> None:
    home = Home()
    ask(home)
    home.take()
    home.scheduler.worker_died(b"NODE0000", "killed")
    assert types.GrantedWorkerDied(OTHER, b"NODE0000", "killed") in home.take()
    assert home.scheduler.resources.available == {"CPU": ONE}


def test_the_workers_of_a_dead_lessee_are_killed_and_its_requests_are_dropped() -> None:
    home = Home()
    ask(home)
    ask(home, 2, patient=True)
    home.take()
    home.lending.node_lost(OTHER)
    assert kinds(home.take()) == ["Kill"]
    assert not home.scheduler.worker_requests
    home.lending.worker_returned(OTHER, b"NODE0000", spent=False)
    assert home.scheduler.resources.available == {"CPU": 0}, (
        "the CPU is not free until the worker is dead"
    )
    home.scheduler.worker_died(b"NODE0000", "killed")
    assert home.scheduler.resources.available == {"CPU": ONE}


def test_a_spent_worker_exits() -> None:
    home = Home()
    ask(home)
    home.take()
    home.lending.worker_returned(OTHER, b"NODE0000", spent=True)
    assert kinds(home.take()) == ["EXIT"]
    assert not home.scheduler.idle.get(())


def test_a_node_controls_only_the_workers_that_it_has_leased() -> None:
    home = Home()
    ask(home)
    home.take()
    assert not home.lending.is_granted_to(THIRD, b"NODE0000")
    home.lending.worker_returned(THIRD, b"NODE0000", spent=False)
    home.lending.on_end_worker(THIRD, b"NODE0000")
    assert home.take() == []
    assert home.lending.is_granted_to(OTHER, b"NODE0000")


def test_a_blocked_leased_worker_releases_its_cpu_on_the_executing_node() -> None:
    home = Home()
    ask(home)
    home.take()
    home.scheduler.blocked(b"NODE0000")
    assert home.scheduler.resources.available == {"CPU": ONE}
    home.scheduler.unblocked(b"NODE0000")
    assert home.scheduler.resources.available == {"CPU": 0}


@pytest.mark.parametrize("loses", [True, False])
def test_a_node_does_not_forward_a_worker_request(loses: bool) -> None:
    home = Home(others=2)
    home.submit(1)
    home.take()
    ask(home, patient=True)
    assert home.seek(0.5) == []
    if loses:
        home.lending.node_lost(OTHER)
        assert not home.lending.pending


def test_a_worker_leased_to_another_node_has_a_local_resource_grant() -> None:
    home = Home()
    ask(home)
    assert lent(home).worker == b"NODE0000"
    grant = home.scheduler.workers[b"NODE0000"].grant
    assert isinstance(grant, Grant)


@pytest.mark.reaches("brokers.scheduling.spillback._REQUESTS_MAX", 1)
def test_the_next_request_for_a_worker_waits_for_an_answer() -> None:
    home = Home()
    (asked,) = home.waits(30)
    assert home.seek(0.1) == []
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    assert len(home.seek(0.1)) == 1
