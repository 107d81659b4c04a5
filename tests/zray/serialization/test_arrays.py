"""Arrays and scalars inside other values: as numpy would bring them back, and shorter.

What    blob.encode and decode of containers with small arrays, and of numpy's scalars.
Never   starts a process.
"""

from __future__ import annotations

import pickle
import subprocess
import sys
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis.extra import numpy as hnp

from zray.serialization import blob
from zray.serialization.reducers import deregister_serializer, register_serializer


def through(value: Any) -> Any:
    return blob.decode(blob.to_bytes(blob.encode(value)))


SCALARS = [
    *(np.float64(0.1), np.float32(0.1), np.float16(0.1), np.float64("nan"), np.float32("-inf")),
    *(np.float64(-0.0), np.int8(-128), np.uint8(255), np.int64(-(2**63)), np.uint64(2**64 - 1)),
    *(np.bool_(True), np.complex128(1 + 2j), np.longdouble("0.1"), np.datetime64("2020-01-01")),
    *(np.str_("text"), np.bytes_(b"bytes"), np.timedelta64(5, "s")),
]


@pytest.mark.parametrize("scalar", SCALARS, ids=repr)
def test_a_scalar_comes_back_bit_for_bit(scalar: Any) -> None:
    back = through([scalar])[0]
    assert type(back) is type(scalar)
    assert back.dtype == scalar.dtype
    assert back.tobytes() == scalar.tobytes()


@given(hnp.arrays(dtype=hnp.scalar_dtypes(), shape=hnp.array_shapes(max_dims=3, max_side=9)))
def test_any_array_in_a_tuple_comes_back_bit_for_bit(array: np.ndarray[Any, Any]) -> None:
    back, number = through((array, 5))
    assert number == 5
    assert (back.dtype, back.shape) == (array.dtype, array.shape)
    assert back.tobytes() == array.tobytes()
    assert back.flags.writeable


def test_an_array_that_is_there_twice_is_one_array() -> None:
    array = np.arange(5)
    first, second, other = through([array, array, array.copy()])
    assert first is second
    assert other is not first


def test_there_is_less_around_a_small_array_than_in_numpys_own_pickle() -> None:
    array = np.arange(8)
    ours, numpys = blob.encode((array,)).nbytes, len(pickle.dumps((array,), 5))
    assert ours - array.nbytes < (numpys - array.nbytes) * 0.7


def test_a_serializer_of_the_users_own_for_arrays_comes_first() -> None:
    register_serializer(np.ndarray, serializer=list, deserializer=sorted)
    try:
        assert through((np.array([3, 1]),)) == ([1, 3],)
    finally:
        deregister_serializer(np.ndarray)


def test_a_reader_needs_no_numpy_of_its_own_before() -> None:
    data = blob.to_bytes(blob.encode([np.arange(3)]))
    program = f"""
import sys
from zray.serialization import blob
assert "numpy" not in sys.modules
assert blob.decode({data!r})[0].tolist() == [0, 1, 2]
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.parametrize("rows", [4, 2000])
@pytest.mark.parametrize(
    "part", [np.transpose, lambda m: m[:, 1], lambda m: m[::-1, :2], lambda m: m.T[1:, ::2]]
)
def test_a_part_of_an_array_comes_back_as_numpy_would_have_it(rows: int, part: Any) -> None:
    array = part(np.arange(rows * 3.0).reshape(rows, 3))
    encoded, theirs = blob.encode([array]), pickle.loads(pickle.dumps(array, 5))
    (back,) = blob.decode(blob.to_bytes(encoded))
    np.testing.assert_array_equal(back, array, strict=True)
    assert (back.strides, back.flags.writeable) == (theirs.strides, True)
    assert len(encoded.inband) < 400, "what is large stays outside of the pickle"
