"""Tests the detection and reporting of resource deadlocks."""

import pytest

from zray.brokers.state_api.deadlock import (
    REPORT_DELAY_S,
    DeadlockDebouncer,
    ResourceHolder,
    eventually_free,
    lacking,
)

ONE_CPU = {"CPU": 10_000}


def task(amounts, *, waits=False):
    return ResourceHolder(amounts, is_actor=False, is_blocked=waits)


def actor(amounts, *, waits=False):
    return ResourceHolder(amounts, is_actor=True, is_blocked=waits)


def test_resources_held_by_tasks_count_as_eventually_free():
    assert eventually_free({"CPU": 0}, [task(ONE_CPU), task(ONE_CPU)]) == {"CPU": 20_000}


def test_resources_held_by_actors_do_not_count_as_eventually_free():
    in_time = eventually_free({"CPU": 0}, [actor(ONE_CPU), task(ONE_CPU)])
    assert in_time == ONE_CPU
    assert lacking(ONE_CPU, in_time) == []
    assert lacking({"CPU": 20_000}, in_time) == ["CPU"]


def test_the_cpu_of_a_blocked_task_is_not_counted_twice():
    lent = {"CPU": 10_000, "licence": 0}
    holders = [task({"CPU": 10_000, "licence": 10_000}, waits=True), task({})]
    assert eventually_free(lent, holders) == {"CPU": 10_000, "licence": 10_000}


def test_a_deadlock_is_detected_if_all_holders_are_blocked_tasks():
    """A parent holds a licence and waits for a child that needs it."""
    holders = [task({"CPU": 10_000, "licence": 10_000}, waits=True)]
    in_time = eventually_free({"CPU": 10_000, "licence": 0}, holders)
    assert lacking({"licence": 10_000}, in_time) == ["licence"]
    # The task may be waiting for an actor, and that wait ends.
    in_time = eventually_free({"CPU": 10_000, "licence": 0}, [*holders, actor({})])
    assert lacking({"licence": 10_000}, in_time) == []


def test_a_deadlock_is_reported_once_after_a_delay():
    waits = DeadlockDebouncer()
    assert waits.update(0.0, ["a"]) == []
    assert waits.update(REPORT_DELAY_S, ["a", "b"]) == ["a"]
    assert waits.update(2 * REPORT_DELAY_S, ["a", "b"]) == ["b"]
    assert waits.update(9 * REPORT_DELAY_S, ["a", "b"]) == []


def test_the_delay_restarts_if_the_wait_ends_in_between():
    waits = DeadlockDebouncer()
    waits.update(0.0, ["a"])
    waits.update(REPORT_DELAY_S / 2, [])
    assert waits.update(REPORT_DELAY_S, ["a"]) == []
    assert waits.update(2 * REPORT_DELAY_S, ["a"]) == ["a"]


@pytest.mark.reaches("brokers.state_api.deadlock._KEYS_MAX", 1)
def test_more_deadlocks_than_the_limit_are_each_reported_once():
    debouncer = DeadlockDebouncer()
    due = [debouncer.update(now, "abc") for now in range(10)]
    assert sorted(key for keys in due for key in keys) == [*"abc"]
    debouncer.update(11, "d")
    assert list(debouncer._since) == ["d"]
