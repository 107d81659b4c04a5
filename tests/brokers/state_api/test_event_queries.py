"""Tests how a node collects events from its workers and validates them."""

from types import SimpleNamespace

import msgpack
import pytest

from tests.wire import decode
from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.state_api.process_queries import ProcessQueries
from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.limits import EVENTS_BATCH_BYTES_MAX, EVENTS_BATCH_MAX, EVENTS_REPLY_S
from zray.protocol.rows import TaskStats

NOTHING = [0, [], [], 0]
WORKERS = [b"worker-1", b"worker-2"]


class Node:
    """A fake node that records the messages sent to its processes."""

    def __init__(self):
        def process(identity, role):
            lifeline = SimpleNamespace(outbound_bytes=0)
            return SimpleNamespace(process_id=identity, role=role, control_channel=lifeline)

        self.asker = process(b"driver-1", "driver")
        rows = [self.asker, *(process(identity, "worker") for identity in WORKERS)]
        self.processes = SimpleNamespace(by_id={row.process_id: row for row in rows})
        self.loop = SimpleNamespace(now=100.0)
        self.told = []
        self.answers = []

    def notify(self, identity, message):
        self.told.append((identity, message))

    def answer(self):
        self.answers.append("told")


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def queries(node):
    return ProcessQueries(node.processes, node, node.loop)


def answer(node, queries, identity, question):
    queries.on_events_sent(node.processes.by_id[identity], question)


def test_an_event_query_waits_for_all_workers(node, queries):
    queries.request_events(node.answer)
    assert node.told == [(identity, messages.EventsRequest(1)) for identity in WORKERS]
    for identity in WORKERS:
        queries.tick(node.loop.now)
        assert not node.answers
        assert queries, "the event loop must poll again"
        answer(node, queries, identity, 1)
    queries.tick(node.loop.now)
    assert node.answers == ["told"]
    assert not queries


def test_a_silent_worker_delays_a_query_only_until_the_timeout(node, queries):
    queries.request_events(node.answer)
    queries.tick(node.loop.now + EVENTS_REPLY_S * 0.9)
    assert not node.answers
    queries.tick(node.loop.now + EVENTS_REPLY_S)
    assert len(node.answers) == 1


def test_a_worker_that_dies_is_not_reported_as_missing(node, queries):
    queries.query_all(lambda said, missing: node.answers.append((said, missing)))
    queries.process_died(WORKERS[0])
    for identity in (WORKERS[1], node.asker.process_id):
        queries.on_state(node.processes.by_id[identity], 1, {"threads": []})
    queries.tick(node.loop.now)
    assert node.answers == [({each: {"threads": []} for each in (WORKERS[1], b"driver-1")}, {})]


def test_a_query_does_not_wait_for_a_dead_worker(node, queries):
    queries.request_events(node.answer)
    answer(node, queries, WORKERS[0], 1)
    queries.process_died(WORKERS[1])
    queries.tick(node.loop.now)
    assert len(node.answers) == 1


def test_a_reply_to_an_older_query_does_not_complete_a_newer_one(node, queries):
    queries.request_events(node.answer)
    queries.request_events(node.answer)
    for identity in WORKERS:
        answer(node, queries, identity, 1)
    queries.tick(node.loop.now)
    assert len(node.answers) == 1
    assert queries


def packed(count):
    return msgpack.packb([["call_executed", 1.0, *range(8)]] * count)


@pytest.fixture
def catalog(tmp_path):
    opened = LocalTables(str(tmp_path), node=b"node----", durable=False, resources={})
    yield opened
    opened.close(2.0)


def test_the_ring_records_the_events_and_the_drop_count_of_a_worker(catalog):
    catalog.record_worker_events(b"worker-1", 41, packed(3), TaskStats(7))
    kinds = [event.kind for event in catalog.events.select()]
    assert kinds == ["node_started", *["call_executed"] * 3, "events_dropped"]
    (dropped,) = catalog.events.select(kind="events_dropped")
    assert dropped.fields == {"worker": b"worker-1".hex(), "pid": 41, "count": 7}
    assert catalog.statistics()["events_unsent"] == 7


@pytest.mark.parametrize("batch", [b"\x00", packed(EVENTS_BATCH_MAX + 1)], ids=["none", "many"])
def test_a_malformed_or_oversized_batch_is_rejected(catalog, batch):
    with pytest.raises(RemoteProtocolError, match="EVENTS"):
        catalog.record_worker_events(b"worker-1", 41, batch, NOTHING)
    assert len(catalog.events.select()) == 1


@pytest.mark.parametrize(
    "fields",
    [
        ("text", NOTHING, None),
        (bytes(EVENTS_BATCH_BYTES_MAX + 1), NOTHING, None),
        (b"", [-1, [], [], 0], None),
        (b"", [1.0, [], [], 0], None),
        (b"", [0, [["work", False, 1, 0]], [], 0], None),
        (b"", [0, [["work" * 100, False, 1, 0, 1.0]], [], 0], None),
        (b"", [0, [], [["work", "ValueError", "", "", "t" * 5000, 1, 1.0]], 0], None),
        (b"", NOTHING, "1"),
        (b"", NOTHING, -1),
    ],
)
def test_the_fields_of_an_events_message_are_validated(fields):
    message = encode(messages.Events(*fields))
    with pytest.raises(RemoteProtocolError, match="EVENTS with a malformed"):
        decode(message)
