"""Which waits for resources end by themselves, and when the others are named."""

from __future__ import annotations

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


def test_what_tasks_hold_is_free_in_time():
    assert eventually_free({"CPU": 0}, [task(ONE_CPU), task(ONE_CPU)]) == {"CPU": 20_000}


def test_what_actors_hold_is_not():
    in_time = eventually_free({"CPU": 0}, [actor(ONE_CPU), task(ONE_CPU)])
    assert in_time == ONE_CPU
    assert lacking(ONE_CPU, in_time) == []
    assert lacking({"CPU": 20_000}, in_time) == ["CPU"]


def test_the_cpu_of_who_waits_is_free_already():
    lent = {"CPU": 10_000, "licence": 0}
    holders = [task({"CPU": 10_000, "licence": 10_000}, waits=True), task({})]
    assert eventually_free(lent, holders) == {"CPU": 10_000, "licence": 10_000}


def test_tasks_that_all_wait_wait_for_each_other():
    """A parent that keeps a licence and gets a child that needs it."""
    holders = [task({"CPU": 10_000, "licence": 10_000}, waits=True)]
    in_time = eventually_free({"CPU": 10_000, "licence": 0}, holders)
    assert lacking({"licence": 10_000}, in_time) == ["licence"]
    # An actor may be what it waits for: that ends.
    in_time = eventually_free({"CPU": 10_000, "licence": 0}, [*holders, actor({})])
    assert lacking({"licence": 10_000}, in_time) == []


def test_a_wait_is_named_once_and_not_at_once():
    waits = DeadlockDebouncer()
    assert waits.update(0.0, ["a"]) == []
    assert waits.update(REPORT_DELAY_S, ["a", "b"]) == ["a"]
    assert waits.update(2 * REPORT_DELAY_S, ["a", "b"]) == ["b"]
    assert waits.update(9 * REPORT_DELAY_S, ["a", "b"]) == []


def test_a_wait_that_ends_in_between_begins_anew():
    waits = DeadlockDebouncer()
    waits.update(0.0, ["a"])
    waits.update(REPORT_DELAY_S / 2, [])
    assert waits.update(REPORT_DELAY_S, ["a"]) == []
    assert waits.update(2 * REPORT_DELAY_S, ["a"]) == ["a"]
