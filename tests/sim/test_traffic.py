"""Runs the sweep of traffic, and checks that it reaches each mechanism of the links."""

import pytest

from tests.sim.tiny_limits import limits_of
from tests.sim.traffic import simulate_traffic
from tests.tiers import sweep

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SEEDS = 60
LINK_LIMITS = {
    "protocol.link_streams.WINDOW_BYTES",
    "brokers.peers.relay._PAUSE_BYTES",
    "brokers.peers.backpressure.HIGH_WATER_BYTES",
}
MECHANISMS = (
    "message waited for a link's window",
    "sender paused for a full link",
    "callers paused for a slow process",
    "pushed object used",
    "batch corked",
)


def test_the_seeds_with_tiny_links_reach_each_of_their_mechanisms():
    missing = set(MECHANISMS)
    for seed in (each for each in range(10 * SEEDS) if limits_of(each).keys() >= LINK_LIMITS):
        missing -= set(+simulate_traffic(seed).coverage)
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize("number", sweep(range(SEEDS), in_ci=2))
def test_full_links_lose_and_reorder_nothing(number):
    simulate_traffic(number)
