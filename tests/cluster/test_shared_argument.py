"""Tests calls that share a large argument, interleaved with calls that do not."""

import threading

import numpy as np
import pytest

import zray

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
SIZES = (100_000, 200_000)


@zray.remote
def sizes(*values):
    return [value if isinstance(value, int) else value.size for value in values]


@zray.remote
class Sizes:
    def of(self, *values):
        return [value if isinstance(value, int) else value.size for value in values]


@pytest.fixture(scope="module")
def arrays():
    with zray.init("local", num_cpus=2):
        yield [zray.put(np.ones(size)) for size in SIZES]


@pytest.mark.parametrize("of", ["a task", "an actor"])
def test_each_call_gets_its_own_arguments(arrays, of):
    small, large = arrays
    call = sizes.remote if of == "a task" else Sizes.remote().of.remote
    calls = [
        *((1, small), (2, small), (small, 3), (4, small), (small, 5, small), (6, small)),
        *((7, large), (8, large), (9, small, large), (10, large), (small,), (11, 12), (13, large)),
    ]
    known = {small: SIZES[0], large: SIZES[1]}
    wanted = [[known.get(each, each) for each in given] for given in calls]
    assert zray.get([call(*given) for given in calls], timeout=30) == wanted


def test_each_thread_gets_its_own_argument(arrays):
    wrong = []

    def calls(array, size):
        for _ in range(20):
            found = zray.get([sizes.remote(item, array) for item in range(50)])
            wrong.extend(each for each in found if each[1] != size)

    threads = [
        threading.Thread(target=calls, args=each) for each in zip(arrays, SIZES, strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong


def test_changes_to_an_array_are_invisible_to_the_next_call(arrays):
    @zray.remote
    def spoil(array):
        before = float(array.sum())
        array[:] = 0
        return before

    assert set(zray.get([spoil.remote(arrays[0]) for _ in range(50)])) == {float(SIZES[0])}
