"""Tests the GCS process: SIGKILL under load, restarts, slow watchers and dead nodes."""

import itertools
import os
import random
import signal
import tempfile
import time
from pathlib import Path

import pytest

from tests.brokers.gcs.gcs_process import ADDRESS, Driven, GcsProcess
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.proxied_clients import WatchLeader
from zray.brokers.gcs.records import ActorRecord
from zray.errors import GcsError, GcsFencedError, GcsUnavailableError, NodeStartError
from zray.net.gcs_stream import check_local
from zray.protocol.codec import encode

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NODE = b"node" + bytes(4)
OTHER = b"othr" + bytes(4)


@pytest.fixture
def gcs():
    with tempfile.TemporaryDirectory(prefix="gcs") as folder:
        process = GcsProcess(Path(folder))
        yield process
        process.close()


@pytest.fixture
def driven(gcs):
    opened = []

    def open_one(name=b""):
        opened.append(Driven(gcs.endpoint, name))
        return opened[-1]

    yield open_one
    for one in opened:
        one.close()


def actor(number, name="", home=NODE):
    actor_id = home + number.to_bytes(8, "big")
    return {"actor_id": actor_id, "class_id": b"c", "name": name, "state": "alive"}


def test_commands_are_answered_in_order(driven):
    one = driven()
    answers = []
    for number in range(500):
        fields = ("n", b"k", b"%d" % number, True)
        one.session.request(gcs_commands.KvPut(*fields), lambda result, _: answers.append(result))
    assert one.ask(gcs_commands.KvGet("n", b"k")) == b"499"
    assert answers == [True] + [False] * 499


def test_a_function_of_many_chunks_round_trips(driven):
    one = driven()
    code = os.urandom(5 << 20)
    got = []
    name = one.session.put_function(code, lambda *done: got.append(done))
    assert one.wait(got) is True
    read = []
    one.session.get_function(name, lambda *done: read.append(done))
    assert one.wait(read) == code
    missing = []
    one.session.get_function(bytes(16), lambda *done: missing.append(done))
    assert one.wait(missing) is None


def test_a_stopped_gcs_keeps_its_tables(gcs, driven):
    one = driven()
    one.ask(gcs_commands.KvPut("n", b"k", b"v", True))
    assert gcs.stop() == 0
    assert "SIGTERM" in gcs.log()
    gcs.start()
    assert one.ask(gcs_commands.KvGet("n", b"k")) == b"v"


def test_acknowledged_writes_are_applied_exactly_once_across_gcs_kills(gcs, driven):
    """Each command extends a compare-and-swap chain, which a lost or repeated write would break."""
    one = driven()
    dice = random.Random(7)
    counts = [0] * 4
    acknowledged = [0] * 4
    answers = {}

    def add(key):
        """Increment the key by compare-and-swap, which succeeds only if all earlier writes did."""
        before, counts[key] = counts[key], counts[key] + 1
        place = b"%d" % key
        compare = ["kv", place, "missing", None]
        if before:
            compare = ["kv", place, "value", b"%d" % before]
        put = ["put", "kv", place, b"%d" % (before + 1)]

        def done(result, error):
            assert error is None, error
            assert result[0] is True, f"key {key}: {before} was lost or applied twice"
            acknowledged[key] = before + 1
            answers[key, before] = answers.get((key, before), 0) + 1

        one.session.request(gcs_commands.Transact([compare], [put], []), done)

    for _ in range(6):
        goal = sum(acknowledged) + dice.randrange(50, 400)
        deadline = time.monotonic() + 20
        while sum(acknowledged) < goal:
            assert time.monotonic() < deadline
            if one.session.unanswered < 200:
                add(dice.randrange(4))
            else:
                one.step(0.001)
            one.session.flush()
        gcs.kill()
        had = list(acknowledged)
        gcs.start()
        for key in range(4):
            entry = one.ask(gcs_commands.Get("kv", b"%d" % key))
            assert entry is None or int(entry[0]) >= had[key], "an acknowledged write is lost"
    one.until(lambda: not one.session.unanswered)
    assert acknowledged == counts
    assert set(answers.values()) == {1}
    for key in range(4):
        assert int(one.ask(gcs_commands.Get("kv", b"%d" % key))[0]) == counts[key]


def test_concurrent_claims_of_a_name_have_one_winner_across_gcs_kills(gcs, driven):
    one, two = driven(), driven()
    for number in range(20):
        record = [actor(2 * number + which, f"a{number}") for which in range(2)]
        first = one.start(gcs_commands.ActorRegister(record[0]))
        second = two.start(gcs_commands.ActorRegister(record[1]))
        one.session.flush()
        two.session.flush()
        if number % 5 == 2:
            gcs.kill()
            gcs.start()
        one.until(lambda got=(first, second): all(got), 20, two)
        (won, _), (lost, _) = sorted((first[0], second[0]), key=lambda got: got[0] is not None)
        assert won is None
        assert lost in (record[0]["actor_id"], record[1]["actor_id"])
        assert one.ask(gcs_commands.NameLookup("", f"a{number}")) == lost


def test_a_killed_node_and_its_actors_are_marked_dead_immediately(driven):
    node, watcher = driven(NODE), driven(OTHER)
    assert node.join(NODE) == 1
    assert watcher.join(OTHER) == 1
    node.ask(gcs_commands.ActorRegister(actor(1, "counter")))
    seen = []
    watcher.session.watch("nodes", b"", seen.append)
    watcher.until(lambda: seen)
    assert {change.key for change in seen[0].changes} == {NODE, OTHER}
    node.close()
    watcher.until(lambda: len(seen) > 1)
    assert [change.key for change in seen[1].changes] == [NODE]
    assert watcher.ask(gcs_commands.NameLookup("", "counter")) is None
    record = ActorRecord.unpack(watcher.ask(gcs_commands.ActorLookup(NODE + bytes(7) + b"\1")))
    assert record.state == "dead"
    assert "connection" in record.death_cause


def test_a_silent_node_dies_after_its_lease_and_is_fenced_when_it_returns(driven):
    node, other = driven(NODE), driven(OTHER)
    node.ask(gcs_commands.LeaseSettings({"lease_s": 2.0}, True))
    node.join(NODE)
    other.join(OTHER)
    seen = []
    other.session.watch("nodes", NODE, seen.append)
    began = time.monotonic()
    # The test does not poll the node meanwhile, so it is connected but silent.
    other.until(lambda: len(seen) > 1)
    assert time.monotonic() - began > 1.5
    assert node.session.lease_expires_at < time.monotonic(), "the node would not have fenced itself"
    with pytest.raises(GcsFencedError):
        node.ask(gcs_commands.KvPut("n", b"k", b"v", True))
    assert isinstance(node.lost[0], GcsFencedError)
    assert other.ask(gcs_commands.KvGet("n", b"k")) is None
    assert node.join(NODE) == 2
    node.ask(gcs_commands.KvPut("n", b"k", b"v", True))


def test_a_live_node_survives_a_gcs_kill(gcs, driven):
    node = driven(NODE)
    node.join(NODE)
    expires_at = node.session.lease_expires_at
    gcs.kill()
    gcs.start()
    node.until(lambda: node.session.lease_expires_at > expires_at + 2.5)
    assert not node.lost
    assert node.session.incarnation == 1


def test_a_watch_sees_every_change_across_gcs_kills(gcs, driven):
    writer, watcher = driven(), driven()
    state = {}
    resets = []

    def follow(update):
        if update.reset:
            state.clear()
            resets.append(update)
        for change in update.changes:
            if change.value is None:
                state.pop(change.key)
            else:
                state[change.key] = change.value

    watcher.session.watch("kv", b"n\0", follow)
    for number in range(300):
        writer.start(gcs_commands.KvPut("n", b"%d" % (number % 40), b"%d" % number, True))
        if number % 7 == 0:
            writer.start(gcs_commands.KvDelete("n", b"%d" % (number % 40)))
        if number % 100 == 50:
            gcs.kill()
            gcs.start()
        writer.step(0)
        watcher.step(0)
    writer.until(lambda: not writer.session.unanswered, 20, watcher)
    page = writer.ask(gcs_commands.Range("kv", b"n\0", 1000, b""))
    expected = {key: value for key, value, _, _ in page[1]}
    watcher.until(lambda: state == expected, 20, writer)
    assert len(resets) == 1, "the whole table was read again"


def test_a_stalled_watcher_blocks_no_writer_and_catches_up(driven):
    writer, slow = driven(), driven()
    seen = []
    slow.session.watch("kv", b"", seen.append)
    slow.until(lambda: seen)
    value = os.urandom(100_000)
    # Write far more than the socket buffers hold, while the slow watcher receives nothing.
    for number in range(600):
        writer.start(gcs_commands.KvPut("n", b"%d" % number, value, True))
        if number % 20 == 0:
            writer.until(lambda: writer.session.unanswered < 20)
    writer.until(lambda: not writer.session.unanswered)
    last = b"n\x00599"
    slow.until(lambda: any(change.key == last for one in seen for change in one.changes), 40)
    known = {change.key for one in seen for change in one.changes}
    assert known >= {b"n\0%d" % number for number in range(600)}


def test_rows_of_the_load_table_reach_every_node(driven):
    one, two = driven(NODE), driven(OTHER)
    one.join(NODE)
    two.join(OTHER)
    rows = {}
    two.session.watch_loads(rows.update)
    one.session.set_load(b"1")
    two.session.set_load(b"2")
    two.until(lambda: rows == {NODE: b"1", OTHER: b"2"}, 10, one)
    one.session.set_load(b"3")
    two.until(lambda: rows == {NODE: b"3", OTHER: b"2"}, 10, one)


def test_a_request_times_out_without_a_gcs(gcs, driven):
    one = driven()
    one.ask(gcs_commands.KvPut("n", b"k", b"1", True))
    gcs.kill()
    with pytest.raises(GcsUnavailableError, match="KV_PUT"):
        one.ask(gcs_commands.KvPut("n", b"k", b"2", True), timeout_s=0.5)
    gcs.start()
    # The abandoned write has no later effect.
    assert one.ask(gcs_commands.KvGet("n", b"k")) == b"1"


def test_rejections_raise_typed_errors(driven):
    one = driven()
    with pytest.raises(GcsError, match="not registered"):
        one.ask(gcs_commands.ActorUpdate(bytes(16), {"state": "dead"}))
    with pytest.raises(GcsError, match="hash"):
        one.ask(gcs_commands.FunctionPut(bytes(16), 1, b"x"))


def test_random_bytes_do_not_crash_the_gcs(gcs, driven):
    dice = random.Random(3)
    hostile = driven(b"hostile!")
    hostile.ask(gcs_commands.Noop())
    for _ in range(2000):
        assert hostile.link.send(dice.randbytes(dice.randrange(0, 60)))
    # This request uses the same connection, so it arrives after the random bytes.
    assert hostile.ask(gcs_commands.KvPut("n", b"k", b"v", True)) is True
    assert driven().ask(gcs_commands.KvGet("n", b"k")) == b"v"
    assert gcs.process.poll() is None
    assert "malformed" in gcs.log()


def test_a_second_gcs_in_the_same_directory_is_refused_with_the_pid(gcs, driven):
    first = gcs.process
    gcs.start()
    assert str(first.pid) in gcs.report["error"]
    assert gcs.process.wait(10) == 1
    gcs.process = first
    # The second process has not taken the address from the first.
    assert driven().ask(gcs_commands.KvGet("n", b"k")) is None


@pytest.mark.parametrize("endpoint", ["tcp://0.0.0.0:1", "tcp://127.0.0.1:0", "@abstract", "x"])
def test_the_gcs_opens_no_port(endpoint):
    with pytest.raises(NodeStartError, match="binds only ipc"):
        check_local(endpoint)


def test_a_paused_gcs_declares_no_node_dead_when_it_resumes(gcs, driven):
    """The GCS gets SIGSTOP for longer than a lease."""
    node = driven(NODE)
    node.ask(gcs_commands.LeaseSettings({"lease_s": 2.0}, True))
    node.join(NODE)
    gcs.process.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    for _ in itertools.takewhile(lambda _: time.monotonic() < began + 3, itertools.count()):
        node.step()
    assert node.session.lease_expires_at < time.monotonic()
    gcs.process.send_signal(signal.SIGCONT)
    node.until(lambda: node.session.lease_expires_at > time.monotonic() + 1)
    assert not node.lost


def test_a_write_that_hits_corruption_succeeds_after_the_restarted_gcs_salvages_the_tables(
    gcs, driven
):
    one = driven()
    for key in (b"damaged", b"sound"):
        one.ask(gcs_commands.KvPut("n", key, b"value of " + key, True))
    assert gcs.stop() == 0
    data = gcs.folder / "gcs" / "data.mdb"
    content = data.read_bytes()
    assert b"value of damaged" in content
    data.write_bytes(content.replace(b"value of damaged", b"VALUE of damaged"))
    gcs.start()
    put = one.start(gcs_commands.KvPut("n", b"damaged", b"new", True))
    one.until(lambda: gcs.process.poll() is not None)
    gcs.start()
    assert one.wait(put) is True, "the corrupt entry is gone"
    assert one.ask(gcs_commands.KvGet("n", b"damaged")) == b"new"
    assert one.ask(gcs_commands.KvGet("n", b"sound")) == b"value of sound"
    assert "fails its checksum" in gcs.log()


def test_a_node_is_notified_of_the_leader_and_each_restart_raises_the_term(gcs, driven):
    """With a single voter, the leader is the node's own GCS process."""
    terms = []
    for _ in range(2):
        one = driven(NODE)
        assert one.link.send(b"", encode(WatchLeader()))
        one.until(lambda told=one.news: told)
        term, leader, voters, *_rest = one.news.pop()
        assert (leader, voters) == (ADDRESS, [ADDRESS])
        terms.append(term)
        voter = bytes.fromhex(gcs.report["voter"])
        ((*who, index, leads, silent_s),) = one.ask(gcs_commands.Voters())
        assert (who, leads, silent_s) == ([voter, ADDRESS, "voter"], True, 0.0)
        assert index > 0
        one.ask(gcs_commands.VoterLead(voter))
        with pytest.raises(GcsError, match="no voter"):
            one.ask(gcs_commands.VoterLead(bytes(8)))
        with pytest.raises(GcsError, match="the last voter can't be removed"):
            one.ask(gcs_commands.VoterRemove(voter))
        gcs.kill()
        gcs.start()
    assert terms[0] < terms[1]
