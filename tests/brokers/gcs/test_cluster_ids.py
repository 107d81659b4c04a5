"""Tests what happens when voters of two different clusters meet."""

from itertools import count

import pytest

from tests.brokers.gcs.voters_world import One, World
from zray.brokers.gcs import apply, restore
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.standalone import run
from zray.brokers.raft import configuration
from zray.brokers.storage.store import Row
from zray.errors import GcsError
from zray.protocol.packing import packb

HEAD = b"voter000"


def put(world: World, at: One, key: bytes) -> None:
    """Write one key through the session."""
    at.hear(gcs_commands.KvPut("n", key, b"v", True))
    world.passes(0.5)


def keys(one: One) -> list[bytes]:
    return [key for key, _entry in one.store.scan("kv").entries]


def begin_anew(one: One) -> None:
    """Change a voter's directory as `zray-node gcs recover` does."""
    rows = [
        Row(name, key, entry)
        for name in sorted(one.store.names())
        for key, entry in one.store.scan(name).entries
    ]
    restore.bootstrap_store(one.store, rows, "anew")
    one.voter_id = b"anothers"
    one.open()


def test_two_voters_of_the_old_cluster_rejoin_together_and_receive_the_new_tables() -> None:
    world = World(3)
    world.add(*world.voters[1:])
    first, *others = world.voters
    assert [one.voter.cluster_ids for one in world.voters] == [(HEAD,)] * 3
    world.cut.add(first.address)
    world.passes(3.0)
    put(world, world.leader, b"old")
    assert [keys(one) for one in others] == [[b"n\0old"]] * 2, "the old cluster keeps running"
    begin_anew(first)
    world.cut.clear()
    world.passes(1.0)
    world.numbers = count(next(world.numbers) - 1)  # This voter missed the last command.
    put(world, first, b"new")
    world.add(*others)
    world.passes(2.0)
    assert [keys(one) for one in world.voters] == [[b"n\0new"]] * 3
    assert [one.voter.cluster_ids for one in world.voters] == [(b"anothers", HEAD)] * 3
    assert len(world.leader.voter.raft.config.voters) == 3


def test_tables_of_another_cluster_are_neither_merged_nor_replaced(
    caplog,
) -> None:
    """A wiped head has started a new cluster, and a follower of the old cluster returns."""
    world = World(2)
    head, follower = world.voters
    world.add(follower)
    for key in (b"1", b"2", b"3"):
        put(world, head, key)
    before = keys(follower)
    assert len(before) == 3
    emptied = One(world, 7, begins=True)
    world.voters = [emptied, follower]
    world.passes(1.0)
    world.numbers = count(1)
    emptied.hear(gcs_commands.SessionOpen("test"))
    # Otherwise no entry would look new to the follower.
    while emptied.store.applied_index <= follower.store.applied_index:
        put(world, emptied, b"new")
    world.add(follower)
    put(world, emptied, b"newer")
    assert keys(follower) == before
    said = caplog.text
    assert said.count("ignoring the GCS process") == 1, "the warning is logged once"
    assert f"the tables here are those of cluster {HEAD.hex()}" in said
    assert "begin in a new directory" in said


def test_a_node_with_tables_of_another_cluster_cannot_join() -> None:
    world = World(1)
    (one,) = world.voters

    def join(cluster: bytes) -> object:
        addresses = {"links": "tcp://a:1", "cluster": cluster.hex()}
        fields = (b"node0002", addresses, {}, {}, "host", 1, "node")
        return apply.apply(one.store, gcs_commands.Join(*fields), 0.0)[0]

    assert join(HEAD) == join(b"") == 1
    with pytest.raises(GcsError, match=f"the cluster there is {HEAD.hex()}.*gcs recover"):
        join(b"stranger")


def test_tables_from_a_release_without_cluster_ids_get_an_id_when_opened() -> None:
    world = World(3)
    world.add(*world.voters[1:])
    for one in world.voters:
        members = one.voter.raft.config.members
        row = packb([(each.voter_id, each.address, each.is_voter) for each in members])
        assert configuration.Configuration.unpack(row) == configuration.Configuration(members)
        run(one.store, [gcs_commands.VotersSet(apply.stored_config(one.store).pack(), row)])
        one.store.close()
        one.open()
        assert one.voter.cluster_ids == ()
    world.passes(3.0)
    known = {one.voter.cluster_ids for one in world.voters}
    assert known == {(world.leader.voter_id,)}
