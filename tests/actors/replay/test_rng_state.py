"""Random numbers of actors that share a process."""

import random

import numpy as np

from zray.actors.replay.rng_state import Chance


def draws():
    """Return one number of each kind, the second of a pair among them."""
    return random.random(), random.gauss(0, 1), random.choice(range(1000)), np.random.rand()


def test_each_goes_on_where_its_own_streams_were():
    random.seed(5)
    np.random.seed(5)
    expected = [draws() for _ in range(1000)]
    one, other = Chance(), Chance()
    found = {one: [], other: []}
    for chance in found:
        chance.bring()
        random.seed(5)
        np.random.seed(5)
        chance.put_away()
    for _ in range(1000):
        for chance, its in found.items():
            chance.bring()
            its.append(draws())
            chance.put_away()
    assert found == {one: expected, other: expected}


def test_numpy_forgets_the_second_of_a_pair_with_each_call():
    chance = Chance()
    chance.bring()
    first = []
    for others_run in (False, True):
        np.random.seed(5)
        drawn = []
        for _ in range(3):
            chance.forget_second()
            drawn.append(np.random.randn())
            if others_run:
                chance.put_away()
                Chance().bring()
                np.random.randn()
                chance.bring()
        first.append(drawn)
    assert first[0] == first[1]
