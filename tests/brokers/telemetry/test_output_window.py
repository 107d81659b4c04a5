"""Tests the flow control of printed lines on a peer link."""

import pytest

from zray.brokers.telemetry.output_window import CHUNK_BYTES, Chunk, OutputWindow


def window_with(count):
    window, chunk = OutputWindow(), Chunk(bytes(CHUNK_BYTES), 10, 0.0)
    for _ in range(count):
        window.put(chunk)
    return window


def test_the_window_follows_the_delay():
    window, sizes = window_with(400), []
    for delay_s in (0, 0, 1, 1, 1, 1, 1, 1):
        sizes.append(len(window.take(0.0)))
        window.on_ack(window.in_flight_bytes, delay_s)
    assert (sizes, window.dropped_lines) == ([4, 8, 16, 8, 4, 2, 1, 1], 0)


@pytest.mark.parametrize(("count", "now", "dropped"), [(300, 1, 0), (256, 60, 0), (300, 60, 440)])
def test_only_a_queue_that_stays_long_loses_lines(count, now, dropped):
    window = window_with(count)
    window.take(now)
    assert window.dropped_lines == dropped


@pytest.mark.reaches("brokers.telemetry.output_window._QUEUED_BYTES_MAX", 32768)
def test_a_burst_is_bounded_and_counted():
    assert window_with(5).dropped_lines == 30


@pytest.mark.parametrize(("count", "dropped"), [(10, 0), (300, 440)])
def test_later_lines_do_not_make_those_of_a_flush_expire(count, dropped):
    window, sent = window_with(count), []
    window.begin_flush()
    for _ in range(1000):
        window.put(Chunk(b"l" * CHUNK_BYTES, 10, 1.0))
    while window.is_flushing:
        sent += window.take(60.0)
        window.on_ack(window.in_flight_bytes, 1)
    assert (sent, window.dropped_lines) == ([bytes(CHUNK_BYTES)] * (count - dropped // 10), dropped)


@pytest.mark.parametrize(("delay_s", "count", "sent"), [(0.01, 200, 200), (2, 50, 2)])
def test_no_line_waits_while_the_link_keeps_up(delay_s, count, sent):
    window = window_with(50)
    assert len(window.take(0.0)) == 50
    window.on_ack(window.in_flight_bytes, delay_s)
    for _ in range(count):
        window.put(Chunk(bytes(CHUNK_BYTES), 10, 0.0))
    assert len(window.take(0.0)) == sent
