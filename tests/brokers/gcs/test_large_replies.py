"""Tests that large replies and slow commits do not block other clients or heartbeats."""

import threading
import time

import pytest

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.backup import next_part, rows_from_parts
from zray.brokers.gcs.heartbeat_thread import HeartbeatThread
from zray.brokers.gcs.requests import BATCH_BYTES_MAX, RequestQueue
from zray.brokers.gcs.snapshot import CHUNK_BYTES
from zray.brokers.gcs.state_machine import READ_BYTES_MAX, Request
from zray.net.gcs_stream import FRAME_BYTES_MAX, GcsEndpoint, GcsPeer
from zray.protocol.limits import KV_VALUE_BYTES_MAX, NODE_LEASE_S_MIN

NODE = b"node" + bytes(4)
MIB = 1 << 20


@pytest.mark.parametrize(
    "question", [gcs_commands.KvGet("", b"large"), gcs_commands.Get("kv", b"\0large")]
)
def test_many_large_reads_in_one_request_are_split_over_several_replies(world, question):
    assert READ_BYTES_MAX + KV_VALUE_BYTES_MAX + MIB < FRAME_BYTES_MAX
    client = world.client()
    client.ask(gcs_commands.KvPut("", b"large", bytes(3 * MIB), True))
    longest = 0
    post = world.post

    def measured(peer, frame):
        nonlocal longest
        longest = max(longest, len(frame))
        return post(peer, frame)

    world.post = measured
    asked = []
    for number in range(10):
        asked.append(client.start(question))
        asked.append(client.start(gcs_commands.KvPut("", b"%d" % number, b"1", True)))
    client.session.flush()
    world.settle()
    found = [got[0][0] for got in asked[::2]]
    values = [each if type(each) is bytes else each[0] for each in found]
    assert list(map(len, values)) == [3 * MIB] * 10
    assert [got for got in asked[1::2]] == [[(True, None)]] * 10, "each write is applied once"
    assert longest < READ_BYTES_MAX + 4 * MIB


def test_a_backup_part_contains_at_most_one_large_value(world):
    """An oversized frame closes the connection, which kills the requesting node."""
    assert CHUNK_BYTES + KV_VALUE_BYTES_MAX + MIB < FRAME_BYTES_MAX
    client = world.client()
    for number in range(10):
        client.ask(gcs_commands.KvPut("", b"%d" % number, bytes(MIB), True))
    place, part = next_part(world.store, b"")
    parts = [part]
    while place:
        place, part = next_part(world.store, place)
        parts.append(part)
    assert max(map(len, parts)) < MIB + 2 * CHUNK_BYTES
    assert len([row for row in rows_from_parts(parts) if row.table == "kv"]) == 10


def test_reads_are_deferred_while_a_client_is_at_its_high_water_mark(world, monkeypatch):
    client, other = world.client(), world.client(b"other")
    client.ask(gcs_commands.KvPut("", b"large", bytes(3 * MIB), True))
    reads = []
    get = type(world.store).get
    monkeypatch.setattr(
        type(world.store), "get", lambda *place: reads.append(place[1:]) or get(*place)
    )
    asked = [client.start(gcs_commands.KvGet("", b"large")) for _ in range(10)]
    world.has_room = lambda peer: peer != b"one"
    world.passes(5.0)
    assert not [place for place in reads if place[1].endswith(b"large")]
    assert asked == [[]] * 10
    assert other.ask(gcs_commands.KvPut("", b"small", b"1", True)), "another client was blocked"
    assert not world.replica.has_requests, "the leader would busy-poll the request"

    reads.clear()
    world.has_room = lambda _peer: True
    world.settle()
    assert [len(got[0][0]) for got in asked] == [3 * MIB] * 10
    assert len(reads) == 10, "a retried read is executed again"


@pytest.mark.reaches("brokers.gcs.requests.BATCH_BYTES_MAX")
def test_the_requests_deferred_for_a_peer_are_bounded_and_dropped_with_the_peer():
    requests = RequestQueue()
    large = Request(b"one", b"s", 1, 1, [bytes(BATCH_BYTES_MAX)])
    behind = Request(b"one", b"s", 1, 2, [b"more"])
    requests.add(large)
    assert requests.take(lambda _peer: False) == ([], 0)
    requests.add(behind)
    assert requests.take(lambda _peer: False) == ([], 1), "the backlog exceeds the limit"
    assert requests.take(lambda _peer: True) == ([large], 0)
    requests.add(behind)
    requests.take(lambda _peer: False)
    requests.forget(b"one")
    assert requests.take(lambda _peer: True) == ([], 0)


def test_a_heartbeat_is_answered_during_a_commit_and_renews_the_lease(world):
    client = world.client()
    client.join(NODE)
    world.now += NODE_LEASE_S_MIN - 0.1
    client.session.last_received_at = world.now
    client.session.tick(world.now)
    (beat,) = client.sent
    assert world.replica.on_message_during_commit(b"one", beat, world.now)
    ((_peer, answer),) = world.replica.take_renewals()
    assert type(wire.decode_from_gcs(answer)) is wire.Renewed
    assert not world.replica.on_message_during_commit(b"another", beat, world.now), (
        "the session belongs to another client"
    )
    client.sent.clear()
    world.now += NODE_LEASE_S_MIN - 0.1
    world.run()
    assert NODE in world.replica.state_machine.alive


def test_the_heartbeat_helper_thread_runs_only_during_a_commit():
    rounds = []
    relieved = threading.Event()

    def answer(now):
        rounds.append(now)
        relieved.set()

    relief = HeartbeatThread(answer)
    try:
        with relief:
            pass
        assert not rounds
        with relief:
            assert relieved.wait(10)
        count = len(rounds)
        relieved.clear()
        assert not relieved.wait(0.5)
        assert len(rounds) == count
    finally:
        relief.close()


def test_a_priority_frame_overtakes_a_large_queued_frame(tmp_path):
    endpoint = GcsEndpoint(f"ipc://{tmp_path}/gcs.sock", is_priority=lambda frame: frame == b"beat")
    peer = GcsPeer(endpoint.endpoint, b"me")
    deadline = time.monotonic() + 20
    try:
        while not endpoint.send(b"me", bytes(4 * MIB)):
            endpoint.poll_disconnects()
            assert time.monotonic() < deadline
        assert endpoint.send(b"me", bytes(4 * MIB))
        assert endpoint.send(b"me", b"beat")
        came = []
        while len(came) < 3:
            endpoint.poll_disconnects()
            came += [frames[0] for frames in iter(peer.receive, None)]
            assert time.monotonic() < deadline
        assert [len(frame) for frame in came] == [4 * MIB, 4, 4 * MIB]
        assert peer.take_activity()[0]
        assert not any(peer.take_activity())
    finally:
        peer.close()
        endpoint.close()
