"""Rounds: when tasks are taken for one, and how they are divided among leased workers.

What    Events into Tasks, messages out of the outbox; ends with check().
Never   opens a socket, or waits.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.outbox import taken
from tests.task_client import ERROR, NODE, ONE, WORKER, Client
from zray.protocol import messages
from zray.session.batches import TaskClass

OTHER = b"worker-2"
CPU = 10000


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    made.plain.spec[2] = {"CPU": CPU}
    made.tasks.rounds.resources = {"CPU": 2 * CPU}
    yield made
    made.tasks.check()
    made.references.check()


def begin(client: Client, count: int, task_class: TaskClass | None = None, *, waits=True) -> int:
    """Submit the tasks of a round; returns the first number."""
    client.tasks.rounds.is_awaited = lambda: waits
    return client.submit(count, task_class).first


def end(client: Client, each_us: int = 500) -> None:
    """Have all tasks end that workers or the node have, and those that follow them."""
    tasks = client.tasks
    while tasks.batches:
        batch = next(each for each in tasks.batches.values() if each.sent)
        tasks.timed(batch.first, batch.count, each_us * batch.count)
        client.arrive(batch, 0, *[ONE] * batch.count * batch.task_class.returns)


def repeat(client: Client, count: int, each_us: int = 500, task_class=None, times: int = 3) -> None:
    for _ in range(times):
        begin(client, count, task_class)
        end(client, each_us)
    taken(client.outbox)


def granted(client: Client, *workers: bytes | None) -> None:
    for worker in workers:
        assert client.plain.shape in client.tasks.leases.asked
        client.tasks.leases.granted(client.plain.shape, worker, recalled=False)


def leased(client: Client, count: int = 8, each_us: int = 500) -> None:
    """Have rounds until two workers are leased for them."""
    repeat(client, count)
    begin(client, count)
    granted(client, WORKER, OTHER)
    end(client, each_us)
    client.tasks.leases.look()
    taken(client.outbox)


def left(client: Client) -> list[tuple[bytes, int]]:
    """Return who has the tasks that have left, and how many."""
    batches = client.tasks.batches.values()
    return [(batch.target or NODE, batch.count) for batch in batches if batch.sent]


def test_the_fourth_round_is_divided_among_as_many_workers_as_fit(client: Client) -> None:
    repeat(client, 7, times=2)
    begin(client, 7)
    assert left(client) == [(NODE, 7)]
    end(client)
    begin(client, 7)
    assert left(client) == []
    granted(client, WORKER, OTHER)
    assert left(client) == [(WORKER, 3), (OTHER, 4)]
    assert not client.tasks.leases.asked


def test_later_rounds_cost_the_node_no_message(client: Client) -> None:
    leased(client)
    begin(client, 6)
    assert [peer for peer, _header, _payloads in client.outbox.messages] == [WORKER, OTHER]
    assert client.outbox.calls == []


def test_tasks_of_microseconds_stay_together(client: Client) -> None:
    leased(client, each_us=1)
    repeat(client, 8, each_us=1, times=1)
    begin(client, 8)
    assert left(client) == [(WORKER, 8)]


def test_of_a_long_round_who_is_free_first_gets_the_next_part(client: Client) -> None:
    leased(client)
    begin(client, 32)
    assert left(client) == [(WORKER, 8), (OTHER, 8)]
    (_first, second, *_waiting) = client.tasks.batches.values()
    client.arrive(second, 0, *[ONE] * 8)
    assert left(client) == [(WORKER, 8), (OTHER, 8)]
    assert len(client.tasks.leases.line) == 1


def test_a_long_round_that_nobody_waits_for_yet_is_for_the_node(client: Client) -> None:
    leased(client)
    begin(client, 32, waits=False)
    assert left(client) == [(NODE, 32)]


def test_long_tasks_are_for_the_node_and_so_are_the_workers(client: Client) -> None:
    leased(client, each_us=50_000)
    begin(client, 8)
    assert left(client) == [(NODE, 8)]
    assert client.sent(messages.UNLEASE) == [[WORKER], [OTHER]]


def test_where_other_nodes_might_help_only_short_rounds_stay(client: Client) -> None:
    client.tasks.rounds.longest_us = 2000
    leased(client, 4)
    repeat(client, 8, times=1)
    assert client.tasks.rounds.expected == 8
    begin(client, 9)
    assert left(client) == [(NODE, 9)]


@pytest.mark.parametrize(("count", "is_round"), [(2, True), (3, False)])
def test_tasks_that_must_not_run_twice_have_a_worker_each(client: Client, count, is_round) -> None:
    once = client.declare(retries=0)
    once.spec[2] = {"CPU": CPU}
    repeat(client, count, task_class=once)
    assert client.tasks.rounds.expected == (count if is_round else 0)


def test_tasks_of_two_functions_are_no_round(client: Client) -> None:
    another = client.declare(retries=1)
    for _ in range(5):
        begin(client, 4)
        begin(client, 4, another)
        end(client)
    assert not client.tasks.rounds.expected


def test_tasks_beside_others_that_are_under_way_are_no_round(client: Client) -> None:
    repeat(client, 8)
    client.submit_map(1)
    client.tasks.rounds.expected = 8
    begin(client, 8)
    assert left(client) == [(NODE, 1), (NODE, 8)]


def test_who_gets_no_lease_asks_ever_more_rarely(client: Client) -> None:
    asked = []
    for number in range(60):
        begin(client, 8)
        if client.tasks.leases.asked:
            asked.append(number)
            granted(client, None)
            assert left(client) == [(NODE, 4), (NODE, 4)]
        end(client)
    assert asked == [3, 11, 23, 43]


def test_who_gets_one_worker_goes_on_with_it(client: Client) -> None:
    repeat(client, 8)
    begin(client, 8)
    granted(client, WORKER, None)
    end(client)
    begin(client, 6)
    assert left(client) == [(WORKER, 6)]
    assert not client.tasks.leases.asked


def test_parts_that_wait_behind_a_task_that_does_not_end_go_to_the_node(client: Client) -> None:
    leased(client)
    begin(client, 32)
    client.tasks.leases.look()
    assert len(left(client)) == 2
    client.tasks.leases.look()
    assert left(client)[2:] == [(NODE, 8), (NODE, 8)]


def test_a_part_in_line_goes_to_the_node_when_one_of_it_is_cancelled(client: Client) -> None:
    leased(client)
    first = begin(client, 32)
    assert not client.tasks.cancel(first + 27, ERROR), "the node ends it"
    assert left(client)[2:] == [(NODE, 8)]
    assert client.tasks.batch_of(first + 27).sent
    assert first + 27 not in client.results


def test_of_a_worker_that_dies_only_what_has_not_ended_runs_again(client: Client) -> None:
    leased(client)
    first = begin(client, 8)
    client.arrive(client.tasks.batches[first], 0, ONE, ONE, ONE)
    taken(client.outbox)
    assert client.tasks.worker_died(WORKER, "killed") == []
    assert [rows[0][3:5] for (rows,) in client.sent(messages.SUBMIT)] == [[3, 4]]


def test_a_worker_that_is_leased_and_busy_goes_back_after_its_task(client: Client) -> None:
    leased(client)
    client.tasks.rounds.expected = 0
    single = client.submit()
    client.submit(7)
    assert client.sent(messages.UNLEASE) == [[OTHER]]
    client.arrive(single, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER]]
    assert client.tasks.leases.streak == 0, "the first of some is no synchronous task"


def test_as_many_tasks_as_there_are_idle_leases_get_one_each(client: Client) -> None:
    leased(client, each_us=50_000)
    client.submit(2)
    assert left(client) == [(WORKER, 1), (OTHER, 1)]


def test_tasks_whose_arguments_come_together_are_a_round(client: Client) -> None:
    leased(client)
    first = client.tasks.take_numbers(6)
    for at in range(6):
        client.tasks.submit_numbered(client.plain, first + at, b"arguments", at, ())
    client.tasks.close_ready()
    assert left(client) == [(WORKER, 3), (OTHER, 3)]
    assert [batch.keep for batch in client.tasks.batches.values()] == [[0, 1, 2], [3, 4, 5]]
    assert not client.tasks.ready


def test_tasks_that_leave_one_after_the_other_are_no_round(client: Client) -> None:
    for _ in range(5):
        for _ in range(4):
            client.submit(2)
        end(client)
    assert not client.tasks.rounds.expected


def test_tasks_of_several_threads_are_no_round(client: Client) -> None:
    client.tasks.leases.threads = ["one waits"]
    repeat(client, 9, times=5)
    assert not client.tasks.rounds.expected
