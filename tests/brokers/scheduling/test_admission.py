"""Tests how retried tasks overcommit the resources of blocked tasks to avoid deadlock."""

from tests.brokers.scheduling.test_spillback import Home
from zray.brokers.resources.bundles import ResourcePools, in_group
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.admission import ANY_WAIT_S, OBJECT_WAIT_S
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import GrantWorker, Range, RequestRemoteWorker, Run
from zray.protocol.rows import Batch, Report
from zray.protocol.units import GPU, RESOURCE_UNITS

ONE = RESOURCE_UNITS
CLIENT, W1, W2, W3 = b"client-1", b"worker-1", b"worker-2", b"worker-3"
OWN, OTHER = b"NODE\0\0\0\0", b"OTHR\0\0\0\0"
SEAT = {"seat": ONE}


class Node:
    """A node with three workers and one "seat" resource, which a task on the first worker holds."""

    def __init__(self, *, holder_waits: bool = True) -> None:
        self.resources = ResourceSet({"CPU": 3 * ONE, **SEAT})
        self.scheduler = Scheduler(self.resources, pool_size=3, node=OWN)
        self.awaiting = {W1}
        self.scheduler.feasibility.admission.awaits_object = self.awaiting.__contains__
        spec = [b"f", "f", {"CPU": ONE, **SEAT}, 1, 3, None, 0, {}, 0]
        self.scheduler.declare(CLIENT, 0, spec)
        for worker in (W3, W2, W1):
            self.scheduler.worker_forked(worker, ())
            self.scheduler.worker_ready(worker)
        self.submit(1)
        if holder_waits:
            self.scheduler.blocked(W1)
        self.scheduler.commands.take()

    def submit(self, first: int) -> None:
        self.scheduler.submit(CLIENT, [Batch(0, first, 1, 0, 1, 0, 3)], [b""])

    def run_again(self, first: int) -> None:
        task_class = self.scheduler.classes[CLIENT, 0]
        self.scheduler.resubmit(Range(task_class, first, 1, 0, 1, 2, b"", 3))

    def begun(self, now: float) -> list[int]:
        """Tick at the given time and return the batches that have started."""
        self.scheduler.sweep(now, 60.0)
        self.scheduler.check()
        runs = [each for each in self.scheduler.commands.take() if isinstance(each, Run)]
        return [each.work.first for each in runs]

    def finish(self, worker: bytes, first: int, now: float) -> list[int]:
        self.scheduler.finished(worker, [Report(CLIENT, first, 0, 1, 100)], now)
        return self.begun(now)


def test_a_lost_task_may_use_the_resources_of_a_task_blocked_on_an_object() -> None:
    node = Node()
    node.submit(2)
    node.run_again(3)
    assert node.begun(OBJECT_WAIT_S / 2) == []
    assert node.begun(OBJECT_WAIT_S) == [3], "the earlier task does not start"
    assert node.finish(W2, 3, 2.0) == []
    node.scheduler.unblocked(W1)
    assert node.finish(W1, 1, 3.0) == [2]


def test_a_lost_task_waits_longer_for_a_task_blocked_on_something_else() -> None:
    node = Node()
    node.awaiting.clear()
    node.run_again(2)
    assert node.begun(ANY_WAIT_S - 1.0) == []
    assert node.begun(ANY_WAIT_S) == [2]


def test_a_lost_task_cannot_use_the_resources_of_a_running_task() -> None:
    node = Node(holder_waits=False)
    node.run_again(2)
    assert node.begun(2 * ANY_WAIT_S) == []
    assert node.finish(W1, 1, 2 * ANY_WAIT_S) == [2]


def test_lost_tasks_run_one_at_a_time_beside_a_blocked_task() -> None:
    node = Node()
    node.run_again(2)
    node.run_again(3)
    assert node.begun(OBJECT_WAIT_S) == [2, 3]
    assert [work.first for work in node.scheduler.workers[W2].outstanding] == [2, 3]


def test_a_blocked_lost_task_also_admits_another_lost_task() -> None:
    """A task that reconstructs an object may need another object that is also lost."""
    node = Node()
    node.run_again(2)
    assert node.begun(OBJECT_WAIT_S) == [2]
    node.scheduler.blocked(W2)
    node.awaiting.add(W2)
    node.run_again(3)
    assert node.begun(OBJECT_WAIT_S + 0.5) == []
    assert node.begun(2 * OBJECT_WAIT_S) == [3]
    node.scheduler.unblocked(W2)
    node.scheduler.unblocked(W1)
    node.submit(4)
    assert node.finish(W3, 3, 5.0) == []
    assert node.finish(W2, 2, 5.0) == []
    assert node.finish(W1, 1, 5.0) == [4], "no task starts until the overcommit is repaid"


def test_a_task_whose_worker_died_counts_as_lost() -> None:
    """Its resource may now belong to a task that waits for it."""
    node = Node(holder_waits=False)
    node.scheduler.worker_died(W1, "killed")
    assert node.begun(0.0) == [1], "the task starts before all others"
    (holder,) = [each.process for each in node.scheduler.workers.values() if each.outstanding]
    node.submit(2)
    node.scheduler.worker_died(holder, "killed")
    assert node.begun(0.0) == [1]


def test_a_task_blocked_on_memory_keeps_its_cpu_until_it_blocks_on_something_else() -> None:
    """Otherwise many tasks would each load part of their arguments, and none could run."""
    scheduler = Scheduler(ResourceSet({"CPU": ONE}), pool_size=2, node=OWN)
    awaiting = {W1}
    scheduler.feasibility.admission.awaits_memory = awaiting.__contains__
    scheduler.declare(CLIENT, 0, [b"f", "f", {"CPU": ONE}, 1, 3, None, 0, {}, 0])
    for worker in (W2, W1):
        scheduler.worker_forked(worker, ())
        scheduler.worker_ready(worker)
    for first in (1, 2):
        scheduler.submit(CLIENT, [Batch(0, first, 1, 0, 1, 0, 3)], [b""])
    scheduler.commands.take()
    scheduler.blocked(W1)
    for now in (1.0, 2.0):
        scheduler.sweep(now, 60.0)
    scheduler.reclaimed(W1, [[CLIENT, 2, 0, 1]])
    assert not [each for each in scheduler.commands.take() if isinstance(each, Run)]
    awaiting.clear()
    scheduler.sweep(3.0, 60.0)
    assert not [each for each in scheduler.commands.take() if isinstance(each, Run)], (
        "the task's arguments may all have arrived"
    )
    scheduler.sweep(4.0, 60.0)
    scheduler.check()
    assert [each.work.first for each in scheduler.commands.take() if isinstance(each, Run)] == [2]


def test_a_spillback_request_for_a_lost_task_may_overcommit_the_executing_node() -> None:
    node = Node()
    request = {"number": 1, "placement": SEAT, "resources": SEAT, "env": ()}
    for number, was_lost in ((1, False), (2, True)):
        node.scheduler.remote_grants.on_request(
            OTHER,
            **request | {"number": number},
            for_actor=False,
            may_wait=True,
            is_recovery=was_lost,
            now=0.0,
        )
    node.scheduler.sweep(OBJECT_WAIT_S, 60.0)
    lent = [each for each in node.scheduler.commands.take() if isinstance(each, GrantWorker)]
    assert [(each.request, each.worker is not None) for each in lent] == [(2, True)]


# -- resource accounting -------------------------------------------------------------------------


def test_a_gpu_is_shared_only_with_a_blocked_task() -> None:
    account = ResourceSet({GPU: 2 * ONE})
    waits, runs = account.acquire({GPU: ONE}), account.acquire({GPU: ONE})
    assert waits is not None
    assert runs is not None
    beside = account.acquire_overcommitted({GPU: ONE}, [waits])
    account.check()
    assert beside is not None
    assert beside.gpu_ids == waits.gpu_ids
    assert account.acquire_overcommitted({GPU: ONE}, [waits]) is None
    account.release(runs)
    account.check()
    assert not account.fits({GPU: ONE}), "the resources are overcommitted"
    account.release(waits)
    account.check()
    assert account.acquire({GPU: ONE}) is not None


def test_overcommit_in_a_bundle_uses_only_blocked_tasks_of_the_same_bundle() -> None:
    accounts = ResourcePools({"CPU": 4 * ONE, "seat": 2 * ONE})
    group = b"group"
    for index in (0, 1):
        grant = accounts.acquire(SEAT)
        assert grant is not None
        accounts.open(group, index, grant)
    waits = accounts.acquire(in_group(SEAT, group, 0))
    assert waits is not None
    assert not accounts.fits_overcommitted(SEAT, [waits]), (
        "resources outside the bundle do not belong to a blocked task"
    )
    assert not accounts.fits_overcommitted(in_group(SEAT, group, 0), [])
    beside = accounts.acquire_overcommitted(in_group(SEAT, group, 0), [waits])
    assert beside is not None
    accounts.check()
    for each in (waits, beside):
        accounts.release(each)
        accounts.check()
    assert accounts.fits(in_group(SEAT, group, 0))


def test_a_blocked_task_does_not_share_the_gpu_of_its_bundle_with_outside_tasks() -> None:
    accounts = ResourcePools({"CPU": 2 * ONE, GPU: ONE})
    grant = accounts.acquire({"CPU": ONE, GPU: ONE})
    assert grant is not None
    accounts.open(b"group", 0, grant)
    waits = accounts.acquire(in_group({GPU: ONE}, b"group", 0))
    assert waits is not None
    assert not accounts.fits_overcommitted({GPU: ONE}, [waits])
    assert accounts.acquire_overcommitted({"CPU": ONE}, [waits]) is not None


def test_a_lost_task_requests_spillback_before_other_tasks() -> None:
    home = Home()
    home.submit(1, disk=ONE)
    home.hear(OTHER, {"CPU": ONE, "disk": ONE}, {"CPU": ONE, "disk": 0})
    first = home.submit(1, disk=ONE)
    task_class = home.scheduler.classes[b"NODEclnt", 1]
    home.scheduler.resubmit(Range(task_class, first + 1, 1, 0, 1, 2, b"", 3))
    asked = [
        (each.may_wait, each.is_recovery)
        for each in home.seek()
        if isinstance(each, RequestRemoteWorker)
    ]
    assert asked == [(True, True), (True, False)]
