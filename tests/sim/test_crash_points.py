"""Tests that a crash at any step of the journal protocol neither loses nor repeats a call.

The test fails if no seed reaches the crash point.
"""

import pytest

from tests.sim.crash_points import NODE_POINTS, WORKER_POINTS
from tests.sim.one_crash import simulate_crash_point
from tests.tiers import sweep

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SEEDS, DEATHS = 12, 2
RESTORE_SEEDS, RESTORE_DEATHS = 100, 1
"""An actor rarely restarts on a node that lacks its journal, so these points need more seeds."""


@pytest.mark.parametrize("first", sweep((0, 102), in_ci=1))
@pytest.mark.parametrize("point", [*WORKER_POINTS, *NODE_POINTS])
def test_a_crash_at_any_step_neither_loses_nor_repeats_a_call(point: str, first: int) -> None:
    is_restore, deaths = point.startswith("give"), 0
    for seed in range(first, first + (RESTORE_SEEDS if is_restore else SEEDS)):
        deaths += not simulate_crash_point(seed, point).world.crash_points
        if deaths == (RESTORE_DEATHS if is_restore else DEATHS):
            break
    assert deaths, "no seed reached the crash point"
