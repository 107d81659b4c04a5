"""Values too small for shared memory and too large to be copied a thousand times; refs in lists.

What    Such a value moves to shared memory when many calls take its ref, and nobody can tell but by
        what it costs. A small one travels with a ref that lies inside of another value.
Never   measures: scripts/bench does.
"""

import numpy as np
import pytest

import zray
from tests.cluster.observing import wait_for_empty_store
from tests.waiting import wait_until
from zray import _global_state
from zray.protocol import outcome

# Limits from docs/reference/limits.md.
ALONG_BYTES_MAX = 512
COPIED_BYTES_MAX = 32 << 10

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("node", "memory_comes_back"),
]
NUMBERS = 5000
MANY = 50


def change(weights, step):
    weights["layer"] += step  # Its own: the next call sees nothing of this.
    return float(weights["layer"].sum())


changed = zray.remote(change)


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


def is_stored(ref):
    return _global_state.runtime().results[ref.key][0] == outcome.STORED


def rollouts(call, weights):
    found = zray.get([call(weights, step) for step in range(MANY)], timeout=30)
    assert found == [NUMBERS * (1.0 + step) for step in range(MANY)]
    return is_stored(weights)


@pytest.mark.parametrize("made_by", ["put", "call"])
@pytest.mark.parametrize("taken_by", ["tasks", "tasks by name", "an actor"])
def test_what_many_calls_take_moves_to_shared_memory_and_is_the_same(made_by, taken_by):
    learner = Learner.remote()
    call = {
        "tasks": changed.remote,
        "tasks by name": lambda weights, step: changed.remote(step=step, weights=weights),
        "an actor": learner.change.remote,
    }[taken_by]
    weights = zray.put({"layer": np.ones(NUMBERS)})
    if made_by == "call":
        wait_until(lambda: rollouts(call, learner.weights.remote()))  # They wait for it.
    wait_until(lambda: rollouts(call, weights))
    assert rollouts(call, weights)
    assert zray.get(weights)["layer"].sum() == NUMBERS
    assert zray.get(look_into.remote([weights]))[1]["layer"].sum() == NUMBERS


def test_its_memory_comes_back_with_the_last_ref():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    wait_until(lambda: rollouts(changed.remote, weights))
    refs = [changed.remote(weights, 0) for _ in range(MANY)]
    weights = None
    assert zray.get(refs) == [NUMBERS] * MANY
    wait_for_empty_store()


def test_what_others_know_of_stays_as_it_is():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    zray.get(look_into.remote([weights]))
    assert not any(rollouts(changed.remote, weights) for _ in range(3))


@zray.remote
def train(inside):
    """Return how many bytes of arguments its rollouts have had."""
    zray.get(inside[0])
    return bytes_submitted(inside[0])


def bytes_submitted(weights):
    tasks = _global_state.runtime().session.tasks
    sizes, submit = [], tasks.submit
    tasks.submit = lambda of, data, *rest: sizes.append(len(data)) or submit(of, data, *rest)
    try:
        for _ in range(4):
            rollouts(changed.remote, weights)
    finally:
        del tasks.submit
    assert len(sizes) == 4 * MANY
    return sum(sizes)


def test_what_others_know_of_is_not_copied_for_each_task_either():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    assert zray.get(train.remote([weights]), timeout=30) < 2 * COPIED_BYTES_MAX
    assert bytes_submitted(weights) < 2 * COPIED_BYTES_MAX
    for step in range(20):  # These go to a leased worker.
        assert zray.get(changed.remote(weights, step)) == NUMBERS * (1.0 + step)
    refs = [changed.remote(weights, 0) for _ in range(MANY)]
    weights = None
    assert zray.get(refs) == [NUMBERS] * MANY


def test_refs_in_a_value_that_has_moved_are_kept():
    holder = zray.put({"layer": np.ones(NUMBERS), "ref": zray.put(bytes(100_000))})
    wait_until(lambda: rollouts(changed.remote, holder))
    assert zray.get(look_into.remote(holder))[1] == bytes(100_000)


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
