"""The autoscaling policy on 1,000 simulated nodes, with slow starts and failed launches."""

import pytest

from tests.sim.autoscaling import DELAY_S, LOADS, Simulation, arrivals, oracle
from tests.tiers import sweep


@pytest.mark.slow
@pytest.mark.parametrize("load", sweep(LOADS, in_ci=1))
def test_the_policy_stays_close_to_an_oracle_and_does_not_flap(load):
    tasks = arrivals(load, 1)
    ours, best = Simulation(tasks, 1).run(), oracle(tasks)
    assert ours.peak > 900
    assert ours.node_s <= 1.3 * best.node_s
    # The policy can't act before the load arrives, and a failed launch takes a second start.
    assert ours.finished_at <= best.finished_at + 2 * max(DELAY_S)
    assert ours.flaps == 0
    rises = 2 if load == "two bursts" else 1
    assert ours.joins <= 1.2 * rises * ours.peak, "the cluster's size oscillates"
    assert ours.launches <= 1.6 * ours.joins, "too many launches are cancelled"
