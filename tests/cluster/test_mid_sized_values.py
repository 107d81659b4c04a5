"""Values too small for shared memory and too large to be copied a thousand times; refs in lists.

What    Such a value moves to shared memory when many calls take its ref, and nobody can tell but by
        what it costs. A small one travels with a ref that lies inside of another value.
Never   measures: scripts/bench does.
"""

import numpy as np
import pytest

import zray
from tests.cluster.observing import wait_for_empty_store

# Limits from docs/reference/limits.md.
ALONG_BYTES_MAX = 512

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("node", "memory_comes_back"),
]
NUMBERS = 5000
MANY = 50


def change(weights, step):
    weights["layer"] += step  # Its own: the next call sees nothing of this.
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
    """Return the value of the ref in it, and whether that was here without a wait."""
    ref = value["ref"] if isinstance(value, dict) else value[0]
    return ref.done(), zray.get(ref)


@pytest.mark.parametrize("inside", [lambda ref: [ref], lambda ref: {"ref": ref}])
def test_a_small_value_travels_with_its_ref(inside):
    small, long = zray.put("small"), zray.put(bytes(ALONG_BYTES_MAX))
    assert zray.get(look_into.remote(inside(small))) == (True, "small")
    for is_first in (True, False):  # A longer one only where its ref leaves for the first time.
        assert zray.get(look_into.remote(inside(long))) == (is_first, bytes(ALONG_BYTES_MAX))


@pytest.mark.parametrize(
    "options", [{}, {"isolation": "shared"}, {"recovery": "state"}, {"max_concurrency": 2}], ids=str
)
def test_an_actor_that_is_called_with_one_large_argument_after_the_other_lets_them_go(options):
    learner = Learner.options(**options).remote()
    for number in range(5):
        assert zray.get(learner.first.remote(np.full(20_000, float(number)))) == number
    wait_for_empty_store()


def test_an_actor_gets_large_arguments_that_wait_behind_each_other_and_lets_them_go():
    learner = Learner.remote()
    sent = [zray.put(np.full(20_000, float(number))) for number in range(MANY)]
    refs = [learner.first.remote(each) for each in sent]
    zray.cancel(refs.pop())
    del sent
    assert zray.get(refs) == [float(number) for number in range(MANY - 1)]
    wait_for_empty_store()
