"""Tests how the scheduler grants, queues, revokes and rejects worker leases."""

from collections.abc import Iterator
from typing import NamedTuple

import pytest
from msgspec.structs import astuple

from tests.brokers.scheduling.test_scheduler import CLIENT, ONE, OTHER, W1, W2, Node
from zray.brokers.processes.outbox import Notify
from zray.brokers.resources.bundles import ResourcePools, in_group
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import LeaseReply, WorkerRequest
from zray.protocol import messages
from zray.protocol.limits import LEASE_WAIT_S
from zray.protocol.rows import Report

THIRD, FOURTH = b"client-3", b"client-4"


@pytest.fixture
def node() -> Iterator[Node]:
    made = Node()
    made.declare(THIRD, 0, {"CPU": ONE})
    made.start(W1, W2)
    yield made
    made.scheduler.check()


def lend_both(node: Node) -> None:
    """Lease one worker each to CLIENT and OTHER."""
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.lease(OTHER, 0)
    granted = [each for each in node.commands() if isinstance(each, LeaseReply)]
    assert {each.worker for each in granted} == {W1, W2}


class Recalled(NamedTuple):
    """A revoked lease."""

    client: bytes
    worker: bytes


def recalled(node: Node) -> Recalled:
    """Return the revoked lease, and assert that there is no other command."""
    (line,) = node.commands()
    assert isinstance(line, Notify)
    assert isinstance(line.message, messages.RevokeLease)
    return Recalled(line.peer, *astuple(line.message))


def lease_of(node: Node, client: bytes) -> bytes:
    (worker,) = (
        worker.process for worker in node.scheduler.workers.values() if worker.lessee == client
    )
    return worker


def test_an_idle_worker_is_leased_immediately(node: Node) -> None:
    node.scheduler.lease(CLIENT, 0)
    assert [type(each) for each in node.commands()] == [LeaseReply]


def test_a_request_is_rejected_if_no_lease_could_be_revoked_for_it(node: Node) -> None:
    node.submit(1, 500)
    node.scheduler.tick(1.0)
    node.commands()
    node.scheduler.lease(OTHER, 0)
    assert LeaseReply(OTHER, 0, None, False) in node.commands()


@pytest.mark.parametrize("group", [b"", b"some"], ids=["alone", "in a group"])
@pytest.mark.parametrize("kind", ["GPU", "TPU"])
def test_a_task_that_needs_an_accelerator_gets_no_lease_because_leases_carry_no_device_ids(
    kind: str, group: bytes
) -> None:
    node = Node()
    accounts = ResourcePools({"CPU": 2 * ONE, kind: ONE}, ("0" if kind == "GPU" else f"{kind}:0",))
    node.scheduler = Scheduler(accounts, pool_size=2)
    node.start(W1, W2)
    if group:
        held = accounts.acquire({"CPU": ONE, kind: ONE})
        assert held is not None
        accounts.open(group, 0, held)
    node.declare(CLIENT, 7, in_group({"CPU": ONE, kind: ONE}, group, -1))
    node.scheduler.lease(CLIENT, 7)
    assert LeaseReply(CLIENT, 7, None, False) in node.commands()


def test_a_request_waits_if_only_short_tasks_are_running(node: Node) -> None:
    """Otherwise many synchronous callers would push each other into the queue and stay there."""
    for first, client in ((1, CLIENT), (2, OTHER)):
        node.submit(first, 1, client=client)
    node.commands()
    node.scheduler.lease(THIRD, 0)
    assert not node.commands()
    assert node.scheduler.needs_tick()
    worker = node.scheduler.workers[W1]
    (work,) = worker.outstanding
    node.scheduler.finished(W1, [Report(work.task_class.client, work.first, 0, 1, 10)], 0.001)
    assert LeaseReply(THIRD, 0, W1, False) in node.commands()


def test_a_waiting_request_is_rejected_if_the_running_tasks_turn_out_to_be_long(node: Node) -> None:
    for first, client in ((1, CLIENT), (2, OTHER)):
        node.submit(first, 1, client=client)
    node.scheduler.lease(THIRD, 0)
    node.commands()
    node.scheduler.tick(1.0)
    assert LeaseReply(THIRD, 0, None, False) in node.commands()


def test_a_request_waits_for_a_revoked_lease_if_all_workers_are_leased(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    recall = recalled(node)
    node.scheduler.unlease(recall.client, recall.worker)
    assert node.commands() == [LeaseReply(THIRD, 0, recall.worker, False)]


def test_a_second_lease_is_revoked_for_the_queue_if_the_first_runs_a_long_task(node: Node) -> None:
    lend_both(node)
    node.submit(1, 2)
    first = recalled(node)
    assert node.scheduler.needs_tick()
    node.scheduler.tick(0.01)
    second = recalled(node)
    assert second.worker != first.worker
    node.scheduler.tick(0.02)
    assert not node.commands()
    assert not node.scheduler.needs_tick(), "no lease is left to revoke"
    node.scheduler.unlease(second.client, second.worker)
    assert {each.worker for each in node.commands()} == {second.worker}


def test_contended_leases_rotate_among_the_waiting_clients(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    recall = recalled(node)
    node.scheduler.unlease(recall.client, recall.worker)
    node.commands()
    node.scheduler.lease(recall.client, 0)
    second = recalled(node)
    assert second.worker != recall.worker
    node.declare(FOURTH, 0, {"CPU": ONE})
    node.scheduler.lease(FOURTH, 0)
    third = recalled(node)
    assert third.client == THIRD
    node.scheduler.unlease(second.client, second.worker)
    assert node.commands() == [LeaseReply(recall.client, 0, second.worker, False)]
    node.scheduler.unlease(THIRD, third.worker)
    assert node.commands() == [LeaseReply(FOURTH, 0, third.worker, False)]


def test_a_lessee_gets_a_second_worker_only_if_one_is_idle(node: Node) -> None:
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.lease(CLIENT, 0)
    assert {each.worker for each in node.commands()} == {W1, W2}
    node.scheduler.lease(CLIENT, 0)
    assert node.commands() == [LeaseReply(CLIENT, 0, None, False)], (
        "no lease is revoked for the request"
    )
    node.scheduler.lease(OTHER, 0)
    recall = recalled(node)
    node.scheduler.lease(CLIENT, 0)
    assert node.commands() == [LeaseReply(CLIENT, 0, None, False)]
    node.scheduler.unlease(CLIENT, recall.worker)
    assert node.commands() == [LeaseReply(OTHER, 0, recall.worker, False)]


def test_queue_and_waiting_clients_take_turns(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    node.submit(1, 1, client=CLIENT)
    node.submit(2, 1, client=CLIENT)
    worker = lease_of(node, CLIENT)
    node.commands()
    node.scheduler.unlease(CLIENT, worker)
    assert node.runs() == [(worker, 1, 0, 1)]
    node.scheduler.finished(worker, [Report(CLIENT, 1, 0, 1, 10)], 1.0)
    (granted, *_recall) = node.commands()
    assert granted == LeaseReply(THIRD, 0, worker, False), (
        "the lease request precedes the next queued task"
    )
    node.scheduler.lease(CLIENT, 0)
    node.scheduler.unlease(THIRD, worker)
    assert node.runs() == [(worker, 2, 0, 1)], "the queued task precedes the next lease request"


def test_a_pending_actor_gets_a_worker_although_clients_wait_for_leases(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    node.scheduler.request_worker(WorkerRequest(b"a" * 16, {"CPU": ONE}, {"CPU": ONE}, ()))
    node.scheduler.schedule()
    for revoked in [each for each in node.commands() if isinstance(each, Notify)]:
        node.scheduler.unlease(revoked.peer, revoked.message.worker)
        node.scheduler.lease(revoked.peer, 0)
    assert not node.scheduler.worker_requests


def test_the_lease_request_of_a_dead_client_is_dropped(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    recall = recalled(node)
    node.scheduler.client_died(THIRD)
    node.scheduler.unlease(recall.client, recall.worker)
    assert not [each for each in node.commands() if isinstance(each, LeaseReply)]


def test_a_waiting_request_gets_a_replacement_worker_if_all_leased_workers_die(node: Node) -> None:
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    node.commands()
    for worker in (W1, W2):
        node.scheduler.worker_died(worker, "killed")
    commands = node.commands()
    # The node forks two replacements, and one of them serves the request.
    assert LeaseReply(THIRD, 0, None, False) not in commands
    node.scheduler.worker_forked(b"worker-3", ())
    node.scheduler.worker_ready(b"worker-3")
    assert LeaseReply(THIRD, 0, b"worker-3", False) in node.commands()


def test_a_request_does_not_wait_for_a_revoked_lease_whose_task_is_blocked(node: Node) -> None:
    """Regression: the task may wait for the requester, so deep chains stalled for 0.4 s."""
    fourth, third_worker = b"client-4", b"worker-3"
    node.declare(fourth, 0, {"CPU": ONE})
    lend_both(node)
    node.scheduler.lease(THIRD, 0)
    recall = recalled(node)
    node.scheduler.worker_forked(third_worker, ())
    node.scheduler.worker_ready(third_worker)
    node.scheduler.blocked(recall.worker)
    assert LeaseReply(THIRD, 0, third_worker, False) in node.commands()
    node.scheduler.lease(fourth, 0)
    other = recalled(node)
    assert other.worker not in (recall.worker, third_worker)


def test_a_lease_is_revoked_for_tasks_behind_a_long_task(node: Node) -> None:
    """Regression: the tasks waited for the long task while a client leased the other worker."""
    node.scheduler.lease(OTHER, 0)
    lent = lease_of(node, OTHER)
    node.submit(1, 4)
    (busy,) = {W1, W2} - {lent}
    node.commands()
    node.scheduler.tick(0.01)
    assert node.commands() == [], "most tasks finish within this time"
    node.scheduler.tick(0.03)
    assert node.commands() == [Notify(busy, messages.StealRequest(None))]
    node.give_back(busy)
    assert recalled(node) == (OTHER, lent)
    node.scheduler.unlease(OTHER, lent)
    assert node.items(busy) == [0]
    assert node.items(lent)


def test_a_request_that_no_lease_here_could_satisfy_is_rejected_at_once(node):
    lend_both(node)
    node.declare(FOURTH, 0, {"elsewhere": ONE})
    node.scheduler.lease(FOURTH, 0)
    assert node.commands() == [LeaseReply(FOURTH, 0, None, False)]


def test_a_request_is_rejected_if_the_revoked_lease_does_not_end_in_time(node):
    lend_both(node)
    node.scheduler.tick(1.0)
    node.scheduler.lease(THIRD, 0)
    recalled(node)
    for now in (5.0, 5.0 + LEASE_WAIT_S / 2):
        node.scheduler.tick(now)
    assert node.commands() == []
    node.scheduler.tick(5.0 + LEASE_WAIT_S * 2)
    assert node.commands() == [LeaseReply(THIRD, 0, None, False)]
