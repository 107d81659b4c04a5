"""Tests a worker's event buffer: rows, coalesced spans, limits and messages."""

import threading
from types import SimpleNamespace

import msgpack
import pytest

from tests.offline import AllParts
from tests.wire import plain
from zray.actors.telemetry.events import CALL, TASK, CoalescedSpan, EventBuffer, EventReporter
from zray.client.lineage_reporter import LineageReporter
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_BATCH_BYTES_MAX,
    EVENTS_BATCH_MAX,
    EVENTS_DELAY_S,
    EVENTS_UNSENT_MAX,
)

CLIENT = b"client--"


@pytest.fixture
def reminders():
    return []


@pytest.fixture
def buffer(reminders):
    return EventBuffer(10, lambda: reminders.append(None))


def ran(buffer, number=1, began=1.0, duration_s=1e-5, **more):
    buffer.record(TASK, "work", CLIENT, number, began, began + duration_s, **more)


def test_take_returns_each_run_once(buffer):
    buffer.record(TASK, "work", CLIENT, 7, 1.0, 3.0, 4, True)
    assert buffer.take() == ([(TASK, "work", CLIENT, 7, 1.0, 3.0, 4, True)], 0)
    assert buffer.take() == ([], 0)


def test_only_the_first_run_after_a_take_schedules_a_flush(buffer, reminders):
    ran(buffer)
    ran(buffer)
    assert len(reminders) == 1
    buffer.take()
    assert len(reminders) == 1, "an idle worker arms no timer"
    ran(buffer)
    assert len(reminders) == 2


def test_runs_beyond_the_capacity_are_counted_as_dropped(buffer, reminders):
    for number in range(20):
        ran(buffer, number, count=3)
    rows, dropped = buffer.take()
    assert [row[3] for row in rows] == [0, 1, 2, 3, 4, 5, 6]
    assert dropped == 13 * 3
    assert buffer.take() == ([], 0)


def test_a_quarter_of_the_buffer_is_reserved_for_long_runs(buffer):
    for number in range(100):
        ran(buffer, number)
    for number in range(100, 120):
        ran(buffer, number, duration_s=0.01)
    rows, dropped = buffer.take()
    assert [row[3] for row in rows] == [0, 1, 2, 3, 4, 5, 6, 100, 101, 102]
    assert dropped == 93 + 17


def test_a_dropped_run_also_schedules_a_flush(reminders):
    buffer = EventBuffer(0, lambda: reminders.append(None))
    ran(buffer)
    assert len(reminders) == 1
    assert buffer.take() == ([], 1)


def test_concurrent_writers_lose_no_row_during_a_take():
    buffer = EventBuffer(1_000_000, lambda: None)
    each, taken = 5000, []

    def run(first):
        for number in range(first, first + each):
            ran(buffer, number)

    threads = [threading.Thread(target=run, args=(at * each,)) for at in range(4)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        taken += buffer.take()[0]
    taken += buffer.take()[0]
    assert sorted(row[3] for row in taken) == list(range(4 * each))


def test_calls_of_one_method_coalesce_into_one_row(buffer):
    stretch = CoalescedSpan(buffer.record)
    stretch.begin("A.add", CLIENT, 5, 1.0)
    stretch.count += 3
    stretch.close(1.5)
    stretch.close(1.6)
    assert buffer.take()[0] == [(CALL, "A.add", CLIENT, 5, 1.0, 1.5, 3, False)]
    assert stretch.name == "", "the next call starts a new span"


def test_a_different_method_ends_a_span(buffer):
    stretch = CoalescedSpan(buffer.record)
    stretch.begin("A.add", CLIENT, 5, 1.0)
    stretch.count += 2
    stretch.begin("A.get", CLIENT, 7, 1.1)
    stretch.count += 1
    stretch.close(1.2, failed=True)
    assert buffer.take()[0] == [
        (CALL, "A.add", CLIENT, 5, 1.0, 1.1, 2, False),
        (CALL, "A.get", CLIENT, 7, 1.1, 1.2, 1, True),
    ]


def test_a_span_without_calls_produces_no_row(buffer):
    stretch = CoalescedSpan(buffer.record)
    stretch.begin("A.add", CLIENT, 5, 1.0)
    stretch.close(1.5)
    assert buffer.take() == ([], 0)


class Runtime(AllParts):
    """A fake runtime that records its messages."""

    process = b"worker--"

    def __init__(self):
        self.sent = []
        self.due = []
        self.lineage = LineageReporter(self, self)
        self.send_reports = self.lineage.send

    def notify(self, rpc):
        self.sent.append(tuple(plain(encode(rpc))))

    def report_in(self, seconds):
        self.due.append(seconds)


@pytest.fixture
def runtime():
    return Runtime()


def test_events_are_sent_half_a_second_after_the_first_of_them(runtime):
    events = EventReporter(runtime)
    assert not runtime.due, "an idle worker arms no timer"
    ran(events)
    ran(events)
    assert runtime.due == [EVENTS_DELAY_S]
    assert not runtime.sent
    events.send()
    ((kind, packed, tally, question),) = runtime.sent
    assert (kind, tally[0], question) == (messages.Events, 0, None)
    assert len(msgpack.unpackb(packed)) == 2
    events.send()
    assert len(runtime.sent) == 1


def test_a_row_becomes_an_event_of_the_ring(runtime):
    from zray.brokers.telemetry.events import EVENT_FIELDS

    events = EventReporter(runtime)
    events.record(CALL, "A.add", CLIENT, 9, 10.0, 10.5, 2, True)
    events.send()
    ((kind, at_s, *values),) = msgpack.unpackb(runtime.sent[0][1])
    fields = SimpleNamespace(**dict(zip(EVENT_FIELDS[kind], values, strict=True)))
    assert fields.task == object_id(CLIENT, 9)
    assert (fields.function, fields.worker) == ("A.add", b"worker--".hex())
    assert (fields.failed, fields.count) == (True, 2)
    assert fields.duration_s == 0.5
    assert at_s - fields.started_at == pytest.approx(0.5)
    assert fields.started_at > 1e9, "the timestamp is wall-clock time, not monotonic time"


def test_a_query_is_answered_after_pending_events_even_if_there_are_none(runtime):
    events = EventReporter(runtime)
    events.send(3)
    ran(events)
    events.send(4)
    assert [(bool(packed), question) for _kind, packed, _dropped, question in runtime.sent] == [
        (False, 3),
        (True, None),
        (False, 4),
    ]


@pytest.mark.reaches("EVENTS_UNSENT_MAX")
@pytest.mark.reaches("EVENTS_BATCH_MAX")
@pytest.mark.reaches("FUNCTION_NAME_CHARACTERS_MAX")
def test_no_message_exceeds_the_limit_of_the_node(runtime):
    events = EventReporter(runtime)
    name = "\N{GREEK SMALL LETTER ALPHA}" * 5000
    for number in range(EVENTS_UNSENT_MAX + 100):
        events.record(CALL, name, CLIENT, number, 1.0, 2.0)
    events.send()
    assert all(len(sent[1]) <= EVENTS_BATCH_BYTES_MAX for sent in runtime.sent)
    lengths = [len(msgpack.unpackb(sent[1])) for sent in runtime.sent if sent[1]]
    assert max(lengths) == EVENTS_BATCH_MAX
    assert sum(lengths) == EVENTS_UNSENT_MAX
    assert [sent[2][0] for sent in runtime.sent if sent[2][0]] == [100]
