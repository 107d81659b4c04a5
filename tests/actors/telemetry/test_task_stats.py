"""Tests a worker's per-function run counts and error summaries."""

import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.wire import plain, received
from zray import errors
from zray.actors.telemetry.events import CALL, TASK, EventReporter
from zray.actors.telemetry.task_stats import ErrorStats, totals_by_function
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.events import OTHER
from zray.protocol.limits import ERROR_KINDS_MAX, ERROR_TRACEBACK_BYTES_MAX, EVENTS_UNSENT_MAX
from zray.protocol.rows import TaskStats, Usage


class BrokenError(Exception):
    def __str__(self):
        raise RuntimeError("not even this")


def caught(error, depth=0):
    try:
        if depth:
            caught(error, depth - 1)
        raise error
    except BaseException as raised:
        return raised


def test_errors_from_one_location_share_a_row_regardless_of_message():
    tally = ErrorStats()
    firsts = [tally.record(caught(ValueError(f"seed {at}\nmore")), "work") for at in range(3)]
    assert firsts == [True, False, False], "the first entry triggers a flush"
    ((function, kind, place, message, traceback, count, _at),), left_out = tally.take()
    assert (function, kind, message, count, left_out) == ("work", "ValueError", "seed 0", 3, 0)
    assert place.startswith(__file__[-50:]) or __file__[-50:] in place
    assert "ValueError: seed 0" in traceback
    assert tally.take() == ([], 0)


def test_unprintable_and_propagated_errors_get_a_row():
    tally = ErrorStats()
    tally.record(caught(BrokenError()), "work")
    inner = errors.TaskError.from_exception(
        caught(KeyError("k")), function_name="inner", pid=1, node_id=""
    )
    tally.record(caught(inner.as_instanceof_cause()), "outer")
    tally.record(caught(errors.TaskCancelledError("somebody wanted it so")), "work")
    rows, _left_out = tally.take()
    assert [row[:2] for row in rows] == [("work", "BrokenError"), ("outer", "KeyError")]


@pytest.mark.reaches("ERROR_KINDS_MAX")
@pytest.mark.reaches("ERROR_MESSAGE_CHARACTERS_MAX")
@pytest.mark.reaches("ERROR_TRACEBACK_BYTES_MAX")
def test_excess_error_kinds_are_counted_and_long_tracebacks_are_truncated():
    tally = ErrorStats()
    for number in range(ERROR_KINDS_MAX + 5):
        tally.record(caught(ValueError("x" * 9000)), f"f{number}")
    rows, left_out = tally.take()
    assert (len(rows), left_out) == (ERROR_KINDS_MAX, 5)
    assert received(messages.Events(b"", TaskStats(errors=rows))).stats.errors == rows
    assert all(len(row[4].encode()) <= ERROR_TRACEBACK_BYTES_MAX for row in rows)
    assert all(row[3].endswith("x…") and row[4].startswith("…x") for row in rows)


def test_an_error_message_with_invalid_utf8_can_be_sent():
    tally = ErrorStats()
    tally.record(caught(ValueError("no such file: \udcff")), "work")
    rows, _left_out = tally.take()
    assert received(messages.Events(b"", TaskStats(errors=rows))).stats.errors == rows
    assert rows[0][3] == "no such file: ?"


def test_no_row_is_taken_before_its_traceback_is_recorded():
    tally = ErrorStats()
    taken = []

    class SlowError(Exception):
        def __str__(self):
            taken.extend(tally.take()[0])  # Another thread may do this during formatting.
            return "late"

    tally.record(caught(SlowError()), "work")
    taken.extend(tally.take()[0])
    (row,) = taken
    assert row[3] == "late"
    assert "SlowError: late" in row[4]


def test_runs_are_summed_by_function():
    runs = [("f", False, 2, 1, 0.5), ("f", False, 1, 0, 0.5), ("f", True, 1, 0, 0.1)]
    assert totals_by_function(runs) == [("f", False, 3, 1, 1.0), ("f", True, 1, 0, 0.1)]


@pytest.fixture
def events():
    sent = []

    def send(rpc):
        sent.append(plain(encode(rpc)))

    runtime = SimpleNamespace(
        lock=contextlib.nullcontext(),
        session=SimpleNamespace(outbox=SimpleNamespace(call=send)),
        connection=SimpleNamespace(process=b"worker--"),
        send_reports=lambda: None,
        sender=SimpleNamespace(notify=send),
        timers=SimpleNamespace(report_in=lambda _seconds: None),
        sent=sent,
    )
    return EventReporter(runtime), runtime


def test_only_the_first_error_of_a_kind_is_sent_before_the_next_report(events):
    noted, runtime = events
    for error in (ValueError(), ValueError(), KeyError()):
        noted.record_error(caught(error), "f")
    assert [[row[1] for row in fields[1][2]] for _kind, *fields in runtime.sent] == [
        ["ValueError"],
        ["ValueError", "KeyError"],
    ]


def test_the_sums_are_exact_although_events_are_dropped(events):
    noted, runtime = events
    runs = EVENTS_UNSENT_MAX + 1000
    for _second in range(2):
        for number in range(runs):
            noted.record(TASK if number % 2 else CALL, "f", b"client--", number, 1.0, 1.0, 1, 0)
        noted.record_error(caught(ValueError("once")), "f")
        noted.send(5)
        tallies = [fields[1] for _kind, *fields in runtime.sent]
        functions = [row for tally in tallies for row in tally[1]]
        assert sum(row[2] for row in functions) == runs
        assert sum(row[2] for row in functions if row[1]) == runs // 2
        assert [row[1] for tally in tallies for row in tally[2]] == ["ValueError"]
        assert sum(tally[0] for tally in tallies) > 0, "some tasks have no event"
        runtime.sent.clear()


@pytest.mark.reaches("FUNCTIONS_COUNTED_MAX", 2)
def test_the_runs_of_further_functions_are_counted_together():
    rows = totals_by_function((name, False, 1, 0, 1.0) for name in "abcda")
    assert [(name, ran) for name, _is_call, ran, *_ in rows] == [("a", 2), ("b", 1), (OTHER, 2)]


@pytest.mark.reaches("USAGE_ROWS_MAX", 2)
def test_further_usage_rows_go_into_the_next_message(events):
    noted, runtime = events
    sent = []
    runtime.sender.notify = sent.append
    for name in "abcde":
        noted.record_usage(name, False, Mock(Usage))
    noted.send()
    assert ["".join(row[0] for row in each.stats.usage) for each in sent] == ["ab", "cd", "e"]
