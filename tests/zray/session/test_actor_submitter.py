"""Calls to actors: their order, what a death does to them, what comes back late.

What    Events into ActorCalls, messages out of its outbox; ends with check(). A Hypothesis machine
        plays an actor that dies and restarts at any moment.
Never   opens a socket.
"""

from __future__ import annotations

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
from zray.actors.methods.instance import LateCalls
from zray.protocol import frames, messages, outcome
from zray.protocol.ids import external_process_id, node_of, worker_id
from zray.protocol.limits import CALLS_BYTES_MAX, CALLS_MAX
from zray.protocol.packing import unpackb
from zray.session.actor_submitter import ActorSubmitter
from zray.session.outbox import Outbox
from zray.session.reference_counter import Key, ReferenceCounter
from zray.session.routes import DEAD, ActorCall, ActorRoute

ME, NODE, W1, W2 = b"a-client", b"the-node", b"worker-1", b"worker-2"
ACTOR = ME + bytes(7) + b"\x09"
ONE, DIED, BOOM = b"\x80one", b"\x02died", b"\x02boom"
SECOND = 1 << 40


class Client:
    """Actor calls with their outbox, and one actor."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.results: dict[Key, bytes] = {}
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
        """The life before this one is over: calls up to ``begun`` had begun in it."""
        self.calls.state_changed(ACTOR, "RESTARTING", None, None, incarnation, DIED, begun)

    def sent(self) -> list[tuple[bytes, int]]:
        """Return (worker, number) of the calls that have left since the last look."""
        return [(worker, row[1]) for worker, row in self.sent_rows()]

    def sent_rows(self) -> list[tuple[bytes, list[Any]]]:
        """Return (worker, call) of those that have left since the last look."""
        if self.calls.dirty:
            self.calls.flush()
        queued = self.outbox.messages[:]
        self.outbox.messages.clear()
        found: list[tuple[bytes, list[Any]]] = []
        for peer, header, _payloads in queued:
            message: list[Any] = frames.unpack(header)
            assert message[1] == messages.CALL
            found += [(peer, row) for row in message[3]]
        return found


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.calls.check()
    made.references.check()


@pytest.mark.parametrize("routes", [1, 2])
def test_what_has_waited_for_an_actor_goes_in_messages_of_a_bounded_size(
    client: Client, routes: int
) -> None:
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
def test_of_many_small_calls_a_message_brings_no_more_than_a_loop_has_time_for(
    client: Client, routes: int
) -> None:
    for number in range(1, routes):
        other = client.calls.route(ME + bytes(7) + b"\x0a")
        client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
        client.calls.call(other, ActorCall(number, "m", 1, b"arguments", None, 0))
    made = [client.call() for _ in range(2 * CALLS_MAX + 5)]
    client.lives()
    client.calls.flush()
    rows = [frames.unpack(header)[3] for _peer, header, _payloads in client.outbox.messages]
    assert [len(each) for each in rows] == [CALLS_MAX, CALLS_MAX, 4 + routes]
    assert [row[1] for each in rows for row in each if row[0] == ACTOR] == made


def test_to_another_node_more_calls_go_together(client: Client) -> None:
    client.lives(NODE[:4] + b"near")
    near = client.route.batch_size
    client.lives(b"far-away")
    assert near < client.route.batch_size <= CALLS_MAX


def test_a_later_handle_of_a_dead_actor_hears_of_its_end_after_an_interrupt(client: Client) -> None:
    client.calls.state_changed(ACTOR, DEAD, None, None, 0, DIED)
    old = client.call(ready=False)
    client.route = client.calls.route(ACTOR)
    new = client.call()
    client.calls.repair_after_interrupt()
    client.calls.check()
    assert client.results == {old: DIED}
    client.calls.state_changed(ACTOR, DEAD, None, None, 0, DIED)
    assert client.results == {old: DIED, new: DIED}


def test_calls_wait_until_it_is_known_where_the_actor_lives(client: Client) -> None:
    numbers = [client.call() for _ in range(3)]
    assert client.sent() == []
    assert client.calls.statistics()["waiting_for_place"] == 3
    client.lives()
    assert client.sent() == [(W1, number) for number in numbers]


def test_a_call_whose_arguments_are_not_ready_holds_back_those_behind_it(client: Client) -> None:
    client.lives()
    first, second = client.call(ready=False), client.call()
    assert client.sent() == []
    client.calls.arguments_ready(client.route, first, b"arguments")
    assert client.sent() == [(W1, first), (W1, second)]


def test_a_held_call_that_failed_holds_nobody_back(client: Client) -> None:
    """Found by simulation (seed 8): calls behind two held ones never left."""
    client.lives()
    first, second, third = client.call(ready=False), client.call(ready=False), client.call()
    client.calls.argument_failed(client.route, second, BOOM)
    client.calls.arguments_ready(client.route, first, b"arguments")
    assert client.sent() == [(W1, first), (W1, third)]
    assert client.results == {second: BOOM}


def test_a_call_whose_worker_has_died_waits_for_what_the_node_says_of_its_actor(
    client: Client,
) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    assert client.results == {}
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    assert client.results == {number: DIED}


def test_where_only_the_way_to_an_actor_was_lost_its_calls_go_there_once_more(
    client: Client,
) -> None:
    """Its worker knows them by their numbers, so retries have no part in it."""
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


def test_calls_wait_here_while_their_worker_does_not_keep_up(client: Client) -> None:
    client.lives()
    first = client.call()
    assert client.sent() == [(W1, first)]
    client.calls.set_congested(W1, True)
    held = [client.call(), client.call()]
    assert client.sent() == []
    assert client.calls.congested, "nobody would read that it has caught up"
    client.calls.set_congested(W1, False)
    assert client.sent() == [(W1, number) for number in held]


def test_what_waits_for_one_actor_of_a_lost_node_does_not_keep_back_the_others(
    client: Client,
) -> None:
    """Nobody may ever say that their worker has caught up."""
    client.lives()
    other = client.calls.route(bytes(15) + b"\x08")
    client.calls.state_changed(other.actor, "ALIVE", W1, "endpoint", 0, DIED)
    client.calls.set_congested(W1, True)
    held = client.call()
    assert client.sent() == []
    client.calls.incarnation_ended(other.actor, 0)
    assert client.sent() == [(W1, held)]


def test_a_reply_that_comes_before_a_call_leaves_again_keeps_it_here(client: Client) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    client.lives()
    client.calls.on_replies([number], [ONE], False)
    assert client.sent() == []


def test_calls_that_had_not_begun_go_to_the_next_life_once_and_in_order(client: Client) -> None:
    client.lives()
    first, second, third = client.call(), client.call(), client.call()
    client.sent()
    client.calls.process_died(W1)
    fourth = client.call()
    client.restarts(1, begun=first)
    assert client.results == {first: DIED}
    client.lives(W2, 1)
    assert client.sent() == [(W2, second), (W2, third), (W2, fourth)]


def test_a_call_to_an_idle_actor_that_had_died_unheard_is_not_lost(client: Client) -> None:
    client.lives()
    number = client.call()
    client.sent()
    client.calls.process_died(W1)
    client.restarts(1, begun=0)
    client.lives(W2, 1)
    assert client.sent() == [(W2, number)]


def test_no_call_goes_to_a_life_that_is_over_whose_news_come_late(client: Client) -> None:
    """zray.kill() has returned before it was read that the killed life had begun."""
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
    client.lives(incarnation=1)  # Once more: it is told of each change.
    assert client.sent() == []
    client.lives(incarnation=2)
    assert client.sent() == [(W1, another)]
    assert client.results == {number: ONE}


def test_what_had_begun_in_a_life_says_nothing_of_an_older_one(client: Client) -> None:
    """The news of two deaths may come as one: nobody knows what had begun before the first."""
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


def test_a_call_that_was_cancelled_does_not_run_in_the_next_life(client: Client) -> None:
    client.lives()
    first, second = client.call(retries=-1), client.call(retries=-1)
    client.sent()
    client.calls.cancel_sent(first, b"cancelled")
    client.restarts(1)
    client.lives(W2, 1)
    assert client.results == {first: b"cancelled"}
    assert client.sent() == [(W2, second)]


def test_a_cancelled_call_does_not_run_though_whoever_ends_it_is_cut_off(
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
    """Calls under way, and how often somebody looked for one."""

    count = 0

    def __contains__(self, key: object) -> bool:
        self.count += 1
        return super().__contains__(key)


def test_to_cancel_many_calls_costs_a_few_looks_for_each(client: Client) -> None:
    numbers = range(100, 1100)
    by_number = client.calls.by_number = Looks(dict.fromkeys(numbers, client.route))
    for number in numbers:
        client.calls.cancel_sent(number, b"cancelled")
    assert by_number.count <= 2 * len(numbers)
    by_number.clear()
    client.calls.cancel_sent(7, b"cancelled")
    assert client.calls.cancelled == {7: b"cancelled"}, "those that are over are forgotten"


def test_calls_that_had_not_left_are_not_lost_with_the_worker(client: Client) -> None:
    client.lives()
    number = client.call()
    client.calls.process_died(W1)
    client.lives(W2, 1)
    assert client.sent() == [(W2, number)]


def test_an_actor_that_restarts_where_it_was_has_lost_its_calls_too(client: Client) -> None:
    """Found by simulation (seed 3343): shared actors, killed with restart, never answered."""
    client.lives()
    number, again = client.call(), client.call(retries=1)
    client.sent()
    client.lives(W1, 1)
    assert client.results == {number: DIED}
    assert client.sent() == [(W1, again)]


def test_an_actor_that_moved_unheard_has_lost_its_calls_too(client: Client) -> None:
    """Found by simulation (seed 6936): its end and its new place came in one message."""
    client.lives()
    number, again = client.call(), client.call(retries=1)
    client.sent()
    client.lives(W2, 1)
    assert client.results == {number: DIED}
    assert client.sent() == [(W2, again)]


def test_a_late_reply_ends_a_call_that_was_to_be_sent_again(client: Client) -> None:
    """Found by simulation (seed 905)."""
    client.lives()
    number = client.call(retries=3)
    client.sent()
    client.restarts(1)
    client.calls.on_replies([number], [ONE], special=False)
    client.lives(W2, 1)
    assert client.sent() == []
    assert client.results == {number: ONE}


def test_a_reply_after_the_failure_is_given_up(client: Client) -> None:
    client.lives()
    number = client.call()
    client.calls.process_died(W1)
    client.sent()
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    client.references.unwanted.clear()
    client.calls.on_replies([number], [outcome.stored(4096, 100)], special=True)
    assert client.results == {number: DIED}
    assert client.references.unwanted == [client.references.id_of(number)]


def test_what_has_arrived_of_several_returns_stays(client: Client) -> None:
    client.lives()
    number = client.call(returns=2)
    client.sent()
    client.calls.on_replies([number], [ONE], special=True)
    client.restarts(1)
    assert client.results == {number: ONE, SECOND + number: DIED}


def test_a_dead_actor_refuses_at_once(client: Client) -> None:
    early = client.call()
    client.calls.state_changed(ACTOR, DEAD, None, None, 1 << 30, DIED)
    late = client.call()
    assert client.results == {early: DIED, late: DIED}
    assert not client.calls.routes


def test_a_call_that_waits_for_its_argument_holds_back_its_own_group(client: Client) -> None:
    client.lives()
    waits, behind = client.call("m@slow", ready=False), client.call("m@slow")
    others = [client.call("m@quick"), client.call()]
    assert [number for _worker, number in client.sent()] == others
    client.calls.arguments_ready(client.route, waits, b"arguments")
    assert [row[1:2] + row[5:] for _worker, row in client.sent_rows()] == [
        [waits, waits],  # Its worker has had higher numbers: this is no duplicate.
        [behind, waits],
    ]


def test_a_call_that_waits_for_its_argument_holds_back_none_where_there_is_no_order(
    client: Client,
) -> None:
    client.lives()
    client.route.has_order = False
    waits, other = client.call(ready=False), client.call()
    assert client.sent() == [(W1, other)]
    assert client.calls.cancel_unsent(waits, BOOM)
    assert client.results == {waits: BOOM}


class CallsMachine(RuleBasedStateMachine):
    """An actor behind a worker that runs what it gets, in order, and dies at any moment."""

    def __init__(self) -> None:
        super().__init__()
        self.client = Client()
        self.incarnation = 0
        self.worker: bytes | None = None
        self.inbox: list[list[Any]] = []
        self.executed: list[int] = []
        self.last, self.late = 0, LateCalls()
        """As a worker knows duplicates."""
        self.lines: dict[int, str] = {}
        self.runs: dict[int, int] = {}
        self.retries: dict[int, int] = {}
        self.unready: list[int] = []
        self.begun: int | None = 0
        """The highest number that had begun in the life that ended last; None: nobody knows."""
        self.unlucky: set[int] = set()
        """Calls that may end with their actor: they had begun, or nobody knows."""

    @initialize(has_order=st.booleans())
    def is_sync_or_not(self, has_order: bool) -> None:
        self.client.route.has_order = has_order

    def take(self) -> None:
        for worker, row in self.client.sent_rows():
            assert worker == self.worker, "a call for a worker that is not the actor's"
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
    def keeps_up_or_not(self, is_behind: bool) -> None:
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
        assert number not in self.executed, "a call ran twice in one life"
        self.executed.append(number)
        self.runs[number] = self.runs.get(number, 0) + 1
        if late:
            self.dies(tell=False)
        self.client.calls.on_replies([number], [ONE], special=False)

    @precondition(lambda self: self.worker is not None)
    @rule(tell=st.booleans(), known=st.booleans())
    def dies(self, tell: bool, known: bool = False) -> None:
        """The node's words: of the process, and of the actor's next state, now or as it lives."""
        if self.worker is None:
            return
        self.take()
        self.incarnation += 1
        self.begun = max(self.executed, default=0) if known else None
        sent = {row[1] for row in self.inbox}
        if known:  # Only how far it has come: who was overtaken may have begun.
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
    def it_is_sound(self) -> None:
        self.client.calls.check()
        self.client.references.check()

    @invariant()
    def no_call_runs_more_often_than_it_may(self) -> None:
        for number, count in self.runs.items():
            assert self.retries[number] < 0 or count <= self.retries[number] + 1

    def teardown(self) -> None:
        """The actor lives on: every call ends."""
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
        assert self.client.results.keys() == self.retries.keys(), "a call without an outcome"
        lost = {number for number, found in self.client.results.items() if found == DIED}
        assert lost <= self.unlucky, "a call that had not begun was lost"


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
    ids=["alone", "together", "another node", "a program"],
)
def test_a_call_that_leaves_alone_brings_the_holds_of_its_large_arguments(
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
        assert sent(client.outbox, messages.TRANSFER_REFS) == [[worker, identities]] * len(wanted)


def test_more_calls_go_together_the_more_have_no_outcome(client: Client) -> None:
    client.lives(NODE[:4] + b"near")
    sizes = []
    for _ in range(8):
        client.route.grow_batch()
        sizes.append(client.route.batch_size)
        for _ in range(400):
            client.call()
    assert sizes == [64, 100, 200, 300, 400, 500, 512, 512]


def test_a_program_that_serves_objects_gets_no_more_calls_together(client: Client) -> None:
    client.lives(external_process_id(NODE, b"near"))
    for _ in range(4000):
        client.call()
    client.route.grow_batch()
    assert client.route.batch_size == 64


@pytest.mark.parametrize("among", ["none", "over", "twice", "two returns", "another actor's"])
def test_many_replies_end_their_calls_and_no_others(client, among):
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


def test_many_late_replies_keep_their_calls_from_being_sent_again(client):
    client.lives()
    numbers = [client.call(retries=1) for _ in range(40)]
    client.sent()
    client.restarts(1)
    client.calls.on_replies(numbers[:-1], [ONE] * 39, False)
    client.lives(W2, 1)
    assert client.sent() == [(W2, numbers[-1])]
