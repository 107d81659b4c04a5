"""Tests the order of actor calls, their fate after a death, and late replies.

A Hypothesis state machine simulates an actor that dies and restarts at any moment.
"""

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from tests.argument_records import stored_call
from tests.outbox import sent
from tests.wire import plain
from zray.actors.methods.mailbox import LateCalls
from zray.protocol import messages, outcome
from zray.protocol.ids import external_process_id, node_of, worker_id
from zray.protocol.limits import CALLS_BYTES_MAX, CALLS_MAX
from zray.protocol.packing import unpackb
from zray.session.actor_submitter import ActorSubmitter
from zray.session.outbox import Outbox
from zray.session.reference_counter import ReferenceCounter, RefKey
from zray.session.routes import DEAD, ActorCall, ActorRoute

ME, NODE, W1, W2 = b"a-client", b"the-node", b"worker-1", b"worker-2"
ACTOR = ME + bytes(7) + b"\x09"
ONE, DIED, BOOM = b"\x80one", b"\x02died", b"\x02boom"
SECOND = 1 << 40


class Client:
    """An actor submitter with its outbox and one actor."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.results: dict[RefKey, bytes] = {}
        self.references = ReferenceCounter(ME, NODE, self.results, self.outbox)
        self.calls = ActorSubmitter(self.references, self.outbox)
        self.route: ActorRoute = self.calls.route(ACTOR)
        self.next_number = 10

    def call(
        self, method: str = "m", *, retries: int = 0, returns: int = 1, ready: bool = True
    ) -> int:
        number, self.next_number = self.next_number, self.next_number + 1
        self.calls.call(
            self.route,
            ActorCall(number, method, returns, b"arguments" if ready else None, None, retries),
        )
        return number

    def lives(self, worker: bytes = W1, incarnation: int = 0) -> None:
        self.calls.state_changed(ACTOR, "ALIVE", worker, "endpoint", incarnation, DIED)

    def restarts(self, incarnation: int, *, begun: int | None = None) -> None:
        """Report a restart. The previous incarnation had started the calls up to ``begun``."""
        self.calls.state_changed(ACTOR, "RESTARTING", None, None, incarnation, DIED, begun)

    def sent(self) -> list[tuple[bytes, int]]:
        """Return (worker, number) for each call sent since the last check."""
        return [(worker, row[1]) for worker, row in self.sent_rows()]

    def sent_rows(self) -> list[tuple[bytes, list[Any]]]:
        """Return (worker, call) for each call sent since the last check."""
        if self.calls.dirty:
            self.calls.flush()
        queued = self.outbox.messages[:]
        self.outbox.messages.clear()
        found: list[tuple[bytes, list[Any]]] = []
        for peer, header, _payloads in queued:
            found += [(peer, row) for row in plain(header)[1]]
        return found


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.calls.check()
    made.references.check()


@pytest.mark.parametrize("routes", [1, 2])
@pytest.mark.reaches("CALLS_BYTES_MAX")
def test_queued_calls_are_sent_in_messages_of_bounded_size(client: Client, routes: int) -> None:
    large = b"x" * (CALLS_BYTES_MAX // 8)
    if routes == 2:
        other = client.calls.route(ME + bytes(7) + b"\x0a")
        client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
        client.calls.call(other, ActorCall(1, "m", 1, b"arguments", None, 0))
    for number in range(100, 150):
        client.calls.call(client.route, ActorCall(number, "m", 1, large, None, 0))
    client.lives()
    client.calls.flush()
    sent = [len(header) for _peer, header, _payloads in client.outbox.messages]
    assert len(sent) >= 50 // 9
    assert max(sent) < CALLS_BYTES_MAX + 2 * len(large)
    numbers = [number for _worker, number in client.sent()]
    assert [number for number in numbers if number >= 100] == list(range(100, 150))


@pytest.mark.parametrize("routes", [1, 2])
@pytest.mark.reaches("CALLS_MAX")
def test_the_number_of_calls_per_message_is_bounded(client: Client, routes: int) -> None:
    for number in range(1, routes):
        other = client.calls.route(ME + bytes(7) + b"\x0a")
        client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
        client.calls.call(other, ActorCall(number, "m", 1, b"arguments", None, 0))
    made = [client.call() for _ in range(2 * CALLS_MAX + 5)]
    client.lives()
    client.calls.flush()
    rows = [plain(header)[1] for _peer, header, _payloads in client.outbox.messages]
    assert [len(each) for each in rows] == [CALLS_MAX, CALLS_MAX, 4 + routes]
    assert [row[1] for each in rows for row in each if row[0] == ACTOR] == made


def test_batches_to_another_node_are_larger(client: Client) -> None:
    client.lives(NODE[:4] + b"near")
    near = client.route.batch_size
    client.lives(b"far-away")
    assert near < client.route.batch_size <= CALLS_MAX


def test_a_later_handle_of_a_dead_actor_sees_the_death_after_an_interrupt(client: Client) -> None:
    client.calls.state_changed(ACTOR, DEAD, None, None, 0, DIED)
    old = client.call(ready=False)
    client.route = client.calls.route(ACTOR)
    new = client.call()
    client.calls.repair_after_interrupt()
    client.calls.check()
    assert client.results == {old: DIED}
    client.calls.state_changed(ACTOR, DEAD, None, None, 0, DIED)
    assert client.results == {old: DIED, new: DIED}


def test_calls_wait_until_the_location_of_the_actor_is_known(client: Client) -> None:
    numbers = [client.call() for _ in range(3)]
    assert client.sent() == []
    assert [len(route.outgoing) for route in client.calls.unlocated.values()] == [3]
    client.lives()
    assert client.sent() == [(W1, number) for number in numbers]


def test_a_call_waiting_for_arguments_blocks_later_calls(client: Client) -> None:
    client.lives()
    first, second = client.call(ready=False), client.call()
    assert client.sent() == []
    client.calls.arguments_ready(client.route, first, b"arguments")
    assert client.sent() == [(W1, first), (W1, second)]


def test_a_call_whose_argument_failed_does_not_block_later_calls(client: Client) -> None:
    """Found by simulation (seed 8): calls after two waiting ones were never sent."""
    client.lives()
    first, second, third = client.call(ready=False), client.call(ready=False), client.call()
    client.calls.argument_failed(client.route, second, BOOM)
    client.calls.arguments_ready(client.route, first, b"arguments")
    assert client.sent() == [(W1, first), (W1, third)]
    assert client.results == {second: BOOM}


def test_a_call_whose_worker_died_waits_for_the_actor_state_from_the_node(
    client: Client,
) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    assert client.results == {}
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    assert client.results == {number: DIED}


def test_calls_are_resent_if_only_the_connection_to_the_actor_was_lost(
    client: Client,
) -> None:
    """The worker deduplicates calls by number, so this does not count as a retry."""
    client.lives()
    numbers = [client.call(), client.call(retries=-1), client.call()]
    client.sent()
    client.calls.on_replies(numbers[:1], [ONE], False)
    client.calls.process_died(W1)
    later = client.call()
    assert client.sent() == []
    client.lives()
    assert client.sent() == [(W1, number) for number in (*numbers[1:], later)]
    client.calls.on_replies([*numbers[1:], later], [ONE] * 3, False)
    client.lives()
    assert client.sent() == []


def test_calls_wait_at_the_caller_under_backpressure(client: Client) -> None:
    client.lives()
    first = client.call()
    assert client.sent() == [(W1, first)]
    client.calls.set_congested(W1, True)
    held = [client.call(), client.call()]
    assert client.sent() == []
    assert client.calls.congested, "no thread would read the flow control message"
    client.calls.set_congested(W1, False)
    assert client.sent() == [(W1, number) for number in held]


def test_backpressure_is_cleared_when_an_actor_of_that_worker_is_lost(
    client: Client,
) -> None:
    """The worker's node is gone, so the notice that it has caught up may never come."""
    client.lives()
    other = client.calls.route(bytes(15) + b"\x08")
    client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
    client.calls.set_congested(W1, True)
    held = client.call()
    assert client.sent() == []
    client.calls.incarnation_ended(other.actor, 0)
    assert client.sent() == [(W1, held)]


def test_a_reply_that_arrives_before_the_resend_prevents_it(client: Client) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    client.lives()
    client.calls.on_replies([number], [ONE], False)
    assert client.sent() == []


def test_unstarted_calls_reach_the_restarted_actor_once_and_in_order(client: Client) -> None:
    client.lives()
    first, second, third = client.call(), client.call(), client.call()
    client.sent()
    client.calls.process_died(W1)
    fourth = client.call()
    client.restarts(1, begun=first)
    assert client.results == {first: DIED}
    client.lives(W2, 1)
    assert client.sent() == [(W2, second), (W2, third), (W2, fourth)]


def test_a_call_to_an_idle_actor_whose_death_was_not_yet_known_is_not_lost(client: Client) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    client.restarts(1, begun=0)
    client.lives(W2, 1)
    assert client.sent() == [(W2, number)]


def test_no_call_goes_to_a_killed_incarnation_whose_alive_notice_is_late(client: Client) -> None:
    """zray.kill() returns before the caller has read that the killed incarnation started."""
    client.calls.incarnation_ended(ACTOR, 0)
    number = client.call()
    client.lives(incarnation=0)
    assert client.sent() == []
    client.restarts(1)
    client.lives(incarnation=1)
    assert client.sent() == [(W1, number)]
    client.calls.on_replies([number], [ONE], special=False)
    client.calls.incarnation_ended(ACTOR, 1)
    another = client.call()
    client.lives(incarnation=1)  # A duplicate: the caller is notified of every change.
    assert client.sent() == []
    client.lives(incarnation=2)
    assert client.sent() == [(W1, another)]
    assert client.results == {number: ONE}


def test_the_progress_of_one_incarnation_says_nothing_about_an_older_one(client: Client) -> None:
    """Two deaths may be reported as one, so the progress before the first is unknown."""
    client.lives()
    number = client.call()
    client.sent()
    client.restarts(2, begun=0)
    assert client.results == {number: DIED}


def test_calls_that_may_be_retried_go_first_to_the_next_incarnation(client: Client) -> None:
    client.lives()
    first = client.call(retries=1)
    client.sent()
    second = client.call(retries=1)
    client.restarts(1)
    third = client.call(retries=1)
    client.lives(W2, 1)
    assert client.sent() == [(W2, first), (W2, second), (W2, third)]
    client.restarts(2)
    assert client.results == {first: DIED}
    client.lives(W1, 2)
    assert client.sent() == [(W1, second), (W1, third)]


def test_a_cancelled_call_does_not_run_after_a_restart(client: Client) -> None:
    client.lives()
    first, second = client.call(retries=-1), client.call(retries=-1)
    client.sent()
    client.calls.cancel_sent(first, b"cancelled")
    client.restarts(1)
    client.lives(W2, 1)
    assert client.results == {first: b"cancelled"}
    assert client.sent() == [(W2, second)]


def test_a_cancelled_call_does_not_run_even_if_its_cleanup_is_interrupted(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.lives()
    number = client.call(retries=-1)
    client.sent()
    client.calls.cancel_sent(number, b"cancelled")
    with monkeypatch.context() as patched:
        patched.setattr(client.references, "arrived", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            client.restarts(1)
    client.calls.repair_after_interrupt()
    client.restarts(1)
    client.lives(W2, 1)
    assert client.results == {number: b"cancelled"}
    assert client.sent() == []


class Looks(dict[int, ActorRoute]):
    """A table of pending calls that counts its lookups."""

    count = 0

    def __contains__(self, key: object) -> bool:
        self.count += 1
        return super().__contains__(key)


def test_cancelling_many_calls_takes_a_constant_number_of_lookups_each(client: Client) -> None:
    numbers = range(100, 1100)
    by_number = client.calls.by_number = Looks(dict.fromkeys(numbers, client.route))
    for number in numbers:
        client.calls.cancel_sent(number, b"cancelled")
    assert by_number.count <= 2 * len(numbers)
    by_number.clear()
    client.calls.cancel_sent(7, b"cancelled")
    assert client.calls.cancelled == {7: b"cancelled"}, "finished calls are forgotten"


def test_unsent_calls_are_not_lost_with_the_worker(client: Client) -> None:
    client.lives()
    number = client.call()
    client.calls.process_died(W1)
    client.lives(W2, 1)
    assert client.sent() == [(W2, number)]


def test_a_restart_in_the_same_worker_also_loses_sent_calls(client: Client) -> None:
    """Found by simulation (seed 3343): shared actors killed with a restart never replied."""
    client.lives()
    number, again = client.call(), client.call(retries=1)
    client.sent()
    client.lives(W1, 1)
    assert client.results == {number: DIED}
    assert client.sent() == [(W1, again)]


def test_a_move_without_a_restart_notice_also_loses_sent_calls(client: Client) -> None:
    """Found by simulation (seed 6936): the death and the new location came in one message."""
    client.lives()
    number, again = client.call(), client.call(retries=1)
    client.sent()
    client.lives(W2, 1)
    assert client.results == {number: DIED}
    assert client.sent() == [(W2, again)]


def test_a_late_reply_completes_a_call_that_was_due_for_a_retry(client: Client) -> None:
    """Found by simulation (seed 905)."""
    client.lives()
    number = client.call(retries=3)
    client.sent()
    client.restarts(1)
    client.calls.on_replies([number], [ONE], special=False)
    client.lives(W2, 1)
    assert client.sent() == []
    assert client.results == {number: ONE}


def test_a_reply_after_the_failure_is_released(client: Client) -> None:
    client.lives()
    number = client.call()
    client.calls.process_died(W1)
    client.sent()
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    client.references.unwanted.clear()
    client.calls.on_replies([number], [outcome.stored(4096, 100)], special=True)
    assert client.results == {number: DIED}
    assert client.references.unwanted == [client.references.id_of(number)]


def test_returns_that_have_arrived_survive_a_restart(client: Client) -> None:
    client.lives()
    number = client.call(returns=2)
    client.sent()
    client.calls.on_replies([number], [ONE], special=True)
    client.restarts(1)
    assert client.results == {number: ONE, SECOND + number: DIED}


def test_calls_to_a_dead_actor_fail_immediately(client: Client) -> None:
    early = client.call()
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    late = client.call()
    assert client.results == {early: DIED, late: DIED}
    assert not client.calls.routes


def test_a_call_waiting_for_its_argument_blocks_only_its_own_group(client: Client) -> None:
    client.lives()
    waits, behind = client.call("m@slow", ready=False), client.call("m@slow")
    others = [client.call("m@quick"), client.call()]
    assert [number for _worker, number in client.sent()] == others
    client.calls.arguments_ready(client.route, waits, b"arguments")
    assert [[row[1], row[5]] for _worker, row in client.sent_rows()] == [
        # The worker has seen higher numbers, so this marks the call as no duplicate.
        [waits, waits],
        [behind, waits],
    ]


def test_a_call_waiting_for_its_argument_blocks_nothing_on_an_unordered_actor(
    client: Client,
) -> None:
    client.lives()
    client.route.has_order = False
    waits, other = client.call(ready=False), client.call()
    assert client.sent() == [(W1, other)]
    assert client.calls.cancel_unsent(waits, BOOM)
    assert client.results == {waits: BOOM}


class CallsMachine(RuleBasedStateMachine):
    """Models an actor whose worker runs calls in order and may die at any moment."""

    def __init__(self) -> None:
        super().__init__()
        self.client = Client()
        self.incarnation = 0
        self.worker: bytes | None = None
        self.inbox: list[list[Any]] = []
        self.executed: list[int] = []
        self.last, self.late = 0, LateCalls()
        """The worker's state for detecting duplicates."""
        self.lines: dict[int, str] = {}
        self.runs: dict[int, int] = {}
        self.retries: dict[int, int] = {}
        self.unready: list[int] = []
        self.begun: int | None = 0
        """The highest call number that the last dead incarnation had started, or None if unknown.
        """
        self.unlucky: set[int] = set()
        """Calls that may fail with their actor, because they had or may have started."""

    @initialize(has_order=st.booleans())
    def set_ordering(self, has_order: bool) -> None:
        self.client.route.has_order = has_order

    def take(self) -> None:
        for worker, row in self.client.sent_rows():
            assert worker == self.worker, "a call was sent to the wrong worker"
            self.inbox.append(row)

    @rule(
        retries=st.sampled_from((0, 1, -1)),
        ready=st.booleans(),
        group=st.sampled_from(("", "", "slow")),
    )
    def call(self, retries: int, ready: bool, group: str) -> None:
        number = self.client.call(f"m@{group}", retries=retries, ready=ready)
        self.retries[number] = retries
        self.lines[number] = group
        if not ready:
            self.unready.append(number)

    @precondition(lambda self: self.unready)
    @rule(data=st.data(), works=st.booleans())
    def arguments(self, data: st.DataObject, works: bool) -> None:
        number = self.unready.pop(data.draw(st.integers(0, len(self.unready) - 1)))
        if works:
            self.client.calls.arguments_ready(self.client.route, number, b"arguments")
        else:
            self.client.calls.argument_failed(self.client.route, number, BOOM)

    @precondition(lambda self: self.worker is None)
    @rule(same=st.booleans())
    def starts(self, same: bool) -> None:
        self.worker = W1 if same else W2
        self.client.calls.state_changed(
            ACTOR,
            "ALIVE",
            self.worker,
            "endpoint",
            self.incarnation,
            DIED,
            self.begun,
        )

    @rule()
    def flush(self) -> None:
        self.take()

    @precondition(lambda self: self.worker is not None)
    @rule(is_behind=st.booleans())
    def toggle_backpressure(self, is_behind: bool) -> None:
        assert self.worker is not None
        self.client.calls.set_congested(self.worker, is_behind)

    @precondition(lambda self: self.inbox)
    @rule(late=st.booleans())
    def runs_one(self, late: bool) -> None:
        _actor, number, _method, _returns, _arguments, *oldest = self.inbox.pop(0)
        if oldest:
            if not self.late.accept(number, oldest[0]):
                return  # A duplicate, which the worker drops.
        elif number <= self.last:
            return
        else:
            self.last = number
        if self.client.route.has_order:
            line = [each for each in self.executed if self.lines[each] == self.lines[number]]
            assert not line or line[-1] < number, "a call ran before an earlier one of its group"
        assert number not in self.executed, "a call ran twice in one incarnation"
        self.executed.append(number)
        self.runs[number] = self.runs.get(number, 0) + 1
        if late:
            self.dies(tell=False)
        self.client.calls.on_replies([number], [ONE], special=False)

    @precondition(lambda self: self.worker is not None)
    @rule(tell=st.booleans(), known=st.booleans())
    def dies(self, tell: bool, known: bool = False) -> None:
        """Kill the worker, and report either the process's death or the actor's restart."""
        if self.worker is None:
            return
        self.take()
        self.incarnation += 1
        self.begun = max(self.executed, default=0) if known else None
        sent = {row[1] for row in self.inbox}
        if known:  # Only the highest started number is known, so overtaken calls may have started.
            self.unlucky.update(number for number in sent if number <= (self.begun or 0))
        else:
            self.unlucky.update(sent)
        self.unlucky.update(self.executed)
        if tell:
            self.client.calls.process_died(self.worker)
        else:
            self.client.restarts(self.incarnation, begun=self.begun)
        self.worker, self.inbox, self.executed = None, [], []
        self.last, self.late = 0, LateCalls()

    @invariant()
    def invariants_hold(self) -> None:
        self.client.calls.check()
        self.client.references.check()

    @invariant()
    def retries_stay_within_the_limit(self) -> None:
        for number, count in self.runs.items():
            assert self.retries[number] < 0 or count <= self.retries[number] + 1

    def teardown(self) -> None:
        """Let the actor live, and check that every call completes."""
        for number in self.unready:
            self.client.calls.arguments_ready(self.client.route, number, b"arguments")
        if self.worker is None:
            self.starts(True)
        assert self.worker is not None
        self.client.calls.set_congested(self.worker, False)
        self.take()
        while self.inbox:
            self.runs_one(False)
        assert not self.client.calls.by_number
        assert self.client.results.keys() == self.retries.keys(), "a call has no outcome"
        lost = {number for number, found in self.client.results.items() if found == DIED}
        assert lost <= self.unlucky, "a call that had not started was lost"


TestCallsMachine = CallsMachine.TestCase
TestCallsMachine.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)


@pytest.mark.parametrize(
    ("worker", "calls", "transfers"),
    [
        (worker_id(NODE, 1), [[1], [2], [2], [1]], [[1], [2], [], [1]]),
        (worker_id(NODE, 1), [[1, 2]], [[]]),
        (worker_id(b"another-", 1), [[1]], [[]]),
        (external_process_id(NODE, b"gues"), [[1]], [[]]),
    ],
    ids=["single", "batched", "remote node", "served by a driver"],
)
def test_a_call_sent_alone_transfers_the_references_of_its_large_arguments(
    client: Client, worker: bytes, calls: list[list[int]], transfers: list[list[int]]
) -> None:
    references = client.references
    references.node, place = node_of(NODE), outcome.stored(0, 100_000)
    client.results.update({1: place, 2: place})
    references.registered.update(client.results)
    client.lives(worker)
    for together, wanted in zip(calls, transfers, strict=True):
        for key in together:
            arguments = stored_call(references.id_of(key), place)
            client.next_number += 1
            client.calls.call(
                client.route, ActorCall(client.next_number, "m", 1, arguments, None, 0)
            )
        client.calls.flush()
        ((_worker, _header, payloads),) = client.outbox.messages
        identities = [references.id_of(key) for key in wanted]
        assert [row for each in payloads for row in unpackb(each)] == [
            [identity, place] for identity in identities
        ]
        assert sent(client.outbox, messages.TransferRefs) == [[worker, identities]] * len(wanted)


def test_the_batch_size_grows_with_the_number_of_pending_calls(client: Client) -> None:
    client.lives(NODE[:4] + b"near")
    sizes = []
    for _ in range(8):
        client.route.grow_batch()
        sizes.append(client.route.batch_size)
        for _ in range(400):
            client.call()
    assert sizes == [64, 100, 200, 300, 400, 500, 512, 512]


def test_the_batch_size_does_not_grow_for_a_served_actor(client: Client) -> None:
    client.lives(external_process_id(NODE, b"near"))
    for _ in range(4000):
        client.call()
    client.route.grow_batch()
    assert client.route.batch_size == 64


@pytest.mark.parametrize("among", ["none", "over", "twice", "two returns", "another actor's"])
def test_a_batch_of_replies_completes_only_its_own_calls(client, among):
    client.lives()
    client.references.waiting = ([None],)
    numbers = [client.call() for _ in range(40)]
    left = {client.call()}
    if among == "over":
        client.calls.on_replies([numbers[20]], [ONE], False)
    elif among == "twice":
        numbers.append(numbers[20])
    elif among == "two returns":
        numbers.append(client.call(returns=2))
        left.add(numbers[-1])
    elif among == "another actor's":
        other = client.calls.route(ME + bytes(8))
        client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
        client.calls.call(other, ActorCall(1000, "m", 1, b"arguments", None, 0))
        numbers.append(1000)
    client.sent()
    client.calls.on_replies(numbers, [ONE] * len(numbers), False)
    assert client.results == dict.fromkeys(numbers, ONE)
    assert set(client.references.arrivals) == set(numbers)
    assert client.calls.by_number.keys() == client.route.pending.keys() == left


def test_a_batch_of_late_replies_prevents_resends(client):
    client.lives()
    numbers = [client.call(retries=1) for _ in range(40)]
    client.sent()
    client.restarts(1)
    client.calls.on_replies(numbers[:-1], [ONE] * 39, False)
    client.lives(W2, 1)
    assert client.sent() == [(W2, numbers[-1])]
