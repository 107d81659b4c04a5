"""A Pool and an Executor keep their globals while the cluster's version has no log of them."""

import pytest

PROGRAM = """
import random, sys, zray
from zray.util import executor, global_log, multiprocessing

global_log.SINCE += 1
rng, RATE = random.Random(1), 1

def start():
    global OFFSET
    OFFSET = 10

def draw(_item):
    return rng.random() * RATE + OFFSET

zray.init("local", num_cpus=1)
with multiprocessing.Pool(1, start) if sys.argv[1] == "Pool" else executor.Executor(1) as pool:
    if sys.argv[1] == "Executor":
        pool.submit(start).result()
    expected = random.Random(1)
    assert [*pool.map(draw, range(3), chunksize=1)] == [expected.random() + 10 for _ in range(3)]
    RATE = 2
    try:
        list(pool.map(draw, [0]))
    except zray.exceptions.UserError as error:
        print("refused" if "'RATE' has changed" in str(error) else error)
"""


@pytest.mark.parametrize("kind", ["Pool", "Executor"])
def test_a_worker_keeps_the_first_copy_of_each_global(place, kind):
    assert place.drive(PROGRAM, kind) == "refused\n"
