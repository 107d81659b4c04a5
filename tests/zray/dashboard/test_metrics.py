"""Tests how /metrics merges the user metrics of nodes into Prometheus text."""

import math
import shutil
import subprocess

import pytest

pytest.importorskip("prometheus_client", reason="prometheus-client is not installed")

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families

from zray.dashboard.metrics import MonotonicCounters, exposition, user_metrics
from zray.protocol.metrics import COUNTER, GAUGE, HISTOGRAM


def lines(*nodes):
    text = exposition(user_metrics(list(nodes))).decode()
    return [line for line in text.splitlines() if not line.startswith("#")]


def test_counters_are_summed_across_nodes_and_the_latest_gauge_wins():
    one = [[COUNTER, "seen", "", [], [], [1.0], 5.0], [GAUGE, "last", "", [], [], [7.0], 5.0]]
    other = [[COUNTER, "seen", "", [], [], [2.0], 4.0], [GAUGE, "last", "", [], [], [3.0], 4.0]]
    expected = ["zray_seen_total 3.0", "zray_last 7.0"]
    assert lines(one, other) == lines(other, one) == expected, (
        "the order of the replies does not matter"
    )


def test_a_metric_with_changed_tags_keeps_separate_series():
    before = [COUNTER, "seen", "", [], [], [1.0], 1.0]
    after = [[COUNTER, "seen", "", [["kind", kind]], [], [2.0], 2.0] for kind in "ab"]
    assert lines([before, *after]) == [
        "zray_seen_total 1.0",
        'zray_seen_total{kind="a"} 2.0',
        'zray_seen_total{kind="b"} 2.0',
    ]


def test_a_histogram_with_changed_boundaries_appears_once():
    before = [HISTOGRAM, "sizes", "", [], [5.0], [1.0, 1.0, 9.0], 1.0]
    after = [HISTOGRAM, "sizes", "", [], [10.0], [1.0, 0.0, 3.0], 2.0]
    for rows in ([before, after], [after, before]):
        assert lines(rows) == [
            'zray_sizes_bucket{le="10.0"} 1.0',
            'zray_sizes_bucket{le="+Inf"} 1.0',
            "zray_sizes_count 1.0",
            "zray_sizes_sum 3.0",
        ]


def test_a_counter_does_not_decrease_when_a_node_leaves_or_is_silent():
    growing = MonotonicCounters()

    def told(*counts, is_whole=True):
        nodes = [[[COUNTER, "seen", "", [], [], [count], 1.0]] for count in counts]
        gauge = [[GAUGE, "last", "", [], [], [1.0], 1.0]]
        found = growing.adjust(user_metrics([*nodes, gauge]), is_complete=is_whole)
        return [sample.value for family in found for sample in family.samples]

    assert told(100.0, 50.0) == [150.0, 1.0]
    assert told(101.0, is_whole=False) == [1.0], "the node may come back with its counters"
    assert told(102.0, 51.0) == [153.0, 1.0]
    assert told(103.0) == [153.0, 1.0], "the node has left"
    assert told(110.0) == [160.0, 1.0]


def test_a_negative_observation_lowers_the_sum_and_a_node_that_leaves_does_not():
    growing = MonotonicCounters()

    def total(*nodes):
        rows = [[[HISTOGRAM, "reward", "", [], [1.0], [n, 0.0, sum_], 1.0]] for n, sum_ in nodes]
        (family,) = growing.adjust(user_metrics(rows), is_complete=True)
        return family.samples[-1].value

    assert total((1.0, 5.0)) == 5
    assert total((2.0, 2.0)) == 2
    assert total((2.0, 2.0), (1.0, -7.0)) == -5
    assert total((2.0, 2.0)) == -5


def row(kind, name, tags=(), text="", value=1.0):
    boundaries, values = [], [value]
    if kind == HISTOGRAM:
        boundaries, values = [1.0, math.inf], [1.0, 2.0, 0.0, value]
    return [kind, name, text, [list(tag) for tag in tags], boundaries, values, 1.0]


def checked(rows):
    """Return the samples of an exposition that Prometheus accepts."""
    built_in = [GaugeMetricFamily("zray_actors", "Actors", 7)]
    text = exposition([*built_in, *user_metrics([rows], built_in)])
    if shutil.which("promtool"):
        done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True)
        assert done.returncode == 0, done.stderr
    declared = [line.split()[2] for line in text.split(b"\n") if line.startswith(b"# TYPE")]
    assert len(declared) == len(set(declared))
    families = text_string_to_metric_families(text.decode())
    samples = [sample for family in families for sample in family.samples]
    found = {(each.name, *sorted(each.labels.items())): each.value for each in samples}
    assert len(found) == len(samples)
    return found


def test_user_metric_names_never_clash():
    names = ["actors", "user_actors", "total", "x", "x_total", "x_count", "x_sum", "x_bucket"]
    rows = [row(kind, name) for kind in (GAUGE, COUNTER) for name in names]
    for some in (rows, [*rows, row(HISTOGRAM, "x"), row(HISTOGRAM, "actors")]):
        found = checked(some)
        assert found["zray_actors",] == 7
        assert found["zray_x_total",] == 2, "both counters are one family"
        assert found == checked(some[::-1])
    assert checked([row(GAUGE, "actors", value=3.0)])["zray_user_actors",] == 3


def test_reserved_and_odd_labels_keep_their_values():
    odd = 'a"\\\n\r{é}'
    found = checked(
        [
            row(HISTOGRAM, "sizes", [("le", odd), ("quantile", "q")], text=odd),
            row(GAUGE, "level", [("__name__", "n"), ("le", "1")], text=" "),
            row(COUNTER, "seen", [("a", "1"), ("le", "2")]),
            row(COUNTER, "seen", [("le", "2"), ("a", "1"), ("empty", "")]),
        ]
    )
    assert found["zray_sizes_count", ("exported_le", odd), ("exported_quantile", "q")] == 3
    assert found["zray_level", ("exported___name__", "n"), ("le", "1")] == 1
    assert [value for key, value in found.items() if key[0] == "zray_seen_total"] == [2]
