"""Runs the Raft simulation over many seeds; scripts/sim --voters runs more."""

import gc
from collections.abc import Iterator

import pytest

from tests.sim import slow_disks, voter_changes
from tests.sim.voters import run_world, simulate_voters
from tests.tiers import sweep

SEEDS = 2000
GROUPS = 81

pytestmark = pytest.mark.sim


@pytest.fixture(autouse=True)
def one_collection() -> Iterator[None]:
    """Collect garbage only once, after each group of seeds."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


@pytest.mark.slow
@pytest.mark.parametrize("group", sweep(range(GROUPS), in_ci=1))
def test_voters_lose_no_acknowledged_write(group: int, seed: int | None) -> None:
    seeds = range(group, SEEDS, GROUPS) if seed is None else [seed] * (group == 0)
    for number in seeds:
        simulate_voters(number, 4 if number % 5 == 4 else 0)  # The fourth is a spare.


@pytest.mark.slow
@pytest.mark.parametrize("count", sweep((15, 60), in_ci=1))
def test_voters_are_removed_and_added_during_faults(count: int) -> None:
    worlds = (voter_changes.ChurnWorld(seed, 3 + seed % 3, check_every=32) for seed in range(count))
    seen = [run_world(world, seed).coverage["removed voters"] for seed, world in enumerate(worlds)]
    assert sum(seen) > count


def test_a_removal_never_leaves_the_voters_without_a_quorum() -> None:
    for seed in range(40):
        voter_changes.simulate_scenario(
            seed, 3 + seed % 2 * 2, voter_changes.removal_with_dead_voters
        )


def test_a_leader_is_elected_when_only_the_demoted_voter_has_the_demotion_entry() -> None:
    for seed in range(10):
        voter_changes.simulate_scenario(seed, 5, voter_changes.leader_dies_during_a_demotion)


def test_voters_start_one_after_another_in_any_order() -> None:
    for seed in range(20):
        scenario = voter_changes.voters_start_one_after_another
        voter_changes.simulate_scenario(seed, 3 + seed % 2 * 2, scenario)


@pytest.mark.parametrize(
    ("scenario", "sizes"),
    [
        (slow_disks.all_disks_are_slow, (1, 3, 5)),
        (slow_disks.the_followers_are_slow, (3, 5)),
        (slow_disks.a_slow_leader_hands_over, (3, 5)),
        (slow_disks.the_leader_dies_while_all_disks_are_slow, (3, 5)),
        (slow_disks.a_node_dies_while_all_disks_are_slow, (1, 3)),
    ],
)
def test_slow_syncs_only_delay_writes(scenario, sizes) -> None:
    for seed, voters in enumerate(sizes):
        slow_disks.simulate_slow(seed, voters, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("count", sweep((15, 60), in_ci=1))
def test_raft_and_leases_are_safe_on_slow_disks(count: int) -> None:
    worlds = (slow_disks.SlowChurnWorld(seed, 3 + seed % 3, check_every=8) for seed in range(count))
    seen = [run_world(world, seed).coverage["slow syncs"] for seed, world in enumerate(worlds)]
    assert sum(seen) > count
