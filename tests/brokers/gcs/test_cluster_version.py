"""The GCS admits only releases that can use the cluster version, and raises that only for all."""

import pytest

from zray.brokers.gcs import cluster_version, commands
from zray.brokers.gcs.records import JobRecord, NodeRecord, new_job
from zray.brokers.gcs.standalone import run
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.errors import GcsError, LocalProtocolError
from zray.protocol import limits, messages, version
from zray.protocol.codec import encode
from zray.protocol.packing import packb, unpackb
from zray.protocol.version import Release

FIRST, SECOND, THIRD = Release("1.0", 5, 5), Release("2.0", 5, 6), Release("3.0", 6, 7)
A, B, DRIVER = b"aaaa\0\0\0\0", b"bbbb\0\0\0\0", b"aaaa1234"


@pytest.fixture
def ask(tmp_path, monkeypatch):
    """Run a command on a GCS whose leader has the release `by`."""
    store = LmdbStore(str(tmp_path))

    def ask(command, *, by):
        monkeypatch.setattr(limits, "OLDEST_PROTOCOL_VERSION", by.oldest)
        monkeypatch.setattr(limits, "PROTOCOL_VERSION", by.newest)
        return run(store, [command])[0]

    ask.version = lambda: cluster_version.stored(store)
    yield ask
    store.close()


def join(node, release, role="node"):
    return commands.Join(node, {}, {}, {}, f"host-{node[:1].decode()}", 1, role, release)


@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD])
def test_a_new_cluster_has_the_newest_version_of_its_release(ask, release):
    ask(join(A, release), by=release)
    assert ask.version() == release.newest


@pytest.mark.parametrize("role", ["node", "client", "gateway"])
def test_the_version_stays_until_every_member_is_upgraded_and_the_operator_raises_it(ask, role):
    ask(join(A, FIRST), by=FIRST)
    ask(join(A, SECOND), by=SECOND)
    ask(join(B, FIRST, role), by=SECOND)
    with pytest.raises(GcsError, match=f"stays 5.*{role} {B.hex()} on host-b runs zray 1.0"):
        ask(commands.RaiseVersion(6), by=SECOND)
    ask(commands.Leave(B, 1), by=SECOND)
    assert ask.version() == 5
    assert [ask(commands.RaiseVersion(each), by=SECOND) for each in (6, 6, 5)] == [1, 0, 0]
    assert ask.version() == 6
    with pytest.raises(GcsError, match=r"zray 1.0 \(protocol 5\) cannot use the cluster version 6"):
        ask(join(B, FIRST, role), by=SECOND)


def test_a_running_driver_of_the_old_release_prevents_the_raise(ask):
    ask(join(A, FIRST), by=FIRST)
    ask(join(A, SECOND), by=SECOND)
    hello = {"entrypoint": "shop.py", "release": FIRST}
    ask(commands.JobStart(new_job(DRIVER, 77, hello, 0.0)), by=SECOND)
    with pytest.raises(GcsError, match=r"driver 'shop.py' \(pid 77 on host-a\) runs zray 1.0"):
        ask(commands.RaiseVersion(6), by=SECOND)
    ask(commands.JobFinish(DRIVER, "succeeded", 1.0, "", 0), by=SECOND)
    assert ask(commands.RaiseVersion(6), by=SECOND)


@pytest.mark.reaches("brokers.gcs.cluster_version._NAMED_MAX", 1)
def test_a_refusal_counts_the_members_that_it_does_not_name(ask):
    for node in A, B:
        ask(join(node, FIRST), by=FIRST)
    with pytest.raises(GcsError, match=r"on host-a runs zray 1.0 and 1 more"):
        ask(commands.RaiseVersion(6), by=SECOND)


def test_a_standalone_node_refuses_a_version_that_it_lacks(ask):
    with pytest.raises(GcsError, match="can use 6: the node runs"):
        ask(commands.RaiseVersion(6), by=FIRST)


def test_a_release_can_be_skipped_only_by_a_full_stop(ask):
    ask(join(A, FIRST), by=FIRST)
    with pytest.raises(GcsError, match="version 5: finish the previous upgrade"):
        ask(join(B, THIRD), by=SECOND)
    ask(join(B, THIRD), by=THIRD)
    assert ask.version() == 6


def test_a_new_command_waits_for_the_raise_at_the_gcs(ask, monkeypatch):
    monkeypatch.setattr(commands.KvPut, "since", 6)
    ask(join(A, FIRST), by=FIRST)
    ask(join(A, SECOND), by=SECOND)
    with pytest.raises(GcsError, match="KV_PUT needs the cluster version 6, and that is 5"):
        ask(commands.KvPut("", b"key", b"", True), by=SECOND)
    ask(commands.RaiseVersion(6), by=SECOND)
    assert ask(commands.KvPut("", b"key", b"", True), by=SECOND)


@pytest.mark.parametrize(("learned", "is_sent"), [(0, False), (5, False), (6, True), (7, True)])
def test_a_new_message_waits_for_the_raise_at_its_sender(monkeypatch, learned, is_sent):
    monkeypatch.setattr(limits, "OLDEST_PROTOCOL_VERSION", 5)
    monkeypatch.setattr(limits, "PROTOCOL_VERSION", 6)
    monkeypatch.setattr(messages.Ping, "since", 6)
    monkeypatch.setattr(version, "_cluster_version", learned)
    if is_sent:
        assert encode(messages.Ping())
    else:
        with pytest.raises(LocalProtocolError, match="PING needs the cluster version 6"):
            encode(messages.Ping())


@pytest.mark.parametrize("record", [NodeRecord(A, release="1.0"), JobRecord(DRIVER, protocol=5)])
def test_a_record_with_a_field_of_the_next_release_is_readable(record):
    later = packb([*unpackb(record.pack()), "a later field"])
    assert type(record).unpack(later) == type(record).unpack(record.pack())


def test_the_rows_of_schema_3_stay_readable():
    node = [3, A, {}, {}, {}, "host", 1, 0.0, "alive", 1, "node", b"", [], 12.0, 10.0, "0.4.0", 5]
    job = [3, DRIVER, DRIVER, 7, "a.py", "", 0.0, 0.0, "running", "", None, "", "0.4.0", 5]
    for record in NodeRecord.unpack(packb(node)), JobRecord.unpack(packb(job)):
        assert (record.release, record.protocol) == ("0.4.0", 5)
