"""Tests the sending and the retention of lineage replicas, with real logs."""

from functools import partial
from unittest.mock import Mock

import pytest

from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.lineage.replicas import LineageReplicas
from zray.brokers.lineage.replication import SendLineage
from zray.brokers.storage.lineage_log import pack_blob
from zray.protocol.peer_messages import Lineage

JOB = "job"
ONE, TWO = b"one_" + bytes(4), b"two_" + bytes(4)


@pytest.fixture
def cluster():
    made = Mock()
    made.loop.now = 0.0
    made.membership.dead_incarnations = {}
    made.node.local_tables.open_replica_log = partial(LocalTables.open_replica_log, None)
    return made


@pytest.fixture
def replicas(cluster, tmp_path):
    parts = Mock(), Mock(), cluster.node.local_tables, str(tmp_path)
    made = LineageReplicas(cluster, *parts, 0, Mock(), Mock())
    yield made
    for by_job in made.replicas.values():
        by_job[JOB].log.close()


@pytest.mark.reaches("LINEAGE_MESSAGE_BYTES_MAX", 1)
def test_a_message_ends_at_the_position_where_the_next_must_begin(cluster, replicas):
    blobs = [pack_blob([b"a", b"b"]), pack_blob([b"c"])]
    cluster.node.local_tables.lineage.read.return_value = zip((0, 2), blobs, strict=True)
    replicas.replication = Mock()
    replicas._send(SendLineage(ONE, JOB, 0))
    (_node, message), options = cluster.members.send.call_args
    assert (message.positions, options["payloads"]) == ([0, 2], (blobs[0],))


@pytest.mark.reaches("brokers.lineage.replicas.SEALED_MAX", 1)
def test_only_the_lineage_of_the_latest_dead_nodes_is_kept(cluster, replicas, tmp_path):
    for node in (ONE, TWO):
        replicas.handle_lineage(node, Lineage(1, JOB, [0, 1], 1 << 20), pack_blob([b"record"]))
    cluster.membership.dead_incarnations = {ONE: 1}
    replicas._seal()
    assert list(replicas.replicas) == [(ONE, 1), (TWO, 1)]
    cluster.membership.dead_incarnations[TWO] = 1
    replicas._seal()
    assert list(replicas.replicas) == [(TWO, 1)]
    assert replicas.indexes_of(ONE) == {}
    assert [each.name for each in (tmp_path / "copies").iterdir()] == [f"{TWO.hex()}-1"]


def test_a_replica_has_the_size_limit_of_its_writer(cluster, replicas):
    tables, record = cluster.node.local_tables, bytes(100_000)
    tables.lineage_bytes_max, cluster.membership.incarnation = 1 << 20, 1
    replicas.replication = Mock()
    for position in range(30):
        tables.lineage.read.return_value = [(position, pack_blob([record]))]
        replicas._send(SendLineage(ONE, JOB, position))
        (_node, message), options = cluster.members.send.call_args
        replicas.handle_lineage(TWO, message, *options["payloads"])
    (row,) = replicas.rows()
    assert row["records"] == 30
    assert row["bytes"] < 1.5 * tables.lineage_bytes_max
