"""Runs the multi-node simulation over many seeds.

``--seed N`` runs one seed, and ``scripts/sim --nodes`` runs thousands.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim import nodes_simulation
from tests.sim.nodes_simulation import simulate_nodes
from tests.tiers import sweep

ROOT = Path(__file__).parents[2]
SEEDS = 90
GROUPS = 9
REGRESSIONS = ((40107, 0), (51448, 0), (52908, 0), (1158, 3))
"""Regression cases as (seed, nodes), where 0 lets the seed choose. Their bugs were: a resent call
dropped with the actor's previous incarnation, a value forwarded before its creator's registration
was read, a handshake lost with its peer, and a worker that was not notified of its job's end."""

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("group", sweep(range(GROUPS), in_ci=len(REGRESSIONS)))
def test_only_state_on_failed_nodes_is_lost(group: int, seed: int | None) -> None:
    if seed is not None:
        seeds = [(seed, 0)] if group == 0 else []
    else:
        seeds = [*((each, 0) for each in range(group, SEEDS, GROUPS)), *REGRESSIONS[group:][:1]]
    for number, nodes in seeds:
        simulate_nodes(number, nodes, tiny=(number, nodes) not in REGRESSIONS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2008, 2340, 2383, 2483])
def test_actors_survive_successive_deaths_of_their_owner_nodes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: each seed exposed a different bug."""
    monkeypatch.setattr(nodes_simulation, "FAILOVER_SHARE", 1.0)
    simulate_nodes(seed, 3 + seed % 3, tiny=False)


@pytest.mark.slow
def test_a_multi_node_seed_gives_the_same_trace_in_every_process() -> None:
    program = (
        "from tests.sim.nodes_simulation import simulate_nodes as s; print(s(9).world.digest())"
    )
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


@pytest.mark.slow
def test_a_withdrawn_attempt_may_still_be_superseded() -> None:
    simulate_nodes(6628)
