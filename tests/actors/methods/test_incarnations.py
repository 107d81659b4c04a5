"""Tests that calls reach the right incarnation of an actor in any message order."""

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zray.actors.actor_call import ActorCall
from zray.actors.methods.incarnations import Incarnations
from zray.actors.work_queue import ActorEnd
from zray.protocol.rows import ActorStart

ACTOR = b"a" * 16
CALLER = b"c" * 8


@dataclass
class Actor:
    """One incarnation."""

    incarnation: int
    actor: bytes = ACTOR
    ran: list[int] = field(default_factory=list)


def call(number: int, incarnation: int) -> ActorCall:
    return ActorCall(CALLER, incarnation, ACTOR, number, "m", 1, b"")


def start(incarnation: int) -> ActorStart:
    return ActorStart(ACTOR, incarnation, b"", {}, b"", [CALLER, ""])


def end(incarnation: int, *, killed: bool = True) -> ActorEnd:
    return ActorEnd(ACTOR, incarnation, killed=killed)


@pytest.fixture
def lives() -> Incarnations[Actor]:
    return Incarnations()


def numbers(calls: list[ActorCall] | None) -> list[int]:
    assert calls is not None
    return [each.number for each in calls]


def test_calls_that_arrive_before_their_actor_run_first(lives: Incarnations[Actor]) -> None:
    assert lives.lookup([call(1, 0)]) is None
    assert lives.lookup([call(2, 0)]) is None
    assert numbers(lives.waiting()) == [1, 2]
    actor = Actor(0)
    assert lives.may_start(start(0))
    assert numbers(lives.register(actor)) == [1, 2]
    assert lives.lookup([call(3, 0)]) is actor
    assert lives.waiting() == []


def test_a_call_resent_for_the_next_incarnation_waits_for_it(
    lives: Incarnations[Actor],
) -> None:
    """Regression (multi-node simulation seed 40107): it was dropped with the old incarnation's
    calls.
    """
    first = Actor(0)
    lives.register(first)
    assert lives.resolve_end(end(0)) is first
    lives.record_death(first, b"killed")
    assert lives.lookup([call(1, 0)]) is None
    assert lives.lookup([call(1, 1)]) is None
    assert numbers(lives.waiting()) == [1]
    assert numbers(lives.register(Actor(1))) == [1]
    assert lives.cause(ACTOR) == b""


def test_a_call_for_the_next_incarnation_never_runs_in_the_current_one(
    lives: Incarnations[Actor],
) -> None:
    first = Actor(0)
    lives.register(first)
    assert lives.lookup([call(2, 1)]) is None
    assert lives.lookup([call(1, 0)]) is first
    lives.record_death(first, b"why")
    assert lives.cause(ACTOR) == b"why"
    second = Actor(1)
    assert numbers(lives.register(second)) == [2]
    assert lives.lookup([call(3, 0)]) is None
    assert lives.lookup([call(3, 1)]) is second


def test_an_incarnation_killed_before_its_start_does_not_start(lives: Incarnations[Actor]) -> None:
    lives.lookup([call(1, 0)])
    lives.lookup([call(2, 1)])
    assert lives.resolve_end(end(0)) is None
    assert not lives.may_start(start(0))
    assert numbers(lives.waiting()) == [2], (
        "the call for the incarnation that never started is dropped"
    )
    assert lives.may_start(start(1))
    assert numbers(lives.register(Actor(1))) == [2]


def test_an_incarnation_killed_during_its_start_ends_immediately(
    lives: Incarnations[Actor],
) -> None:
    assert lives.may_start(start(0))
    assert lives.resolve_end(end(0)) is None
    assert lives.register(Actor(0)) is None
    assert not lives.current


def test_an_actor_that_ends_with_its_worker_is_still_found(lives: Incarnations[Actor]) -> None:
    actor = Actor(0)
    lives.register(actor)
    assert lives.resolve_end(end(0, killed=False)) is actor
    lives.record_death(actor, b"", stays=True)
    assert lives.lookup([call(1, 0)]) is actor


@settings(deadline=None)  # A busy machine may pause any example.
@given(st.data())
def test_each_incarnation_runs_its_own_calls_in_order_for_any_interleaving(data: Any) -> None:
    """Interleaves three FIFO streams: calls, starts and kills."""
    count = data.draw(st.integers(1, 4))
    sent = [sorted(data.draw(st.lists(st.integers(0, 9), max_size=4))) for _ in range(count)]
    calls = [call(each, life) for life, each_of in enumerate(sent) for each in each_of]
    starts = [start(life) for life in range(count)]
    ends = [end(life) for life in range(count - 1)]
    lives: Incarnations[Actor] = Incarnations()
    began: dict[int, Actor] = {}
    while calls or starts or ends:
        # An incarnation starts only after the previous one was told to end.
        ready = [each for each in (calls, starts, ends) if each]
        item: Any = data.draw(st.sampled_from(ready)).pop(0)
        if isinstance(item, ActorCall):
            actor = lives.lookup([item])
            if actor is not None:
                assert actor.incarnation == item.incarnation
                actor.ran.append(item.number)
        elif isinstance(item, ActorStart):
            if lives.may_start(item):
                actor = began[item.incarnation] = Actor(item.incarnation)
                actor.ran += numbers(lives.register(actor))
        else:
            meant = lives.resolve_end(item)
            if meant is not None:
                lives.record_death(meant, b"")
    assert lives.waiting() == [], "no call waits for an ended incarnation"
    last = began[count - 1]
    assert last.ran == sent[-1], "the calls for the current incarnation ran in order"
    for life, actor in began.items():
        assert actor.ran == sent[life][: len(actor.ran)]


@pytest.mark.reaches("actors.methods.incarnations._REMEMBERED_MAX", 2)
def test_no_number_of_other_deaths_revives_a_killed_incarnation(lives: Incarnations[Actor]) -> None:
    lives.resolve_end(end(0))
    others = [Actor(0, bytes([each]) * 16) for each in range(5)]
    for other in others:
        lives.register(other)
        assert lives.resolve_end(ActorEnd(other.actor, 0, killed=True)) is other
        lives.record_death(other, b"")
    assert not lives.may_start(start(0))
    assert not lives._killed, "a kill is forgotten once it has taken effect"
    forgotten = others[0].actor
    assert lives.lookup([ActorCall(CALLER, 0, forgotten, 1, "m", 1, b"")]) is None
    assert lives.register(Actor(1, forgotten)) == []


@pytest.mark.parametrize("how", ["exited", "killed", "killed before its start", "replaced"])
def test_nothing_stays_of_a_kill_or_a_call_after_the_death(lives: Incarnations[Actor], how) -> None:
    if how == "killed before its start":
        lives.resolve_end(end(0))
        assert not lives.may_start(start(0))
    else:
        lives.register(actor := Actor(0))
        if how == "killed":
            lives.resolve_end(end(0))
        lives.record_death(actor, b"")
    if how == "replaced":
        lives.register(Actor(1))
    assert lives.resolve_end(end(0)) is None
    assert lives.lookup([call(1, 0)]) is None
    assert (lives._killed, lives.waiting()) == (set(), [])
