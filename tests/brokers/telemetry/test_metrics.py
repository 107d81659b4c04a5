"""Tests user-defined metrics: batching in the client, aggregation in the node and validation."""

import threading
from types import SimpleNamespace

import pytest

from tests.wire import decode, forged, plain
from zray.brokers.telemetry import metrics as of_node
from zray.client.metrics import Metrics
from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.limits import METRIC_SERIES_MAX
from zray.protocol.metrics import COUNTER, GAUGE, Metric
from zray.util.metrics import Counter, Gauge, Histogram

ONE, OTHER = b"worker-1", b"worker-2"


@pytest.fixture
def client():
    sent, due = [], []
    return SimpleNamespace(
        sent=sent,
        due=due,
        report_in=due.append,
        notify=lambda rpc: sent.append(plain(encode(rpc))[1]),
    )


def test_a_client_batches_updates_and_sends_deltas(client):
    metrics = Metrics(client, client)
    for value in (1.0, 2.0):
        metrics.count("seen", "text", {"kind": "a"}, value)
        metrics.set("last", "", {}, value)
    for value in (1.0, 5.0, 99.0):
        metrics.observe("sizes", "", {}, value, boundaries=[5.0, 10.0])
    assert len(client.due) == 1, "only the first change arms the timer"
    metrics.send()
    (rows,) = client.sent
    assert rows == [
        [0, "seen", "text", [["kind", "a"]], [], [3.0]],
        [1, "last", "", [], [], [2.0]],
        [2, "sizes", "", [], [5.0, 10.0], [2.0, 0.0, 1.0, 105.0]],
    ]
    metrics.send()
    assert len(client.sent) == 1, "nothing has changed"


def test_a_reentrant_update_from_a_finalizer_does_not_deadlock(client):
    metrics = Metrics(client, client)

    def collected(_seconds):
        client.report_in = client.due.append
        metrics.count("gone", "", {}, 1.0)

    client.report_in = collected
    counting = threading.Thread(target=metrics.count, args=("seen", "", {}, 2.0), daemon=True)
    counting.start()
    counting.join(10)
    assert not counting.is_alive()
    metrics.send()
    (rows,) = client.sent
    assert {row[1]: row[5] for row in rows} == {"gone": [1.0], "seen": [2.0]}


def test_long_descriptions_and_undecodable_tags_are_sanitized(client):
    metrics = Metrics(client, client)
    metrics.count("seen", "text" * 500, {"file": "\udcff" * 900}, 1.0)
    metrics.send()
    (rows,) = client.sent
    assert set(rows[0][3][0][1].partition("…")[0]) == {"?"}


def counted(value, tag="a"):
    return Metric(COUNTER, "seen", "", [("kind", tag)], [], [value])


def test_a_node_adds_up_counters_and_keeps_the_last_value_of_a_gauge():
    metrics = of_node.Metrics()
    metrics.update(
        ONE, [counted(1.0), counted(5.0, "b"), Metric(GAUGE, "last", "", [], [], [1.0])], 1.0
    )
    metrics.update(OTHER, [counted(2.0), Metric(GAUGE, "last", "", [], [], [7.0])], 2.0)
    assert [row[5:] for row in metrics.rows()] == [[[3.0], 2.0], [[5.0], 1.0], [[7.0], 2.0]]
    metrics.process_died(ONE)
    assert len(metrics.rows()) == 3, "another process has set the gauge since"
    metrics.process_died(OTHER)
    assert [row[5] for row in metrics.rows()] == [[3.0], [5.0]], "counters are kept"


@pytest.mark.reaches("METRIC_SERIES_MAX")
def test_series_beyond_the_bound_are_counted():
    metrics = of_node.Metrics()
    metrics.update(ONE, [counted(1.0, str(tag)) for tag in range(METRIC_SERIES_MAX + 3)], 1.0)
    metrics.update(ONE, [counted(1.0, "0")], 2.0)
    assert (len(metrics.rows()), metrics.dropped) == (METRIC_SERIES_MAX, 3)


@pytest.mark.parametrize(
    "row",
    [
        [3, "seen", "", [], [], [1.0]],
        [0, "seen" * 200, "", [], [], [1.0]],
        [0, "seen", "", [["kind"]], [], [1.0]],
        [0, "seen", "", [], [], []],
        [2, "sizes", "", [], [5.0], [1.0, 1.0]],
        [0, "seen", "", [], [], ["1"]],
    ],
)
def test_a_malformed_metric_row_is_rejected(row):
    with pytest.raises(RemoteProtocolError):
        decode(forged(messages.Metrics, [row]))


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (lambda: Counter("a-b"), "not a valid metric or tag name"),
        (lambda: Counter("a", tag_keys=("b c",)), "not a valid metric or tag name"),
        (lambda: Counter("a").inc(0), "can only grow"),
        (lambda: Counter("a").inc(-1), "can only grow"),
        (lambda: Counter("a", tag_keys=("k",)).inc(), "needs a value for its tags k"),
        (lambda: Gauge("a").set(1, tags={"k": "v"}), "no tag 'k'"),
        (lambda: Histogram("a"), "boundaries"),
        (lambda: Histogram("a", boundaries=[0, 1]), "boundaries"),
        (lambda: Histogram("a", boundaries=[2, 1]), "boundaries"),
        (lambda: Histogram("a", boundaries=range(1, 999)), "998 boundaries"),
        (lambda: Counter("a", tag_keys=tuple(f"k{at}" for at in range(99))), "99 tags"),
    ],
)
def test_invalid_metric_arguments_raise_at_the_call_site(wrong, error):
    with pytest.raises(ValueError, match=error):
        wrong()


def test_types_are_checked_and_default_tags_are_kept():
    with pytest.raises(TypeError, match="tuple"):
        Counter("a", tag_keys="kind")
    with pytest.raises(TypeError, match="string"):
        Counter("a", tag_keys=("kind",)).set_default_tags({"kind": 1})
    made = Counter("a", "text", ("kind",)).set_default_tags({"kind": "b"})
    assert made.info == {
        **{"name": "a", "description": "text", "tag_keys": ("kind",)},
        "default_tags": {"kind": "b"},
    }
    assert Gauge("a", None).info["description"] == ""
