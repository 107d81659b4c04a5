"""Tests streams of calls that each take a ref to a different mid-sized value."""

import os
import signal

import numpy as np
import pytest

import zray
from tests.cluster.observing import lineage, wait_for_empty_store

pytestmark = [
    pytest.mark.node(object_store_memory=512 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
    pytest.mark.slow,
]
MANY, NUMBERS = 300, 5000


@zray.remote
def make(number):
    return np.full(NUMBERS, float(number))


@zray.remote
def total(*arrays, **named):
    found = [*arrays, *named.values()]
    for array in found:
        array += 1  # Each array is a private copy, even if two come from the same ref.
    return [(array.min(), array.max()) for array in found]


@zray.remote
def first_of(value, fatal=None):
    if fatal is not None and not fatal.exists():
        fatal.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return value[0]


@zray.remote(num_cpus=0)
class Reader:
    def first_of(self, value):
        return value[0]


@zray.remote(num_cpus=0)
class AsyncReader:
    async def first_of(self, value):
        return value[0]


@pytest.mark.parametrize("source", [make.remote, lambda n: zray.put(np.full(NUMBERS, float(n)))])
def test_ref_arguments_arrive_in_any_position(source):
    def run():
        refs = [source(number) for number in range(MANY)]
        pairs = zip(refs[::2], refs[1::2], strict=True)
        found = zray.get([total.remote(one, one, other=other) for one, other in pairs])
        assert found == [[(n + 1, n + 1)] * 2 + [(n + 2, n + 2)] for n in range(0, MANY, 2)]
        assert zray.get(refs[-1])[0] == MANY - 1

    run()
    wait_for_empty_store()


@pytest.mark.parametrize("value", [bytes([7]) * 40_000, {0: 7, "more": np.ones(NUMBERS)}], ids=type)
def test_ref_arguments_that_are_not_arrays_arrive(value):
    def run():
        assert zray.get([first_of.remote(zray.put(value)) for _ in range(MANY)]) == [7] * MANY

    run()


@pytest.mark.parametrize("source", [make.remote, lambda n: zray.put(np.full(NUMBERS, float(n)))])
@pytest.mark.parametrize("kind", [Reader, AsyncReader], ids=["sync", "async"])
def test_actors_receive_ref_arguments(kind, source):
    reader = kind.remote()

    def run():
        refs = [reader.first_of.remote(source(number)) for number in range(3 * MANY)]
        assert zray.get(refs) == list(range(3 * MANY))

    run()
    wait_for_empty_store()


def test_a_journaled_actor_receives_ref_arguments():
    reader = Reader.options(recovery="replay").remote()
    for _ in range(3):
        refs = [reader.first_of.remote(make.remote(number)) for number in range(MANY)]
        assert zray.get(refs) == list(range(MANY))


def test_a_retried_task_receives_its_ref_argument_again(tmp_path):
    def run():
        fatal = tmp_path / str(len(os.listdir(tmp_path)))
        refs = [first_of.remote(make.remote(n), fatal if n > 200 else None) for n in range(MANY)]
        assert zray.get(refs) == list(range(MANY))

    run()
    wait_for_empty_store()


def test_the_lineage_names_the_ref_and_not_the_slab():
    ref = zray.put(np.ones(NUMBERS))
    made = total.remote(ref, np.ones(NUMBERS))
    zray.get(made)
    assert [link["to"] for link in lineage(made.hex())["root"]["links"]] == [ref.hex()]
