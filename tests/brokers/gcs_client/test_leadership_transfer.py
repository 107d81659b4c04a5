"""Tests how a node transfers leadership and gives up its vote before it stops."""

from collections.abc import Callable
from typing import Any

import pytest

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.leader_tracker import LeaderTracker
from zray.brokers.gcs_client.leadership_transfer import VoterHandover
from zray.errors import GcsError

OWN, A, B, C = (bytes([each]) * 8 for each in range(4))


class World:
    """Voters with their roles and silence times. This node's voter is the leader."""

    def __init__(self, **others: tuple[str, float]) -> None:
        self.rows: list[list[Any]] = [[OWN, "tcp://own:1", "voter", 9, True, 0.0]]
        for number, (role, silent_s) in enumerate(others.values(), 1):
            row = [bytes([number]) * 8, f"tcp://{number}:1", role, 9 - number, False, silent_s]
            self.rows.append(row)
        self.whereabouts = LeaderTracker("tcp://own:1")
        self.leads("tcp://own:1")
        self.asked: list[tuple[str, Any, Callable[..., None]]] = []
        self.departure = VoterHandover(
            self._ask,
            voter=lambda: OWN,
            leader_tracker=self.whereabouts,
            is_linked=lambda address: address != "tcp://own:1",
        )

    def leads(self, address: str) -> None:
        voters = [row[1] for row in self.rows if row[2] == "voter"]
        self.whereabouts.update(self.whereabouts.term + 1, address, voters, source=address)

    def _ask(self, command: Command, done: Callable[..., None]) -> None:
        self.asked.append((command, done))

    def stays(self, now: float = 1.0, *, for_good: bool = False) -> bool:
        return self.departure.advance(now, is_permanent=for_good)

    def answer(self, result: Any = None, error: GcsError | None = None) -> tuple[str, Any]:
        command, done = self.asked.pop(0)
        done(self.rows if command == gcs_commands.Voters() else result, error)
        return command


def test_leadership_goes_to_the_most_up_to_date_responsive_voter() -> None:
    world = World(a=("voter", 5.0), b=("voter", 0.1), c=("voter", 0.1))
    assert world.stays()
    world.answer()
    assert world.answer() == gcs_commands.VoterLead(B)
    assert world.stays(), "there is no new leader yet"
    world.leads("tcp://2:1")
    assert not world.stays()
    assert not world.asked, "the node keeps its vote"


def test_a_permanently_leaving_voter_is_removed_if_a_learner_can_replace_it() -> None:
    world = World(a=("voter", 0.1), b=("voter", 0.1), c=("learner", 0.1))
    assert world.stays(for_good=True)
    world.answer()
    assert world.answer() == gcs_commands.VoterLead(A)
    world.leads("tcp://1:1")
    assert world.stays(for_good=True)
    assert world.answer(True) == gcs_commands.VoterRemove(OWN)
    assert not world.stays(for_good=True)


def test_a_rejected_removal_is_retried_until_the_deadline(
    caplog,
) -> None:
    world = World(a=("voter", 0.1), b=("voter", 0.1), c=("learner", 0.1))
    world.leads("tcp://1:1")
    assert world.stays(for_good=True)
    world.answer()
    world.answer(error=GcsError("no quorum"))
    assert world.stays(1.2, for_good=True)
    assert world.answer(error=GcsError("no quorum")) == gcs_commands.VoterRemove(OWN)
    assert not world.stays(2.0, for_good=True)
    assert caplog.text.count("no quorum") == 1


def test_a_permanently_leaving_voter_keeps_its_vote_if_no_learner_is_available() -> None:
    world = World(a=("voter", 0.1), b=("voter", 0.1), c=("learner", 9.0))
    world.leads("tcp://1:1")
    assert world.stays(for_good=True)
    world.answer()
    assert not world.stays(for_good=True)
    assert not world.asked


def test_a_follower_that_will_restart_does_not_wait() -> None:
    world = World(a=("voter", 0.1), b=("voter", 0.1))
    world.leads("tcp://1:1")
    assert not world.stays()
    assert not world.asked


def test_a_sole_voter_does_not_wait() -> None:
    assert not World().stays()
    assert not World(a=("learner", 0.1)).stays()


@pytest.mark.parametrize("answers", [True, False])
def test_the_wait_for_a_leadership_transfer_is_bounded(answers: bool) -> None:
    world = World(a=("voter", 0.1), b=("voter", 0.1))
    assert world.stays(1.0)
    if answers:
        world.answer(error=GcsError("no"))
        assert not world.stays(1.1)
    assert not world.stays(2.1)
