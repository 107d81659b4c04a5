"""Which errors somebody has asked for, and which are left to be told of."""

from __future__ import annotations

from collections.abc import Iterable

from zray.protocol.ids import return_number
from zray.session.unhandled_errors import FirstErrorWaiter, Key, UnhandledErrorTracker

ERROR, OTHER = b"\2one", b"\2other"


def left(unheard: UnhandledErrorTracker) -> list[bytes]:
    return [found for _key, found, _was_raised in unheard.take()]


def drop(unheard: UnhandledErrorTracker, keys: Iterable[Key], *, is_here: bool = True) -> None:
    for key in keys:
        if key in unheard.keys:
            unheard.dropped(key, is_here=is_here)


def test_an_error_whose_last_reference_goes_is_left():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    assert left(unheard) == []
    drop(unheard, [1])
    assert left(unheard) == [ERROR]
    assert left(unheard) == [], "it is told of once"


def test_an_error_that_was_raised_is_not():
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
    assert left(unheard) == [], "somebody may ask for the third"
    drop(unheard, numbers[2:])
    assert left(unheard) == [ERROR]


def test_who_asks_for_one_return_has_asked_for_the_task():
    unheard = UnhandledErrorTracker()
    numbers = [return_number(7, index) for index in range(3)]
    for number in numbers:
        unheard.record(number, ERROR)
    unheard.mark_retrieved(numbers[1], ERROR)
    drop(unheard, numbers)
    assert left(unheard) == []


def test_the_first_error_of_several_stands_for_those_that_come_later_too():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.mark_all_retrieved([1, 2, 3, 4], {1, 4})
    drop(unheard, [1, 4])
    drop(unheard, [2, 3], is_here=False)
    unheard.record(2, OTHER)
    drop(unheard, [2])
    drop(unheard, [3])  # It was a value.
    assert left(unheard) == []
    assert not unheard.keys, "nothing is remembered for ever"


def test_the_first_error_of_a_map_stands_for_all_of_it():
    unheard = UnhandledErrorTracker()
    for number in (10, 11, 30):
        unheard.record(number, ERROR)
    unheard.mark_group_retrieved(range(10, 20))
    unheard.record(12, OTHER)
    drop(unheard, range(10, 31))
    assert left(unheard) == [ERROR], "that of 30, which is not of the map"


def test_an_error_passed_on_within_a_value_is_its_new_holders():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.dropped(1, is_here=True, is_shared=True)
    assert left(unheard) == []


def test_at_the_end_all_that_nobody_asked_for_is_left():
    unheard = UnhandledErrorTracker()
    unheard.record(1, ERROR)
    unheard.record(2, OTHER)
    unheard.mark_retrieved(1, ERROR)
    unheard.close()
    assert left(unheard) == [OTHER]


def test_an_alarm_rings_for_its_own_and_looks_at_errors_alone():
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
    assert alarm.has_failed(), "it does not stop by being heard"
    assert looks == 2


def test_what_was_passed_on_before_it_failed_is_its_new_holders_too():
    unheard = UnhandledErrorTracker()
    unheard.passed_on(1)
    unheard.record(1, ERROR)
    drop(unheard, [1])
    unheard.passed_on(2)
    drop(unheard, [2])  # It was a value.
    assert left(unheard) == []
    assert not unheard.keys
