"""Tests the GCS's node leases, load table and watches without sockets."""

import pytest

from tests.brokers.gcs.gcs_world import Follower, World
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import leader, load_reports, wire
from zray.brokers.gcs_client.session import HEARTBEAT_INTERVAL_S, REQUEST_TIMEOUT_S
from zray.errors import GcsFencedError, GcsUnavailableError, RemoteProtocolError
from zray.protocol.codec import encode
from zray.protocol.limits import NODE_LEASE_S_MIN

NODE = b"node" + bytes(4)
OTHER = b"othr" + bytes(4)


# -- node leases ---------------------------------------------------------------------------------


def test_a_node_that_stops_renewing_dies_when_its_lease_expires(world):
    quiet, other = world.client(b"quiet"), world.client(b"other")
    assert quiet.join(NODE) == 1
    other.join(OTHER)
    world.passes(3.0)
    assert world.replica.state_machine.alive == {NODE: 1, OTHER: 1}
    quiet.is_connected = False
    renewed_at = quiet.session.lease_expires_at - NODE_LEASE_S_MIN
    world.passes(NODE_LEASE_S_MIN - 0.3)
    assert NODE in world.replica.state_machine.alive
    world.passes(0.6)
    assert world.replica.state_machine.alive == {OTHER: 1}
    # The node's own lease expires first: it counts from sending the last answered heartbeat.
    assert world.now > renewed_at + NODE_LEASE_S_MIN
    assert quiet.session.lease_expires_at <= world.now


def test_a_node_that_was_silent_while_the_disk_was_full_survives_if_it_renews_in_time(
    world, monkeypatch
):
    client = world.client()
    client.join(NODE)

    def is_full(changes):
        if changes:
            raise GcsUnavailableError("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(world.store, "commit", is_full)
        client.is_connected = False
        world.passes(NODE_LEASE_S_MIN + 0.5)
        client.is_connected = True
        world.passes(0.5)
        assert client.session.lease_expires_at > world.now
    world.passes(0.5)
    assert world.replica.state_machine.alive == {NODE: 1}
    assert client.lost == []


def test_a_dead_incarnation_is_fenced_and_the_node_can_rejoin(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    node.is_connected = False
    asked = node.start(gcs_commands.KvPut("n", b"k", b"old life", True))
    read = node.start(gcs_commands.KvGet("n", b"k"))
    world.passes(NODE_LEASE_S_MIN + 0.3)
    node.is_connected = True
    world.settle()
    assert isinstance(asked[0][1], GcsFencedError)
    assert isinstance(read[0][1], GcsFencedError)
    assert [type(error) for error in node.lost] == [GcsFencedError]
    assert other.ask(gcs_commands.KvGet("n", b"k")) is None
    assert node.session.incarnation == 0
    assert node.join(NODE) == 2
    assert node.ask(gcs_commands.KvPut("n", b"k", b"new life", True)) is True


def test_a_fenced_node_cannot_write_through_its_next_session(world):
    """Otherwise its retry would overwrite what its successor has written."""
    node, successor = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    node.is_connected = False
    stale = gcs_commands.KvPut("n", b"holders", b"the dead node", True)
    node.start(stale)
    world.passes(NODE_LEASE_S_MIN + 0.3)
    successor.ask(gcs_commands.KvPut("n", b"holders", b"its successor", True))
    node.is_connected = True
    world.settle()
    assert [type(error) for error in node.lost] == [GcsFencedError]
    retry = node.start(stale)
    world.passes(REQUEST_TIMEOUT_S + 1)
    assert successor.ask(gcs_commands.KvGet("n", b"holders")) == b"its successor"
    assert isinstance(retry[0][1], GcsUnavailableError)


def test_a_second_process_of_the_same_node_fences_the_first(world):
    first, second = world.client(b"first"), world.client(b"second")
    assert first.join(NODE) == 1
    assert second.join(NODE) == 2
    with pytest.raises(GcsFencedError):
        first.ask(gcs_commands.Noop())
    assert second.ask(gcs_commands.Noop()) is None


def test_a_broken_connection_kills_a_node_immediately_even_after_a_gcs_restart(world):
    node = world.client(b"node")
    node.join(NODE)
    world.open()
    world.passes(0.5)
    assert world.replica.state_machine.alive == {NODE: 1}
    world.replica.on_peer_died(b"node")
    world.run()
    assert world.replica.state_machine.alive == {}
    world.replica.on_peer_died(b"node")
    world.run()
    assert world.replica.deaths == 1


def test_a_gcs_restart_gives_every_node_a_full_lease(world):
    node = world.client(b"node")
    node.join(NODE)
    node.is_connected = False
    world.passes(NODE_LEASE_S_MIN - 0.2)
    world.open()
    world.passes(NODE_LEASE_S_MIN - 0.2)
    assert world.replica.state_machine.alive == {NODE: 1}
    world.passes(0.4)
    assert world.replica.state_machine.alive == {}


def test_a_gcs_stall_expires_no_lease(world):
    node = world.client(b"node")
    node.join(NODE)
    world.now += 60.0
    world.run()
    assert world.replica.state_machine.alive == {NODE: 1}
    node.is_connected = False
    world.passes(NODE_LEASE_S_MIN + 0.3)
    assert world.replica.state_machine.alive == {}


def test_a_broken_link_does_not_kill_a_node_and_its_watches_resume(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    follower = Follower()
    node.session.watch("kv", b"", follower)
    world.settle()
    node.is_connected = False
    world.replica.on_link_closed(b"node")
    other.ask(gcs_commands.KvPut("n", b"k", b"1", True))
    asked = node.start(gcs_commands.KvPut("n", b"mine", b"1", False))
    world.passes(1.0)
    node.is_connected = True
    world.passes(1.0)
    assert asked == [(True, None)]
    assert world.replica.state_machine.alive == {NODE: 1}
    assert not node.lost
    assert follower.state == {b"n\0k": b"1", b"n\0mine": b"1"}
    assert follower.resets == 1, "the watch kept its position in the history"


def test_no_lease_expires_while_the_relay_is_silent(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    other.join(OTHER)
    world.replica.on_proxy_activity(world.now)
    node.is_connected = other.is_connected = False
    world.passes(20.0)
    assert world.replica.state_machine.alive == {NODE: 1, OTHER: 1}
    other.is_connected = True
    # The relay is back, so further silence is the node's own fault.
    for _ in range(8):
        world.replica.on_proxy_activity(world.now)
        world.passes(0.2)
    assert NODE in world.replica.state_machine.alive
    for _ in range(8):
        world.replica.on_proxy_activity(world.now)
        world.passes(0.2)
    assert world.replica.state_machine.alive == {OTHER: 1}


def test_a_joint_stall_of_the_gcs_and_the_head_extends_leases_only_once(world):
    node = world.client(b"node")
    node.join(NODE)
    world.replica.on_proxy_activity(world.now)
    node.is_connected = False
    world.now += 60.0
    world.replica.on_proxy_activity(world.now)
    world.run()
    assert world.replica.state_machine.alive == {NODE: 1}
    for _ in range(12):
        world.replica.on_proxy_activity(world.now)
        world.passes(0.2)
    assert world.replica.state_machine.alive == {}


def test_a_peer_cannot_use_the_session_of_another_peer(world):
    node, thief = world.client(b"node"), world.client(b"thief")
    node.join(NODE)
    thief.ask(gcs_commands.Noop())
    leave = encode(gcs_commands.Leave(NODE, 1))
    with pytest.raises(RemoteProtocolError, match="another peer"):
        world.arrive(b"thief", encode(wire.Commands(node.session.session, 1, 3, [leave])))


def test_a_node_that_can_send_but_not_receive_dies_within_three_seconds(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    other.join(OTHER)
    world.passes(1.0)
    # A one-way partition: the node's messages arrive, but the replies do not.
    world.takes = lambda peer: peer != b"node"
    began = world.now
    while NODE in world.replica.state_machine.alive:
        world.passes(0.05)
    assert world.now - began < 3.0
    assert node.session.lease_expires_at < world.now
    assert world.replica.state_machine.alive == {OTHER: 1}


def test_a_node_survives_short_one_way_partitions(world):
    node = world.client(b"node")
    node.join(NODE)
    for _ in range(5):
        world.takes = lambda _peer: False
        world.passes(1.2)
        world.takes = lambda _peer: True
        world.passes(0.5)
        assert node.session.lease_expires_at > world.now + NODE_LEASE_S_MIN - 0.6
    assert world.replica.state_machine.alive == {NODE: 1}


def test_a_node_that_leaves_is_removed_immediately(world):
    node = world.client(b"node")
    node.join(NODE)
    assert node.ask(gcs_commands.Leave(NODE, 1)) is True
    assert world.replica.state_machine.alive == {}


def named(name: str) -> dict[str, object]:
    return {"actor_id": NODE[:4] + bytes(12), "class_id": b"c", "name": name}


def test_the_names_of_a_node_declared_dead_early_are_freed_when_its_lease_expires(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    assert node.ask(gcs_commands.ActorRegister(named("n"))) is None
    rival = {**named("n"), "actor_id": OTHER[:4] + bytes(12)}
    lease_ends = node.session.lease_expires_at
    node.is_connected = False
    world.replica.on_peer_died(b"node")
    world.run()
    assert world.replica.state_machine.alive == {}
    # The node and its actors may still run behind the broken connection.
    assert other.ask(gcs_commands.ActorRegister(rival)) == b""
    assert other.ask(gcs_commands.NameList(None, limit=10, after=b"")) == [[], None]
    while other.ask(gcs_commands.ActorRegister(rival)) is not None:
        world.passes(0.1)
        assert world.now < lease_ends + 1.0
    assert world.now >= lease_ends


def test_names_pending_release_are_freed_after_a_gcs_restart(world):
    node, other = world.client(b"node"), world.client(b"other")
    node.join(NODE)
    assert node.ask(gcs_commands.ActorRegister(named("n"))) is None
    node.is_connected = False
    world.replica.on_peer_died(b"node")
    world.run()
    world.open()
    rival = {**named("n"), "actor_id": OTHER[:4] + bytes(12)}
    assert other.ask(gcs_commands.ActorRegister(rival)) == b""
    world.passes(NODE_LEASE_S_MIN + 0.2)
    assert other.ask(gcs_commands.ActorRegister(rival)) is None


# -- load table ----------------------------------------------------------------------------------


class Table:
    """The load rows that a session has received."""

    def __init__(self, session):
        self.rows = {}
        self.messages = []
        session.watch_loads(self)

    def __call__(self, rows):
        self.messages.append(dict(rows))
        self.rows.update(rows)


def test_load_rows_are_sent_in_full_once_and_then_as_deltas(world):
    one, two = world.client(b"one"), world.client(b"two")
    one.join(NODE)
    two.join(OTHER)
    one.session.set_load(b"1")
    two.session.set_load(b"2")
    table = Table(two.session)
    world.passes(0.5)
    assert table.messages == [{NODE: b"1", OTHER: b"2"}]
    one.session.set_load(b"3")
    world.passes(0.5)
    assert table.messages[1:] == [{NODE: b"3"}]
    one.session.set_load(b"3")
    world.passes(2.0)
    assert len(table.messages) == 2, "an unchanged row was sent again"
    world.open()
    world.passes(1.0)
    # A restarted GCS has no rows until the heartbeats repeat them.
    assert table.rows == {NODE: b"3", OTHER: b"2"}
    one.session.set_load(b"4")
    world.passes(0.3)
    assert table.rows == {NODE: b"4", OTHER: b"2"}


def test_load_updates_are_limited_to_a_hundred_per_second(world):
    one, two = world.client(b"one"), world.client(b"two")
    one.join(NODE)
    table = Table(two.session)
    for number in range(1000):
        one.session.set_load(b"%d" % number)
        world.now += 0.001
        world.settle()
    world.passes(0.5)
    assert table.rows == {NODE: b"999"}
    assert 50 <= len(table.messages) <= 110


def test_load_rows_lost_on_a_broken_link_are_resent(world):
    one, two = world.client(b"one"), world.client(b"two")
    one.join(NODE)
    table = Table(two.session)
    one.session.set_load(b"1")
    world.passes(0.5)
    two.is_connected = False
    one.session.set_load(b"2")
    world.passes(0.1)
    world.replica.on_link_closed(b"two")
    two.is_connected = True
    world.passes(1.0)
    assert table.rows == {NODE: b"2"}


def test_a_blocked_watcher_gets_only_the_newest_load_row_when_it_recovers(world):
    one, two = world.client(b"one"), world.client(b"two")
    one.join(NODE)
    table = Table(two.session)
    world.passes(0.2)
    world.takes = lambda peer: peer != b"two"
    for number in range(5):
        one.session.set_load(b"%d" % number)
        world.passes(0.05)
    assert table.rows == {}
    world.takes = lambda peer: True
    world.passes(0.5)
    assert table.messages == [{NODE: b"4"}]


def test_a_new_watcher_does_not_receive_the_load_row_of_a_dead_node(world):
    one, two, late = world.client(b"one"), world.client(b"two"), world.client(b"late")
    one.join(NODE)
    two.join(OTHER)
    one.session.set_load(b"1")
    two.session.set_load(b"2")
    world.passes(0.2)
    one.is_connected = False
    world.passes(NODE_LEASE_S_MIN + 1)
    # The GCS also ignores rows that the node sends after its death.
    one.is_connected = True
    one.session.set_load(b"3")
    table = Table(late.session)
    world.passes(0.5)
    assert table.rows == {OTHER: b"2"}


def test_the_publication_interval_grows_with_the_payload():
    assert load_reports.spacing_s(3, 500) == load_reports.SPACING_S
    assert load_reports.spacing_s(100, 15_000) == pytest.approx(0.1)
    # Even a thousand nodes with changing rows stay within the head's bandwidth budget.
    nbytes = 150_000
    assert 1000 * nbytes / load_reports.spacing_s(1000, nbytes) <= load_reports.BYTES_PER_S


# ---------------------------------------------------------------------------------------- watches


def test_a_watch_starts_with_a_snapshot_and_reports_each_change_once(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    writer.ask(gcs_commands.KvPut("n", b"a", b"1", True))
    follower = Follower()
    reader.session.watch("kv", b"n\0", follower)
    world.settle()
    writer.ask(gcs_commands.KvPut("n", b"b", b"2", True))
    writer.ask(gcs_commands.KvPut("m", b"c", b"3", True))
    writer.ask(gcs_commands.KvDelete("n", b"a"))
    assert follower.state == {b"n\0b": b"2"}
    assert follower.resets == 1
    assert len(follower.revisions) == len(set(follower.revisions)) == 2
    reader.session.unwatch("kv", b"n\0")
    world.settle()
    writer.ask(gcs_commands.KvPut("n", b"d", b"4", True))
    assert b"n\0d" not in follower.state


def test_a_watch_event_arrives_before_the_reply_to_the_write(world):
    client = world.client()
    follower = Follower()
    client.session.watch("kv", b"", follower)
    world.settle()
    seen = []
    client.session.request(
        gcs_commands.KvPut("n", b"k", b"v", True), lambda *_: seen.append(dict(follower.state))
    )
    world.settle()
    assert seen == [{b"n\0k": b"v"}]


def test_a_watcher_detects_a_lost_event_as_a_gap_and_recovers_it(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    follower = Follower()
    reader.session.watch("kv", b"", follower)
    world.settle()
    got = writer.start(gcs_commands.KvPut("n", b"a", b"1", True))
    writer.session.flush()
    for frame in writer.sent:
        world.arrive(b"w", frame)
    writer.sent.clear()
    world.run()
    lost = [one for one in world.coming if type(wire.decode_from_gcs(one[1])) is wire.Events]
    assert len(lost) == 1
    world.coming = [one for one in world.coming if one not in lost]
    world.settle()
    assert got
    assert follower.state == {}
    writer.ask(gcs_commands.KvPut("n", b"b", b"2", True))
    assert follower.state == {b"n\0a": b"1", b"n\0b": b"2"}
    assert follower.resets == 1


@pytest.mark.parametrize("kind", [wire.Events, wire.Loads])
def test_a_watcher_recovers_a_lost_final_message(world, kind):
    writer, reader = world.client(b"w"), world.client(b"r")
    writer.join(NODE)
    follower, table = Follower(), Table(reader.session)
    reader.session.watch("kv", b"", follower)
    world.passes(0.5)
    writer.start(gcs_commands.KvPut("n", b"a", b"1", True))
    writer.session.set_load(b"1")
    writer.session.flush()
    for frame in writer.sent:
        world.arrive(b"w", frame)
    writer.sent.clear()
    world.run()
    kept = [one for one in world.coming if type(wire.decode_from_gcs(one[1])) is not kind]
    assert len(kept) == len(world.coming) - 1
    world.coming = kept
    world.passes(1.0)
    assert follower.state == {b"n\0a": b"1"}
    assert table.rows == {NODE: b"1"}
    assert follower.resets == 1, "the watch kept its position in the history"


def test_a_heartbeat_reply_that_overtakes_an_event_causes_no_resend(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    follower = Follower()
    reader.session.watch("kv", b"", follower)
    world.passes(0.5)
    writer.start(gcs_commands.KvPut("n", b"a", b"1", True))
    writer.session.flush()
    world.arrive(b"w", writer.sent.pop())
    world.run()
    late = [one for one in world.coming if one[0] == b"r"]
    world.coming = []
    world.now += HEARTBEAT_INTERVAL_S
    reader.session.tick(world.now)
    world.arrive(b"r", reader.sent.pop())
    world.run()
    ((_peer, answer),) = world.coming
    assert type(wire.decode_from_gcs(answer)) is wire.Renewed
    reader.session.on_frame(answer, world.now)
    world.coming = late
    reader.session.on_frame(late[0][1], world.now)
    world.coming = []
    assert follower.state == {b"n\0a": b"1"}
    reader.session.flush()
    sent = [type(wire.decode_to_gcs(frame)) for frame in reader.sent]
    world.settle()
    assert sent == [wire.Commands], (
        "the client only checks that it is up to date, and sets no watch"
    )
    assert not reader.sent


def test_a_slow_watcher_is_throttled_and_catches_up_from_the_history(world):
    writer, slow = world.client(b"w"), world.client(b"slow")
    follower = Follower()
    slow.session.watch("kv", b"", follower)
    world.settle()
    world.takes = lambda peer: peer != b"slow"
    for number in range(50):
        writer.ask(gcs_commands.KvPut("n", b"%d" % number, b"v", True))
    assert follower.state == {}
    world.takes = lambda peer: True
    world.settle()
    assert len(follower.state) == 50
    assert follower.resets == 1
    assert world.replica._watchers.held_back


def test_a_watcher_behind_the_retained_history_is_reset(tmp_path):
    world = World(tmp_path / "gcs", history_len_max=20)
    writer, slow = world.client(b"w"), world.client(b"slow")
    follower = Follower()
    slow.session.watch("kv", b"", follower)
    world.settle()
    world.takes = lambda peer: peer != b"slow"
    for number in range(60):
        writer.ask(gcs_commands.KvPut("n", b"%d" % number, b"v", True))
    world.takes = lambda peer: True
    world.settle()
    assert len(follower.state) == 60
    assert follower.resets == 2
    world.close()


def test_a_watch_resumes_after_a_gcs_restart(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    follower = Follower()
    reader.session.watch("kv", b"", follower)
    world.settle()
    writer.ask(gcs_commands.KvPut("n", b"a", b"1", True))
    world.open()
    writer.start(gcs_commands.KvPut("n", b"b", b"2", True))
    world.passes(1.0)
    assert follower.state == {b"n\0a": b"1", b"n\0b": b"2"}


def test_catch_up_sees_the_current_range_after_a_gcs_restart(world):
    """The reply to a command arrives before the events that the watch has missed."""
    writer, watcher, follower = world.client(b"writer"), world.client(b"watcher"), Follower()
    watcher.session.watch("kv", b"", follower)
    world.settle()
    watcher.is_connected = False
    writer.ask(gcs_commands.KvPut("n", b"k", b"v", True))
    world.open()
    watcher.is_connected = True
    seen = []
    watcher.session.catch_up("kv", b"", lambda: seen.append(len(follower.state)))
    world.passes(1)
    assert seen == [1]


def test_a_peer_resumes_its_watches_after_a_long_silence(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    follower = Follower()
    reader.session.watch("kv", b"", follower)
    world.settle()
    reader.is_connected = False
    world.passes(leader.PEER_SILENT_S + 2, step=0.5)
    writer.ask(gcs_commands.KvPut("n", b"a", b"1", True))
    reader.sent.clear()
    reader.is_connected = True
    world.passes(1.0)
    assert follower.state == {b"n\0a": b"1"}


@pytest.mark.reaches("brokers.gcs.commands.PAGE_LEN_MAX", 4)
def test_a_watch_reads_a_consistent_multi_page_range_during_concurrent_writes(world):
    writer, reader = world.client(b"w"), world.client(b"r")
    for number in range(30):
        writer.start(gcs_commands.KvPut("n", b"%02d" % number, b"old", True))
    world.settle()
    follower = Follower()
    reader.session.watch("kv", b"", follower)
    for number in range(30):
        writer.start(gcs_commands.KvPut("n", b"%02d" % (29 - number), b"new", True))
        writer.start(gcs_commands.KvDelete("n", b"%02d" % ((7 * number) % 30)))
        for client in (reader, writer):
            client.session.flush()
            sent, client.sent = client.sent, []
            for frame in sent:
                world.arrive(client.name, frame)
        world.run()
        coming, world.coming = world.coming, []
        for peer, frame in coming:
            world.clients[peer].session.on_frame(frame, world.now)
    world.settle()
    expected = {key: entry.value for key, entry in world.store.scan("kv").entries}
    assert follower.state == expected


def test_reports_that_keep_changing_are_published_at_the_sustained_rate():
    publisher, times = load_reports.LoadPublisher(b""), set()
    for peer in range(20):
        publisher.watch(bytes([peer]))
    for ms in range(3000):
        publisher.set(NODE, b"%d" % ms)
        publisher.publish(ms / 1000, lambda _peer, _frame, ms=ms: not times.add(ms))
    assert sum(ms < 100 for ms in times) == 5
    assert sum(ms >= 1000 for ms in times) == pytest.approx(20, abs=1)


def test_the_heartbeats_of_nodes_fall_into_step(world):
    one = world.client(b"one")
    one.join(NODE)
    world.passes(0.11, step=0.01)
    two = world.client(b"two")
    two.join(OTHER)
    world.passes(1, step=0.01)
    assert one.session.next_heartbeat_at == pytest.approx(two.session.next_heartbeat_at)
