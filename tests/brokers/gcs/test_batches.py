"""Tests the size limits of GCS batches and the handling of read errors."""

import pytest

from tests.knobs import shrunk
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.state_machine import COMMIT_BYTES_MAX, COMMIT_COMMANDS_MAX
from zray.errors import GcsUnavailableError

NODE = b"node" + bytes(4)


@pytest.fixture
def commits(world, monkeypatch):
    """Record each commit's changes."""
    made = []
    commit = world.store.commit
    monkeypatch.setattr(
        world.store, "commit", lambda changes: made.append(list(changes)) or commit(changes)
    )
    return made


def put_all(client, values):
    """Write all values to one key and return the replies, which report whether the key was new."""
    answers = []
    for value in values:
        fields = ("n", b"k", value, True)
        client.session.request(gcs_commands.KvPut(*fields), lambda *done: answers.append(done))
    client.session.flush()
    client.world.settle()
    return answers


@pytest.mark.reaches("brokers.gcs.state_machine.COMMIT_COMMANDS_MAX")
def test_many_commands_span_several_commits_and_run_once_in_order(world, commits):
    client = world.client()
    assert client.ask(gcs_commands.KvPut("n", b"other", b"", True)) is True
    del commits[:]
    count = 3 * COMMIT_COMMANDS_MAX
    answers = put_all(client, [b"%d" % number for number in range(count)])
    assert answers == [(True, None)] + [(False, None)] * (count - 1)
    written = [change.value for changes in commits for change in changes if change.table == "kv"]
    assert written == [b"%d" % number for number in range(count)]
    assert max(map(len, commits)) < COMMIT_COMMANDS_MAX + 10, (
        "the count includes the stored replies"
    )
    assert client.ask(gcs_commands.KvGet("n", b"k")) == b"%d" % (count - 1)


@pytest.mark.reaches("brokers.gcs.state_machine.COMMIT_BYTES_MAX")
@pytest.mark.reaches("brokers.gcs_client.session.MESSAGE_BYTES_MAX")
def test_large_values_span_several_commits(world, commits):
    quarter = COMMIT_BYTES_MAX // 4
    answers = put_all(world.client(), [bytes([number]) * quarter for number in range(12)])
    assert [result for result, error in answers if error is None] == [True] + [False] * 11
    sizes = [sum(len(change.value or b"") for change in changes) for changes in commits]
    assert max(sizes) < COMMIT_BYTES_MAX + quarter
    assert len(sizes) >= 3


@pytest.mark.slow
@pytest.mark.reaches("brokers.gcs.state_machine.READ_BYTES_MAX", 1000)
def test_reads_deferred_to_the_next_batch_are_answered_once_and_in_order(world):
    """Both the read limit and the command limit split one request."""
    client = world.client()
    client.ask(gcs_commands.KvPut("n", b"k", bytes(100), True))
    answers = []
    for _ in range(2 * COMMIT_COMMANDS_MAX):
        client.session.request(gcs_commands.KvGet("n", b"k"), lambda *done: answers.append(done))
    client.session.flush()
    world.settle()
    assert answers == [(bytes(100), None)] * (2 * COMMIT_COMMANDS_MAX)


@pytest.mark.slow
def test_the_deaths_of_many_nodes_span_several_commits(world, commits):
    client = world.client()
    nodes = [b"%04d" % number + bytes(4) for number in range(COMMIT_COMMANDS_MAX + 50)]
    for node in nodes:
        client.start(gcs_commands.Join(node, {}, {}, {}, "host", 1, "node"))
    client.session.flush()
    world.settle()
    assert len(world.replica.state_machine.alive) == len(nodes)
    del commits[:]
    client.is_connected = False
    world.passes(5.0)
    assert not world.replica.state_machine.alive
    assert world.replica.deaths == len(nodes)
    assert max(map(len, commits)) <= COMMIT_COMMANDS_MAX


@pytest.fixture
def short_slices():
    with shrunk(
        {
            "brokers.gcs.apply_deaths.SLICE_ROWS": 10,
            "brokers.gcs.state_machine.COMMIT_COMMANDS_MAX": 20,
        }
    ):
        yield


@pytest.mark.reaches("brokers.gcs.gc.ENDED_ROWS_MAX", 0)
def test_pruning_does_not_delay_client_requests(world, short_slices):
    client = world.client()
    for number in range(100):
        actor = NODE + number.to_bytes(8, "big")
        client.ask(
            gcs_commands.ActorRegister({"actor_id": actor, "class_id": b"c", "state": "dead"})
        )
    world.now += 60.0
    rounds = 0
    while world.store.scan("actors").entries:
        world.now += 1.0
        rounds += 1
        client.start(gcs_commands.KvPut("n", b"%d" % rounds, b"", True))
        client.session.flush()
        for frame in client.sent:
            world.arrive(client.name, frame)
        client.sent.clear()
        world.run()
        assert len(world.store.scan("kv").entries) == rounds, "the write is still queued"
        assert rounds < 30
    assert rounds > 10


def test_a_write_is_retried_after_a_read_error_in_the_store(world, monkeypatch):
    client = world.client()
    client.ask(gcs_commands.KvPut("n", b"other", b"", True))
    reader = world.store.reader
    failed = []

    class OnceUnreadable:
        def __enter__(self):
            return self

        def __exit__(self, *_exception):
            return

        def get(self, table, key):
            if failed:
                return world.store.get(table, key)
            failed.append(key)
            raise GcsUnavailableError("no free reader slot")

    monkeypatch.setattr(world.store, "reader", OnceUnreadable)
    got = client.start(gcs_commands.KvPut("n", b"k", b"v", False))
    client.session.flush()
    for frame in client.sent:
        world.arrive(client.name, frame)
    client.sent.clear()
    world.run()
    assert failed
    assert world.replica.failed_commits == 1
    monkeypatch.setattr(world.store, "reader", reader)
    world.passes(5.0)
    assert got == [(True, None)], "the key was new, so the write ran once"
    assert client.ask(gcs_commands.KvGet("n", b"k")) == b"v"
