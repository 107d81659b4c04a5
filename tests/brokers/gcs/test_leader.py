"""Tests GCS sessions and exactly-once commands under loss, duplication and crashes."""

import pytest
from msgspec.structs import astuple

from tests.brokers.gcs.gcs_world import Follower
from tests.wire import forged
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import leader, wire
from zray.brokers.gcs.apply import HANDLERS
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs.leader import UPLOAD_TIMEOUT_S
from zray.brokers.gcs_client.session import QUEUE_LEN_MAX
from zray.errors import (
    GcsError,
    GcsSessionLostError,
    GcsUnavailableError,
    LocalProtocolError,
    RemoteProtocolError,
)
from zray.protocol.code_ids import code_hash
from zray.protocol.codec import encode
from zray.protocol.packing import packb

NODE = b"node" + bytes(4)


def frame_of(*sent, session=b"s" * 16, acknowledged=1, first=1):
    packed = [encode(one) for one in sent]
    return encode(wire.Commands(session, acknowledged, first, packed))


def told(world, kind):
    opened = [wire.decode_from_gcs(frame) for _, frame in world.coming]
    return [[*astuple(each)] for each in opened if type(each) is kind]


OPEN = gcs_commands.SessionOpen("me")


def put(key, value=b"v", overwrite=True):
    return gcs_commands.KvPut("n", key, value, overwrite)


# -- exactly once --------------------------------------------------------------------------------


def test_a_duplicated_command_runs_once_and_gets_the_same_reply(world):
    once = frame_of(OPEN, put(b"k", b"v", False))
    for _ in range(3):
        world.arrive(b"p", once)
    world.run()
    world.arrive(b"p", once)
    world.run()
    answers = [fields[3] for fields in told(world, wire.Replies)]
    assert answers == [[[True, None], [True, True]]] * 4
    assert world.replica.commits == 2
    assert world.replica.repeated == 6


def test_a_cached_reply_survives_a_crash_between_commit_and_reply(world):
    frame = frame_of(OPEN, put(b"k", b"v", False))
    world.arrive(b"p", frame)
    world.takes = lambda peer: False
    world.run()
    world.open()
    world.takes = lambda peer: True
    world.arrive(b"p", frame)
    world.run()
    # True means that the key was new; a second execution would return False.
    assert told(world, wire.Replies)[0][3] == [[True, None], [True, True]]


def test_an_acknowledged_reply_is_dropped_and_its_sequence_number_is_never_reused(world):
    for number in range(2, 50):
        first = OPEN if number == 2 else put(b"%d" % (number - 1))
        sent = frame_of(first, put(b"%d" % number), acknowledged=number - 1, first=number - 1)
        world.arrive(b"p", sent)
        world.run()
    assert len(world.store.scan("answers").entries) <= 3
    world.open()
    revision = world.store.revision
    world.coming.clear()
    world.arrive(b"p", frame_of(OPEN, put(b"late")))
    world.run()
    assert world.store.get("kv", b"n\0late") is None
    assert not told(world, wire.Replies)
    assert world.store.revision == revision


def test_an_out_of_order_command_waits_for_earlier_commands(world):
    world.arrive(b"p", frame_of(OPEN))
    world.arrive(b"p", frame_of(put(b"c"), first=3))
    world.run()
    assert told(world, wire.Expected) == [[b"boot0001", b"s" * 16, 2]]
    assert world.store.get("kv", b"n\0c") is None


def test_a_read_sees_earlier_writes_and_is_evaluated_again_when_repeated(world):
    world.arrive(b"p", frame_of(OPEN, put(b"k", b"1"), gcs_commands.KvGet("n", b"k")))
    world.run()
    assert told(world, wire.Replies)[0][3][2] == [True, b"1"]
    world.arrive(b"q", frame_of(OPEN, put(b"k", b"2"), session=b"t" * 16))
    world.run()
    world.coming.clear()
    world.arrive(b"p", frame_of(gcs_commands.KvGet("n", b"k"), first=3, acknowledged=3))
    world.run()
    assert told(world, wire.Replies)[0][3] == [[True, b"2"]]


def test_a_batch_is_one_commit(world, monkeypatch):
    commits = []
    commit = world.store.commit
    monkeypatch.setattr(
        world.store, "commit", lambda changes: commits.append(changes) or commit(changes)
    )
    for number in range(20):
        session = b"%016d" % number
        world.arrive(b"p", frame_of(OPEN, put(b"%d" % number), put(b"x"), session=session))
    world.run()
    assert len(commits) == 1


def test_a_failed_commit_sends_no_result_and_has_no_effect(world, monkeypatch):
    client = world.client()
    assert client.ask(gcs_commands.KvPut("n", b"a", b"1", True)) is True

    def full(transactions):
        raise GcsUnavailableError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(world.store, "commit", full)
        put_late = client.start(gcs_commands.KvPut("n", b"b", b"1", True))
        gave_up = client.start(gcs_commands.KvPut("n", b"a", b"2", True), timeout_s=1.0)
        client.session.flush()
        sent, client.sent = client.sent, []
        for frame in sent:
            world.arrive(client.name, frame)
        world.run()
        assert world.replica.failed_commits == 1
        for _, frame in world.coming:
            client.session.on_frame(frame, world.now)
        world.now += 2.0
        client.session.tick(world.now)
        client.sent.clear()
        assert not put_late
        ((_, error),) = gave_up
        assert isinstance(error, GcsUnavailableError)
        assert "the disk is full" in str(error)
    world.passes(2.0)
    assert put_late == [(True, None)]
    assert client.ask(gcs_commands.KvGet("n", b"a")) == b"1", "an abandoned write was applied later"


def test_a_command_that_raises_gets_an_error_reply_and_the_next_command_runs(
    world, monkeypatch, caplog
):
    def broken(state, fields, now):
        raise ZeroDivisionError("a bug")

    monkeypatch.setitem(HANDLERS, gcs_commands.KvDelete, broken)
    client = world.client()
    bad = client.start(gcs_commands.KvDelete("n", b"k"))
    good = client.start(gcs_commands.KvPut("n", b"k", b"v", True))
    world.settle()
    assert isinstance(bad[0][1], GcsError)
    assert "ZeroDivisionError" in str(bad[0][1])
    assert good == [(True, None)]
    assert "a bug" in caplog.text


@pytest.mark.reaches("brokers.gcs.state_machine.REPLIES_LEN_MAX", 10)
def test_the_reply_cache_is_bounded_and_excess_commands_run_later(world):
    client = world.client()
    answers = [client.start(gcs_commands.KvPut("n", b"%d" % n, b"", True)) for n in range(35)]
    client.session.flush()
    world.passes(10.0)
    assert answers == [[(True, None)]] * 35


# -- sessions and requests -----------------------------------------------------------------------


def test_a_lost_session_fails_its_pending_requests_and_reopens(world, tmp_path):
    client = world.client()
    seen = []
    client.session.watch("kv", b"", seen.append)
    client.ask(gcs_commands.KvPut("n", b"k", b"v", True))
    world.store.close(sync=False)
    world.folder = tmp_path / "wiped"
    world.store = None
    world.open()
    got = client.start(gcs_commands.KvPut("n", b"k", b"v", True))
    client.session.flush()
    world.settle()
    assert isinstance(got[0][1], GcsSessionLostError)
    assert isinstance(client.lost[0], GcsSessionLostError)
    assert client.ask(gcs_commands.KvExists("n", b"k")) is False
    assert seen[-1].reset
    assert seen[-1].changes == ()


def test_an_idle_session_detects_its_loss_through_the_heartbeat(world, tmp_path):
    client = world.client()
    client.ask(gcs_commands.Noop())
    world.store.close(sync=False)
    world.folder = tmp_path / "wiped"
    world.store = None
    world.open()
    world.passes(0.5)
    assert isinstance(client.lost[0], GcsSessionLostError)


@pytest.mark.slow
@pytest.mark.reaches("brokers.gcs.leader.SESSION_IDLE_S")
def test_idle_sessions_expire_except_those_of_live_nodes(world):
    node, idle = world.client(b"node"), world.client(b"idle")
    node.join(NODE)
    idle.ask(gcs_commands.Noop())
    idle.is_connected = False
    world.passes(leader.SESSION_IDLE_S + 5, step=0.9)
    assert len(world.replica.state_machine.sessions) == 1
    assert {key[:4] for key, _ in world.store.scan("answers").entries} == {b"node"}


def test_malformed_requests_are_rejected_before_they_are_sent(world):
    client = world.client()
    for wrong in (
        gcs_commands.KvGet("n", 7),
        Command(),
        gcs_commands.NodeDied(NODE, 1, ""),
    ):
        with pytest.raises(LocalProtocolError):
            client.session.request(wrong, lambda *_: None)
    with pytest.raises(LocalProtocolError):
        client.session.watch("answers", b"", lambda _: None)


@pytest.mark.reaches("brokers.gcs_client.session.QUEUE_LEN_MAX")
def test_the_request_queue_is_bounded(world):
    client = world.client()
    client.is_connected = False
    for number in range(QUEUE_LEN_MAX - 1):
        client.start(gcs_commands.KvGet("n", b"%d" % number))
    with pytest.raises(GcsUnavailableError, match="wait for the GCS already"):
        client.start(gcs_commands.KvGet("n", b"k"))
    client.session.check()


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        packb([1]),
        packb([9, 1, b"s" * 16, 1, 1, []]),
        packb([1, 99, b""]),
        packb([1, [], b""]),
        encode(wire.Replies(b"boot", b"s" * 16, 1, [])),
        encode(wire.Commands(b"short", 1, 1, [])),
        encode(wire.Commands(b"s" * 16, -1, 1, [])),
        encode(wire.Commands(b"s" * 16, 1, 1, [7])),
        forged(wire.Commands, b"s" * 16, 1, 1),
        encode(wire.Soft(b"s" * 16, 1, [b"\xc1"])),
        encode(wire.Soft(b"s" * 16, 1, [encode(gcs_commands.KvGet("n", b"k"))])),
        encode(wire.Soft(b"s" * 16, 1, [encode(gcs_commands.Watch("answers", b"", 0))])),
        encode(wire.Soft(b"s" * 16, 1, [packb([["WATCH"], []])])),
    ],
)
def test_a_malformed_message_is_refused_and_counted(world, frame):
    with pytest.raises(RemoteProtocolError):
        world.arrive(b"p", frame)
    assert world.replica.malformed == 1
    world.run()


@pytest.mark.parametrize(
    "command",
    [
        gcs_commands.NodeDied(NODE, 1, ""),
        gcs_commands.Prune("nodes", []),
        gcs_commands.Renew(1.0, 0.0, None),
        gcs_commands.KvGet(1, 2),
        7,
    ],
)
def test_a_malformed_command_gets_an_error_and_consumes_its_sequence_number(world, command):
    world.arrive(b"p", frame_of(OPEN, command, put(b"k")))
    world.run()
    ((_, _, first, answers),) = told(world, wire.Replies)
    assert first == 1
    assert answers[1][0] is False
    assert answers[1][1][0] == "malformed"
    assert answers[2] == [True, True]


@pytest.mark.reaches("brokers.gcs.apply._DROP_STEP", 1)
def test_abandoned_function_chunks_are_collected_even_after_a_gcs_restart(world):
    one = world.client()
    dead, whole = b"d" * 16, code_hash(b"ab")
    for index in (1, 2):
        one.ask(gcs_commands.FunctionChunk(dead, index, b"x"))
    one.session.put_function(b"ab", lambda *_done: None)
    world.passes(UPLOAD_TIMEOUT_S / 2, step=5.0)
    world.open()
    world.passes(UPLOAD_TIMEOUT_S - 20, step=5.0)
    assert len(world.store.scan("functions").entries) == 3
    late = b"l" * 16
    one.ask(gcs_commands.FunctionChunk(late, 1, b"y"))
    world.passes(40, step=5.0)
    left = {key for key, _entry in world.store.scan("functions").entries}
    assert left == {whole, late + b"\0\1"}
    assert one.ask(gcs_commands.FunctionGet(whole, 0)) == [2, b"ab"]
    world.passes(UPLOAD_TIMEOUT_S, step=5.0)
    assert [key for key, _entry in world.store.scan("functions").entries] == [whole]
    assert not world.store.scan("unfinished").entries


def test_a_session_stores_and_fetches_functions(world):
    client = world.client()
    code = bytes(range(256)) * 10_000
    got = []
    name = client.session.put_function(code, lambda *done: got.append(done))
    world.settle()
    client.session.get_function(name, lambda *done: got.append(done))
    world.settle()
    assert got == [(True, None), (code, None)]


@pytest.mark.reaches("brokers.gcs.state_machine._SCAN_STEP", 1)
def test_replies_of_several_batches_survive_a_crash_until_they_are_acknowledged(world):
    frames = [frame_of(OPEN)]
    frames += [frame_of(put(b"k%d" % n, b"v", False), first=n) for n in range(2, 6)]
    world.takes = lambda peer: False
    for frame in frames:
        world.arrive(b"p", frame)
        world.run()
    world.open()
    world.takes = lambda peer: True
    for frame in frames:
        world.arrive(b"p", frame)
    world.run()
    assert [fields[3] for fields in told(world, wire.Replies)] == [
        [[True, None]],
        *[[[True, True]]] * 4,
    ]


def test_the_gcs_requests_the_lost_first_message_of_a_session(world):
    world.arrive(b"p", frame_of(put(b"k"), first=2))
    world.run()
    assert told(world, wire.Expected) == [[b"boot0001", b"s" * 16, 1]]


def test_a_session_ignores_late_messages_from_an_earlier_gcs_incarnation(world):
    """Otherwise the session would resend everything, to both the current and the former leader."""
    client = world.client()
    assert client.ask(gcs_commands.KvPut("n", b"a", b"1", True)) is True
    world.open()
    assert client.ask(gcs_commands.KvPut("n", b"a", b"2", True)) is False
    heard_at = client.session.last_received_at
    client.session.on_frame(encode(wire.Unavailable(b"boot0001", b"s" * 16, "late")), world.now + 5)
    client.session.flush()
    assert client.session.last_received_at == heard_at
    assert client.sent == []


# -- limits --------------------------------------------------------------------------------------


@pytest.mark.reaches("brokers.gcs.leader.SESSIONS_MAX", 1)
def test_a_full_table_forgets_neither_a_recent_session_nor_that_of_a_dead_node(world):
    node, idle = world.client(b"node"), world.client(b"idle")
    node.join(NODE)
    idle.ask(gcs_commands.Noop())
    node.is_connected = idle.is_connected = False
    sessions = world.replica.state_machine.sessions
    world.passes(leader.DEAD_SESSION_S - 2, step=0.5)
    assert not world.replica.state_machine.alive
    assert len(sessions) == 2
    world.passes(3.5, step=0.5)
    assert idle.session.session not in sessions
    idle.is_connected = True
    with pytest.raises(GcsSessionLostError):
        idle.ask(gcs_commands.Noop())


@pytest.mark.reaches("brokers.gcs.state_machine.REPLIES_BYTES_MAX", 1)
@pytest.mark.reaches("brokers.gcs_client.session.WINDOW_LEN_MAX", 3)
def test_commands_beyond_the_window_and_the_stored_replies_run_later_and_once(world):
    client = world.client()
    answers = [client.start(gcs_commands.KvPut("n", b"%d" % n, b"", False)) for n in range(8)]
    world.passes(20.0)
    assert answers == [[(True, None)]] * 8


@pytest.mark.reaches("brokers.gcs_client.session.WINDOW_BYTES_MAX", 100)
@pytest.mark.reaches("brokers.gcs_client.session.MESSAGE_BYTES_MAX", 50)
def test_commands_beyond_the_bytes_of_the_window_wait_for_replies(world):
    client = world.client()
    client.ask(gcs_commands.Noop())
    answers = [client.start(gcs_commands.KvPut("n", b"%d" % n, bytes(60), False)) for n in range(4)]
    client.session.flush()
    assert len(client.sent) == 1
    world.settle()
    assert answers == [[(True, None)]] * 4


@pytest.mark.reaches("brokers.gcs_client.session.QUEUE_BYTES_MAX", 100)
def test_the_size_of_the_request_queue_is_bounded(world):
    client = world.client()
    first = client.start(gcs_commands.KvPut("n", b"first", bytes(100), True))
    with pytest.raises(GcsUnavailableError, match="nothing was sent"):
        client.start(gcs_commands.KvPut("n", b"second", b"", True))
    world.settle()
    assert first == [(True, None)]
    assert client.ask(gcs_commands.KvExists("n", b"second")) is False


@pytest.mark.reaches("brokers.gcs.commands.FUNCTION_CHUNKS_MAX", 1)
def test_code_of_too_many_chunks_is_refused_before_it_is_sent(world):
    session = world.client().session
    before = session.unanswered
    with pytest.raises(LocalProtocolError, match="object store"):
        session.put_function(bytes(gcs_commands.CHUNK_BYTES_MAX + 1), print)
    assert session.unanswered == before


@pytest.mark.reaches("brokers.gcs.commands.LOAD_BYTES_MAX")
def test_a_node_with_an_oversized_load_report_keeps_its_lease(world):
    client = world.client()
    client.join(NODE)
    is_sent = client.session.set_load(bytes(gcs_commands.LOAD_BYTES_MAX + 1))
    world.passes(10.0)
    assert NODE in world.replica.state_machine.alive
    assert not is_sent


@pytest.mark.reaches("brokers.gcs_client.watches.RANGES_MAX", 1)
def test_a_watch_beyond_the_limit_of_a_session_is_refused(world):
    session = world.client().session
    session.watch("kv", b"a", print)
    with pytest.raises(LocalProtocolError, match="shorter prefix"):
        session.watch("kv", b"b", print)


@pytest.mark.reaches("brokers.gcs.watches.WATCHES_MAX", 2)
@pytest.mark.reaches("brokers.gcs.watches.EVENTS_BYTES_MAX", 1)
def test_a_watch_that_the_gcs_has_replaced_is_renewed_and_misses_no_change(world):
    client, followers = world.client(), {b"a": Follower(), b"b": Follower()}
    client.session.watch("cluster", b"a", followers[b"a"])
    client.session.watch("cluster", b"stale", Follower())
    world.settle()
    client.session.unwatch("cluster", b"stale")
    client.sent.clear()  # The UNWATCH is lost, so the next watch replaces the first.
    client.session.watch("cluster", b"b", followers[b"b"])
    world.settle()
    for key in (b"a1", b"a2", b"b1", b"b2"):
        client.start(gcs_commands.Transact([], [["put", "cluster", key, b"v"]], []))
    world.passes(2.0)
    assert [sorted(each.state) for each in followers.values()] == [[b"a1", b"a2"], [b"b1", b"b2"]]
