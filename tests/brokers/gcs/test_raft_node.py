"""Tests Raft voters: membership changes, partitioned leaders, full disks and snapshots."""

from itertools import count, pairwise

import pytest

from tests.brokers.gcs.voters_world import PEER, World
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.apply import config_in_changes, stored_config
from zray.brokers.gcs.raft_node import UNREACHABLE_S
from zray.brokers.gcs.snapshot import SnapshotSender
from zray.brokers.raft.configuration import Configuration, RaftMember, next_configuration
from zray.brokers.raft.log import ENTRY_CONF_CHANGE
from zray.brokers.raft.messages import (
    InstallSnapshot,
    InstallSnapshotResponse,
    RaftMessage,
)
from zray.brokers.storage.store import Reader
from zray.brokers.storage.wal_store import changes_of
from zray.errors import GcsError, GcsUnavailableError
from zray.protocol.codec import encode

LARGE = gcs_commands.KvPut("n", b"large", bytes(30_000), False)
"""A command that needs a new log file."""

JOIN = gcs_commands.Join(PEER, {}, {}, {}, "host", 1, "node")


def put(key: bytes) -> tuple[str, tuple[object, ...]]:
    return gcs_commands.KvPut("n", key, b"v", False)


def test_a_second_voter_stays_a_learner_until_a_third_joins() -> None:
    world = World(3)
    first, second, third = world.voters
    world.add(second)
    assert first.voter.raft.config.voters == {first.voter_id}
    assert second.store.scan("answers").entries == first.store.scan("answers").entries != ()
    world.add(third)
    assert len(first.voter.raft.config.voters) == 3
    # With two members left, one becomes a learner again.
    world.leader.hear(gcs_commands.VoterRemove(third.voter_id))
    world.passes(1.0)
    assert first.voter.raft.config.voters == {first.voter_id}


def test_a_voter_that_just_disconnected_counts_as_dead_in_the_removal_check() -> None:
    world = World(3)
    first, second, third = world.voters
    world.add(second, third)
    world.cut.add(third.address)
    first.voter.on_disconnected(third.address, world.now)
    first.hear(gcs_commands.VoterRemove(second.voter_id))
    world.settle()
    is_done, (_code, text) = first.said(wire.Replies)[-1][-1][-1]  # type: ignore[index]
    assert not is_done
    assert "no answer from voter:2" in text
    assert len(first.voter.raft.config.voters) == 3


def test_each_entry_adds_or_removes_at_most_one_voter() -> None:
    world = World(5)
    first = world.voters[0]
    world.add(*world.voters[1:])
    assert len(first.voter.raft.config.voters) == 5
    removed = [gcs_commands.VoterRemove(one.voter_id) for one in world.voters[1:3]]
    first.hear(*removed)
    world.passes(1.0)
    entries = first.store.entries.entries_after(first.store.entries.compacted_index)
    groups = [
        config_in_changes(changes_of(entry)) for entry in entries if entry.kind == ENTRY_CONF_CHANGE
    ]
    votes = [group.voters for group in groups if group is not None]
    assert all(len(one ^ other) <= 1 for one, other in pairwise(votes))
    assert len(votes[-1]) == 3


def test_a_learner_replaces_a_voter_that_is_gone() -> None:
    world = World(4)
    first, second, third, spare = world.voters
    world.add(second, third, spare)
    all_three = {first.voter_id, second.voter_id, third.voter_id}
    assert first.voter.raft.config.voters == all_three
    world.cut.add(third.address)
    world.passes(UNREACHABLE_S - 1)
    assert first.voter.raft.config.voters == all_three, "the voter may come back immediately"
    world.passes(3.0)
    assert first.voter.raft.config.voters == {first.voter_id, second.voter_id, spare.voter_id}
    world.cut = {second.address}
    world.passes(UNREACHABLE_S + 2)
    assert first.voter.raft.config.voters == {first.voter_id, third.voter_id, spare.voter_id}


def test_two_voters_keep_their_votes_while_a_spare_is_only_lagging() -> None:
    """Otherwise a spare that lags during the change would leave a single voter."""
    votes = {b"leader": True, b"second": True, b"lost": False, b"spare": False}
    group = Configuration(
        tuple(RaftMember(one, one.decode(), is_voter=votes[one]) for one in votes)
    )
    assert next_configuration(group, b"leader", {b"second"}, {b"lost"}) is None
    alone = next_configuration(group, b"leader", {b"second"}, {b"lost", b"spare"})
    assert alone is not None
    assert alone.voters == {b"leader"}


def test_a_partitioned_leader_renews_no_lease() -> None:
    world = World(3)
    old = world.voters[0]
    world.add(*world.voters[1:])
    old.hear(JOIN)
    world.settle()
    beat = gcs_commands.Renew(world.now, 0.0, None)
    old.hear(beat, soft=True)
    world.settle()
    assert len(old.said(wire.Renewed)) == 1
    world.cut.add(old.address)
    old.hear(beat, soft=True)
    world.passes(0.2)
    old.hear(put(b"late"))
    world.passes(0.1)
    assert old.voter.leader is not None, "the old leader has not noticed yet"
    assert len(old.said(wire.Renewed)) == 1
    world.passes(3.0)
    assert world.leader is not old
    assert old.voter.leader is None
    # The majority has declared the node dead, and the uncommitted write is lost.
    assert world.leader.voter.leader.state_machine.alive == {}  # type: ignore[union-attr]
    world.cut.clear()
    world.passes(1.0)
    assert old.store.scan("kv").entries == ()
    assert [one.store.revision for one in world.voters] == [old.store.revision] * 3


def test_a_leader_with_an_unreadable_disk_renews_no_lease_without_a_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(3)
    old = world.voters[0]
    world.add(*world.voters[1:])
    old.hear(JOIN)
    world.settle()

    def fails() -> Reader:
        raise GcsUnavailableError("the disk does not answer")

    world.cut.add(old.address)
    with monkeypatch.context() as broken:
        broken.setattr(old.store, "reader", fails)
        old.hear(gcs_commands.Renew(world.now, 0.0, None), soft=True)
        old.hear(put(b"late"))
        world.settle()
    assert len(old.said(wire.Unavailable)) == 1
    assert old.said(wire.Renewed) == []
    world.cut.clear()
    world.passes(0.2)
    assert len(old.said(wire.Renewed)) == 1


def test_a_sole_voter_answers_heartbeats_while_its_disk_is_full() -> None:
    """This also holds if it has a learner, because a learner cannot take over."""
    world = World(2)
    one, other = world.voters
    world.add(other)
    one.hear(JOIN)
    world.settle()
    replica = one.voter.leader
    one.folder.disk_faults.is_full = True
    one.hear(LARGE)
    one.hear(gcs_commands.Renew(world.now, 0.0, None), soft=True)
    world.settle()
    assert len(one.said(wire.Unavailable)) == len(one.said(wire.Renewed)) == 1
    assert one.voter.leader is replica
    one.folder.disk_faults.is_full = False
    world.numbers = count(next(world.numbers) - 1)  # Retry the command, as a session does.
    one.hear(put(b"one"))
    world.passes(0.5)
    assert len(one.store.scan("kv").entries) == 1
    assert other.store.scan("kv").entries == one.store.scan("kv").entries


def test_a_term_that_began_on_a_full_disk_is_not_reused() -> None:
    world = World(1)
    (one,) = world.voters
    one.folder.disk_faults.is_full = True
    one.open()
    term = one.voter.raft.term
    assert one.voter.leader is not None
    one.folder.disk_faults.is_full = False
    one.hear(put(b"one"))
    world.settle()
    one.open()
    assert one.voter.raft.term > term


def test_a_term_is_not_announced_before_it_is_on_disk() -> None:
    """After a restart, a sole voter would reuse the term with different entries."""
    world = World(2)
    one, other = world.voters
    world.add(other)
    one.folder.disk_faults.is_full = True
    one.open()
    world.passes(1.0)
    assert one.voter.leader is not None
    assert other.voter.raft.term < one.voter.raft.term
    one.folder.disk_faults.is_full = False
    world.passes(1.0)
    assert other.voter.raft.term == one.voter.raft.term


def test_a_sole_voter_stays_leader_if_its_disk_is_too_full_to_add_a_voter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(3)
    one, *others = world.voters
    world.cut |= {other.address for other in others}
    world.add(*others)
    replica = one.voter.leader

    def is_full(*_what: object) -> None:
        raise GcsUnavailableError("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(one.store, "append", is_full)
        world.cut.clear()
        world.passes(1.0)
        assert one.voter.leader is replica
        assert one.voter.raft.is_sole_voter
    world.passes(1.0)
    assert len(one.voter.raft.config.voters) == 3


def test_a_follower_with_a_full_disk_keeps_entries_until_it_can_write_them(
    monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    world = World(3)
    first, second, _third = world.voters
    world.add(*world.voters[1:])
    entries = second.store.entries
    forget = entries.compact
    monkeypatch.setattr(entries, "compact", lambda index, _nbytes_max: forget(index, 0))
    second.folder.disk_faults.is_full = True
    for command in (LARGE, put(b"one")):
        first.hear(command)
        world.passes(0.5)
    assert caplog.text.count("nothing can be written now") == 1
    assert not second.voter.raft.take_messages_after_sync(), (
        "messages accumulate while the disk is full"
    )
    second.folder.disk_faults.is_full = False
    world.passes(0.5)
    second.open()
    world.passes(0.5)
    assert len(second.store.scan("kv").entries) == 2


def test_each_term_gets_a_new_replica() -> None:
    """A sole voter is re-elected before anything notices that it stepped down."""
    world = World(1)
    voter = world.voters[0].voter
    before, term = voter.leader, voter.raft.term
    voter.raft.step_down(world.now)
    world.now += 5.0
    world.settle()
    assert voter.raft.term == term + 1
    assert voter.leader is not None
    assert voter.leader is not before
    assert voter.leader.term == (term + 1).to_bytes(8, "big")


def test_a_late_snapshot_rolls_nothing_back() -> None:
    world = World(3)
    first, second, _third = world.voters
    world.add(*world.voters[1:])
    first.hear(put(b"one"))
    world.passes(0.5)
    rows = second.store.scan("kv").entries
    assert len(rows) == 1
    for number, changes in ((0, None), (1, [])):
        fields = [number, 1, 1, 1, [], changes]
        head = (first.voter_id, first.address, second.voter_id, first.voter.raft.term)
        frame = encode(RaftMessage(*head, InstallSnapshot(*fields)))
        second.voter.on_message(frame, world.now)
    assert second.store.scan("kv").entries == rows


def test_a_snapshot_acknowledgement_from_a_removed_member_is_harmless() -> None:
    world = World(2)
    first, second = world.voters
    world.add(second)
    copy = SnapshotSender(first.store, world.now)
    copy.advance()
    first.voter._snapshot_senders[second.voter_id] = copy
    first.hear(gcs_commands.VoterRemove(second.voter_id))
    first.run()
    head = (second.voter_id, second.address, first.voter_id, first.voter.raft.term)
    frame = encode(RaftMessage(*head, InstallSnapshotResponse(copy.chunk_number)))
    first.voter.on_message(frame, world.now)
    world.settle()
    assert first.voter.raft.config.voters == {first.voter_id}


def test_a_snapshot_does_not_truncate_the_log_of_a_restarted_voter() -> None:
    """The voter does not yet know which of its acknowledged entries are committed."""
    world = World(3)
    first, second, _third = world.voters
    world.add(*world.voters[1:])
    first.hear(put(b"one"))
    world.settle()
    first.hear(put(b"two"))
    world.settle()
    second.open()
    entries = second.store.entries
    last = entries.last_index
    assert second.voter.raft.commit_index < last - 1
    fields = [0, last - 1, entries.term_at(last - 1), 1, [], []]
    head = (first.voter_id, first.address, second.voter_id, first.voter.raft.term)
    frame = encode(RaftMessage(*head, InstallSnapshot(*fields)))
    second.voter.on_message(frame, world.now)
    assert second.store.entries.last_index == last
    world.passes(0.5)
    assert second.store.scan("kv").entries == first.store.scan("kv").entries != ()


def test_voters_restart_from_their_disks_and_elect_a_leader() -> None:
    world = World(3)
    world.add(*world.voters[1:])
    world.voters[0].hear(put(b"one"))
    world.passes(0.3)
    for one in world.voters:
        one.store.close()
        one.open()
    world.passes(2.0)
    assert len(world.leader.store.scan("kv").entries) == 1
    assert [one.voter.raft.config for one in world.voters] == [stored_config(one.store)] * 3


def test_a_voter_with_a_new_address_can_take_part_in_an_election() -> None:
    world = World(3)
    first, second, third = world.voters
    world.add(second, third)
    world.cut.add(first.address)
    second.address = "tcp://moved:1"
    second.open()
    world.passes(5.0)
    assert world.leader in (second, third)


def test_a_voter_with_a_damaged_disk_rejoins_under_a_new_id_and_gets_a_snapshot() -> None:
    """Data salvaged from a damaged directory has holes, so it must not pass for a matching log."""
    world = World(3)
    first, second, _third = world.voters
    world.add(*world.voters[1:])
    first.hear(put(b"one"), put(b"two"))
    world.passes(0.5)
    rows = first.store.scan("kv").entries
    second.store.close()
    second.tables.lose("kv", rows[0][0])
    second.voter_id = b"anothers"
    second.open()
    world.passes(0.5)
    assert len(second.store.scan("kv").entries) == 1
    assert first.voter.leader is not None, "the voter bootstrapped its own cluster"
    world.add(second)
    assert second.store.scan("kv").entries == rows
    votes = first.voter.raft.config.voters
    assert len(votes) == 3
    assert second.voter_id in votes


def test_a_sole_voter_with_damaged_tables_does_not_start_if_an_intact_copy_exists() -> None:
    world = World(2)
    first, second = world.voters
    world.add(second)
    first.hear(put(b"one"))
    world.passes(0.5)
    assert first.voter.raft.config.voters == {first.voter_id}
    first.store.close()
    first.voter_id = b"anothers"
    with pytest.raises(GcsError, match=r"voter:1 has an intact copy.*gcs recover"):
        first.open()


def test_a_sole_voter_continues_with_its_salvaged_tables_if_no_other_copy_exists() -> None:
    world = World(1)
    (one,) = world.voters
    one.hear(put(b"one"))
    world.settle()
    assert len(one.said(wire.Replies)) == 2
    one.store.close()
    one.voter_id = b"anothers"
    one.open()
    world.settle()
    assert one.voter.leader is not None
    assert len(one.store.scan("kv").entries) == 1
