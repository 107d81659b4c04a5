"""Tests edge cases of Raft leader changes that random tests rarely reach."""

from typing import Any

import pytest

from tests.brokers.gcs.test_raft_node import JOIN, put
from tests.brokers.gcs.voters_world import PEER, World
from tests.brokers.raft.test_raft import ONE, leading, saved
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.raft.log import ENTRY_NORMAL
from zray.brokers.raft.messages import (
    AppendEntriesResponse,
)
from zray.brokers.raft.raft import ELECTION_TIMEOUT_S
from zray.protocol.limits import NODE_LEASE_S_MIN


@pytest.fixture
def world() -> World:
    """Three voters."""
    made = World(3)
    made.add(*made.voters[1:])
    return made


def test_a_voter_that_rejoins_after_a_long_partition_does_not_disrupt_the_leader(
    world: World,
) -> None:
    first, second, _third = world.voters
    term = first.voter.raft.term
    world.cut.add(second.address)
    world.passes(5.0)
    assert second.voter.raft.term == term, "the voter started an election without a pre-vote"
    world.cut.clear()
    world.passes(1.0)
    assert world.leader is first
    assert first.voter.raft.term == term


def test_a_new_leader_gives_every_node_a_full_lease(world: World) -> None:
    """The new leader does not know when the node last renewed."""
    first = world.voters[0]
    first.hear(JOIN)
    world.settle()
    world.passes(NODE_LEASE_S_MIN - 0.3)
    world.cut.add(first.address)
    while world.leader is first:
        world.passes(0.05)
    replica = world.leader.voter.leader
    assert replica is not None
    world.passes(NODE_LEASE_S_MIN - 0.2)
    assert PEER in replica.state_machine.alive
    world.passes(0.5)
    assert PEER not in replica.state_machine.alive


def test_no_command_is_evaluated_against_uncommitted_state(world: World) -> None:
    first = world.voters[0]
    last = first.store.entries.last_index
    world.cut.add(first.address)
    first.hear(put(b"key"))
    world.settle()
    assert first.store.entries.last_index == last + 1
    first.hear(put(b"key"))
    world.settle()
    assert first.store.entries.last_index == last + 1
    told = len(first.said(wire.Replies))
    world.cut.clear()
    world.passes(0.5)
    said: list[Any] = first.said(wire.Replies)[told:]
    answers = [answer for fields in said for answer in fields[-1]]
    assert answers == [[True, True], [True, False]]


def test_a_partitioned_leader_serves_no_reads(world: World) -> None:
    """A new leader may have accepted a write by then."""
    first = world.voters[0]
    first.hear(put(b"key"))
    world.passes(0.3)
    told = len(first.said(wire.Replies))
    world.cut.add(first.address)
    while world.leader is first:
        first.hear(gcs_commands.KvGet("n", b"key"))
        world.passes(0.05)
    assert first.said(wire.Replies)[told:] == []


def test_a_leader_that_removes_itself_leads_until_the_removal_is_committed(world: World) -> None:
    first, second, third = world.voters
    world.cut.update((second.address, third.address))
    first.hear(gcs_commands.VoterRemove(first.voter_id))
    world.passes(ELECTION_TIMEOUT_S)
    assert first.voter.raft.role == "leader"
    world.cut.clear()
    world.passes(3.0)
    assert world.leader in (second, third)
    assert first.voter_id not in world.leader.voter.raft.config.voters


def test_a_leader_does_not_spin_while_its_transferee_catches_up(world: World) -> None:
    first, second, _third = world.voters
    world.cut.add(second.address)
    first.hear(put(b"key"))
    world.settle()
    first.hear(gcs_commands.VoterLead(second.voter_id))
    world.settle()
    assert first.voter.raft.is_transferring
    for _ in range(6):
        world.now += 0.05
        world.settle()
        assert first.voter.next_deadline() > world.now, "the voter would spin"


def test_a_leader_counts_itself_in_the_quorum_only_after_it_persists_the_entry() -> None:
    one = leading(1, term=1)
    one.step(ONE, 2, AppendEntriesResponse(True, 2, 0), 1.0)
    assert one.commit_index == 2
    one.propose(b"new", ENTRY_NORMAL, 1.0)
    one.step(ONE, 2, AppendEntriesResponse(True, 3, 0), 1.0)
    assert one.commit_index == 2, "only one of three voters has persisted the entry"
    saved(one)
    assert one.commit_index == 3
