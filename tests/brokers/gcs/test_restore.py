"""Tests GCS backups, and restoring or recovering a cluster from existing tables."""

import os
from pathlib import Path

import pytest

from tests.brokers.gcs.voters_world import World as Voters
from zray.brokers.gcs import backup, restore
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.apply import stored_config
from zray.brokers.gcs.records import ActorRecord, JobRecord, NodeRecord
from zray.brokers.raft.log import LogEntry
from zray.brokers.storage.store import Row
from zray.brokers.storage.voter_id import load_voter_id
from zray.brokers.storage.wal_store import open_wal_store
from zray.errors import GcsCompactedError, GcsError, GcsUnavailableError
from zray.host.backup_file import BackupFile, read_parts
from zray.journal.journal import read_journal
from zray.journal.journal_reader import FENCING
from zray.journal.journal_store import JournalStore
from zray.protocol import limits
from zray.protocol.journal_records import LOST, JournalRecord, record_key
from zray.protocol.limits import NODE_LEASE_S_MIN
from zray.protocol.packing import packb, unpackb

NODE = b"node" + bytes(4)
ACTOR = b"nodedriv" + bytes(8)


def put(client, key, value):
    client.ask(gcs_commands.KvPut("n", key, value, True))


def table(rows, name="kv"):
    return {row.key: row.entry for row in rows if row.table == name}


def kept(path, parts):
    with BackupFile(str(path)) as file:
        for part in parts:
            file.add(part)
        file.finish()
    return str(path)


@pytest.fixture
def populated(world):
    """A cluster with a node, an actor, a job and some values."""
    client = world.client(b"node")
    client.join(NODE)
    client.ask(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"}))
    client.ask(gcs_commands.JobStart({"job_id": b"nodedriv"}))
    for number in range(40):
        put(client, b"%02d" % number, bytes(20))
    return client


def parts_of(store, between=lambda number: None):
    parts = []
    place = b""
    while place or not parts:
        place, part = backup.next_part(store, place)
        parts.append(part)
        between(len(parts))
    return parts


@pytest.mark.reaches("brokers.gcs.snapshot.CHUNK_BYTES", 100)
@pytest.mark.reaches("brokers.gcs.backup._PART_BYTES", 50)
def test_a_backup_is_a_consistent_snapshot_despite_concurrent_writes(world, populated):
    def between(number):
        if number < 30:  # Write on both sides of the current page.
            put(populated, b"00", b"%d" % number)
            put(populated, b"zz%d" % number, b"new")
            populated.ask(gcs_commands.KvDelete("n", b"%02d" % (number + 5)))

    parts = parts_of(world.store, between)
    assert len(parts) > 30
    rows = table(backup.rows_from_parts(parts))
    assert rows == dict(world.store.scan("kv").entries)


@pytest.mark.reaches("brokers.gcs.snapshot.CHUNK_BYTES", 100)
def test_a_backup_fails_if_the_history_that_it_needs_is_compacted(world, populated):
    place, _part = backup.next_part(world.store, b"")
    put(populated, b"k", b"v")
    world.store.compact(world.store.revision)
    while unpackb(place)[1] is not None:
        place, _part = backup.next_part(world.store, place)
    with pytest.raises(GcsCompactedError):
        backup.next_part(world.store, place)


def test_a_restored_cluster_keeps_its_values_and_marks_nodes_actors_and_jobs_dead(
    world, populated, tmp_path, monkeypatch
):
    file = kept(tmp_path / "b", parts_of(world.store))
    before = dict(world.store.scan("kv").entries)
    restore.restore(tmp_path / "new" / "tables", file)
    world.store.close()
    world.store, world.folder = None, tmp_path / "new" / "tables"
    world.open()
    store = world.store
    assert dict(store.scan("kv").entries) == before
    assert NodeRecord.unpack(store.get("nodes", NODE).value).state == "dead"
    assert ActorRecord.unpack(store.get("actors", ACTOR).value).state == "dead"
    assert JobRecord.unpack(store.get("jobs", b"nodedriv").value).state == "failed"
    world.passes(0.5)
    assert "declared dead" in str(populated.lost[0]), (
        "a node that is still running learns that it was declared dead"
    )
    other = world.client(b"other")
    rival = {"actor_id": b"elseelse" + bytes(8), "class_id": b"c", "name": "a"}
    world.passes(NODE_LEASE_S_MIN + 0.5)
    assert other.ask(gcs_commands.ActorRegister(rival)) is None
    with pytest.raises(GcsError, match="has the tables of a cluster already"):
        restore.restore(tmp_path / "new" / "tables", file)


def test_a_backup_from_after_a_raise_is_rejected_and_leaves_nothing(world, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(limits, "PROTOCOL_VERSION", limits.PROTOCOL_VERSION + 1)
        world.client(b"node").join(NODE)
        file = kept(tmp_path / "b", parts_of(world.store))
    with pytest.raises(GcsError, match="a backup from before the version was raised"):
        restore.restore(tmp_path / "new" / "tables", file)
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda data: data[:-30], "damaged"),
        (lambda data: data[:100] + b"?" + data[101:], "damaged"),
        (lambda data: data[:10] + b"\5" + data[11:], "format 5"),
        (lambda data: b"something else", "not a backup"),
        (lambda data: b"", "not a backup"),
    ],
)
def test_a_damaged_or_newer_backup_file_is_rejected(tmp_path, spoil, why):
    path = tmp_path / "b"
    kept(path, [b"x" * 200, b"y"])
    assert read_parts(str(path)) == [b"x" * 200, b"y"]
    path.write_bytes(spoil(path.read_bytes()))
    with pytest.raises(GcsError, match=why):
        restore.restore(tmp_path / "new", str(path))
    assert not (tmp_path / "new").exists()


def test_a_failed_backup_preserves_the_previous_file(tmp_path):
    path = tmp_path / "b"
    kept(path, [b"x"])
    with pytest.raises(TypeError), BackupFile(str(path)) as file:
        file.add(None)
    assert read_parts(str(path)) == [b"x"]
    assert [each.name for each in tmp_path.iterdir()] == ["b"]


def write_to_a_full_disk(path):
    with BackupFile(str(path)) as file:
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, file._file.fileno())
        os.close(full)
        file.add(bytes(1 << 20))


def test_a_full_disk_leaves_no_partial_backup(tmp_path):
    with pytest.raises(OSError, match="No space left"):
        write_to_a_full_disk(tmp_path / "b")
    assert not list(tmp_path.iterdir())


def test_a_backup_does_not_write_through_an_existing_symlink(tmp_path):
    (tmp_path / "theirs").touch()
    (tmp_path / f"b.{os.getpid()}.part").symlink_to("theirs")
    kept(tmp_path / "b", [b"secret"])
    assert (tmp_path / "theirs").read_bytes() == b""
    assert read_parts(str(tmp_path / "b")) == [b"secret"]


def test_recovery_from_one_voter_keeps_all_of_its_entries(tmp_path):
    """This includes entries not known to be committed, because the leader may have acknowledged
    them.
    """
    source = Voters(3)
    source.add(*source.voters[1:])
    source.leader.hear(gcs_commands.KvPut("n", b"seen", b"1", True))
    source.passes(0.5)
    follower = next(one for one in source.voters if one is not source.leader)
    known = stored_config(follower.store)
    assert len(known.voters) == 3
    folder = tmp_path / "tables"
    store = open_wal_store(folder, has_voters=True)
    rows = [
        Row(name, key, entry)
        for name in store_names(follower.store)
        for key, entry in follower.store.scan(name).entries
    ]
    last, revision = follower.store.applied_index, follower.store.revision
    store.replace(rows, revision, index=last, term=1)
    late = packb([[revision + 1, "kv", b"n\0late", b"2", revision + 1]])
    store.append([LogEntry(last + 1, late, 1)])
    store.keeps_log = True
    with pytest.raises(GcsUnavailableError, match="in use"):
        restore.inspect_directory(folder)
    store.close()
    voter = load_voter_id(folder)
    found = restore.recover(folder)
    assert found == {
        "last": last + 1,
        "committed": last,
        "voters": [one.address for one in known.members],
    }
    store = open_wal_store(folder, has_voters=True)
    assert store.get("kv", b"n\0seen").value == b"1"
    assert store.get("kv", b"n\0late").value == b"2"
    assert not stored_config(store).members
    assert store.entries.last_index > last + 1_000_000, "a voter with the old log must be behind"
    store.close()
    assert load_voter_id(folder) != voter


def store_names(store):
    return sorted(store.names())


def test_a_returning_voter_of_the_old_cluster_receives_the_new_tables(tmp_path):
    """Its log is longer than the recovered log, and no entry of it may pass for a new one."""
    world = Voters(2)
    first, second = world.voters
    world.add(second)
    for number in range(5):
        first.hear(gcs_commands.KvPut("n", b"%d" % number, b"old", True))
        world.settle()
    world.passes(1.0)
    # The first voter starts a new cluster with part of its data.
    rows = [
        Row(name, key, entry)
        for name in store_names(first.store)
        for key, entry in first.store.scan(name).entries
        if key != b"n\x004"
    ]
    restore.bootstrap_store(first.store, rows, "anew")
    first.voter_id = b"voter-ii"
    first.open()
    world.passes(2.0)
    first.hear(gcs_commands.SessionOpen("test"), gcs_commands.KvPut("n", b"new", b"1", True))
    world.settle()
    world.add(second)
    world.passes(2.0)
    assert second.store.get("kv", b"n\x004") is None
    assert second.store.get("kv", b"n\0new").value == b"1"


def test_a_backup_of_format_2_restores_a_journal_into_the_directory_of_the_head(tmp_path):
    restore.restore(tmp_path / "tables", str(Path(__file__).with_name("format_2.backup")))
    tables = restore.open_wal_store(tmp_path / "tables")
    try:
        record = JournalRecord.unpack(tables.get("cluster", record_key("shop", "visits")).value)
    finally:
        tables.close()
    store = JournalStore(str(tmp_path))
    assert (record.state, record.holders) == (LOST, (store.holder,))
    store.repair(record.actor, is_durable=True)
    *stored, (last_kind, _token) = read_journal(store.path(record.actor))
    assert (stored, last_kind) == ([(2, b"call" * 100)], FENCING)


def test_a_backup_of_format_4_awaits_an_omitted_actor_but_none_from_after_its_cut(tmp_path):
    restore.restore(tmp_path / "tables", str(Path(__file__).with_name("format_4.backup")))
    tables = restore.open_wal_store(tmp_path / "tables")
    try:
        names = ("visits", "absent", "late")
        kept_names = [name for name in names if tables.get("cluster", record_key("shop", name))]
    finally:
        tables.close()
    assert kept_names == ["visits", "absent"]
