"""Tests that no replica of the subscriptions answers with old rows after a barrier."""

import random

import pytest

from zray.brokers.gcs import commands
from zray.brokers.gcs.permissions import _refusal_reason
from zray.brokers.gcs.read_leases import TOPIC_ROWS
from zray.brokers.gcs_client.topic_replica import IDLE_S
from zray.errors import GcsUnavailableError
from zray.protocol.limits import TOPIC_READ_LEASE_S
from zray.protocol.messages import TOPIC_DIGEST_BYTES, TOPICS_NAMESPACE
from zray.protocol.roles import Role

TOPIC = bytes(TOPIC_DIGEST_BYTES)


@pytest.fixture
def nodes(world):
    writer, reader = world.client(b"writer"), world.client(b"reader")
    writer.ask(commands.LeaseSettings({"lease_s": 1000.0}, True))
    writer.join(b"w" * 8)
    reader.join(b"r" * 8)
    assert read(reader) is None
    world.settle()
    return writer, reader


def read(client, prefix=b""):
    replica = client.session.topic_replica
    if not replica.begin_read(client.world.now):
        return None
    keys = [key.removeprefix(TOPIC) for key, _value in replica.index.changes(TOPIC, 0).rows]
    return sorted(key for key in keys if key.startswith(prefix))


def put(key):
    return commands.KvPut(TOPICS_NAMESPACE, TOPIC + key, b"row", True)


def barrier(client):
    results, world = [], client.world
    replica = client.session.topic_replica
    replica.request_barrier(world.now + 10, lambda _result, error: results.append(error))
    world.settle()
    return results


def test_a_barrier_passes_as_soon_as_the_replicas_have_the_change(nodes):
    writer, reader = nodes
    for key in (b"b2", b"c", b"a", b"b1", b"b1", b"b3"):
        writer.ask(put(key))
    writer.ask(commands.KvDelete(TOPICS_NAMESPACE, TOPIC + b"b2"))
    assert barrier(writer) == [None]
    assert read(reader, b"b") == [b"b1", b"b3"]
    assert not reader.sent


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_barrier_waits_for_the_lease_of_an_unreachable_node(world, nodes, has_new_leader):
    writer, reader = nodes
    reader.is_connected = False
    if has_new_leader:
        world.open()
    writer.ask(put(b"a"))
    passed = barrier(writer)
    assert read(reader) == []
    while read(reader) is not None:
        assert not passed
        world.passes(0.05)
    world.passes(0.3)
    assert passed == [None]
    reader.is_connected = True
    world.passes(TOPIC_READ_LEASE_S)
    assert read(reader) == [b"a"]


def test_a_node_that_has_left_delays_no_barrier(nodes):
    writer, reader = nodes
    reader.ask(commands.Leave(b"r" * 8, reader.session.incarnation))
    reader.is_connected = False
    writer.ask(put(b"a"))
    assert barrier(writer) == [None]


def test_lost_messages_never_cause_a_stale_read(world, nodes):
    writer, reader = nodes
    chance, post = random.Random(1).random, world.post
    world.post = lambda peer, frame: (peer == b"reader" and chance() < 0.6) or post(peer, frame)
    answers = 0
    for number in range(60):
        writer.ask(put(key := bytes([number])))
        passed = barrier(writer)
        while not passed:
            world.passes(0.05)
        assert passed == [None]
        assert read(reader, key) in (None, [key])
        answers += read(reader) is not None
    assert answers > 5


def test_a_barrier_fails_if_the_gcs_stays_silent(world, nodes):
    writer, _reader = nodes
    writer.is_connected = False
    passed = barrier(writer)
    world.passes(11, step=0.5)
    assert [*map(type, passed)] == [GcsUnavailableError]


def test_an_unused_replica_ends_and_starts_again(world, nodes):
    writer, reader = nodes
    world.passes(IDLE_S + 5, step=0.5)
    writer.ask(put(b"a"))
    assert barrier(writer) == [None]
    assert read(reader) is None
    world.settle()
    assert read(reader) == [b"a"]


def test_a_revision_of_an_earlier_replica_gets_all_rows(world, nodes):
    writer, reader = nodes
    for key in (b"a", b"b", b"c"):
        writer.ask(put(key))
    assert barrier(writer) == [None]
    index = reader.session.topic_replica.index
    revision = index.revision
    world.passes(IDLE_S + 5, step=0.5)
    writer.ask(commands.KvDelete(TOPICS_NAMESPACE, TOPIC + b"a"))
    assert read(reader) is None
    world.settle()
    changes = index.changes(TOPIC, revision)
    assert (changes.is_snapshot, len(changes.rows)) == (True, 2)


def test_a_gateway_may_follow_the_subscriptions_and_no_other_rows(nodes):
    assert not _refusal_reason(Role.GATEWAY, b"g" * 8, commands.Watch("kv", TOPIC_ROWS, 0))
    assert _refusal_reason(Role.GATEWAY, b"g" * 8, commands.Watch("kv", TOPIC_ROWS[:5], 0))
    writer, _reader = nodes
    for namespace in ("other", "zz"):
        writer.ask(commands.KvPut(namespace, b"key", b"secret", True))
    _revision, rows, _more = writer.ask(commands.Range("kv", TOPIC_ROWS, 10, b"a"))
    assert not rows
