"""Leases: who gets one, for how long, and who waits in line for its worker.

What    Events into Tasks and its leases, messages out of the outbox; ends with check().
Never   opens a socket, or waits.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.outbox import taken
from tests.task_client import ERROR, ONE, TWO, WORKER, Client
from zray.protocol import messages
from zray.session.batches import TaskBatch


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.tasks.check()
    made.references.check()


def granted(client: Client, worker: bytes | None, *, recalled: bool = False) -> None:
    client.tasks.leases.granted(client.plain.shape, worker, recalled=recalled)


def lease(client: Client) -> None:
    """Work synchronously until the node is asked for a lease, and get it."""
    for _ in range(3):
        batch = client.submit()
        client.arrive(batch, 0, ONE)
    assert client.sent(messages.LEASE) == [[client.plain.number]]
    granted(client, WORKER)


def test_who_works_synchronously_calls_its_worker_directly(client: Client) -> None:
    lease(client)
    batch = client.submit()
    assert [peer for peer, _header, _payloads in client.outbox.messages] == [WORKER]
    assert batch.target == WORKER
    assert client.tasks.unfinished() == [], "the node knows nothing of it"


def test_a_lease_is_given_back_when_it_is_wanted(client: Client) -> None:
    lease(client)
    client.tasks.leases.recalled(WORKER, busy=False)
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def ask_for_lease(client: Client) -> TaskBatch:
    """Work synchronously until the node is asked for a lease; returns the task that waits."""
    for _ in range(2):
        client.arrive(client.submit(), 0, ONE)
    batch = client.submit()
    assert client.sent(messages.LEASE) == [[client.plain.number]]
    return batch


def test_a_recall_that_overtakes_its_lease_gives_the_lease_back_unused(client: Client) -> None:
    """The node recalls a lease once: who waits for the worker waited until we were idle."""
    batch = ask_for_lease(client)
    client.arrive(batch, 0, ONE)
    client.tasks.leases.recalled(WORKER, busy=False)
    assert client.sent(messages.UNLEASE) == [], "there is no lease yet"
    granted(client, WORKER)
    assert client.sent(messages.UNLEASE) == [[WORKER]]
    assert not client.tasks.leases.held


def test_a_recall_that_overtakes_its_lease_lets_the_waiting_task_run(client: Client) -> None:
    batch = ask_for_lease(client)
    client.tasks.leases.recalled(WORKER, busy=False)
    granted(client, WORKER)
    assert batch.target == WORKER
    assert client.tasks.leases.turn_runs
    client.tasks.leases.end_turn()
    assert client.sent(messages.UNLEASE) == [], "its task runs"
    client.arrive(batch, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_an_early_recall_is_good_for_one_lease_of_that_worker(client: Client) -> None:
    client.arrive(ask_for_lease(client), 0, ONE)
    client.tasks.leases.recalled(b"worker-2", busy=False)
    granted(client, WORKER)
    assert client.sent(messages.UNLEASE) == [], "another worker's"
    client.tasks.leases.recalled(WORKER, busy=False)
    client.sent(messages.UNLEASE)
    for lent_again in (True, False):
        granted(client, b"worker-2")
        assert client.sent(messages.UNLEASE) == [[b"worker-2"]] * lent_again


def test_who_uses_a_lease_that_others_wait_for_keeps_it_for_a_turn(client: Client) -> None:
    lease(client)
    client.tasks.leases.recalled(WORKER, busy=True)
    assert client.tasks.leases.turn_runs
    for _ in range(10):
        batch = client.submit()
        assert batch.target == WORKER
        client.arrive(batch, 0, ONE)
    assert client.sent(messages.UNLEASE) == []
    client.tasks.leases.end_turn()
    assert client.sent(messages.UNLEASE) == [[WORKER]]
    client.sent(messages.LEASE)
    client.submit()
    assert client.sent(messages.LEASE) == [[client.plain.number]], "it asks again at once"


def test_a_turn_that_ends_during_a_task_gives_the_lease_back_after_it(client: Client) -> None:
    lease(client)
    batch = client.submit()
    client.tasks.leases.recalled(WORKER, busy=False)
    client.tasks.leases.end_turn()
    assert client.sent(messages.UNLEASE) == []
    client.arrive(batch, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_a_lease_is_not_kept_for_a_turn_by_who_waits_for_the_node(client: Client) -> None:
    lease(client)
    client.submit()
    client.arrive(client.submit(), 0, ONE)  # It went to the node: the leased worker was in use.
    waiting = client.submit()
    held = client.tasks.leases.held[WORKER]
    assert held is not None
    held.batch = None
    client.tasks.leases.recalled(WORKER, busy=True)
    assert waiting.target is None
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_a_lease_for_a_turn_runs_the_task_that_asked_for_it(client: Client) -> None:
    for _ in range(2):
        client.arrive(client.submit(), 0, ONE)
    batch = client.submit()
    granted(client, WORKER, recalled=True)
    assert batch.target == WORKER
    client.tasks.leases.end_turn()
    client.arrive(batch, 0, ONE)
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_a_lease_nobody_uses_is_given_back(client: Client) -> None:
    lease(client)
    assert client.tasks.leases.sweep()
    assert not client.tasks.leases.sweep()
    assert client.sent(messages.UNLEASE) == [[WORKER]]


def test_a_task_on_a_leased_worker_that_dies_goes_to_the_node(client: Client) -> None:
    lease(client)
    batch = client.submit()
    client.sent(messages.RUN)
    assert client.tasks.worker_died(WORKER, "killed") == []
    assert len(client.sent(messages.SUBMIT)) == 1
    assert batch.target is None
    assert not client.tasks.leases.held


# -- the line ------------------------------------------------------------------------------------


def in_line(client: Client, count: int) -> tuple[TaskBatch, list[TaskBatch]]:
    """Lease a worker, keep it busy with one task and have others wait; returns these."""
    lease(client)
    running = client.submit()
    waiting = [client.submit() for _ in range(count)]
    assert [batch.target for batch in (running, *waiting)] == [WORKER, *[None] * count]
    kinds = [message[0] for message in taken(client.outbox)]
    assert messages.SUBMIT not in kinds
    assert kinds.count(messages.LEASE) == 1, "one more is asked for, once"
    return running, waiting


def test_threads_share_a_lease_one_task_after_the_other(client: Client) -> None:
    running, waiting = in_line(client, 3)
    for batch in waiting:
        client.arrive(running, 0, ONE)
        assert batch.target == WORKER
        running = batch
    client.arrive(running, 0, ONE)
    assert client.tasks.leases.held[WORKER]


def test_threads_share_the_workers_that_idle(client: Client) -> None:
    running, (waiting, last) = in_line(client, 2)
    granted(client, b"worker-2")
    assert (waiting.target, last.target) == (b"worker-2", None)
    client.arrive(running, 0, ONE)
    assert last.target == WORKER
    client.submit()
    assert client.sent(messages.LEASE) == [[client.plain.number]]
    granted(client, None)
    client.submit()
    assert client.sent(messages.LEASE) == [], "there are no more for a while"


def test_who_waits_behind_long_tasks_goes_to_the_node(client: Client) -> None:
    running, waiting = in_line(client, 2)
    client.tasks.leases.look()
    assert client.sent(messages.SUBMIT) == [], "once may be an accident"
    client.tasks.leases.look()
    assert len(client.sent(messages.SUBMIT)) == 2
    assert [batch.target for batch in (running, *waiting)] == [WORKER, None, None]
    client.submit()
    assert len(client.sent(messages.SUBMIT)) == 1, "the next ones do not wait at all"
    client.arrive(running, 0, ONE)
    assert client.submit().target == WORKER, "but for those that find it free"


def test_two_long_tasks_at_a_time_are_noticed_though_nobody_waits_at_the_look(
    client: Client,
) -> None:
    running, (waiting,) = in_line(client, 1)
    for _ in range(2):
        client.arrive(running, 0, ONE)
        client.arrive(waiting, 0, ONE)
        client.tasks.leases.look()
        running, waiting = client.submit(), client.submit()
    assert running.target == WORKER
    assert len(client.sent(messages.SUBMIT)) == 1


def quick(client: Client) -> TaskBatch:
    """Have threads share a lease whose tasks are quick; returns the one that runs."""
    running, waiting = in_line(client, 9)
    for batch in waiting:
        client.arrive(running, 0, ONE)
        running = batch
    client.tasks.leases.look()
    assert client.tasks.leases.is_quick
    client.outbox.messages.clear()
    return running


def submit_open(client: Client, count: int) -> list[int]:
    """Submit tasks as threads do, one by one: they find all leased workers busy."""
    numbers = []
    for _ in range(count):
        numbers.append(client.tasks.submit(client.plain, b"arguments", None))
        client.tasks.close_open()
    assert client.tasks.open
    assert client.outbox.messages == []
    return numbers


def free(client: Client, running: TaskBatch) -> None:
    """Have a leased worker end what it runs, and those that wait for one go there."""
    client.arrive(running, 0, ONE)
    assert client.tasks.leases.is_free
    client.tasks.close_open()


def test_quick_tasks_of_threads_go_to_a_leased_worker_together(client: Client) -> None:
    running = quick(client)
    first, *_others = submit_open(client, 4)
    free(client, running)
    (run,) = client.sent(messages.RUN)
    assert run[3:7] == [first, 4, 0, 4]
    batch = client.tasks.batches[first]
    assert (batch.target, batch.count) == (WORKER, 4)
    client.arrive(batch, 0, ONE, TWO, ONE, TWO)
    assert client.tasks.leases.held[WORKER].batch is None


def test_quick_tasks_are_divided_among_the_leased_workers_that_are_free(client: Client) -> None:
    running = quick(client)
    submit_open(client, 5)
    granted(client, b"worker-2")
    free(client, running)
    assert [run[4] for run in client.sent(messages.RUN)] == [3, 2]


def test_quick_tasks_that_take_refs_go_together_and_keep_them_when_they_are_given_back(
    client: Client,
) -> None:
    running, weights = quick(client), object()
    first, _second, last = (client.tasks.submit(client.plain, b"-", weights) for _ in range(3))
    client.tasks.close_open()
    free(client, running)
    assert [run[3:5] for run in client.sent(messages.RUN)] == [[first, 3]]
    client.tasks.given_back(WORKER, first, 2, 3)
    client.arrive(client.tasks.batches[first], 0, ONE, TWO)
    assert client.tasks.batches[last].keep == [weights], "one hold for all of them"


def test_tasks_that_must_not_run_twice_do_not_go_together(client: Client) -> None:
    running = quick(client)
    once = client.declare(retries=0)
    for _ in range(2):
        client.tasks.submit(once, b"arguments", None)
    client.tasks.close_open()
    assert client.tasks.open == {}
    client.arrive(running, 0, ONE)
    assert [run[4] for run in client.sent(messages.RUN)] == [1]


def test_what_waits_behind_a_long_task_at_a_leased_worker_goes_elsewhere(client: Client) -> None:
    running = quick(client)
    first, *others = submit_open(client, 4)
    free(client, running)
    client.outbox.messages.clear()
    client.tasks.given_back(WORKER, first, 2, 4)
    assert list(client.tasks.leases.line) == others[1:]
    batch = client.tasks.batches[first]
    assert batch.count == 2
    client.tasks.given_back(WORKER, first, 2, 4)  # An exception has cut it off: once more.
    assert list(client.tasks.leases.line) == others[1:]
    client.arrive(batch, 0, ONE, TWO)
    assert [run[3] for run in client.sent(messages.RUN)] == [others[1]]
    for number in others[1:]:
        client.arrive(client.tasks.batches[number], 0, ONE)
    assert client.tasks.batches == {}


def test_a_task_that_waits_for_a_leased_worker_can_be_cancelled(client: Client) -> None:
    running = quick(client)
    numbers = submit_open(client, 3)
    assert client.tasks.cancel(numbers[1], ERROR)
    assert client.results[numbers[1]] == ERROR
    client.arrive(running, 0, ONE)
    client.arrive(client.tasks.batches[numbers[0]], 0, ONE)
    assert [run[3] for run in client.sent(messages.RUN)] == [numbers[0], numbers[2]]


def test_a_cancelled_task_that_a_worker_gives_back_does_not_run(client: Client) -> None:
    running = quick(client)
    first, second = submit_open(client, 2)
    free(client, running)
    assert not client.tasks.cancel(second, ERROR), "its worker has it"
    client.tasks.given_back(WORKER, first, 1, 2)
    assert client.results[second] == ERROR
    assert second not in client.tasks.batches
    assert client.tasks.cancelled == {}


def test_a_cancelled_task_whose_worker_has_said_so_is_forgotten(client: Client) -> None:
    running = quick(client)
    first, second = submit_open(client, 2)
    free(client, running)
    assert not client.tasks.cancel(second, ERROR)
    client.arrive(client.tasks.batches[first], 1, ERROR, special=True)
    client.tasks.given_back(WORKER, first, 1, 2)
    assert client.tasks.cancelled == {}


def test_open_tasks_go_to_the_node_when_tasks_are_not_quick_any_more(client: Client) -> None:
    quick(client)
    numbers = submit_open(client, 2)
    client.tasks.leases.look()
    client.tasks.close_open()
    assert client.tasks.open == {}
    ((row,),) = client.sent(messages.SUBMIT)[0]
    assert row[1:3] == [numbers[0], 2]


def test_who_waits_behind_short_tasks_goes_on_waiting(client: Client) -> None:
    running, (waiting,) = in_line(client, 1)
    for _ in range(20):
        client.arrive(running, 0, ONE)
        running, waiting = waiting, client.submit()
    client.tasks.leases.look()
    assert client.sent(messages.SUBMIT) == []
    assert client.tasks.leases.line_runs


def test_more_than_one_worker_can_do_are_not_kept_in_line(client: Client) -> None:
    in_line(client, 32)
    client.submit()
    assert len(client.sent(messages.SUBMIT)) == 1


def test_who_is_in_line_when_the_turn_ends_waits_for_the_next_lease(client: Client) -> None:
    running, (waiting,) = in_line(client, 1)
    client.tasks.leases.recalled(WORKER, busy=True)
    client.tasks.leases.end_turn()
    granted(client, None)
    client.arrive(running, 0, ONE)
    unlease, asked = taken(client.outbox)
    assert (unlease[0], asked[0]) == (messages.UNLEASE, messages.LEASE)
    granted(client, b"worker-2")
    assert waiting.target == b"worker-2"


def test_who_is_in_line_when_a_lease_is_refused_goes_to_the_node(client: Client) -> None:
    ask_for_lease(client)
    client.submit()
    granted(client, None)
    assert len(client.sent(messages.SUBMIT)) == 2


def test_who_is_in_line_for_a_worker_that_dies_goes_to_the_node(client: Client) -> None:
    _running, (waiting,) = in_line(client, 1)
    granted(client, None)
    assert client.tasks.worker_died(WORKER, "killed") == []
    assert len(client.sent(messages.SUBMIT)) == 2
    assert waiting.target is None


def test_a_task_in_line_can_be_cancelled(client: Client) -> None:
    running, (waiting,) = in_line(client, 1)
    assert client.tasks.leases.cancel(waiting.first, b"\x02cancelled")
    assert not client.tasks.leases.cancel(running.first, b"\x02cancelled")
    client.arrive(running, 0, ONE)
    assert client.results[waiting.first] == b"\x02cancelled"
    assert client.sent(messages.RUN) == []


def test_tasks_of_several_threads_that_leave_together_share_the_lease_too(client: Client) -> None:
    running, (waiting,) = in_line(client, 1)
    first = client.submit(2)
    second = client.tasks.batches[first.first + 1]
    assert client.sent(messages.SUBMIT) == []
    for batch in (waiting, first, second):
        client.arrive(running, 0, ONE)
        assert batch.target == WORKER
        running = batch
    client.arrive(running, 0, ONE)
    client.tasks.leases.look()
    client.submit(2)
    assert len(client.sent(messages.SUBMIT)) == 1, "nobody waits any more"


def test_threads_that_begin_together_get_a_lease_soon(client: Client) -> None:
    for _ in range(20):
        client.submit()
    assert client.sent(messages.LEASE) == [[client.plain.number]]


def test_threads_that_always_submit_together_share_the_lease_again_after_long_tasks(
    client: Client,
) -> None:
    """Only single tasks counted towards the end of the time in which all go to the node."""
    running, _waiting = in_line(client, 2)
    client.tasks.leases.look()
    client.tasks.leases.look()
    client.arrive(running, 0, ONE)
    client.tasks.leases.threads = range(7)
    assert any(client.submit(8).target == WORKER for _ in range(20))
