"""Tests the parsing and evaluation of state API filters."""

import pytest

from zray.brokers.state_api.filters import parse_query
from zray.errors import OptionError, RemoteProtocolError
from zray.protocol.state_schema import STATE_TABLES


def wanted(*filters, of="tasks", **more):
    return parse_query({"of": of, "filters": [list(each) for each in filters], **more})


ROW = {"task_id": "ab", "name": "f", "state": "RUNNING", "worker_pid": 41}


@pytest.mark.parametrize(
    ("filters", "admitted"),
    [
        ([], True),
        ([("state", "=", "running")], True),
        ([("state", "!=", "RUNNING")], False),
        ([("worker_pid", "=", 41)], True),
        ([("worker_pid", "=", "41")], True),
        ([("worker_pid", "!=", 41)], False),
        ([("name", "=", "f"), ("state", "=", "FAILED")], False),
        ([("actor_id", "!=", "x")], True),
    ],
)
def test_a_row_must_match_all_filters(filters, admitted):
    assert wanted(*filters).matches(ROW) == admitted


def test_the_key_filter_can_be_skipped_for_a_row_that_represents_many():
    asked = wanted(("task_id", "=", "zz"), ("state", "=", "RUNNING"))
    assert not asked.matches(ROW)
    assert asked.matches(ROW, without="task_id")
    assert asked.value_of("task_id") == "zz"
    assert asked.value_of("name") is None


def test_a_filter_rules_out_states_that_cannot_match():
    assert not wanted(("state", "=", "RUNNING")).may_match("state", "FAILED")
    assert not wanted(("state", "!=", "FAILED")).may_match("state", "FAILED")
    assert wanted(("name", "=", "f")).may_match("state", "FAILED")


def test_detail_columns_are_shown_only_on_request():
    row = {name: 0 for name in STATE_TABLES["tasks"].all_columns}
    assert set(wanted().project(row)) == set(STATE_TABLES["tasks"].columns)
    assert set(wanted(detail=True).project(row)) == set(row)


def test_a_query_round_trips_through_its_wire_format():
    asked = wanted(("state", "=", "RUNNING"), limit=7, detail=True)
    again = parse_query(asked.fields())
    assert again.fields() == asked.fields()


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"of": "sheep"},
        {"of": ["tasks"]},
        {"of": "tasks", "limit": -1},
        {"of": "tasks", "limit": 1.5},
        {"of": "tasks", "limit": 10**9},
        {"of": "tasks", "filters": "state"},
        {"of": "tasks", "filters": [["state", "="]]},
        {"of": "tasks", "filters": [["state", "<", "A"]]},
        {"of": "tasks", "filters": [["wool", "=", "A"]]},
        {"of": "tasks", "filters": [[{}, "=", "A"]]},
        {"of": "tasks", "filters": [["state", "=", ["A"]]]},
    ],
)
def test_a_malformed_query_is_rejected(arguments):
    with pytest.raises(RemoteProtocolError):
        parse_query(arguments)


def test_every_class_has_its_key_and_grouping_fields_among_its_columns():
    for each in STATE_TABLES.values():
        assert not each.key or each.key in each.columns
        assert set(each.counted_by) <= set(each.columns)
        assert not set(each.columns) & set(each.detail)


@pytest.mark.reaches("brokers.state_api.filters._FILTERS_MAX", 1)
def test_too_many_filters_are_refused():
    one = ["state", "=", "ALIVE"]
    assert len(parse_query({"of": "actors", "filters": [one]}).filters) == 1
    with pytest.raises(OptionError, match="at most 1"):
        parse_query({"of": "actors", "filters": [one, one]})
