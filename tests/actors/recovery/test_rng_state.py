"""Tests the separate RNG state of actors that share a process."""

import random

import numpy as np

from zray.actors.recovery.rng_state import RngState


def draws():
    """Draw one number of each kind, including a Gaussian, which caches a second value."""
    return random.random(), random.gauss(0, 1), random.choice(range(1000)), np.random.rand()


def test_each_actor_continues_its_own_random_streams():
    random.seed(5)
    np.random.seed(5)
    expected = [draws() for _ in range(1000)]
    one, other = RngState(), RngState()
    found = {one: [], other: []}
    for chance in found:
        chance.install()
        random.seed(5)
        np.random.seed(5)
        chance.save()
    for _ in range(1000):
        for chance, its in found.items():
            chance.install()
            its.append(draws())
            chance.save()
    assert found == {one: expected, other: expected}


def test_the_cached_gaussian_of_numpy_is_discarded_with_each_call():
    chance = RngState()
    chance.install()
    first = []
    for others_run in (False, True):
        np.random.seed(5)
        drawn = []
        for _ in range(3):
            chance.drop_cached_gaussian()
            drawn.append(np.random.randn())
            if others_run:
                chance.save()
                RngState().install()
                np.random.randn()
                chance.install()
        first.append(drawn)
    assert first[0] == first[1]
