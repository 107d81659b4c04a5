"""Tests the values and the idempotency keys that a repeated call gets."""

import sys
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.actors.recovery.attempts import (
    QUERY,
    REFUSED,
    Attempts,
    AttemptTable,
    SentCall,
    SteadyClock,
)
from zray.journal.checkpoints import AttemptRecord

CALL = 7


def read(attempts, reads, first):
    source = count(first).__next__
    return [attempts.read("time", source) for _ in range(reads)]


def after_crash(*records):
    table = AttemptTable()
    table.load(records)
    return table


@pytest.mark.reaches("actors.recovery.attempts._VALUES_MAX", 3)
@pytest.mark.parametrize("sends_afterwards", [True, False])
def test_a_repeat_differs_if_an_output_has_followed_unrecorded_values(sends_afterwards):
    first = Attempts(CALL)
    read(first, 3, 0)
    records = [first.take_record(0.0)]
    assert read(first, 2, 3) == [3, 4]
    assert not first.difference()
    if sends_afterwards:
        records.append(first.take_record(0.0))
    repeat = after_crash(*records)[CALL]
    assert read(repeat, 5, 100) == [0, 1, 2, 100, 101]
    expected = "read more than the 3 recorded values of time" if sends_afterwards else ""
    assert repeat.difference() == expected


def test_a_late_repeat_gets_the_values_of_its_first_attempt():
    first = Attempts(CALL)
    values = read(first, 2, 0)
    first.crashes = REFUSED
    table = after_crash(first.take_record(0.0))
    table.forgive(now=86_400.0)
    repeat = after_crash(*table.snapshot())[CALL]
    assert (read(repeat, 2, 100), repeat.crashes) == (values, 0)


def send(attempts, asks, unsent=()):
    """Make calls to one actor. Return the position of each, which is 0 if it was refused."""
    attempts.begin_repeat()
    positions = []
    for own, ask in enumerate(asks, 1):
        call = SentCall("price", ask, own)
        position, is_new = attempts.place_call(b"catalog", call)
        positions.append(position)
        if not position:
            break
        attempts.on_submitted(b"catalog", call, position)
        if is_new and own not in unsent:
            attempts.add_call(b"catalog", call._replace(position=position))
    return positions


asks = st.lists(st.integers(0, 3), max_size=6)


@given(st.lists(asks, min_size=2, max_size=4), st.sets(st.integers(1, 6)))
def test_a_position_never_stands_for_two_different_calls(runs, unsent):
    attempts, receiver = Attempts(CALL), {}
    for index, run in enumerate(runs):
        skipped, earlier = () if index else unsent, {*receiver}
        positions = send(attempts, run, skipped)
        assert len({*positions}) == len(positions)
        for own, (ask, position) in enumerate(zip(run, positions, strict=False), 1):
            if position and own not in skipped:
                assert receiver.setdefault(position, ask) == ask
        assert bool(attempts.difference()) == (0 in positions or not earlier <= {*positions})
        attempts = after_crash(attempts.snapshot())[CALL]


@given(asks.flatmap(lambda run: st.tuples(st.just(run), st.permutations(run))), asks)
def test_the_same_calls_in_another_order_are_no_difference(runs, more):
    attempts, (first, second) = Attempts(CALL), runs
    send(attempts, first)
    positions = send(attempts, [*second, *more])
    assert [first[each - 1] for each in positions[: len(first)]] == second
    assert not attempts.difference()


@pytest.mark.parametrize(("run", "expected"), [([5, 6, 7], [1, 2, 3]), ([6, 5], [0]), ([7], [0])])
def test_the_calls_that_release_0_3_has_recorded_must_keep_their_order(run, expected):
    record = AttemptRecord(CALL, 0.0, 0, 0, [(b"catalog", ["price", each]) for each in (5, 6)])
    assert send(after_crash(record)[CALL], run) == expected


@pytest.mark.parametrize(
    ("uptime_s", "wall_s", "expected"),
    [(1030.0, 30.0, 1030.0), (5.0, 30.0, 1030.0), (9e6, 30.0, 1030.0), (5.0, -60.0, 1000.0)],
    ids=["the same boot", "a reboot", "an older machine", "a wall clock that was set back"],
)
def test_a_monotonic_clock_goes_on_from_its_recorded_value(uptime_s, wall_s, expected):
    def clock(now, wall):
        return SteadyClock("monotonic", lambda: now, lambda: wall - now)

    first = Attempts(CALL)
    first.read("monotonic in shop", clock(1000.0, 0.0))
    repeat = after_crash(first.take_record(0.0))[CALL]
    repeat.begin_repeat()
    names = "monotonic in shop", "monotonic in shop", "monotonic in library"
    readings = [repeat.read(name, clock(uptime_s, wall_s)) for name in names]
    assert readings == [1000.0, expected, expected]


@given(st.lists(st.lists(st.sampled_from(["query", 0, 1, 2]), max_size=6), min_size=2, max_size=4))
def test_a_query_is_no_difference_and_never_shares_a_position(runs):
    attempts, earlier, receiver = Attempts(CALL), [], {}
    for run in runs:
        attempts.begin_repeat()
        for own, ask in enumerate(run, 1):
            call = SentCall("price", ask, own)
            call = SentCall("shard_count", 0, own, QUERY) if ask == "query" else call
            position, is_new = attempts.place_call(b"catalog", call)
            if not position:
                assert ask != "query"
                break
            assert receiver.setdefault(position, ask) == ask
            attempts.on_submitted(b"catalog", call, position)
            if is_new:
                attempts.add_call(b"catalog", call._replace(position=position))
        assert "shard_count" not in attempts.difference() + attempts.standing_outputs()
        asked = [each for each in run if each != "query"]
        if asked[: len(earlier)] != earlier:
            return  # The program's own calls differ.
        assert not attempts.difference()
        attempts, earlier = after_crash(attempts.snapshot())[CALL], asked


def test_a_note_is_journaled_only_with_other_entries():
    first = Attempts(CALL)
    first.note("name", 1)
    first.note("name", 2)
    assert (first.unlogged, first.notes) == ([], {"name": 2})
    repeat = after_crash(first.take_record(0.0), first.take_record(0.0))[CALL]
    repeat.begin_repeat()
    assert (repeat.first_of("name"), repeat.last_of("name"), repeat.notes) == (1, 1, {})


@pytest.mark.parametrize(
    "operation",
    [
        Attempts.kind_of_checksums,
        Attempts.begin_repeat,
        Attempts.standing_outputs,
        Attempts.snapshot,
        lambda attempts: attempts.read("cpu in f", SteadyClock("cpu", lambda: 1.0, None)),
    ],
)
def test_a_finalizer_may_read_a_clock_at_any_line(operation):
    attempts, names = Attempts(CALL), map(str, count())
    read(attempts, 1, 0)
    attempts.add_call(b"catalog", SentCall("price", 1, 1))
    lines = iter(range(200))

    def finalize(_frame, _event, _argument):
        if next(lines, None) is not None:
            attempts.read(next(names), lambda: 0.0)
        return finalize

    previous = sys.gettrace()
    sys.settrace(finalize)
    try:
        operation(attempts)
    finally:
        sys.settrace(previous)
    assert after_crash(attempts.snapshot())[CALL].standing_outputs() == "a call of price"
