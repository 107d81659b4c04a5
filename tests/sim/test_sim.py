"""Runs the single-node simulation over many seeds, and tests its coverage and determinism.

``--seed N`` runs one seed, and scripts/sim runs thousands.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.simulation import simulate
from tests.tiers import sweep

ROOT = Path(__file__).parents[2]
SEEDS = 180
GROUPS = 8
RARE_PATHS = (
    "batch pipelined",
    "batch waited for a grant",
    "cancel while waiting for a grant",
    "early revoke",
    "lease refused",
    "lease revoked",
    "leased batch of several tasks",
    "map with references",
    "often-copied value stored",
    "second lease granted",
    "soft dependency",
    "tail requeued",
    "whole batch requeued",
)

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("group", sweep(range(GROUPS), in_ci=2))
def test_every_get_returns_and_nothing_leaks(group: int, seed: int | None) -> None:
    if seed is not None:
        seeds = [seed] if group == 0 else []
    else:
        seeds = list(range(group, SEEDS, GROUPS))
    for number in seeds:
        simulate(number)


@pytest.mark.long
def test_the_seeds_reach_every_path_of_the_lease_policy_and_the_resolver() -> None:
    missing = set(RARE_PATHS)
    for seed in range(SEEDS):
        missing -= set(+simulate(seed).world.coverage)
        if not missing:
            break
    assert not missing


def test_the_same_seed_gives_the_same_trace() -> None:
    first, second = simulate(7), simulate(7)
    assert first.world.lines() == second.world.lines()


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_in_every_process() -> None:
    """Set order depends on the hash seed, so no state machine may depend on it."""
    program = "from tests.sim.simulation import simulate; print(simulate(9).world.digest())"
    digests = [
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert digests[0] == digests[1]
