"""Windows: tasks that one thread keeps under way lie behind each other at its leased workers.

What    Events into Tasks and its leases, messages out of the outbox; ends with check().
Never   opens a socket, or waits.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.outbox import taken
from tests.task_client import ERROR, ONE, WORKER, Client
from zray.protocol import messages
from zray.session.batches import TaskBatch

OTHER = b"worker-2"


@pytest.fixture
def client() -> Iterator[Client]:
    """One with two leases, whose tasks take a millisecond."""
    made = Client()
    made.plain.each_us = 1000
    for worker in (WORKER, OTHER):
        made.tasks.leases.granted(made.plain.shape, worker, recalled=False)
    taken(made.outbox)
    yield made
    made.tasks.check()
    made.references.check()


def singles(client: Client, count: int) -> list[TaskBatch]:
    """Submit tasks one by one; the node has no more workers."""
    made = []
    for _ in range(count):
        made.append(client.submit())
        if client.tasks.leases.asked:
            client.tasks.leases.granted(client.plain.shape, None, recalled=False)
    return made


def test_each_goes_to_the_worker_that_has_the_fewest(client: Client) -> None:
    batches = singles(client, 6)
    assert [batch.target for batch in batches] == [WORKER, OTHER] * 3
    for batch in batches[1:4:2]:
        client.arrive(batch, 0, ONE)
    assert [batch.target for batch in singles(client, 2)] == [OTHER, OTHER]
    assert client.tasks.leases.line == {}


def test_a_lease_goes_back_when_all_that_lay_at_its_worker_has_ended(client: Client) -> None:
    first, _other, second = singles(client, 3)
    client.tasks.leases.recalled(WORKER, busy=True)
    client.tasks.leases.end_turn()
    client.arrive(first, 0, ONE)
    assert client.sent(messages.UNLEASE) == []
    assert singles(client, 1)[0].target == OTHER
    client.arrive(second, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_long_tasks_lie_behind_none(client: Client) -> None:
    client.plain.each_us = 50_000
    first, second, third = singles(client, 3)
    assert (third.target, third.sent) == (None, True)
    client.arrive(first, 0, ONE)
    client.arrive(second, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER], [OTHER]]
    singles(client, 100)
    assert client.sent(messages.LEASE) == [], "it would be in the way of the queue"


def test_a_window_that_is_too_much_for_the_workers_is_for_the_node(client: Client) -> None:
    batches = singles(client, 60)
    assert sum(batch.target is not None for batch in batches) == 42
    assert all(batch.sent for batch in batches)


def test_none_lies_behind_a_task_that_must_not_run_twice(client: Client) -> None:
    once = client.declare(retries=0)
    assert client.submit(task_class=once).target == WORKER
    assert [batch.target for batch in singles(client, 3)] == [OTHER] * 3
    assert client.submit(task_class=once).target is None


def test_what_a_worker_gives_back_goes_to_another_and_so_do_the_next(client: Client) -> None:
    long, _other, behind = singles(client, 3)
    for _ in range(2):  # An exception has cut it off: once more.
        client.tasks.given_back(WORKER, behind.first, 0, 1)
    assert behind.target == OTHER
    assert [run[3] for run in client.sent(messages.RUN)].count(behind.first) == 2
    assert singles(client, 1)[0].target == OTHER
    client.arrive(long, 0, ONE)
    assert [batch.target for batch in singles(client, 2)] == [WORKER, WORKER]


def test_a_cancelled_task_that_is_given_back_does_not_run(client: Client) -> None:
    *_running, behind = singles(client, 3)
    taken(client.outbox)
    assert not client.tasks.cancel(behind.first, ERROR)
    client.tasks.given_back(WORKER, behind.first, 0, 1)
    assert client.results[behind.first] == ERROR
    assert client.sent(messages.RUN) == []


def test_a_task_that_ends_before_its_turn_leaves_the_others_in_order(client: Client) -> None:
    first, _a, second, _b, third = singles(client, 5)
    client.arrive(second, 0, ERROR, special=True)
    client.arrive(first, 0, ONE)
    assert client.tasks.leases.held[WORKER].batch == third.first


def test_all_that_lay_at_a_worker_that_dies_goes_to_the_node(client: Client) -> None:
    batches = singles(client, 5)
    assert client.tasks.worker_died(WORKER, "killed") == []
    assert [rows[0][1] for (rows,) in client.sent(messages.SUBMIT)] == [
        batch.first for batch in batches[::2]
    ]


def test_who_was_cut_off_finds_again_what_lies_where(client: Client) -> None:
    first, _other, second = singles(client, 3)
    lease = client.tasks.leases.held[WORKER]
    lease.behind.clear()
    client.tasks.mend()
    assert (lease.batch, lease.behind) == (first.first, [second.first])


def test_one_task_that_has_waited_for_its_cpu_does_not_make_all_seem_long(client: Client) -> None:
    client.plain.took(15_000, 1)
    assert client.plain.each_us < 2000
    client.plain.took(50_000, 1)
    assert client.plain.each_us > 10_000


@pytest.mark.parametrize(("backlog_us", "asks"), [(20_000, 1), (2000, 0)])
def test_no_lease_is_asked_for_a_window_that_it_could_not_hold(backlog_us, asks) -> None:
    client = Client()
    client.plain.each_us = 1000
    client.tasks.leases.cpus, client.tasks.leases.backlog_us = 2, backlog_us
    for _ in range(12):
        client.submit()
    assert len(client.sent(messages.LEASE)) == asks
