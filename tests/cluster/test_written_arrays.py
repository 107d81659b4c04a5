"""Tests that received arrays of any size are writable, and that writes stay private.

tests/zray/store/test_views.py covers where the arrays are mapped.
"""

import numpy as np
import pandas as pd
import psutil
import pytest

import zray
from tests.cluster.test_task_failures import note, tries

pytestmark = [
    pytest.mark.node(object_store_memory=512 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
    pytest.mark.slow,
]
MB = 1_000_000
COUNTS = [10, 1000, 7000, MB]
"""Sizes that are in-band, out-of-band and in shared memory."""


@pytest.mark.parametrize("count", COUNTS)
def test_arrays_from_get_are_writable_and_writes_are_private(count):
    ref = zray.put(np.arange(count))
    one, two = zray.get([ref, ref])
    one += 1
    two[0] = 9
    assert (one[0], one[-1], two[0], two[1]) == (1, count, 9, 1)
    assert zray.get(ref)[0] == 0


def test_an_array_from_get_is_copy_on_write():
    ref = zray.put(np.arange(8 * MB))
    arrays = [zray.get(ref) for _ in range(50)]
    assert all(array.__array_interface__["data"][0] % 64 == 0 for array in arrays)
    before = psutil.Process().memory_full_info().uss
    assert len({int(array[::512].sum()) for array in arrays}) == 1
    assert psutil.Process().memory_full_info().uss - before < 64 * MB  # The size of one copy.
    arrays[7][5] = 0
    assert zray.get(ref)[5] == 5


@pytest.mark.quick
def test_get_writable_returns_a_private_copy():
    ref = zray.put(np.arange(MB))
    mine = zray.get(ref, writable=True)
    mine[:] = -1
    assert zray.get(ref)[5] == 5


@zray.remote
def sort(array):
    array.sort()
    return array


@zray.remote
def scale(frame):
    frame["x"] = frame["x"] * 2
    frame.loc[0, "y"] = -1.0
    frame["z"] = frame["x"] + 1
    frame.sort_values("x", ascending=False, inplace=True)
    return frame


@zray.remote
class Sum:
    def start(self, value):
        self.value = value

    def add(self, value):
        self.value += value
        return self.value


@pytest.mark.parametrize("count", [100, 1000, MB])
def test_a_task_can_modify_small_and_large_arguments(count):
    ref = zray.put(np.arange(count)[::-1].copy())
    assert zray.get(sort.remote(ref), timeout=20)[0] == 0
    assert zray.get(sort.remote(np.arange(count)[::-1].copy()), timeout=20)[0] == 0
    assert zray.get(ref)[0] == count - 1

    frame = pd.DataFrame({"x": np.arange(count), "y": np.zeros(count)})
    got = zray.get(scale.remote(frame), timeout=30)
    assert (got["z"].iloc[0], got["y"].min()) == (2 * count - 1, -1.0)
    got["w"] = got["x"]
    got.loc[0, "w"] = 5

    total = Sum.remote()
    zray.get(total.start.remote(ref), timeout=20)
    for _ in range(2):
        got = zray.get(total.add.remote(np.ones(count, int)), timeout=20)
    got[0] = 0  # This is the caller's private copy.
    assert zray.get(total.add.remote(np.ones(count, int)), timeout=20)[0] == count + 2


def test_a_modified_array_from_get_can_be_sent_on():
    array = zray.get(zray.put(np.zeros(MB)))
    array[3] = 3
    assert zray.get(zray.put(array))[3] == 3
    assert zray.get(bump.remote(array[3:].copy()), timeout=20) == 4
    assert zray.get(zray.put(pd.DataFrame({"a": array})))["a"][3] == 3


@zray.remote
def bump(array):
    array += 1
    return int(array[0])


@pytest.mark.parametrize("count", COUNTS)
def test_tasks_that_share_an_argument_do_not_see_each_others_writes(count):
    array = np.zeros(count)
    ref = zray.put(array)
    assert zray.get([bump.remote(ref) for _ in range(5)], timeout=20) == [1] * 5
    assert zray.get([bump.remote(array) for _ in range(5)], timeout=20) == [1] * 5
    assert zray.get(bump.map([ref] * 5), timeout=20) == [1] * 5
    for _ in range(2):
        assert zray.get(bump.map([array, array + 1]), timeout=20) == [1, 2]


@pytest.mark.parametrize("count", COUNTS)
def test_items_of_a_map_that_share_an_array_do_not_see_each_others_writes(count):
    @zray.remote
    def add(item):
        array, number, names = item
        array += number
        names.append(number)
        return float(array[-1]), len(names)

    shared, names = np.zeros(count), ["a"]
    items = [(shared, number, names) for number in range(20)]
    expected = [(float(number), 2) for number in range(20)]
    assert zray.get(add.map(items), timeout=20) == expected
    assert zray.get(bump.map([shared] * 9), timeout=20) == [1] * 9


def test_map_results_that_were_one_object_are_separate_copies():
    constant = np.zeros(100)

    @zray.remote
    def same(_item):
        return constant

    one, two = zray.get(same.map(range(2)), timeout=20)
    one += 1
    assert two.sum() == 0


def test_a_map_with_a_failed_item_may_wait_for_other_tasks():
    @zray.remote
    def fail():
        raise KeyError("missing")

    @zray.remote
    def nested(value):
        return zray.get(bump.remote(np.full(3, value)))

    refs = nested.map([1, 2, fail.remote(), 4])
    assert [zray.get(refs[index], timeout=20) for index in (0, 1, 3)] == [2, 3, 5]
    with pytest.raises(KeyError):
        zray.get(refs[2], timeout=20)


def test_a_retried_map_item_gets_its_original_argument(tmp_path):
    @zray.remote(retry_exceptions=[ConnectionError], max_retries=3)
    def flaky(item):
        path, array = item
        array += 1
        note(path)
        if tries(path) < 3:
            raise ConnectionError
        return int(array[0])

    items = [(str(tmp_path / f"{i}"), np.full(9, i)) for i in range(4)]
    assert zray.get(flaky.map(items), timeout=20) == [1, 2, 3, 4]


@pytest.mark.parametrize("count", COUNTS)
def test_a_read_only_array_stays_read_only_unless_writable_is_set(count):
    @zray.remote
    class Bumper:
        def __init__(self, array):
            array += 1

        def bump(self, array):
            array += 1
            return int(array[0])

    locked = np.zeros(count)
    locked.flags.writeable = False
    ref = zray.put(locked)
    for argument in (locked, ref):
        with pytest.raises(ValueError, match="read-only") as caught:
            zray.get(bump.remote(argument), timeout=20)
        assert "writable=True" in str(caught.value)
        free = bump.options(writable=True)
        assert zray.get(free.remote(argument), timeout=20) == 1
        assert zray.get(free.map([argument]), timeout=20) == [1]
        bumper = Bumper.options(writable=True).remote(argument)
        assert zray.get(bumper.bump.remote(argument), timeout=20) == 1
    assert not zray.get(ref).flags.writeable
    assert zray.get(ref, writable=True).flags.writeable
    assert zray.get([ref], writable=True)[0].flags.writeable
