"""Tests the tracking of errors that were never retrieved."""

from collections.abc import Iterable

import pytest

from zray.protocol.ids import return_number
from zray.session.unhandled_errors import FirstErrorWaiter, Key, UnhandledErrorTracker

ERROR, OTHER = b"\2one", b"\2other"


def left(unheard: UnhandledErrorTracker) -> list[bytes]:
    return [found for _key, found, _was_raised in unheard.take()]


def drop(unheard: UnhandledErrorTracker, keys: Iterable[Key], *, is_here: bool = True) -> None:
    for key in keys:
        if key in unheard.keys:
            unheard.dropped(key, is_here=is_here)


def test_an_error_is_reported_when_its_last_reference_is_dropped():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    assert left(unheard) == []
    drop(unheard, [1])
    assert left(unheard) == [ERROR]
    assert left(unheard) == [], "the error is reported once"


def test_a_retrieved_error_is_not_reported():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.mark_retrieved(1, ERROR)
    drop(unheard, [1])
    assert left(unheard) == []


def test_the_returns_of_one_task_are_one_failure():
    unheard = UnhandledErrorTracker()
    numbers = [return_number(7, index) for index in range(3)]
    for number in numbers:
        unheard.record(number, ERROR)
    drop(unheard, numbers[:2])
    assert left(unheard) == [], "the third result may still be fetched"
    drop(unheard, numbers[2:])
    assert left(unheard) == [ERROR]


def test_retrieving_one_return_handles_the_error_of_the_task():
    unheard = UnhandledErrorTracker()
    numbers = [return_number(7, index) for index in range(3)]
    for number in numbers:
        unheard.record(number, ERROR)
    unheard.mark_retrieved(numbers[1], ERROR)
    drop(unheard, numbers)
    assert left(unheard) == []


def test_the_first_error_of_a_get_also_handles_later_ones():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.mark_all_retrieved([1, 2, 3, 4], {1, 4})
    drop(unheard, [1, 4])
    drop(unheard, [2, 3], is_here=False)
    unheard.record(2, OTHER)
    drop(unheard, [2])
    drop(unheard, [3])  # This result was a value.
    assert left(unheard) == []
    assert not unheard.keys, "keys must not leak"


def test_the_first_error_of_a_map_handles_the_whole_map():
    unheard = UnhandledErrorTracker()
    for number in (10, 11, 30):
        unheard.record(number, ERROR)
    unheard.mark_group_retrieved(range(10, 20))
    unheard.record(12, OTHER)
    drop(unheard, range(10, 31))
    assert left(unheard) == [ERROR], (
        "only the error of task 30 remains, which is not part of the map"
    )


def test_the_error_of_a_shared_ref_is_left_to_its_borrower():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.dropped(1, is_here=True, is_shared=True)
    assert left(unheard) == []


def test_all_unretrieved_errors_are_reported_at_exit():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.record(2, OTHER)
    unheard.mark_retrieved(1, ERROR)
    unheard.close()
    assert left(unheard) == [OTHER]


def test_an_alarm_fires_for_its_own_keys_and_checks_only_errors():
    looks = 0

    class Keys(frozenset[int]):
        def __contains__(self, key: object) -> bool:
            nonlocal looks
            looks += 1
            return super().__contains__(key)

    alarm = FirstErrorWaiter(lambda: Keys(range(100_000)))
    unheard = UnhandledErrorTracker()
    unheard.waiters.append(alarm)
    assert not alarm.has_failed()
    unheard.record(-1, ERROR)
    assert not alarm.has_failed()
    unheard.record(5, ERROR)
    assert alarm.has_failed()
    assert alarm.has_failed(), "reading the error does not reset the failure"
    assert looks == 2


def test_the_error_of_a_ref_shared_before_it_failed_is_left_to_its_borrower():
    unheard = UnhandledErrorTracker()
    unheard.passed_on(1)
    unheard.record(1, ERROR)
    drop(unheard, [1])
    unheard.passed_on(2)
    drop(unheard, [2])  # This result was a value.
    assert left(unheard) == []
    assert not unheard.keys


@pytest.mark.reaches("session.unhandled_errors._GROUPS_MAX", 1)
def test_the_later_errors_of_a_forgotten_map_are_logged():
    unheard = UnhandledErrorTracker()
    unheard.mark_group_retrieved(range(10, 20))
    unheard.mark_group_retrieved(range(20, 30))
    unheard.record(10, ERROR)
    unheard.record(20, OTHER)
    drop(unheard, (10, 20))
    assert left(unheard) == [ERROR]


@pytest.mark.reaches("session.unhandled_errors._CAUSES_MAX", 1)
def test_the_repeat_of_a_forgotten_error_counts_as_not_raised():
    unheard = UnhandledErrorTracker()
    for number, error in enumerate((ERROR, OTHER)):
        unheard.mark_retrieved(number, error)
        unheard.record(10 + number, error)
    drop(unheard, (10, 11))
    assert [each[1:] for each in unheard.take()] == [(ERROR, False), (OTHER, True)]
