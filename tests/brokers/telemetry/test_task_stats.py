"""Tests a node's per-function and per-error statistics, and their merging across nodes."""

import pytest

from zray.brokers.state_api.scatter_gather import merge_rows
from zray.brokers.telemetry.task_stats import ACTOR_DIED, Failures, FunctionStats
from zray.protocol.events import OTHER
from zray.protocol.limits import ERRORS_KEPT_MAX, FUNCTIONS_COUNTED_MAX
from zray.protocol.state_schema import STATE_TABLES

WORKER = b"worker-1"


def test_the_runs_of_a_function_are_summed_over_all_reporters():
    functions = FunctionStats()
    functions.add("work", False, ran=128, failed=2, busy_s=1.5)
    functions.add_rows([["work", False, 2, 1, 0.5], ["work", True, 1, 0, 0.1]])
    task, call = functions.by_name["work", False], functions.by_name["work", True]
    assert (task.ran, task.failed, task.busy_s) == (130, 3, 2.0)
    assert call.ran == 1


@pytest.mark.reaches("FUNCTIONS_COUNTED_MAX")
def test_functions_beyond_the_bound_are_counted_together():
    functions = FunctionStats()
    for number in range(FUNCTIONS_COUNTED_MAX + 50):
        functions.add(f"f{number}", False, ran=1, failed=0, busy_s=0.0)
    assert functions.by_name[OTHER, False].ran == 50
    assert sum(sums.ran for sums in functions.by_name.values()) == FUNCTIONS_COUNTED_MAX + 50


def raised(message, at, place="work.py:3", count=1):
    return ["work", "ValueError", place, message, "Traceback …", count, at]


def test_similar_errors_share_one_row_with_the_latest_message():
    failures = Failures()
    failures.add_errors(WORKER, 7, [raised("seed 1", 10.0, count=4)], 11.0)
    failures.add_errors(
        WORKER, 8, [raised("seed 2", 20.0), raised("other", 20.0, "work.py:9")], 21.0
    )
    (first, second) = failures.by_kind.values()
    assert (first.message, first.count, first.first_at, first.last_at) == ("seed 2", 5, 10.0, 21.0)
    assert (second.message, second.pid) == ("other", 8)


@pytest.mark.reaches("ERRORS_KEPT_MAX")
def test_the_oldest_error_kinds_are_evicted_and_counted():
    failures = Failures()
    for line in range(ERRORS_KEPT_MAX + 3):
        failures.add_errors(WORKER, 7, [raised("", 1.0, f"work.py:{line}", count=2)], 1.0)
    assert len(failures.by_kind) == ERRORS_KEPT_MAX
    assert failures.dropped == 6


def test_an_actor_death_is_recorded_separately_from_raised_errors():
    failures = Failures()
    failures.add_errors(WORKER, 7, [raised("", 1.0)], 1.0)
    failures.add_death(ACTOR_DIED, "Learner", "it was killed", worker=WORKER, pid=7, now=2.0)
    assert [each.kind for each in failures.by_kind.values()] == ["RAISED", "ACTOR_DIED"]


@pytest.mark.parametrize("turned", [False, True])
def test_merging_rows_across_nodes_sums_counts_and_keeps_the_latest_message(turned):
    alike = {"kind": "RAISED", "function": "f", "type": "E", "place": "p"}
    rows = [
        {**alike, "count": 2, "last_time_ms": 5, "first_time_ms": 3, "message": "old"},
        {**alike, "count": 3, "last_time_ms": 9, "first_time_ms": 4, "message": "new"},
        {**alike, "type": "F", "count": 1, "last_time_ms": 7, "first_time_ms": 7, "message": "f"},
    ]
    both, other = merge_rows(STATE_TABLES["errors"], reversed(rows) if turned else rows)
    assert (both["count"], both["message"], both["first_time_ms"]) == (5, "new", 3)
    assert other["message"] == "f"
