"""The tests of tests/cluster/test_mid_sized_values.py that need zray's internals."""

import numpy as np
import pytest

import zray
from tests.cluster.observing import wait_for_empty_store
from tests.cluster.test_mid_sized_values import MANY, NUMBERS, Learner, change, look_into
from tests.waiting import wait_until
from zray.client import global_state
from zray.protocol import outcome

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("node", "memory_comes_back"),
]
COPIED_BYTES_MAX = 32 << 10
changed = zray.remote(change)


def is_stored(ref):
    return global_state.runtime().results[ref.key][0] == outcome.STORED


def rollouts(call, weights):
    found = zray.get([call(weights, step) for step in range(MANY)], timeout=30)
    assert found == [NUMBERS * (1.0 + step) for step in range(MANY)]
    return is_stored(weights)


@pytest.mark.parametrize("made_by", ["put", "call"])
@pytest.mark.parametrize("taken_by", ["tasks", "tasks by name", "an actor"])
def test_a_value_that_many_calls_take_moves_to_shared_memory_unchanged(made_by, taken_by):
    learner = Learner.remote()
    call = {
        "tasks": changed.remote,
        "tasks by name": lambda weights, step: changed.remote(step=step, weights=weights),
        "an actor": learner.change.remote,
    }[taken_by]
    weights = zray.put({"layer": np.ones(NUMBERS)})
    if made_by == "call":
        # The calls wait for the value.
        wait_until(lambda: rollouts(call, learner.weights.remote()))
    wait_until(lambda: rollouts(call, weights))
    assert rollouts(call, weights)
    assert zray.get(weights)["layer"].sum() == NUMBERS
    assert zray.get(look_into.remote([weights]))[1]["layer"].sum() == NUMBERS


def test_the_moved_value_is_freed_with_its_last_ref():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    wait_until(lambda: rollouts(changed.remote, weights))
    refs = [changed.remote(weights, 0) for _ in range(MANY)]
    weights = None
    assert zray.get(refs) == [NUMBERS] * MANY
    wait_for_empty_store()


def test_a_value_that_other_processes_reference_is_not_moved():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    zray.get(look_into.remote([weights]))
    assert not any(rollouts(changed.remote, weights) for _ in range(3))


@zray.remote
def train(inside):
    """Return the total size of the arguments that its rollouts submit."""
    zray.get(inside[0])
    return bytes_submitted(inside[0])


def bytes_submitted(weights):
    tasks = global_state.runtime().session.tasks
    sizes, submit = [], tasks.submit
    tasks.submit = lambda of, data, *rest: sizes.append(len(data)) or submit(of, data, *rest)
    try:
        for _ in range(4):
            rollouts(changed.remote, weights)
    finally:
        del tasks.submit
    assert len(sizes) == 4 * MANY
    return sum(sizes)


def test_a_value_that_other_processes_reference_is_not_copied_per_task():
    weights = zray.put({"layer": np.ones(NUMBERS)})
    assert zray.get(train.remote([weights]), timeout=30) < 2 * COPIED_BYTES_MAX
    assert bytes_submitted(weights) < 2 * COPIED_BYTES_MAX
    for step in range(20):  # These go to a leased worker.
        assert zray.get(changed.remote(weights, step)) == NUMBERS * (1.0 + step)
    refs = [changed.remote(weights, 0) for _ in range(MANY)]
    weights = None
    assert zray.get(refs) == [NUMBERS] * MANY


def test_refs_nested_in_a_moved_value_stay_valid():
    holder = zray.put({"layer": np.ones(NUMBERS), "ref": zray.put(bytes(100_000))})
    wait_until(lambda: rollouts(changed.remote, holder))
    assert zray.get(look_into.remote(holder))[1] == bytes(100_000)
