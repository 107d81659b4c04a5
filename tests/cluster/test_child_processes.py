"""Tests that the multiprocessing children of a worker get definitions of the driver's script."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import multiprocessing, threading, zray

scale = lock = None

class Box:
    def __init__(self, items):
        self.items = items

def initialize(box):
    global scale
    scale = len(box.items)

def work(value):
    return Box([value * scale])

def locked():
    return lock

@zray.remote
def run(method):
    large = Box(list(range(100_000)))  # It exceeds the capacity of a pipe.
    with multiprocessing.get_context(method).Pool(1, initialize, (large,)) as pool:
        boxes = pool.map(work, [1, 2], chunksize=1)
    return [box.items for box in boxes if type(box) is Box]

@zray.remote
def run_unpicklable():
    global lock
    lock = threading.Lock()
    multiprocessing.get_context("spawn").Process(target=locked).start()

with zray.init("local", num_cpus=1):
    for method in ("fork", "spawn", "forkserver", "fork"):
        assert zray.get(run.remote(method), timeout=60) == [[100_000], [200_000]], method
    try:
        zray.get(run_unpicklable.remote(), timeout=60)
    except zray.errors.SerializationError as error:
        print(error)
"""


@pytest.mark.slow
def test_a_pool_runs_definitions_of_the_script_with_every_start_method(no_leaks):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=120)
    assert "locked (global variable lock)" in output
