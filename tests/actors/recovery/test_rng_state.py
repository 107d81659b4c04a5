"""Tests the separate RNG state of actors that share a process."""

import random

import numpy as np
import pytest

from zray.actors.recovery import rng_state
from zray.actors.recovery.rng_state import RngState, dump_rng_state, is_continuation, reseed_rngs
from zray.host import interpreter


def draws():
    """Draw one number of each kind, including a Gaussian, which caches a second value."""
    return random.random(), random.gauss(0, 1), random.choice(range(1000)), np.random.randn()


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


@pytest.mark.introspection
@pytest.mark.parametrize("is_known", [True, False])
def test_a_watch_notices_a_draw_and_reads_memory_only_on_a_known_python(is_known, monkeypatch):
    monkeypatch.setattr(interpreter, "is_known", is_known)
    if not is_known:
        monkeypatch.setattr(rng_state, "modules", {})  # numpy's layout does not depend on Python.
        monkeypatch.delattr(rng_state, "_view")
    watch = rng_state.RngWatch()
    assert not watch.has_changed()
    random.random()
    assert watch.has_changed()


def test_the_replay_of_an_earlier_release_drops_the_cached_gaussian():
    state = RngState()
    state.install()
    state.drops_gaussian = True
    np.random.seed(5)
    drawn = []
    for _ in range(3):
        state.on_call_or_wait()
        drawn.append(np.random.randn())
    assert drawn == np.random.RandomState(5).randn(6)[::2].tolist()


@pytest.mark.parametrize("library", [random, np.random], ids=["random", "numpy"])
def test_draws_are_a_continuation_and_a_seed_is_not(library):
    reseed_rngs()
    for _ in range(700):
        earlier = dump_rng_state()
        library.random()
        assert is_continuation(earlier, dump_rng_state())
    library.seed(1)
    assert not is_continuation(earlier, dump_rng_state())
