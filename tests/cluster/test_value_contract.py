"""The value contract of docs/guarantees/tasks.md for arguments, results and deferred calls.

tests/differential checks the same contract with random programs.
"""

import itertools
import subprocess
import sys
import textwrap

import cloudpickle
import numpy as np
import pytest

import zray
from tests.cluster.observing import store

# Limits from zray/protocol/limits.py.
INLINE_BYTES_MAX = 64 << 10
SLAB_PART_BYTES_MIN = 8 << 10
SLAB_PART_BYTES_MAX = 256 << 10

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
    pytest.mark.slow,
]
SIZES = [
    8,
    *(
        limit + offset
        for limit in (SLAB_PART_BYTES_MIN, INLINE_BYTES_MAX, SLAB_PART_BYTES_MAX)
        for offset in (-256, 0, 8)
    ),
]


@zray.remote
def same(value):
    return value


@zray.remote
def overwrite(*arrays, **named):
    seen = [(int(each.min()), int(each.max())) for each in (*arrays, *named.values())]
    for each in (*arrays, *named.values()):
        each[:] = -1
    return seen


def growing(count):
    path = []
    for step in range(count):
        path.append(step)
        yield path


@zray.remote(num_cpus=0)
class Log:
    def __init__(self):
        self.entries = []

    def add(self, entry):
        self.entries.append(entry)

    def read(self):
        return self.entries

    def same(self, value):
        return value

    def paths(self):
        yield from growing(3)


@zray.remote(num_cpus=0)
class AsyncLog:
    async def same(self, value):
        return value

    async def paths(self):
        for path in growing(3):
            yield path


# -- arguments -------------------------------------------------------------------------------------


@pytest.mark.parametrize("nbytes", SIZES)
def test_an_argument_is_a_snapshot_at_every_size(nbytes):
    array, refs = np.empty(nbytes // 8, np.int64), []
    for number in range(40):
        array[:] = number
        refs.append(overwrite.remote(array) if number % 2 else overwrite.remote(named=array))
    assert zray.get(refs) == [[(number, number)] for number in range(40)]
    assert array.min() == 39


@pytest.mark.parametrize("nbytes", [8, 20_000, 400_000])
def test_an_object_in_two_arguments_arrives_as_one(nbytes):
    @zray.remote
    def identities(first, second, third):
        return first is second, first is third["inside"]

    array = np.zeros(nbytes // 8)
    assert zray.get(identities.remote(array, array, {"inside": array})) == (True, True)
    assert zray.get(zray.remote(lambda a, b: a is b).remote(array, array))


TREE = """
    import zray

    class Node:
        def __init__(self, key=None):
            self.key, self.color, self.next = key, 0, self

    NIL = Node()

    class Chain:
        def __init__(self):
            self.head = NIL

        def push(self, key):
            node = Node(key)
            node.next, self.head = self.head, node
            return self

        def keys(self):
            node, keys = self.head, []
            while node is not NIL and len(keys) < 9:
                keys.append(node.key)
                node = node.next
            return keys

    zray.init("local", num_cpus=1)
    push = zray.remote(lambda chain, key: chain.push(key))
    print(zray.get(push.remote(push.remote(Chain().push(1), 2), 3)).keys())
"""


@pytest.mark.usefixtures("own_nodes")
def test_a_sentinel_keeps_its_identity_through_a_round_trip(tmp_path):
    program = tmp_path / "tree.py"
    program.write_text(textwrap.dedent(TREE))
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[3, 2, 1]"


# -- maps ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [4, 10_000])
def test_a_map_result_is_a_snapshot_although_the_function_reuses_its_buffer(count):
    buffer = np.zeros(count)

    @zray.remote
    def observe(step):
        buffer[:] = step
        return buffer if step % 7 else step

    results = zray.get(observe.map(range(500)))
    assert [int(np.max(each)) for each in results] == list(range(500))


@pytest.mark.parametrize("count", [4, 50_000])
def test_a_map_item_is_a_snapshot_although_the_generator_reuses_its_buffer(count):
    def frames():
        buffer = np.zeros(count, np.int64)
        for step in (0, 0, 1, 1, 1, 2, 0):
            buffer[:] = step
            yield buffer

    expected = [(step, step) for step in (0, 0, 1, 1, 1, 2, 0)]
    assert zray.get(overwrite.map(frames())) == [[each] for each in expected]
    assert zray.get(overwrite.map(frames(), frames())) == [[each, each] for each in expected]


def test_map_items_share_nothing_through_closures_or_object_arrays():
    shared = []
    holder = np.empty(1, object)
    holder[0] = shared

    @zray.remote
    def append(item):
        target = item() if callable(item) else item[0]
        target.append(1)
        return len(target)

    assert zray.get(append.map([lambda: shared, holder] * 20)) == [1] * 40


@pytest.mark.parametrize("make", [list, iter], ids=["list", "iterator"])
def test_a_map_stores_a_large_array_of_all_its_items_once(make, tmp_path):
    weights = np.ones(1 << 20, np.int64)

    @zray.remote
    def step(item):
        array, number = item
        array[:10] += number
        return int(array[0]), store()["used_bytes"]

    results = zray.get(step.map(make([(weights, number) for number in range(24)])))
    assert [value for value, _used in results] == list(range(1, 25))
    assert max(used for _value, used in results) < 6 * weights.nbytes


def test_a_map_of_mixed_items_keeps_their_order():
    items = [1, (2, "b"), [3], same.remote(4), *range(5, 3000), {"x": np.float64(1)}, zray.put(7)]
    expected = [zray.get(each) if isinstance(each, zray.ObjectRef) else each for each in items]
    for given in (items, iter(items)):
        refs = same.map(given)
        assert zray.get(refs) == expected
        assert zray.get([refs[3], refs[2500], refs[-2]]) == [4, expected[2500], expected[-2]]


def test_a_map_over_several_iterables_resolves_references():
    add = zray.remote(lambda left, right: left + right)
    refs = add.map([1, same.remote(2), 3], itertools.repeat(zray.put(10)))
    assert zray.get(refs) == [11, 12, 13]


def test_one_reference_of_a_map_may_hold_a_closure():
    fit = zray.remote(lambda slope: lambda x: slope * x)
    assert [zray.get(ref)(10) for ref in fit.map(range(4))] == [0, 10, 20, 30]


# -- generators ------------------------------------------------------------------------------------


def test_each_return_of_a_generator_is_a_snapshot_at_its_yield():
    expected = [cloudpickle.loads(cloudpickle.dumps(path)) for path in growing(3)]
    assert zray.get(zray.remote(num_returns=3)(growing).remote(3)) == expected
    for actor in (Log.remote(), AsyncLog.remote(), Log.options(recovery="replay").remote()):
        assert zray.get(actor.paths.options(num_returns=3).remote()) == expected
        assert zray.get(list(actor.paths.remote())) == expected
