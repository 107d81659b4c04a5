"""Tests the serialization of numpy scalars, and of arrays inside other values."""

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
def test_a_scalar_round_trips_bit_for_bit(scalar: Any) -> None:
    back = through([scalar])[0]
    assert type(back) is type(scalar)
    assert back.dtype == scalar.dtype
    assert back.tobytes() == scalar.tobytes()


@given(hnp.arrays(dtype=hnp.scalar_dtypes(), shape=hnp.array_shapes(max_dims=3, max_side=9)))
def test_any_array_in_a_tuple_round_trips_bit_for_bit(array: np.ndarray[Any, Any]) -> None:
    back, number = through((array, 5))
    assert number == 5
    assert (back.dtype, back.shape) == (array.dtype, array.shape)
    assert back.tobytes() == array.tobytes()
    assert back.flags.writeable


def test_an_array_that_occurs_twice_stays_one_object() -> None:
    array = np.arange(5)
    first, second, other = through([array, array, array.copy()])
    assert first is second
    assert other is not first


def test_a_small_array_has_less_overhead_than_in_numpys_pickle() -> None:
    array = np.arange(8)
    ours, numpys = blob.encode((array,)).nbytes, len(pickle.dumps((array,), 5))
    assert ours - array.nbytes < (numpys - array.nbytes) * 0.7


def test_a_registered_array_serializer_takes_precedence() -> None:
    register_serializer(np.ndarray, serializer=list, deserializer=sorted)
    try:
        assert through((np.array([3, 1]),)) == ([1, 3],)
    finally:
        deregister_serializer(np.ndarray)


def test_a_reader_need_not_import_numpy_first() -> None:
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
def test_an_array_view_round_trips_as_with_numpys_pickle(rows: int, part: Any) -> None:
    array = part(np.arange(rows * 3.0).reshape(rows, 3))
    encoded, theirs = blob.encode([array]), pickle.loads(pickle.dumps(array, 5))
    (back,) = blob.decode(blob.to_bytes(encoded))
    np.testing.assert_array_equal(back, array, strict=True)
    assert (back.strides, back.flags.writeable) == (theirs.strides, True)
    assert len(encoded.inband) < 400, "large buffers stay out of band"


@pytest.mark.reaches("serialization.arrays._DTYPE_NAMES_MAX", 2)
def test_more_dtypes_than_are_cached_round_trip() -> None:
    for width in [971, 972, 973] * 2:
        array = np.array(["x" * width] * 3)
        copy = blob.decode(blob.to_bytes(blob.encode(array)))
        assert (copy.dtype, copy.tolist()) == (array.dtype, array.tolist())
