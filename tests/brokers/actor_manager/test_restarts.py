"""Tests the restart rate limit and the backoff."""

from typing import Any

import pytest

from zray.brokers.actor_manager.restarts import HISTORY_MAX, IncarnationEnd, RestartTracker
from zray.protocol.specs import RestartSpec

ACTOR, CALLER = b"a" * 16, b"c" * 8


def end(uptime_s: float | None = None, call: int = 0, **changes: Any) -> IncarnationEnd:
    fields: dict[str, Any] = {"reason": "crashed", "started_calls": {CALLER: call}, **changes}
    return IncarnationEnd(message="", uptime_s=uptime_s, **fields)


def delays(tracker: RestartTracker, ends: list[IncarnationEnd], step_s: float = 1.0) -> list[Any]:
    restarts = [tracker.restart(each, at * step_s) for at, each in enumerate(ends)]
    return [restart and restart.delay_s for restart in restarts]


@pytest.mark.reaches("brokers.actor_manager.restarts.HISTORY_MAX")
def test_the_first_restart_is_immediate_and_the_pause_doubles_up_to_its_limit() -> None:
    tracker = RestartTracker(ACTOR, RestartSpec(-1, 60, 1, 6, b""))
    first, *later = delays(tracker, [end()] * 2000)
    assert first == 0
    assert all(low <= delay <= 1.25 * low for delay, low in zip(later, (1, 2, 4), strict=False))
    assert all(4.8 <= delay <= 6 for delay in later[3:])
    assert len(tracker.history) == HISTORY_MAX


def test_actors_that_crash_together_get_different_pauses() -> None:
    trackers = [RestartTracker(bytes([at]) * 16, None) for at in range(10)]
    assert len({delays(each, [end()] * 2)[1] for each in trackers}) == 10


@pytest.mark.parametrize(("step_s", "restarts"), [(4.9, 2), (5.0, 3)])
def test_the_limit_counts_the_restarts_in_a_sliding_window(step_s: float, restarts: int) -> None:
    tracker = RestartTracker(ACTOR, RestartSpec(2, 10, 0, 0, b""))
    assert delays(tracker, [end()] * 3, step_s).count(0) == restarts


def test_a_planned_restart_neither_counts_nor_waits() -> None:
    tracker = RestartTracker(ACTOR, RestartSpec(1, 10, 1, 1, b""))
    assert delays(tracker, [end(), end(is_planned=True), end()]) == [0, 0, None]


@pytest.mark.parametrize(
    ("last", "waits_by_default", "waits_with_policy"),
    [
        (end(0.1, call=7), True, True),
        (end(0.1), True, True),
        (end(0.1, call=8), False, True),
        (end(0.1, reason="killed"), False, True),
        (end(0.1, is_shared=True), False, True),
        (end(2.0), False, True),
        (end(10.0), False, False),
    ],
)
def test_what_ends_a_series_of_restarts(
    last: IncarnationEnd, waits_by_default: bool, waits_with_policy: bool
) -> None:
    ends = [end(0.1, call=7), end(), last]
    assert bool(delays(RestartTracker(ACTOR, None), ends)[-1]) == waits_by_default
    policy = RestartSpec(-1, 60, 1, 6, b"")
    assert bool(delays(RestartTracker(ACTOR, policy), ends)[-1]) == waits_with_policy
