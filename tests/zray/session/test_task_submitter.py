"""Tests the task submitter: batching, numbering, duplicate results and retries."""

from collections.abc import Iterator

import msgpack
import pytest

from tests.task_client import ERROR, ME, NODE, ONE, TWO, Client
from tests.wire import plain
from zray.errors import RemoteProtocolError, UserError
from zray.protocol import messages, outcome
from zray.protocol.limits import BATCH_TASKS, BATCH_TASKS_MAX
from zray.session.batches import MODE_MAP, Inputs


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.tasks.check()
    made.references.check()


def test_tasks_of_one_class_are_sent_as_one_message(client: Client) -> None:
    client.submit(3)
    (((peer, header, payloads)),) = client.outbox.messages
    assert peer == NODE
    assert plain(header)[1] == [[client.plain.number, 1, 3, 0, 3, 0, 1, [], 0, False]]
    assert msgpack.unpackb(payloads[0]) == [b"arguments"] * 3


def test_task_numbers_stay_consecutive_around_other_allocations(client: Client) -> None:
    numbers = [client.tasks.submit(client.plain, b"", None) for _ in range(2)]
    taken = client.tasks.take_numbers()
    numbers.append(client.tasks.submit(client.plain, b"", None))
    client.tasks.close_open()
    assert numbers == [1, 2, 3]
    assert taken > BATCH_TASKS_MAX


def test_a_full_batch_is_sent_without_a_flush(client: Client) -> None:
    for _ in range(BATCH_TASKS + 1):
        client.tasks.submit(client.plain, b"", None)
    assert [rows[0][2] for (rows,) in client.sent(messages.Submit)] == [BATCH_TASKS]


def test_batches_are_larger_for_quick_tasks(client: Client) -> None:
    def sizes_after(each_us: float) -> list[int]:
        client.plain.record_duration(each_us, 1000)
        client.outbox.messages.clear()
        for _ in range(BATCH_TASKS_MAX):
            client.tasks.submit(client.plain, b"", None)
        return [rows[0][2] for (rows,) in client.sent(messages.Submit)]

    assert sizes_after(2) == [BATCH_TASKS_MAX]
    assert sizes_after(100) == [BATCH_TASKS] * (BATCH_TASKS_MAX // BATCH_TASKS)


def test_tasks_of_a_batch_have_the_same_remote_inputs(client: Client) -> None:
    """The node places a batch near its inputs, so a task with other inputs starts a new batch."""
    near, far = [b"1" * 16], [b"2" * 16]
    for inputs in (near, near, far, ()):
        client.tasks.submit(client.plain, b"arguments", None, Inputs(inputs))
    client.tasks.close_open()
    rows = [row for message in client.sent(messages.Submit) for row in message[0]]
    assert [(row[2], row[7]) for row in rows] == [(2, near), (1, far), (1, [])]


def test_tasks_that_become_ready_together_are_sent_as_one_batch(client: Client) -> None:
    first = client.tasks.take_numbers(6)
    for number in (first + 2, first, first + 1, first + 4):
        client.tasks.ready[number] = client.plain, b"arguments", None, Inputs()
    client.tasks.ready[first + 5] = client.double, b"arguments", None, Inputs()
    client.tasks.close_ready()
    rows = [row for message in client.sent(messages.Submit) for row in message[0]]
    assert [(row[1] - first, row[2]) for row in rows] == [(0, 3), (4, 1), (5, 1)]
    assert not client.tasks.ready


def test_a_ready_task_is_submitted_once_after_an_interrupt(client: Client) -> None:
    number = client.tasks.take_numbers()
    client.tasks.ready[number] = client.plain, b"arguments", None, Inputs()
    client.tasks.repair_after_interrupt()  # An asynchronous exception arrived before close_ready().
    # A second task becomes ready before the first is known to be sent.
    client.tasks.ready[client.tasks.take_numbers()] = client.plain, b"arguments", None, Inputs()
    client.tasks.ready[number] = client.tasks.ready[number + 1]
    client.tasks.close_ready()
    assert len(client.sent(messages.Submit)) == 2


def test_outcomes_may_come_in_parts_and_in_any_order(client: Client) -> None:
    batch = client.submit(3)
    client.arrive(batch, 1, TWO, TWO)
    assert list(batch.missing()) == [(0, 1)]
    client.arrive(batch, 0, ONE)
    assert client.results == {1: ONE, 2: TWO, 3: TWO}
    assert not client.tasks.batches


def test_each_return_is_a_separate_object(client: Client) -> None:
    batch = client.submit(1, client.double)
    client.arrive(batch, 0, ONE, TWO)
    assert client.results == {1: ONE, (1 << 40) + 1: TWO}


def test_the_first_result_wins(client: Client) -> None:
    batch = client.submit(2)
    client.arrive(batch, 0, ONE)
    client.arrive(batch, 0, TWO, TWO)
    client.arrive(batch, 0, TWO, TWO)
    assert client.results == {1: ONE, 2: TWO}


def test_a_result_that_arrives_after_completion_is_released(client: Client) -> None:
    batch = client.submit()
    client.arrive(batch, 0, ONE)
    client.arrive(batch, 0, outcome.stored(4096, 100), special=True)
    client.references.collect()
    assert client.sent(messages.RemoveRef) == [[[], [ME + bytes(7) + b"\1"]]]


def test_more_outcomes_than_tasks_are_refused(client: Client) -> None:
    batch = client.submit(2)
    with pytest.raises(RemoteProtocolError):
        client.arrive(batch, 1, ONE, ONE)


def test_two_attempts_of_a_map_may_be_split_differently(client: Client) -> None:
    """Found by simulation (seed 628): the items of an abandoned map leaked."""
    batch = client.submit_map(4)
    client.tasks.map_arrived(batch.first, 0, 2, b"ab")
    client.tasks.abandon([batch], frozenset())
    client.tasks.map_arrived(batch.first, 1, 3, b"bcd")
    assert not client.tasks.batches
    assert not client.results


def test_a_watched_map_item_becomes_an_object(client: Client) -> None:
    batch = client.submit_map(3)
    early = client.tasks.materialize_item(batch, 0)
    client.tasks.map_arrived(batch.first, 0, 3, b"abc")
    late = client.tasks.materialize_item(batch, 2)
    assert client.results == {early: b"a", late: b"c"}
    assert batch.mode == MODE_MAP


@pytest.mark.parametrize("others", [0, 9])
def test_unreferenced_results_of_an_abandoned_map_are_released(client: Client, others: int) -> None:
    """The behavior must not depend on how many other results the session has."""
    batch, results = client.submit_map(4), client.results
    results.update({bytes((number,)): b"v" for number in range(others)})
    for item in (1, 3):  # Items with separate results, such as errors.
        results[batch.first + item] = b"v"
    client.tasks.abandon([batch], frozenset({3}))
    assert list(client.references.garbage) == [batch.first + 1], (
        "the last result is still referenced"
    )
    results.clear()


# -- retries -------------------------------------------------------------------------------------


def test_each_task_has_its_own_retry_count(client: Client) -> None:
    """A crash that loses two parts of a batch costs each task one retry, not two."""
    batch = client.submit(10)
    client.sent(messages.Submit)
    assert client.tasks.retry(batch, 0, 3) == []
    assert client.tasks.retry(batch, 5, 8) == []
    assert [rows[0][3:7] for (rows,) in client.sent(messages.Submit)] == [
        [0, 3, 0, 0],
        [5, 8, 0, 0],
    ]
    assert client.tasks.retry(batch, 0, 10) == [(0, 3), (5, 8)]
    assert [rows[0][3:5] for (rows,) in client.sent(messages.Submit)] == [[3, 5], [8, 10]]


def test_a_task_without_retries_left_is_reported_as_exhausted(client: Client) -> None:
    batch = client.submit(1, client.double)
    assert client.tasks.retry(batch, 0, 1) == [(0, 1)]
    client.tasks.fail_item(batch, 0, ERROR)
    assert client.results == {1: ERROR, (1 << 40) + 1: ERROR}


def test_a_failed_task_keeps_the_outcome_it_had(client: Client) -> None:
    batch = client.submit(2)
    client.arrive(batch, 0, ONE)
    client.tasks.fail_item(batch, 0, ERROR)
    assert client.results == {1: ONE}


def test_unfinished_lists_the_ranges_without_a_result(client: Client) -> None:
    batch = client.submit(5)
    client.arrive(batch, 1, ONE, ONE)
    assert client.tasks.unfinished() == [(1, 0, 1), (1, 3, 5)]


@pytest.mark.reaches("protocol.ids.TASK_NUMBER_MAX")
def test_a_task_number_never_overflows_into_the_return_index(client: Client) -> None:
    client.tasks.next_number = 2**40 - 2
    assert client.tasks.take_numbers() == 2**40 - 2
    with pytest.raises(UserError, match="restart it"):
        client.tasks.take_numbers(2)
    with pytest.raises(UserError, match="restart it"):
        client.submit(1)
    assert not client.tasks.open
