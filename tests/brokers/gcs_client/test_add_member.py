"""Tests how a node's GCS process joins the Raft group, and the operator's voter commands."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.brokers.gcs.gcs_world import World
from tests.brokers.virtual_loop import outcome
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.add_member import MemberRegistration
from zray.brokers.gcs_client.admin import VoterAdmin
from zray.brokers.processes.futures import Future
from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.launch import admin_client
from zray.protocol.codec import name_of

OWN, OTHER = b"ownvoter", b"theother"
HERE, THERE = "tcp://10.0.0.1:1", "tcp://10.0.0.2:1"
NODE = b"node" + bytes(4)


class Leader:
    """A fake leader that tracks voters by id and rejects changes on request."""

    def __init__(self, voters: dict[bytes, str]) -> None:
        self.voters = voters
        self.said: list[str] = []
        self.refusal = ""
        self.learners: set[bytes] = set()

    def ask(self, command: Command, done: Any) -> None:
        self.said.append(name_of(type(command)))
        if isinstance(command, gcs_commands.Voters):
            rows = [
                [each, at, "learner" if each in self.learners else "voter", 7, each == OTHER, 0.0]
                for each, at in self.voters.items()
            ]
            done(rows, None)
        elif self.refusal:
            done(None, GcsError(self.refusal))
        else:
            if isinstance(command, gcs_commands.VoterAdd):
                self.voters[command.voter_id] = command.address
            elif isinstance(command, gcs_commands.VoterRemove):
                del self.voters[command.voter_id]
            done(None, None)

    def call(self, command, timeout_s):
        self.ask(command, (reply := Future()).complete)
        return reply


def enrolment(
    leader: Leader, *, is_wanted: bool, voter: list[bytes] | None = None
) -> MemberRegistration:
    named = voter or [OWN]
    return MemberRegistration(
        leader.ask, voter=lambda: named[0], address=HERE, should_join=is_wanted
    )


def test_a_voter_retries_until_it_is_added_and_then_stops() -> None:
    leader = Leader({OTHER: THERE})
    wanted = enrolment(leader, is_wanted=True)
    leader.refusal = "another change is under way"
    for now in (1.0, 1.1, 2.5):
        wanted.tick(now)
    assert leader.said == ["VOTERS", "VOTER_ADD"] * 2
    assert wanted.error == leader.refusal
    leader.refusal = ""
    for now in (4.0, 6.0, 8.0):
        wanted.tick(now)
    assert leader.voters == {OTHER: THERE, OWN: HERE}
    assert len(leader.said) == 6
    assert wanted.error == ""


@pytest.mark.parametrize("is_third", [False, True])
def test_a_new_voter_is_pending_until_it_is_promoted(is_third: bool) -> None:
    leader = Leader({OTHER: THERE, **({b"a second": "tcp://b:1"} if is_third else {})})
    leader.learners = {OWN, b"a second"}
    wanted = enrolment(leader, is_wanted=True)
    wanted.confirm()
    assert wanted.is_pending
    wanted.tick(1.0)
    wanted.confirm()
    assert wanted.is_pending == is_third, (
        "a second member gets no vote, so it does not wait for one"
    )
    leader.learners.clear()
    wanted.confirm()
    assert not wanted.is_pending


def test_a_restarted_head_only_updates_its_address_and_does_not_add_itself() -> None:
    leader = Leader({OTHER: THERE})
    enrolment(leader, is_wanted=False).tick(1.0)
    assert OWN not in leader.voters, "the operator has removed the voter"
    leader.voters[OWN] = "tcp://10.0.0.9:1"
    enrolment(leader, is_wanted=False).tick(1.0)
    assert leader.voters[OWN] == HERE


def test_a_voter_with_a_wiped_disk_rejoins_under_a_new_id() -> None:
    leader, named = Leader({OWN: HERE}), [OWN]
    known = enrolment(leader, is_wanted=False, voter=named)
    known.tick(1.0)
    named[0] = b"newvoter"
    known.tick(3.0)
    assert leader.voters == {OWN: HERE, b"newvoter": HERE}


def test_a_head_whose_disk_was_damaged_at_startup_also_rejoins() -> None:
    leader = Leader({OTHER: THERE, b"formerly": HERE})
    enrolment(leader, is_wanted=False).tick(1.0)
    assert leader.voters[OWN] == HERE


def test_operator_commands_map_node_ids_to_voter_ids() -> None:
    leader = Leader({OTHER: THERE, OWN: HERE})
    told: list[tuple[bytes, bool]] = []
    membership = Mock(living={NODE: SimpleNamespace(address=HERE)})
    questions, said = VoterAdmin(membership, leader, lambda *said: told.append(said)), []
    (rows,) = outcome(questions.execute("remove", NODE))
    assert [(row["address"], row["role"]) for row in rows] == [("10.0.0.2:1", "leader")]
    outcome(questions.execute("lead", NODE), said)
    assert "no GCS process beside node" in str(said.pop())
    outcome(questions.execute("add", NODE), said)
    assert said.pop() == rows
    assert told == [(NODE, False), (NODE, True)], "each node must persist the change"
    leader.voters[OWN] = "tcp://dead:1"
    outcome(questions.execute("add", OWN), said)
    assert "is not there" in str(said.pop())
    outcome(questions.execute("remove", OWN), said)
    assert OWN not in leader.voters, "the operator names a dead node's voter by its voter id"
    assert len(told) == 2
    for op, node in (("remove", None), ("praise", NODE)):
        assert isinstance(outcome(questions.execute(op, node))[0], RemoteProtocolError)


def test_the_operator_sees_the_missing_quorum_before_the_admin_client_times_out(
    tmp_path: Path,
) -> None:
    world: Any = World(str(tmp_path / "gcs"))
    client = world.client(b"one")
    client.is_connected = False
    client.session.outage_reason = "10.0.0.2:1 is away"
    admin, said = VoterAdmin(Mock(), client.session, Mock()), []
    outcome(admin.execute("list", None), said)
    world.passes(admin_client._TIMEOUT_S - 1)
    world.close()
    (error,) = said
    assert isinstance(error, GcsUnavailableError)
    assert "10.0.0.2:1 is away" in str(error)


def test_a_removed_voter_rejoins_only_when_the_operator_asks() -> None:
    leader = Leader({OTHER: THERE})
    known = enrolment(leader, is_wanted=True)
    known.tick(1.0)
    del leader.voters[OWN]
    known.set_should_join(should_join=False)
    known.tick(3.0)
    assert OWN not in leader.voters
    known.set_should_join(should_join=True)
    known.tick(5.0)
    assert leader.voters[OWN] == HERE
