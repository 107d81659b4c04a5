"""Simulates the crash loop of a shard whose waiting calls include one that kills it."""

import math

import pytest

from zray.actors.keyed.suspects import Suspects
from zray.actors.recovery.attempts import POISON_CRASHES, AttemptTable

DELAY_S = 2.0


def crash_loop(calls, culprit, *, running, delay_s=DELAY_S, crashes_max=40):
    """Return the call that is found to be poison, and the number of crashes until then."""
    table, now = AttemptTable(), 1000.0
    for crashes in range(1, crashes_max):
        suspects = Suspects(table, calls, now)
        if culprit in suspects.held and not suspects.swap(running, now):
            now += suspects.trial_s
            suspects.release(now)
        if delay_s > suspects.trial_s:
            suspects.release(now + suspects.trial_s)
        now += delay_s
        blamed = suspects.only_call
        attempts = table[suspects.blamed_id if blamed is None else blamed[1]]
        attempts.crashes += 1
        if blamed is not None and attempts.crashes == POISON_CRASHES:
            return blamed, crashes
    return None, crashes_max


@pytest.mark.parametrize("count", [1, 2, 3, 50, 1000])
@pytest.mark.parametrize("others_run", [True, False])
def test_bisection_finds_the_culprit_and_blames_no_other_call(count, others_run):
    calls = [(b"caller", number) for number in range(count)]
    for culprit in calls[:20]:
        found, crashes = crash_loop(calls, culprit, running=calls if others_run else [])
        assert found == culprit
        assert 2 * POISON_CRASHES <= crashes <= 2 * POISON_CRASHES + 2 * math.log2(count)


def test_crashes_that_are_far_apart_count_against_no_waiting_call():
    assert crash_loop([(b"caller", 1)], None, running=[], delay_s=3600.0) == (None, 40)


def test_the_search_ends_when_the_suspects_have_finished():
    table, calls = AttemptTable(), [(b"caller", number) for number in range(8)]
    table[Suspects(table, calls, 1.0).blamed_id].crashes = POISON_CRASHES
    suspects = Suspects(table, calls, 2.0)
    for call in sorted(calls, key=suspects.held.__contains__):
        assert call not in suspects.held
        suspects.on_finished(call, 3.0)
    assert not table


def test_a_half_runs_alone_and_is_blamed_after_each_swap():
    table, calls = AttemptTable(), [(b"caller", number) for number in range(8)]
    table[Suspects(table, calls, 1.0).blamed_id].crashes = POISON_CRASHES
    suspects = Suspects(table, calls, 2.0)
    first_id, second = suspects.blamed_id, {*suspects.held}
    first = {*calls} - second
    assert not suspects.swap([min(first)], 3.0)
    assert suspects.swap([(b"another caller", 1)], 3.0)
    assert (suspects.held, suspects.blamed_id) == (first, first_id + 1)
    assert suspects.swap([], 4.0)
    assert (suspects.held, suspects.blamed_id) == (second, first_id)
