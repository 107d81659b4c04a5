"""Tests what a repeated call gets if its first attempt has exceeded a limit."""

from itertools import count

import pytest

from zray.actors.recovery.attempts import Attempts, AttemptTable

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


@pytest.mark.reaches("actors.recovery.attempts._RETAINED_S", 10.0)
def test_a_checkpoint_leaves_out_the_values_of_a_call_that_is_not_sent_again():
    first = Attempts(CALL)
    read(first, 1, 0)
    table = after_crash(first.take_record(0.0))
    assert [each.entries for each in table.snapshot(10.0)] == [[("time", 0)]]
    assert not any(each.entries for each in table.snapshot(11.0))


@pytest.mark.xfail(reason="a call that is repeated after an hour silently gets other values")
def test_a_late_repeat_gets_the_values_of_its_first_attempt_or_fails():
    first = Attempts(CALL)
    values = read(first, 2, 0)
    repeat = after_crash(*after_crash(first.take_record(0.0)).snapshot(86_400.0))[CALL]
    assert read(repeat, 2, 100) == values or repeat.difference()
