"""Equal values have equal hashes, however their parts are shared, and other values do not."""

import array
import collections
import dataclasses
import datetime
import os
import pickle
import random
import socket
import subprocess
import sys
import threading
import uuid
from collections import OrderedDict

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zray.serialization import blob, content_hash
from zray.serialization.content_hash import ContentHasher


def hash_of(value, is_strict=True):
    return ContentHasher(None, is_strict=is_strict).hash(value)


def lenient(value):
    return hash_of(value, is_strict=False)


@dataclasses.dataclass(frozen=True)
class Step:
    reward: object


ATOMS = st.none() | st.integers(0, 2) | st.sampled_from(["ab", "b", b"ab", 0.5])
VALUES = st.recursive(
    ATOMS,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(st.sampled_from("ab"), inner)
        | inner.map(Step)
        | st.lists(inner, max_size=2).map(collections.deque)
    ),
    max_leaves=8,
)


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(VALUES, min_size=2, max_size=6))
def test_hashes_are_equal_exactly_if_the_values_are(values):
    copies = [pickle.loads(pickle.dumps(each)) for each in values]
    for one in values:
        for other in copies:
            assert (hash_of(one) == hash_of(other)) == (repr(one) == repr(other))
            assert (hash_of([one] * 300) == hash_of([other] * 300)) == (repr(one) == repr(other))
            assert (lenient(one) == lenient(other)) == (one == other)
            assert (lenient([one] * 300) == lenient([other, one] * 150)) == (one == other)
    assert hash_of([values[0]] * 2) == hash_of([values[0], copies[0]])


def padded(fill, reward=1.5):
    dtype = np.dtype([("done", "?"), ("reward", "f8")], align=True)
    records = np.frombuffer(bytearray([fill]) * dtype.itemsize, dtype)
    records["done"], records["reward"] = True, reward
    return records


def cycle(number):
    value = {"number": number}
    value["left"] = value["right"] = value
    return value


def tower(number):
    value = (number,)
    for _ in range(80):
        value = value, value
    return value


def local_class(number):
    class Model:
        def seed(self):
            return number

    return Model()


def frame(number):
    return pytest.importorskip("pandas").DataFrame({"n": [number, 0], "text": [str(number), ""]})


def model(number):
    torch = pytest.importorskip("torch")
    torch.manual_seed(number)
    return torch.nn.LSTM(2, 2), torch.eye(2).to_sparse()


class Node:
    def __init__(self, parent, value):
        self.parent, self.children, self.value = parent, set(), value
        if parent is not None:
            parent.children.add(self)


def tree(number):
    nodes = [Node(None, 0)]
    for index in range(1, 500):
        nodes.append(Node(nodes[index // 4], index))
    nodes[-1].value = -number
    return nodes[0]


def graph(number):
    value = pytest.importorskip("networkx").path_graph(200)
    value.add_edge(7, 99, weight=number)
    return value


def shuffled(items):
    return random.SystemRandom().sample([*items], len(items))


MAKERS = {
    "tree": tree,
    "graph": graph,
    "long set": lambda number: {*shuffled(range(0, 1 << 33, 1 << 20)), -number},
    "set of nested objects": lambda number: {Step(Step((x, number))) for x in shuffled("abcdef")},
    "array.array": lambda number: array.array("q", [number]),
    "exception": ValueError,
    "uuid": lambda number: uuid.UUID(int=number),
    "date": lambda number: datetime.date(2020, 1, number),
    "defaultdict": lambda number: collections.defaultdict(list, a=[number]),
    "beside a lock": lambda number: Step([threading.Lock(), number]),
    "cycle": cycle,
    "tower": tower,
    "class": local_class,
    "frame": frame,
    "model": model,
    "padding": lambda number: padded(np.random.default_rng().integers(256), number),
    "long double": lambda number: np.ones(4, np.longdouble) / (number + 2),
    "dates": lambda number: np.array([number], "M8[s]"),
    "objects": lambda number: np.array([str(number) * 2, None]),
    "strided": lambda number: np.full((4, 4), number)[::2, ::2],
    "scalars": lambda number: [np.float32(number), np.int8(1)],
    "set": lambda number: {float("nan"), *range(number, 99)},
    "set of objects": lambda number: {Step(float("nan")), Step(number), Step(None)},
    "closure": lambda number: lambda: number,
    "shared buffer": lambda number: [np.full(100_000, number)] * 1000,
}


@pytest.mark.parametrize("name", MAKERS)
def test_only_the_content_of_an_unusual_value_counts(name):
    make = MAKERS[name]
    first, again, other = (hash_of(make(number)) for number in (1, 1, 2))
    assert first == again != other
    assert hash_of([make(1), *range(200)]) == hash_of([make(1), *range(200)])
    if name != "class":
        assert lenient(make(1)) == lenient(make(1)) != lenient(make(2))


def records(*configs, count=1000):
    return [{"number": at, "config": configs[at % len(configs)]} for at in range(count)]


def table(keys):
    return {key: at / 2 for at, key in enumerate(keys)}


CONFIG = {"rate": 0.1, "name": "é", "seed": None, "layers": [1, 2], "note": "long" * 999}
LONG_VALUES = {
    "Q-table": table(((x, y), move) for x in range(-9, 9) for y in range(9) for move in "ns"),
    "words": table(map(str, range(999))),
    "integers": table(range(999, -9, -1)),
    "mixed keys": table([*range(300), "a", b"a", 0.5, None, (1,), frozenset("ab")]),
    "numpy keys": table(np.arange(300)),
    "keys with objects": table((Step(at), at) for at in range(300)),
    "one configuration": records(CONFIG),
    "three configurations": records(CONFIG, CONFIG | {"seed": 1}, CONFIG | {"rate": [1]}),
    "other fields": records({"a": 1}, {"b": 1}),
    "shared objects": records(Step(1), Step("a")),
    "within the budget": records(table(map(str, range(100))), count=1500),
    "beyond the budget": records(table(map(str, range(100))), count=2000),
    "shared rows": [[[*range(300)]] * 300] * 3,
    "cycles": [*map(cycle, range(300))],
}


@pytest.mark.parametrize("name", LONG_VALUES)
def test_the_fast_paths_give_the_hash_of_the_general_path(monkeypatch, name):
    def hashes():
        value = LONG_VALUES[name]
        reordered = dict(shuffled(value.items())) if type(value) is dict else value
        return hash_of(value), lenient(value), lenient(value), lenient(reordered)

    def general_columns(group, names):
        return [[each[name] for each in group] for name in names]

    fast = hashes()
    monkeypatch.setattr(content_hash, "_sorted_columns", lambda _table: None)
    monkeypatch.setattr(content_hash, "_columns_of_shared", general_columns)
    monkeypatch.setattr(content_hash, "_LAZY_DEPTH", 0)
    assert hashes() == fast
    assert len({*fast[1:]}) == 1


def test_a_table_with_new_values_is_not_sorted_again(monkeypatch):
    values = table((at, "north") for at in range(300))
    before = lenient(values)
    monkeypatch.delattr(content_hash, "_argsort")
    assert lenient(values | {(7, "north"): -1.0}) != before == lenient(values)


def test_a_shared_configuration_is_not_unfolded(monkeypatch):
    sizes, dumps = [], content_hash._dumps

    def counted(value, version):
        sizes.append(len(value) if type(value) is list else 1)
        return dumps(value, version)

    monkeypatch.setattr(content_hash, "_dumps", counted)
    lenient(records(table("abcdefghijklmnopqrstuvwxyz")))
    assert 1000 <= sum(sizes) < 2000


def test_an_opaque_object_counts_by_its_class():
    def of(state, number, padding):
        with socket.socket() as connection:
            return ContentHasher(None, {id(state)}).hash([state, connection, number, *padding])

    for padding in ((), range(200)):
        assert of([1], 1, padding) == of([2], 1, padding) != of([1], 2, padding)


def test_a_cycle_is_noticed_before_it_has_unfolded(monkeypatch):
    value, sizes, contents = tree(1), [], ContentHasher.contents

    def counted(self, kind, group):
        sizes.append(len(group) * (kind is Node))
        return contents(self, kind, group)

    monkeypatch.setattr(ContentHasher, "contents", counted)
    hash_of(value)
    assert 500 <= sum(sizes) < 1500


def test_the_views_that_a_graph_has_cached_do_not_count():
    used = graph(1)
    assert (len(used.edges), used.degree[0]) == (200, 1)
    assert hash_of(used) == hash_of(graph(1))


DTYPES = [
    *("int64", "float32", "object", "str", "string[python]", "category", "Int64", "Sparse[int]"),
    *("datetime64[ns]", "datetime64[ns, UTC]", "timedelta64[s]", "int8[pyarrow]"),
]


@pytest.mark.parametrize("width", [2, 20])
@pytest.mark.parametrize("dtype", DTYPES)
def test_the_blocks_and_chunks_of_a_frame_do_not_count(dtype, width):
    pd = pytest.importorskip("pandas")

    def whole(*numbers):
        return pd.DataFrame({f"c{n}": pd.Series(numbers).astype(dtype) for n in range(width)})

    first, pieced = whole(1, 2, 3), pd.DataFrame()
    for name, column in whole(3, 1, 2, 3).items():
        pieced[name] = pd.concat([column[1:2], column[2:]], ignore_index=True)
    pd.testing.assert_frame_equal(first, pieced)
    restored = blob.decode(blob.to_bytes(blob.encode(pieced)))
    assert len({*map(lenient, (first, pieced, restored))}) == 1
    others = whole(1, 3, 2), first.rename(columns={"c0": "x"}), first.set_axis([0, 1, 5])
    assert len({*map(lenient, (first, *others))}) == 4
    assert len({*map(hash_of, (first, *others))}) == 4
    assert hash_of(pieced) == hash_of(restored)


@pytest.mark.parametrize("make", [int, str, bool, lambda n: [n], lambda n: {"a": [str(n)]}])
def test_the_memory_around_a_slice_of_an_arrow_table_does_not_count(make):
    pa = pytest.importorskip("pyarrow")

    def table(*numbers):
        return pa.table({"n": [None if each is None else make(each) for each in numbers]})

    for gap in (None, 1):
        assert lenient(table(0, gap, 1)) == lenient(table(7, 0, gap, 1, 8).slice(1, 3))
        assert lenient(table(0, gap, 1)) not in map(lenient, (table(gap, 0, 1), table(0, gap, 0)))


def test_the_strides_of_arrays_and_tensors_do_not_count():
    tensor = pytest.importorskip("torch").arange(9.0).reshape(3, 3)
    assert lenient(tensor.T) == lenient(tensor.T.contiguous()) != lenient(tensor)
    assert lenient(tensor.bfloat16()[1]) == lenient(tensor[1].bfloat16()) != lenient(tensor[1])
    values = tensor.numpy()
    assert lenient(values.T) == lenient(values.T.copy()) != lenient(values)


SCRIPT = """
import dataclasses, time, numpy
from zray.serialization.content_hash import ContentHasher
from zray.serialization.contents import Coverage

@dataclasses.dataclass(frozen=True)
class Order:
    item: str
    at: float = dataclasses.field(default_factory=time.time, compare=False)

    def price(self):
        return EDIT

def fee(rate=EDIT):
    return EDIT

words = {*"abcdefgh"}
value = [words, dict.fromkeys(words), {Order(x): 1 for x in words}, fee, Order, numpy.ones(2)]
cycle = [value]
cycle.append(cycle)
values = value, [value] * 300, cycle
print(*(ContentHasher(None, coverage=Coverage.LEGACY).hash(each) for each in values))
"""
STORED = "18028548467166976876 11979906954063855157 2758653752633855539"
"""Journals have these hashes. A change needs a new kind of checksum."""


@pytest.mark.slow
@pytest.mark.parametrize("run", "12")
def test_a_later_run_of_an_edited_script_has_the_stored_hashes(run):
    command = [sys.executable, "-c", SCRIPT.replace("EDIT", run)]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": run}, text=True)
    assert output.strip() == STORED


def test_the_order_of_an_ordered_dict_counts():
    assert lenient(OrderedDict(a=1, b=2)) != lenient(OrderedDict(b=2, a=1))


@pytest.mark.slow
def test_the_ids_of_torch_hooks_do_not_count():
    torch = pytest.importorskip("torch")

    def hooked(*hooks):
        module = torch.nn.ReLU()
        module.handles = [module.register_forward_hook(each, always_call=True) for each in hooks]
        return lenient(module)

    assert hooked(min, max) == hooked(min, max) != hooked(max, min)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(1, 2), ("first", "last")])
def test_the_keys_of_a_users_table_in_a_torch_module_count(keys):
    torch = pytest.importorskip("torch")

    def with_table(key):
        module = torch.nn.ReLU()
        module.layer_hooks = OrderedDict({key: min})
        return lenient(module)

    assert with_table(keys[0]) != with_table(keys[1])
