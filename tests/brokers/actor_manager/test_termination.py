"""Who has killed an actor is answered after those who call it were told.

What    Ends in; when the answers come, and how many lives they say.
"""

from __future__ import annotations

from typing import Any

from zray.brokers.actor_manager.manager import ActorManager
from zray.brokers.actor_manager.termination import CONFIRM_TIMEOUT_S, ActorTerminations

ACTOR, OWNER = b"a" * 16, b"o" * 8
DETAILS: dict[str, Any] = {
    "name": None,
    "class": "Class",
    "restarts": -1,
    "detached": False,
    "isolation": "process",
    "env": {},
    "placement": {},
    "resources": {},
}


def test_a_kill_is_answered_when_the_news_of_it_have_left() -> None:
    actors = ActorManager(shared_workers_max=1)
    ends = ActorTerminations(actors)
    actors.create(OWNER, ACTOR, b"class", DETAILS, b"arguments")
    answers: list[tuple[int, Exception | None]] = []
    ends.when_published(ACTOR, 0.0, lambda lives, error: answers.append((lives, error)))
    ends.check()
    assert answers == []
    assert ends.serve()  # The node does so when it has performed all commands.
    assert answers == [(1, None)]
    actors.kill(ACTOR, "killed", no_restart=True)
    ends.when_published(ACTOR, 0.0, lambda lives, error: answers.append((lives, error)))
    assert ends.serve()
    assert answers[1:] == [(0, None)]


def test_a_program_that_is_busy_is_waited_for_no_longer_than_a_second() -> None:
    actors = ActorManager(shared_workers_max=1)
    ends = ActorTerminations(actors)
    served = {**DETAILS, "isolation": "service", "restarts": 0}
    actors.create(OWNER, ACTOR, b"class", served, b"")
    actors.kill(ACTOR, "killed", no_restart=True)
    answers: list[tuple[int, Exception | None]] = []
    ends.when_published(ACTOR, 10.0, lambda lives, error: answers.append((lives, error)))
    assert not ends.serve(), "it may be about to begin a call"
    ends.tick(10.9)
    assert not ends.serve()
    ends.tick(10.0 + CONFIRM_TIMEOUT_S)
    ends.actor_changed(ACTOR)  # As Silenced has the node do.
    assert ends.serve()
    assert answers == [(0, None)]
