"""Tests that each kind of argument arrives intact and is released afterwards."""

import os
import signal

import numpy as np
import pytest

import zray
from tests import probes
from tests.cluster.observing import wait_for_empty_store

pytestmark = [
    pytest.mark.node(object_store_memory=512 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
    pytest.mark.slow,
]
MANY = 300
PART_BYTES = 40_000


@zray.remote
def pick(array, index):
    return float(array[index])


@zray.remote
def add(left, right=0, *, more=0):
    return left + right + more


@zray.remote
def changed(array):
    array += 1  # This is a private copy: the sender does not see the change.
    return float(array.sum())


@zray.remote(num_cpus=0)
class Memory:
    def __init__(self):
        self.kept = []

    def keep(self, array):
        if not self.kept:
            self.kept.append(array)
        return float(array[0])

    def change(self, array):
        array += 1
        return float(array.sum())

    def first(self):
        return float(self.kept[0].sum())


def test_many_tasks_share_a_ref(node):
    weights = zray.put(np.arange(100_000.0))
    small = zray.put(3)
    refs = [pick.remote(weights, i) for i in range(MANY)]
    refs += [add.remote(small, i) for i in range(MANY)]
    refs += [add.remote(i, more=small) for i in range(MANY)]
    expected = [float(i) for i in range(MANY)] + [i + 3 for i in range(MANY)] * 2
    assert zray.get(refs) == expected


def test_a_worker_releases_arguments_cached_between_calls(node):
    for value in range(5):
        weights = zray.put(np.full(100_000, float(value)))
        assert zray.get([pick.remote(weights, i) for i in range(20)]) == [value] * 20
        del weights
    wait_for_empty_store()


@zray.remote(num_cpus=0)
class AsyncActor:
    def change(self, array):
        array += 1
        return float(array.sum())

    async def wait(self):
        pass


@pytest.mark.parametrize("kind", [Memory, AsyncActor])
def test_an_actor_releases_a_repeatedly_passed_argument(node, kind):
    actor = kind.remote()
    weights = zray.put(np.ones(100_000))
    zray.get([actor.change.remote(weights) for _ in range(20)])
    del weights
    wait_for_empty_store()
    assert zray.get(actor.change.remote(np.ones(5))) == 10.0


def test_a_repeatedly_passed_argument_is_released_when_the_actor_exits(node):
    actor = Memory.remote()
    weights = zray.put(np.ones(100_000))
    zray.get([actor.keep.remote(weights) for _ in range(20)])
    del weights, actor
    wait_for_empty_store()


def test_changes_to_a_shared_argument_are_invisible_to_the_next_call(node):
    weights = zray.put(np.zeros(100_000))
    assert zray.get([changed.remote(weights) for _ in range(MANY)]) == [100_000.0] * MANY
    actor = Memory.remote()
    zray.get([actor.keep.remote(weights) for _ in range(20)])
    assert zray.get([actor.change.remote(weights) for _ in range(20)]) == [100_000.0] * 20
    # The actor kept the first array, which is a private copy.
    assert zray.get(actor.first.remote()) == 0.0


def test_chains_of_tasks_in_any_order_of_arrival(node):
    chain = [add.remote(add.remote(i), add.remote(i, 1)) for i in range(MANY)]
    assert zray.get(chain) == [2 * i + 1 for i in range(MANY)]


def test_arrays_of_many_calls_arrive_intact_and_are_writable(node):
    arrays = [np.full(PART_BYTES // 8, float(i)) for i in range(MANY)]
    found = zray.get([changed.remote(array) for array in arrays])
    assert found == [(i + 1.0) * (PART_BYTES // 8) for i in range(MANY)]
    assert [array[0] for array in arrays] == [float(i) for i in range(MANY)]


def test_keeping_one_array_does_not_pin_the_rest_of_its_slab(node):
    actor = Memory.remote()
    sent = [actor.keep.remote(np.full(PART_BYTES // 8, float(i))) for i in range(MANY)]
    assert zray.get(sent) == [float(i) for i in range(MANY)]
    del sent
    wait_for_empty_store()
    assert zray.get(actor.first.remote()) == 0.0


def test_results_of_a_stream_are_private_to_each_reader(node):
    for _ in range(4):
        refs = [add.remote(np.full(PART_BYTES // 8, float(i)), 1) for i in range(2 * MANY)]
        for _ in range(2):
            found = zray.get(refs)
            assert [(each.min(), each.max()) for each in found] == [
                (i + 1, i + 1) for i in range(2 * MANY)
            ]
            for each in found:
                each[:] = -1


def test_a_flush_between_array_arguments_loses_none(node):
    refs = []
    for i in range(MANY):
        refs.append(pick.remote(np.full(PART_BYTES // 8, float(i)), -1))
        if i % 7 == 0:
            probes.flush()
    assert zray.get(refs) == [float(i) for i in range(MANY)]


def test_a_call_can_mix_refs_and_large_arrays(node):
    index = zray.put(1)
    later = add.remote(1, 1)
    arrays = [np.arange(PART_BYTES / 8) for _ in range(50)]
    assert zray.get([pick.remote(array, index) for array in arrays]) == [1.0] * 50
    assert zray.get([pick.remote(array, later) for array in arrays]) == [2.0] * 50


@zray.remote(max_retries=0)
def once(item, folder, fatal):
    with open(f"{folder}/{os.getpid()}", "a") as file:
        file.write(f"{item}\n")
    if item in fatal:
        os.kill(os.getpid(), signal.SIGKILL)
    return item


@pytest.mark.parametrize("submit", ["calls", "map"])
def test_without_retries_a_killed_worker_fails_only_the_running_task(node, tmp_path, submit):
    fatal = (0, 7, MANY // 2, MANY - 1)
    if submit == "calls":
        refs = [once.remote(item, str(tmp_path), fatal) for item in range(MANY)]
    else:
        folder, function = str(tmp_path), once.__wrapped__
        wrapped = zray.remote(max_retries=0)(lambda item: function(item, folder, fatal))
        refs = wrapped.map(range(MANY))
    for item, ref in enumerate(refs):
        if item in fatal:
            with pytest.raises(zray.exceptions.WorkerCrashedError):
                zray.get(ref, timeout=30)
        else:
            assert zray.get(ref, timeout=30) == item
    lines = [int(line) for path in tmp_path.iterdir() for line in path.read_text().split()]
    assert sorted(lines) == list(range(MANY)), "each task started once"


def test_an_unsent_result_survives_the_death_of_its_worker(node, tmp_path):
    """Fast results are batched briefly. A kill in that window must not lose a finished task."""
    fatal = (20,)
    for _ in range(5):
        refs = [once.remote(item, str(tmp_path), fatal) for item in range(21)]
        assert zray.get(refs[:20], timeout=30) == list(range(20))
