"""Remote functions and an actor that many tests with a node share."""

import os
import time

import zray

PAUSE_S = 0.005
"""The interval at which tasks poll for a file. Tasks may sleep; tests use tests.waiting."""


@zray.remote
def double(x):
    return x * 2


@zray.remote
def echo(value):
    return value


@zray.remote
def count_to(n):
    yield from range(n)


@zray.remote
def pid():
    return os.getpid()


@zray.remote
def wait_for(path):
    """Wait until the file exists, and return its path."""
    while not os.path.exists(path):
        time.sleep(PAUSE_S)
    return path


@zray.remote
class Counter:
    def __init__(self, start=0):
        self.n = start

    def add(self, k=1):
        self.n += k
        return self.n
