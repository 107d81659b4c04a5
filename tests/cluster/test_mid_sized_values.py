"""Tests mid-sized arguments, and small values that are inlined with nested refs."""

import numpy as np
import pytest

import zray
from tests.cluster.observing import wait_for_empty_store

# Limits from zray/protocol/limits.py.
ALONG_BYTES_MAX = 512

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("node", "memory_comes_back"),
    pytest.mark.slow,
]
NUMBERS = 5000
MANY = 50


def change(weights, step):
    weights["layer"] += step  # This is a private copy: the next call does not see the change.
    return float(weights["layer"].sum())


@zray.remote(num_cpus=0)
class Learner:
    def weights(self):
        return {"layer": np.ones(NUMBERS)}

    def change(self, weights, step):
        return change(weights, step)

    def first(self, array):
        return float(array[0])


@zray.remote
def look_into(value):
    """Return whether the nested ref was ready on arrival, and its value."""
    ref = value["ref"] if isinstance(value, dict) else value[0]
    return ref.done(), zray.get(ref)


@pytest.mark.parametrize("inside", [lambda ref: [ref], lambda ref: {"ref": ref}])
def test_a_small_value_is_inlined_with_its_ref(inside):
    small, long = zray.put("small"), zray.put(bytes(ALONG_BYTES_MAX))
    assert zray.get(look_into.remote(inside(small))) == (True, "small")
    for is_first in (True, False):  # A longer value is inlined only the first time its ref is sent.
        assert zray.get(look_into.remote(inside(long))) == (is_first, bytes(ALONG_BYTES_MAX))


@pytest.mark.parametrize(
    "options", [{}, {"isolation": "shared"}, {"recovery": "state"}, {"max_concurrency": 2}], ids=str
)
def test_an_actor_releases_the_large_arguments_of_sequential_calls(options):
    learner = Learner.options(**options).remote()
    for number in range(5):
        assert zray.get(learner.first.remote(np.full(20_000, float(number)))) == number
    wait_for_empty_store()


def test_an_actor_receives_and_releases_the_large_arguments_of_queued_calls():
    learner = Learner.remote()
    sent = [zray.put(np.full(20_000, float(number))) for number in range(MANY)]
    refs = [learner.first.remote(each) for each in sent]
    zray.cancel(refs.pop())
    del sent
    assert zray.get(refs) == [float(number) for number in range(MANY - 1)]
    wait_for_empty_store()
