"""Tests Session's message handling: pending arguments, worker deaths and generators."""

import time
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from tests.argument_records import record, submit_map
from tests.outbox import sent
from tests.wire import decode, received
from zray.protocol import messages, outcome
from zray.protocol.codec import encode
from zray.protocol.ids import object_id, return_number
from zray.protocol.specs import TaskSpec
from zray.session.batches import MODE_CALLS, TaskClass
from zray.session.session import Session

ME, NODE, WORKER, OTHER = b"a-client", b"the-node", b"worker-1", b"worker-2"
ONE, TWO, BOOM = b"\x80one", b"\x80two", b"\x02boom"
ACTOR = object_id(ME, 77)


class Client:
    """A session and one function."""

    def __init__(self) -> None:
        self.session = Session(ME, NODE, lambda what, reason: b"\x02" + what.encode())
        self.function: TaskClass = self.session.tasks.register_class(
            TaskSpec(b"f", "f", {}, 1, 1, None, 0, {}, 0)
        )

    def handle(self, sender, message, payloads=()):
        self.session.handle(sender, received(message), list(payloads))
        self.session.after_arrival()

    def arrive(self, number: int, found: bytes) -> None:
        """Deliver the result of a task."""
        self.handle(
            WORKER, messages.Results(number, 0, 1, True, 0), payloads=(msgpack.packb([found]),)
        )

    def submit(self) -> int:
        number = self.session.tasks.submit(self.function, b"", None)
        self.session.flush()
        return number

    def hold(self, *keys: int) -> int:
        """Submit a task that takes these objects as arguments, and return its number."""
        slots = {key: [position] for position, key in enumerate(keys)}
        return self.session.resolver.submit_task(self.function, record(), slots, None)

    def sent(self, kind: int) -> list[list[Any]]:
        self.session.flush()
        return sent(self.session.outbox, kind)


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.session.check()


def test_a_task_is_submitted_when_its_last_argument_arrives(client: Client) -> None:
    first, second = client.submit(), client.submit()
    client.sent(messages.Submit)
    client.hold(first, second)
    client.arrive(first, ONE)
    assert client.sent(messages.Submit) == []
    client.arrive(second, TWO)
    assert len(client.sent(messages.Submit)) == 1


def test_the_middle_tasks_of_many_chains_are_sent_as_one_batch(client: Client) -> None:
    firsts = [client.submit() for _ in range(5)]
    middles = []
    for first in firsts:
        middles.append(client.hold(first))
        client.hold(middles[-1])
    client.sent(messages.Submit)
    for first in firsts:
        packed = encode(messages.Results(first, 0, 1, True, 0))
        client.session.handle(WORKER, decode(packed), [msgpack.packb([ONE])])
    client.session.after_arrival()
    assert [rows[0][1:3] for (rows,) in client.sent(messages.Submit)] == [[middles[0], 5]]


@pytest.mark.parametrize("payloads", [(msgpack.packb([ONE, TWO]),), (ONE, TWO)])
def test_results_arrive_as_one_list_or_as_separate_payloads(
    client: Client, payloads: tuple[bytes, ...]
) -> None:
    tasks = client.session.tasks
    first, second = (tasks.submit(client.function, b"", None) for _ in range(2))
    client.session.flush()
    client.handle(WORKER, messages.Results(first, 0, 2, False, 0), payloads=payloads)
    assert [client.session.results[number] for number in (first, second)] == [ONE, TWO]


@pytest.mark.parametrize(("listed", "payloads"), [([ONE], ()), ([], (ONE,))])
def test_replies_carry_results_inline_or_as_payloads(
    client: Client, listed: list[bytes], payloads: tuple[bytes, ...]
) -> None:
    number = client.submit()
    client.handle(WORKER, messages.Replies([number], listed, False), payloads=payloads)
    assert client.session.results[number] == ONE


def test_a_task_has_its_name_wherever_it_waits(client: Client) -> None:
    session = client.session
    sent, gathers = client.submit(), session.tasks.submit(client.function, b"", None)
    numbers = (sent, gathers, client.hold(sent))
    assert [session.name_of(number) for number in numbers] == ["f"] * 3
    assert session.name_of(numbers[-1] + 1) == ""


def test_an_argument_that_failed_fails_the_whole_chain_at_once(client: Client) -> None:
    """Found by simulation (seed 60): the last task of the chain waited forever."""
    first = client.submit()
    second = client.hold(first)
    third = client.hold(second)
    client.arrive(first, BOOM)
    assert client.session.results == {first: BOOM, second: BOOM, third: BOOM}
    assert not client.session.resolver.waiting


def test_a_waiting_call_is_in_the_outbox_once_its_argument_arrives(client: Client) -> None:
    """Found by simulation (seed 253): the I/O layer checks only the outbox."""
    from zray.session.routes import ActorCall

    session = client.session
    argument = client.submit()
    route = session.actors.route(ACTOR)
    client.handle(NODE, messages.ActorState([[ACTOR, "ALIVE", WORKER, "endpoint", 0, b""]]))
    call = ActorCall(session.tasks.take_numbers(), "m", 1, None, None, 0)
    session.actors.call(route, call)
    session.resolver.add_actor_call(route, call.number, "m", record(), {argument: [0]})
    session.flush()
    session.outbox.messages.clear()
    client.arrive(argument, ONE)
    assert [peer for peer, _header, _payloads in session.outbox.messages] == [WORKER]


def test_an_error_among_the_items_of_a_map_does_not_end_the_others(client: Client) -> None:
    failed = client.submit()
    client.sent(messages.Submit)
    batch = client.session.tasks.map_batch(client.function, MODE_CALLS, 3, [])
    calls = [(record(), {}), (record(), {failed: [0]}), (record(), {})]
    client.session.resolver.submit_map(batch, calls)
    client.arrive(failed, BOOM)
    assert [rows[0][1:3] for (rows,) in client.sent(messages.Submit)] == [[batch.first, 3]]
    assert batch.done == bytearray(3)


# -- deaths --------------------------------------------------------------------------------------


def test_after_a_death_the_session_reconciles_its_tasks_with_the_node(client: Client) -> None:
    number = client.submit()
    client.sent(messages.Submit)
    client.handle(NODE, messages.ProcessDied(WORKER, "killed"))
    assert client.session.dead_workers
    client.session.reconcile()
    assert client.sent(messages.Reconcile) == [[[[number, 0, 1]]]]
    client.handle(NODE, messages.Reconciled([[number, 0, 1]]))
    assert len(client.sent(messages.Submit)) == 1
    client.handle(NODE, messages.Reconciled([[number, 0, 1]]))
    assert client.session.results == {number: b"\x02task"}


def test_a_reconcile_request_is_sent_after_the_submissions_that_it_covers(client: Client) -> None:
    """Found by simulation (seed 159): the request overtook a submission, which then ran twice."""
    client.submit()
    client.session.reconcile()
    kinds = [type(decode(header)) for _peer, header, _p in client.session.outbox.messages]
    assert kinds == [messages.Submit, messages.Reconcile]


def test_a_death_during_reconciliation_does_not_submit_a_task_twice(client: Client) -> None:
    """Found by simulation (seed 16933): two replies listed the task as missing, so it ran twice."""
    number = client.submit()
    client.sent(messages.Submit)
    client.handle(NODE, messages.ProcessDied(WORKER, "killed"))
    client.session.reconcile()
    client.handle(NODE, messages.ProcessDied(OTHER, "killed"))
    client.session.reconcile()
    assert len(client.sent(messages.Reconcile)) == 1
    client.handle(NODE, messages.Reconciled([[number, 0, 1]]))
    assert len(client.sent(messages.Submit)) == 1
    assert client.session.dead_workers, "the I/O layer would not reconcile the other worker"
    client.session.reconcile()
    assert client.sent(messages.Reconcile) == [[[[number, 0, 1]]]]


def test_orphaned_results_are_released_unless_the_session_uses_them(client: Client) -> None:
    """Found by simulation (seed 11386): the result of the second attempt leaked."""
    read, dropped = client.submit(), client.submit()
    client.arrive(read, outcome.stored(4096, 100))
    client.arrive(dropped, outcome.stored(8192, 100))
    client.session.references.garbage.append(dropped)
    assert client.sent(messages.RemoveRef) == [[[], [object_id(ME, dropped)]]]
    client.handle(NODE, messages.OrphanedResults([object_id(ME, read), object_id(ME, dropped)]))
    assert client.sent(messages.RemoveRef) == [[[], [object_id(ME, dropped)]]]


@pytest.mark.parametrize("again", [ONE, BOOM, outcome.stored(4096, 100)])
def test_an_orphaned_result_of_a_retried_task_is_kept_until_the_retry_finishes(
    client: Client, again: bytes
) -> None:
    number = client.submit()
    client.handle(NODE, messages.OrphanedResults([object_id(ME, number)]))
    assert not client.sent(messages.RemoveRef), "the retry may have registered the object again"
    client.handle(
        WORKER, messages.Results(number, 0, 1, False, 0), payloads=(msgpack.packb([again]),)
    )
    is_kept = again[0] == outcome.STORED
    given_up = {each for _deltas, voided in client.sent(messages.RemoveRef) for each in voided}
    assert given_up == (set() if is_kept else {object_id(ME, number)})
    assert not client.session.references.orphaned


def test_orphaned_items_of_a_closed_generator_are_released_immediately(client: Client) -> None:
    """Found by simulation (seed 1874): the consumer is gone, and the generator is retried."""
    generates = client.session.tasks.register_class(TaskSpec(b"g", "g", {}, -1, 1, None, 64, {}, 0))
    number = client.session.tasks.submit(generates, b"", None)
    stream = client.session.streams.start(number)
    client.session.flush()
    client.session.streams.close(stream)
    item = object_id(ME, return_number(number, 2))
    client.handle(NODE, messages.OrphanedResults([item]))
    assert client.sent(messages.RemoveRef) == [[[], [item]]]


def test_orphaned_map_items_are_released_when_other_results_arrive(client: Client) -> None:
    batch = submit_map(client.session, client.function, 3)
    stored = [object_id(ME, batch.first + item) for item in range(3)]
    client.handle(NODE, messages.OrphanedResults(stored))
    client.handle(WORKER, messages.MapResults(batch.first, 1, 2), payloads=(b"\x80values",))
    ((_deltas, given_up),) = client.sent(messages.RemoveRef)
    assert set(given_up) == set(stored[1:])


def test_an_orphaned_reply_is_released_when_a_restarted_actor_replies_differently(
    client: Client,
) -> None:
    from zray.session.routes import ActorCall

    session = client.session
    route = session.actors.route(ACTOR)
    client.handle(NODE, messages.ActorState([[ACTOR, "ALIVE", WORKER, "endpoint", 0, b""]]))
    call = ActorCall(session.tasks.take_numbers(), "m", 2, b"\x80args", None, 0)
    session.actors.call(route, call)
    first, second = (object_id(ME, return_number(call.number, index)) for index in (0, 1))
    client.handle(WORKER, messages.Replies([call.number], [ONE], False))
    client.handle(NODE, messages.OrphanedResults([first, second]))
    assert client.sent(messages.RemoveRef) == [[[], [first]]]
    client.handle(WORKER, messages.Replies([return_number(call.number, 1)], [TWO], False))
    assert client.sent(messages.RemoveRef) == [[[], [second]]]


def test_only_the_node_is_trusted_about_deaths_and_failures(client: Client) -> None:
    number = client.submit()
    client.handle(WORKER, messages.TaskFailed(number, [0], BOOM))
    client.handle(WORKER, messages.ProcessDied(WORKER, "a lie"))
    assert not client.session.results
    assert not client.session.dead_workers


# -- actors whose arguments come late ------------------------------------------------------------


def test_actor_arguments_are_sent_when_they_are_ready(client: Client) -> None:
    session = client.session
    argument = client.submit()
    route = session.actors.route(object_id(ME, session.tasks.take_numbers()))
    assert not session.resolver.resolve_now(record(), {argument: [0]})
    session.defer_actor_arguments(route, record(), {argument: [0]})
    assert not client.sent(messages.ActorArguments)
    client.arrive(argument, ONE)
    actor, arguments, error = client.sent(messages.ActorArguments)[0]
    assert (actor, error) == (route.actor, b"")
    assert arguments == record(entries={0: (object_id(ME, argument), ONE)}).pack()


def test_a_failed_argument_kills_the_actor_for_all_callers(client: Client) -> None:
    session = client.session
    argument = client.submit()
    route = session.actors.route(object_id(ME, session.tasks.take_numbers()))
    session.defer_actor_arguments(route, record(), {argument: [0]})
    client.arrive(argument, BOOM)
    assert route.state == "DEAD"
    assert not session.resolver.resolve_now(record(), {argument: [0]})
    assert client.sent(messages.ActorArguments) == [[route.actor, None, BOOM]]


# -- generators ----------------------------------------------------------------------------------


def test_items_of_a_generator_are_objects_in_order(client: Client) -> None:
    stream = client.session.streams.start(5)
    for index, found in enumerate((ONE, TWO)):
        client.handle(WORKER, messages.Yielded(5, index, found))
    assert client.session.streams.consume(stream) == return_number(5, 1)
    assert client.session.results[return_number(5, 1)] == ONE


def test_a_consumer_that_has_caught_up_sends_an_acknowledgement(client: Client) -> None:
    """Found by simulation: with a backlog below 8, the generator waited forever."""
    stream = client.session.streams.start(5)
    client.handle(WORKER, messages.Yielded(5, 0, ONE))
    client.handle(WORKER, messages.Yielded(5, 1, TWO))
    client.session.streams.consume(stream)
    assert client.sent(messages.Consumed) == []
    client.session.streams.consume(stream)
    assert client.sent(messages.Consumed) == [[5, 2, False, False]]


def test_a_retried_generator_does_not_repeat_items(client: Client) -> None:
    stream = client.session.streams.start(5)
    client.handle(WORKER, messages.Yielded(5, 0, ONE))
    client.handle(WORKER, messages.Yielded(5, 0, TWO))
    assert stream.arrived == 1
    assert client.session.results[return_number(5, 1)] == ONE
    assert client.sent(messages.Consumed) == [[5, 1, False, False]]


def test_an_abandoned_generator_is_stopped_and_its_items_are_released(client: Client) -> None:
    stream = client.session.streams.start(5)
    client.handle(WORKER, messages.Yielded(5, 0, outcome.stored(4096, 100)))
    client.session.streams.close(stream)
    assert client.sent(messages.Consumed) == [[5, -1, False, False]]
    client.handle(WORKER, messages.Yielded(5, 1, outcome.stored(8192, 100)))
    assert client.sent(messages.RemoveRef) == [[[], [object_id(ME, return_number(5, 2))]]]
    assert not client.session.results


def test_unsent_items_of_a_dead_worker_are_released(client: Client) -> None:
    stream = client.session.streams.start(5)
    client.handle(WORKER, messages.Yielded(5, 0, ONE))
    first, second, third = (object_id(ME, return_number(5, index)) for index in (1, 2, 3))
    client.handle(NODE, messages.OrphanedResults([first, second, third]))
    assert client.sent(messages.RemoveRef) == [[[], [first]]], "the other results may arrive again"
    client.handle(OTHER, messages.Yielded(5, 1, outcome.stored(4096, 100)))
    client.session.streams.close(stream)
    given_up = [each for _deltas, voided in client.sent(messages.RemoveRef) for each in voided]
    assert sorted(given_up) == [second, third]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["one task takes all", "a task for each", "a callback for each"])
def test_resolving_pending_arguments_takes_linear_time(client: Client, kind: str) -> None:
    """Regression: each message scanned everything that was awaited, which took quadratic time."""

    def seconds(count: int) -> float:
        numbers = [client.submit() for _ in range(count)]
        if kind == "one task takes all":
            client.hold(*numbers)
        for number in numbers:
            if kind == "a task for each":
                client.hold(number)
            elif kind == "a callback for each":
                client.session.callbacks[number] = [lambda: None]
        # These results stay pending during the whole measurement.
        absent = [client.submit() for _ in range(count)]
        client.hold(*absent)
        began = time.thread_time()
        for number in numbers:
            client.arrive(number, ONE)
        took = time.thread_time() - began
        for number in absent:
            client.arrive(number, ONE)
        client.session.flush()
        client.session.outbox.messages.clear()
        assert not client.session.resolver.waiting
        return took

    small = min(seconds(500) for _ in range(3))
    large = min(seconds(4_000) for _ in range(2))
    assert large < 8 * small * 3, f"{large / small:.0f} times the time for 8 times the work"


def test_the_session_names_only_the_batches_whose_results_have_arrived(client: Client) -> None:
    done, pending = client.submit(), client.submit()
    client.session.tasks.results_arrived(done, 0, 1, [b"\x80value"], False)
    client.handle(NODE, messages.AskReceived(WORKER, [done, pending]))
    assert client.sent(messages.Received) == [[WORKER, [done]]]
