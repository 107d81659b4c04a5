"""Tests scatter-gather queries: paging, deadlines and missing sources."""

import pytest

from zray.brokers.state_api.scatter_gather import GatherResult, NextPage, ScatterGather
from zray.errors import ClusterError

A, B, C = b"node-a", b"node-b", b"node-c"


@pytest.fixture
def gatherings():
    made = ScatterGather(reply_s=2.0, timeout_s=10.0, open_max=3)
    yield made
    made.check()


def done(gatherings):
    commands, gatherings.commands = gatherings.commands, []
    return commands


def test_a_query_completes_when_all_sources_have_replied(gatherings):
    number = gatherings.start([A, B], rows_max=10, now=0.0)
    gatherings.add_page(number, A, [1, 2], more=False, now=0.1)
    assert not gatherings.commands
    gatherings.add_page(number, B, [3], more=False, now=0.2)
    assert done(gatherings) == [GatherResult(number, {A: [1, 2], B: [3]})]
    assert not gatherings


def test_a_silent_source_times_out_and_is_reported_missing(gatherings):
    number = gatherings.start([A, B], rows_max=10, now=0.0)
    gatherings.add_page(number, A, [1], more=False, now=0.1)
    gatherings.tick(1.9)
    assert not gatherings.commands
    gatherings.tick(2.0)
    (found,) = done(gatherings)
    assert found.rows == {A: [1]}
    assert list(found.missing) == [B]
    assert "2 s" in found.missing[B]
    gatherings.add_page(number, B, [2], more=False, now=2.1)
    assert not gatherings


def test_each_page_is_requested_separately_with_its_own_timeout(gatherings):
    number = gatherings.start([A], rows_max=10, now=0.0)
    gatherings.add_page(number, A, [1, 2], more=True, now=1.5)
    assert done(gatherings) == [NextPage(number, A)]
    gatherings.tick(3.4)
    assert not gatherings.commands
    gatherings.add_page(number, A, [3], more=False, now=3.4)
    assert done(gatherings) == [GatherResult(number, {A: [1, 2, 3]})]


def test_the_overall_deadline_ends_endless_paging(gatherings):
    number = gatherings.start([A], rows_max=1000, now=0.0)
    now = 0.0
    while now < 9.0:
        now += 1.0
        gatherings.add_page(number, A, [now], more=True, now=now)
    done(gatherings)
    gatherings.tick(10.0)
    (found,) = done(gatherings)
    assert found.rows[A] == [float(at) for at in range(1, 10)]
    assert A in found.missing


def test_rows_beyond_the_limit_are_neither_kept_nor_requested(gatherings):
    number = gatherings.start([A, B], rows_max=3, now=0.0)
    gatherings.add_page(number, A, [1, 2, 3, 4], more=True, now=0.1)
    assert not gatherings.commands, "unwanted rows are not requested"
    gatherings.add_page(number, B, [], more=False, now=0.2)
    (found,) = done(gatherings)
    assert found.rows == {A: [1, 2, 3], B: []}
    assert found.is_truncated


def test_a_lost_source_is_reported_missing_in_every_query(gatherings):
    first = gatherings.start([A, B], rows_max=10, now=0.0)
    second = gatherings.start([B], rows_max=10, now=0.0)
    gatherings.source_lost(B, "its cable was cut")
    (over,) = done(gatherings)
    assert over == GatherResult(second, missing={B: "its cable was cut"})
    gatherings.failed(first, A, "it does not know the question")
    (over,) = done(gatherings)
    assert set(over.missing) == {A, B}


def test_duplicate_and_unsolicited_replies_are_ignored(gatherings):
    number = gatherings.start([A, B], rows_max=10, now=0.0)
    gatherings.add_page(number, A, [1], more=False, now=0.1)
    gatherings.add_page(number, A, [1], more=False, now=0.1)
    gatherings.add_page(number, C, [9], more=False, now=0.1)
    gatherings.add_page(number + 7, B, [9], more=False, now=0.1)
    gatherings.add_page(number, B, [2], more=False, now=0.1)
    assert done(gatherings) == [GatherResult(number, {A: [1], B: [2]})]


def test_a_query_without_sources_completes_immediately(gatherings):
    number = gatherings.start([], rows_max=10, now=0.0)
    assert done(gatherings) == [GatherResult(number)]


def test_the_number_of_open_queries_is_bounded(gatherings):
    numbers = [gatherings.start([A], rows_max=1, now=0.0) for _ in range(3)]
    with pytest.raises(ClusterError, match="3 queries"):
        gatherings.start([A], rows_max=1, now=0.0)
    gatherings.add_page(numbers[0], A, [], more=False, now=0.0)
    gatherings.start([A], rows_max=1, now=0.0)
