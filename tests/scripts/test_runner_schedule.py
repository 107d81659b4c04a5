"""Simulates runs of the test runner's state machine on a virtual clock."""

import random
from collections import Counter

import pytest

from scripts.lib.runner.plan import Case, Part, Stage
from scripts.lib.runner.schedule import (
    AT_ONCE,
    FAILED,
    GRACE_S,
    INTERRUPTED,
    PASSED,
    Result,
    Schedule,
)

RESULTS = {
    ".": Result("passed"),
    "s": Result("skipped"),
    "f": Result("failed", failure="a race", may_retry=True),
    "F": Result("failed", failure="an oracle"),
}
"""A script has one of these letters for each try of a test, or "!" for a crash."""
A, B, C = (Case(f"tests/cluster/test_it.py::test_{name}") for name in "abc")


def simulate(scripts, seed, *, deadline=1e9, flakes_max=3):
    """Run a part for each script, check the rules of each start, and return what has happened."""
    rng, parts = random.Random(seed), []
    stages = sorted(rng.choices(list(Stage), k=len(scripts)), key=list(Stage).index)
    for number, stage in enumerate(stages):
        markers = frozenset(["network"] if rng.random() < 0.3 else [])
        name = f"tests/{rng.choice(['sim', 'cluster'])}/test_{number}.py::test_it"
        parts.append(Part((Case(name, markers),), stage))
    script_of = {part.cases[0]: script for part, script in zip(parts, scripts, strict=True)}
    schedule = Schedule(parts, deadline=deadline, flakes_max=flakes_max)
    now, running, tries = 0, [], Counter()
    while True:
        while part := schedule.start_next(now):
            running.append(part)
            assert len(running) <= (1 if any(each.is_retry for each in running) else AT_ONCE)
            assert sum(each.needs_network for each in running) <= 1
            assert now < deadline or part.stage is Stage.MANDATORY
        if not running:
            return schedule, parts, [tries[case] for case in script_of]
        now += 1
        (case,) = (part := running.pop(rng.randrange(len(running)))).cases
        letter = script_of[case][tries[case]]
        tries[case] += 1
        results = {} if letter == "!" else {case: RESULTS[letter]}
        schedule.on_ended(part, results, is_complete=bool(results))


@pytest.mark.parametrize(
    ("scripts", "status"),
    [
        *[(each, PASSED) for each in (". s .", ". f.. . . . .", "f.. . f.. . . f..")],
        *[(f". {each} . . .", FAILED) for each in ("F", "!", "ff", "f.f", "fs", "f.!")],
        ("F f..", FAILED),
    ],
)
def test_a_failed_test_passes_only_after_two_passes_alone(scripts, status):
    for seed in range(50):
        schedule, parts, tries = simulate(scripts.split(), seed)
        assert (schedule.status(), tries) == (status, [len(each) for each in scripts.split()])
        for part, script in zip(parts, scripts.split(), strict=True):
            result = schedule.results[part.cases[0]]
            assert ((result.outcome, result.failure) == ("flaky", "a race")) == (script == "f..")


@pytest.mark.parametrize("flakes_max", [0, 3])
def test_a_flake_above_the_limit_fails_the_run(flakes_max):
    schedule, _parts, tries = simulate(["f.."] * (flakes_max + 1), 0, flakes_max=flakes_max)
    assert (schedule.status(), sorted(tries)) == (FAILED, [1] + [3] * flakes_max)


@pytest.mark.parametrize("deadline", [0, 6])
def test_the_deadline_leaves_out_only_optional_tests_and_no_retry(deadline):
    for seed in range(50):
        schedule, parts, tries = simulate(["f..", *"." * 20], seed, deadline=deadline)
        assert schedule.status() == PASSED
        assert 0 in tries
        for part, count in zip(parts, tries, strict=True):
            assert (schedule.results[part.cases[0]].outcome == "left out") == (count == 0)
            assert count or part.stage is not Stage.MANDATORY


def test_a_retry_goes_before_the_optional_tests_that_have_not_started():
    schedule = Schedule([Part((A,)), Part((B,), Stage.OTHERS)], flakes_max=1)
    schedule.on_ended(schedule.start_next(0), {A: RESULTS["f"]}, is_complete=True)
    assert schedule.start_next(1) == Part((A,), is_retry=True)


def test_only_an_optional_part_is_overdue_and_only_after_the_grace_period():
    schedule, optional = Schedule([], deadline=10), Part((B,), Stage.OTHERS)
    assert not schedule.is_overdue(optional, 9 + GRACE_S)
    assert schedule.is_overdue(optional, 10 + GRACE_S)
    assert not schedule.is_overdue(Part((A,)), 1e9)


def test_a_stopped_part_keeps_its_failures_and_leaves_out_its_other_tests():
    schedule = Schedule([Part((A, B, C), Stage.OTHERS)], deadline=10)
    schedule.on_stopped(schedule.start_next(0), {A: RESULTS["."], B: RESULTS["F"]})
    outcomes = [schedule.results[case].outcome for case in (A, B, C)]
    assert (outcomes, schedule.status()) == (["left out", "failed", "left out"], FAILED)


def test_a_crash_after_the_last_test_fails_the_run():
    schedule = Schedule([Part((A,))], flakes_max=3)
    schedule.on_ended(schedule.start_next(0), {A: RESULTS["."]}, is_complete=False)
    assert (schedule.start_next(1), schedule.status()) == (None, FAILED)


def test_an_interrupted_part_keeps_only_its_failures():
    schedule = Schedule([Part((A, B, C))], flakes_max=3)
    part, schedule.is_interrupted = schedule.start_next(0), True
    schedule.on_ended(part, {A: RESULTS["."], B: RESULTS["f"]}, is_complete=False)
    assert (schedule.start_next(1), schedule.status()) == (None, INTERRUPTED)
    assert list(schedule.results) == [B]
