"""Tests that a kill request is answered only after the actor's callers are notified."""

from tests.brokers.virtual_loop import outcome
from zray.brokers.actor_manager.manager import ActorManager
from zray.brokers.actor_manager.termination import CONFIRM_TIMEOUT_S, ActorTerminations
from zray.protocol.specs import ActorSpec, Lifecycle

ACTOR, OWNER = b"a" * 16, b"o" * 8


def test_a_kill_is_answered_after_its_notifications_are_sent() -> None:
    actors = ActorManager(shared_workers_max=1)
    ends = ActorTerminations(actors)
    actors.create(OWNER, ACTOR, b"class", ActorSpec(max_restarts=-1), b"arguments", Lifecycle())
    answers = []
    outcome(ends.published(ACTOR, 0.0), answers)
    ends.check()
    assert answers == []
    assert ends.serve()  # The node calls this after it has run all commands.
    assert answers == [1]
    actors.kill(ACTOR, "killed", no_restart=True)
    outcome(ends.published(ACTOR, 0.0), answers)
    assert ends.serve()
    assert answers[1:] == [0]


def test_a_kill_waits_at_most_one_second_for_a_busy_serving_program() -> None:
    actors = ActorManager(shared_workers_max=1)
    ends = ActorTerminations(actors)
    served = ActorSpec(isolation="service")
    actors.create(OWNER, ACTOR, b"class", served, b"", Lifecycle())
    actors.kill(ACTOR, "killed", no_restart=True)
    answers = []
    outcome(ends.published(ACTOR, 10.0), answers)
    assert not ends.serve(), "the worker may be about to start a call"
    ends.tick(10.9)
    assert not ends.serve()
    ends.tick(10.0 + CONFIRM_TIMEOUT_S)
    ends.actor_changed(ACTOR)  # The node calls this when the worker confirms the kill.
    assert ends.serve()
    assert answers == [0]
