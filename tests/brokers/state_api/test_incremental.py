"""Tests time-sliced query evaluation and incremental reading of events."""

import itertools
import time

import msgpack
import pytest

from tests.brokers.virtual_loop import VirtualLoop, outcome
from zray.brokers.state_api.incremental import TimeSlicer, ends_step, in_steps
from zray.brokers.telemetry.events import EventRing
from zray.errors import GcsError
from zray.protocol.events import decode_events


def counting(steps, value, seen):
    for number in range(steps):
        seen.append((value, number))
        yield
    return value


def test_a_short_query_completes_immediately_and_long_queries_interleave():
    slices, seen = TimeSlicer(loop := VirtualLoop()), []
    done = outcome(slices.run(counting(0, "short", seen)))
    assert done == ["short"]
    for name in ("a", "b"):
        outcome(slices.run(counting(3, name, seen)), done)
    loop.advance()
    assert seen == [("a", 0), ("b", 0), ("a", 1), ("b", 1), ("a", 2), ("b", 2)]
    assert done == ["short", "a", "b"]


def test_remaining_work_waits_for_the_next_iteration_after_the_deadline(monkeypatch):
    slices, seen = TimeSlicer(loop := VirtualLoop()), []
    outcome(slices.run(counting(5, "a", seen)))
    monkeypatch.setattr(time, "perf_counter", itertools.count(step=0.002).__next__)
    loop.run_timers()
    assert len(seen) == 2
    assert loop.next_timer_at == loop.now


def test_the_caller_receives_a_disk_read_error():
    def broken():
        yield
        raise GcsError("the disk is gone")

    done = outcome(TimeSlicer(loop := VirtualLoop()).run(broken()))
    loop.advance()
    assert "the disk is gone" in str(done[0])


@pytest.mark.reaches("brokers.state_api.incremental._STEP_ROWS", 2)
def test_a_step_has_a_bounded_number_of_rows():
    assert [at for at in range(7) if ends_step(at)] == [1, 3, 5]
    assert [at for at in range(7) if ends_step(at, times=2)] == [3]
    assert list(in_steps(range(5), times=2)) == [[0, 1, 2, 3], [4]]
    assert list(in_steps(range(5))) == [[0, 1], [2, 3], [4]]


@pytest.fixture
def ring(tmp_path):
    made = EventRing(tmp_path / "events")
    yield made
    made.close(9.0)


def batch(first, count):
    rows = [["call_executed", float(first + at), b"t" * 16, "f" * 100] for at in range(count)]
    return msgpack.packb(rows)


def numbers(batches, mark):
    return [int(row["time"]) for row in decode_events(batches, mark)]


def test_a_paused_read_resumes_correctly_despite_concurrent_writes(ring):
    for first in range(0, 3000, 100):
        ring.record_batch(batch(first, 100))
        ring.flush(float(first))
    steps = ring.packed()
    read = [next(steps)]
    ring.record_batch(batch(3000, 100))
    ring.flush(3001.0)
    read += steps
    assert [first for first, _at, _packed in read] == list(range(2900, -1, -100))


def test_news_returns_both_flushed_and_queued_events_after_the_cursor(ring):
    ring.record_batch(batch(0, 100))
    ring.flush(1.0)
    mark, left_out, batches = ring.batches_since(None, 1000)
    assert (mark, left_out, numbers(batches, None)) == (100, 0, list(range(100)))
    assert ring.batches_since(mark, 1000) == (100, 0, [])
    ring.record_batch(batch(100, 10))
    ring.flush(2.0)
    ring.record("object_lost", 110.0, "id", "reason")
    newer, left_out, batches = ring.batches_since(mark, 1000)
    assert (newer, left_out, numbers(batches, mark)) == (111, 0, list(range(100, 111)))
    # Queued events share a batch, and the reader still skips those that it has seen.
    ring.record("object_lost", 111.0, "id", "reason")
    assert numbers(ring.batches_since(newer, 1000)[2], newer) == [111]


def test_news_returns_the_newest_events_and_counts_the_omitted_ones(ring):
    for first in range(0, 1000, 100):
        ring.record_batch(batch(first, 100))
    mark, left_out, batches = ring.batches_since(50, 250)
    assert (mark, left_out) == (1000, 650)
    assert numbers(batches, 50) == list(range(700, 1000))


def test_a_corrupt_batch_loses_only_its_own_events():
    batches = [[0, b"\xc1garbled"], [5, msgpack.packb([["x", 1.0], "no event", ["y", 2.0, 7]])]]
    assert list(decode_events(batches, None)) == [
        {"kind": "x", "time": 1.0, "fields": {}},
        {"kind": "y", "time": 2.0, "fields": {"value_0": 7}},
    ]
