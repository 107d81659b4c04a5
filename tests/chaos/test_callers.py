"""Tests that random kills neither lose nor repeat a call to a journaled actor.

For a long run, use ``python -m tests.chaos.callers``.
"""

import pytest

import zray
from tests.chaos.callers import Round
from tests.tiers import sweep

pytestmark = pytest.mark.slow

SECONDS = 4.0


@pytest.mark.chaos
@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("recovery", sweep(["replay", "state"], in_ci=1))
@pytest.mark.parametrize("isolation", sweep(["process", "shared"], in_ci=1))
def test_each_reply_matches_the_position_of_its_row(no_leaks, seed, recovery, isolation):
    with zray.init(num_cpus=3 if isolation == "process" else 1):  # One worker for both actors.
        seed = seed if seed is not None else 1
        made = Round(seed, seconds=SECONDS, recovery=recovery, isolation=isolation)
        made.run()
        assert not list(made.faults())
    assert sum(made.kills.values()) >= 3
