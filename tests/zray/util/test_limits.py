"""Tests the limits of the utilities that need no node."""

import pytest

from zray.util import collective, metrics
from zray.util.collective.segment import TEXT_BYTES, encode_text
from zray.util.executor import _Window


@pytest.mark.reaches("METRIC_TAGS_MAX", 1)
@pytest.mark.reaches("METRIC_BUCKETS_MAX", 1)
def test_a_metric_with_too_many_tags_or_buckets_is_rejected():
    metrics.Histogram("latency", boundaries=[1], tag_keys=("a",))
    with pytest.raises(ValueError, match="2 tags"):
        metrics.Counter("calls", tag_keys=("a", "b"))
    with pytest.raises(ValueError, match="2 boundaries"):
        metrics.Histogram("latency", boundaries=[1, 2])


@pytest.mark.reaches("util.collective.group_manager._RANKS_MAX")
def test_a_group_with_too_many_ranks_is_rejected():
    with pytest.raises(ValueError, match="from 1 to 1024"):
        collective.init_collective_group(1025, 0)


@pytest.mark.reaches("util.collective.segment.TEXT_BYTES")
def test_calls_that_differ_only_beyond_the_space_for_their_text_do_not_match():
    one, other = (encode_text("€" * TEXT_BYTES + end) for end in "ab")
    assert one != other
    assert len(one) <= TEXT_BYTES
    assert "€…" in one.decode()


@pytest.mark.reaches("util.executor._WINDOW_MAX", 10)
def test_the_window_of_an_executor_stops_growing():
    window = _Window(2)
    window.on_finished(window.count, 0.0)
    assert window.count == 10
