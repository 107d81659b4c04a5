"""Tests large arguments and results of tasks that the driver waits for one at a time.

The driver and the worker reuse the same extents. An array that either one keeps must not change,
and the death of either must lose nothing.
"""

import os
import signal

import numpy as np
import pytest

import zray

COUNT = 50_000


@zray.remote
class Notes:
    def __init__(self):
        self.pids = []

    def add(self, pid):
        self.pids.append(pid)
        return len(self.pids)


@zray.remote
def keep(array, kept=[]):  # noqa: B006 - it is to last
    kept.append(array)
    return array + 1, [int(each[0]) for each in kept[-5:]], [int(each[-1]) for each in kept[-5:]]


def test_neither_side_sees_later_writes_of_the_other(own_node):
    array, results = np.empty(COUNT, int), []
    for number in range(40):
        array[:] = number
        result, first, last = zray.get(keep.remote(array))
        results.append(result)
        assert first == last
        assert first[-1] == number
        array[:] = -1
    assert [int(each.min()) for each in results] == list(range(1, 41))
    assert [int(each.max()) for each in results] == list(range(1, 41))


@pytest.mark.usefixtures("memory_comes_back")
def test_a_task_whose_worker_was_killed_gets_the_same_arguments_again():
    notes = Notes.remote()

    @zray.remote
    def double(array, dies):
        if zray.get(notes.add.remote(os.getpid())) == 1 and dies:
            os.kill(os.getpid(), signal.SIGKILL)
        return array * 2

    @zray.remote
    def same(array):
        return array

    array = np.arange(COUNT)
    for _ in range(10):
        zray.get(same.remote(array))
    assert (zray.get(double.remote(array, True)) == array * 2).all()


@pytest.mark.usefixtures("memory_comes_back")
def test_a_result_can_be_passed_on_and_dropped():
    @zray.remote
    def same(array):
        return array

    for number in range(20):
        ref = same.remote(np.full(COUNT, number))
        assert zray.get(ref)[7] == number
        passed = same.remote(ref)
        nested = same.remote([ref])
        del ref
        assert zray.get(passed)[-1] == number
        assert zray.get(zray.get(nested)[0])[-1] == number


LOOP = """
    import numpy as np, zray
    zray.init()

    @zray.remote
    def fill(array):
        return np.full(len(array), -1)

    while True:
        zray.get(fill.remote(np.zeros(50_000, int)))
        print(flush=True)
"""

WITNESS = """
    import sys
    import numpy as np, zray
    zray.init()
    mine = []
    while sys.stdin.readline():
        mine += [zray.put(np.full(50_000, number)) for number in range(len(mine), len(mine) + 50)]
        seen = [{*zray.get(each).tolist()} for each in mine]
        print(seen == [{number} for number in range(len(mine))], flush=True)
"""


def test_a_killed_driver_does_not_corrupt_the_memory_of_another(place):
    """Its worker may still be writing to its extents, which are soon given to another driver."""
    place.start()
    witness = place.launch(WITNESS)
    for _ in range(4):
        driver = place.launch(LOOP)
        for _ in range(50):
            assert driver.stdout.readline()
        driver.kill()
        driver.communicate()
        print(file=witness.stdin, flush=True)
        assert witness.stdout.readline().strip() == "True"
    witness.communicate(timeout=10)
    assert witness.returncode == 0
