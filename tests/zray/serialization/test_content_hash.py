"""Equal values have equal hashes, however their parts are shared, and other values do not."""

import collections
import dataclasses
import pickle

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zray.serialization import blob
from zray.serialization.content_hash import content_hash


def hash_of(value):
    encoded = blob.encode(value)
    return content_hash(value, None, len(encoded.inband), encoded.nbytes)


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
    assert hash_of([values[0]] * 2) == hash_of([values[0], copies[0]])


def padded(fill, reward=1.5):
    dtype = np.dtype([("done", "?"), ("reward", "f8")], align=True)
    array = np.frombuffer(bytearray([fill]) * dtype.itemsize, dtype)
    array["done"], array["reward"] = True, reward
    return array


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


MAKERS = {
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
