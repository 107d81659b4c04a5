"""Random numbers of actors that share a process."""

import random

import numpy as np

from zray.actors.replay.rng_state import RngState


def draws():
    """Return one number of each kind, the second of a pair among them."""
    return random.random(), random.gauss(0, 1), random.choice(range(1000)), np.random.rand()


def test_each_goes_on_where_its_own_streams_were():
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


def test_numpy_forgets_the_second_of_a_pair_with_each_call():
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
