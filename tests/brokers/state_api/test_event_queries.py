"""Tests how a node collects events from its workers and validates them."""

from types import SimpleNamespace

import msgpack
import pytest

from tests.brokers.virtual_loop import VirtualLoop, outcome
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
        self.loop = VirtualLoop()
        self.told = []
        self.answers = []

    def notify(self, identity, message):
        self.told.append((identity, message))


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def queries(node):
    return ProcessQueries(node.processes, node, node.loop)


def first_request(node, identity):
    return next(message.request for each, message in node.told if each == identity)


def answer(node, queries, identity):
    queries.on_events_sent(node.processes.by_id[identity], first_request(node, identity))


def test_an_event_query_waits_for_all_workers(node, queries):
    outcome(queries.flush_events(), node.answers)
    assert [each for each, *_request in node.told] == WORKERS
    for identity in WORKERS:
        node.loop.advance()
        assert not node.answers
        answer(node, queries, identity)
    node.loop.advance()
    assert node.answers == [None]


def test_a_silent_worker_delays_a_query_only_until_the_timeout(node, queries):
    outcome(queries.flush_events(), node.answers)
    node.loop.advance(EVENTS_REPLY_S * 0.9)
    assert not node.answers
    node.loop.advance(EVENTS_REPLY_S)
    assert len(node.answers) == 1


def test_a_worker_that_dies_is_not_reported_as_missing(node, queries):
    outcome(queries.query_all(), node.answers)
    queries.process_died(WORKERS[0])
    for identity in (WORKERS[1], node.asker.process_id):
        queries.on_state(
            node.processes.by_id[identity], first_request(node, identity), {"threads": []}
        )
    node.loop.advance()
    assert node.answers == [({each: {"threads": []} for each in (WORKERS[1], b"driver-1")}, {})]


def test_a_query_does_not_wait_for_a_dead_worker(node, queries):
    outcome(queries.flush_events(), node.answers)
    answer(node, queries, WORKERS[0])
    queries.process_died(WORKERS[1])
    node.loop.advance()
    assert len(node.answers) == 1


def test_a_reply_to_an_older_query_does_not_complete_a_newer_one(node, queries):
    outcome(queries.flush_events(), node.answers)
    outcome(queries.flush_events(), node.answers)
    for identity in WORKERS:
        answer(node, queries, identity)
    node.loop.advance()
    assert len(node.answers) == 1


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


@pytest.mark.reaches("EVENTS_BATCH_BYTES_MAX")
def test_an_events_message_beyond_its_size_limit_is_rejected():
    message = messages.Events(bytes(EVENTS_BATCH_BYTES_MAX), NOTHING)
    assert decode(encode(message)).events == message.events
    message.events += b"x"
    with pytest.raises(RemoteProtocolError, match="the events exceed"):
        decode(encode(message))
