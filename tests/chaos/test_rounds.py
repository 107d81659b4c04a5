"""Tests that random kills under load cause no leaks and no hangs.

For a long run, use ``python -m tests.chaos.rounds --rounds 200``.
"""

import pytest

from tests.chaos.rounds import Chaos

pytestmark = pytest.mark.slow

ROUNDS = 8


@pytest.mark.long
@pytest.mark.chaos
@pytest.mark.slow
@pytest.mark.timeout(150)
def test_random_kills_leak_nothing_and_no_get_hangs(no_leaks, seed):
    chaos = Chaos(seed if seed is not None else 1)
    try:
        for number in range(ROUNDS):
            print(chaos.round(number))
    finally:
        chaos.close()
    assert chaos.kills >= ROUNDS
