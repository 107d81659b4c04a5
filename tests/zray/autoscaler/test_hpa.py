"""The policy in a closed loop with a model of Kubernetes' HorizontalPodAutoscaler."""

import math

import pytest

from tests.zray.autoscaler.test_policy import IDLE_S, World, actors, kind
from zray.autoscaler.metrics import families

SYNC_S = 15
REPLICAS_MAX = 40


def hpa_replicas(metric, replicas, down_tolerance):
    """Apply an external metric with an AverageValue of 1, and the default scaling policies."""
    if 1 - down_tolerance <= metric / replicas <= 1.1:
        return replicas
    return max(1, min(math.ceil(metric), max(2 * replicas, replicas + 4), REPLICAS_MAX))


def history(replicas, needed, down_tolerance=0.1):
    """Return the replicas after each sync, while `needed` actors want one pod each."""
    world = World(kind(external=True, most=REPLICAS_MAX))
    sizes, running, scraped = [], replicas, replicas
    for _ in range(abs(needed - replicas) + IDLE_S // SYNC_S + 8):
        running = min(replicas, running + 1)  # The pods join one after the other.
        world.nodes.clear()
        for ordinal in range(running):
            world.join(name := f"pod-{ordinal}")
            if ordinal < needed:
                world.change(name, available={}, pinned_by="actors")
        world.now += SYNC_S - 1
        world.run(demands=[actors(needed - running, CPU=4)] if needed > running else [])
        sizes.append(replicas := hpa_replicas(scraped, replicas, down_tolerance))
        scraped = next(families(world.policy.status())).samples[0].value  # It lags by one sync.
    return sizes


@pytest.mark.parametrize("step", [1, 2, 7])
def test_every_waiting_actor_gets_a_pod_without_oscillation(step):
    for replicas in range(1, REPLICAS_MAX - step + 1):
        sizes = history(replicas, needed := replicas + step)
        assert sizes == sorted(sizes)
        assert needed <= sizes[-1] <= needed * 1.1


@pytest.mark.parametrize("step", [1, 2, 7])
def test_a_scale_down_keeps_the_needed_pods_and_at_most_the_tolerance(step):
    for needed in range(1, REPLICAS_MAX - step + 1):
        sizes = history(needed + step, needed)
        assert sizes == sorted(sizes, reverse=True)
        assert 0.9 <= needed / sizes[-1] <= 1


def test_without_a_tolerance_for_scaling_down_the_size_becomes_exact():
    for replicas in (29, 31):
        assert history(replicas, 30, down_tolerance=0)[-3:] == [30] * 3
