"""Arguments of calls: whatever they are, they come back as they were given.

What    encode_call and decode_call through the bytes of a blob.
Never   starts a process.
"""

from __future__ import annotations

import pickle
import threading
from typing import Any

import numpy as np
import pytest

from zray.errors import SerializationError
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.serialization import blob, small_arrays
from zray.serialization.calls import (
    CallReader,
    alike_calls,
    decode_call,
    encode_call,
    small_call,
)

LOCKED = np.arange(4)
LOCKED.flags.writeable = False
TIMES = np.array(["2020-01-01", "2021-01-01"], "M8[D]")

CALLS: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
    ((), {}),
    ((1, "a"), {"b": None}),
    ((np.arange(3), 5), {}),
    ((5, np.arange(3.0)), {"obs": np.zeros((2, 3)), "done": True}),
    ((), {"large": np.arange(9000)}),
    ((np.arange(9000), np.arange(7)), {}),
    ((np.arange(3), [1]), {}),
    ((np.arange(20)[::2], TIMES, np.zeros((0, 4)), np.array(5.0)), {}),
    ((np.array([None, 1]), np.arange(3)), {}),
    ((LOCKED, np.arange(4)), {}),
]


def through(
    args: tuple[Any, ...], kwargs: dict[str, Any], *, writable: bool = False
) -> tuple[list[Any], dict[str, Any]]:
    data = blob.to_bytes(encode_call(args, kwargs))
    return decode_call(blob.decode(data, writable=writable), writable=writable)


def same(first: Any, second: Any) -> bool:
    if isinstance(first, np.ndarray):
        alike = (first.dtype, first.shape) == (second.dtype, second.shape)
        return alike and bool((first == second).all())
    return type(first) is type(second) and first == second


@pytest.mark.parametrize("writable", [False, True])
@pytest.mark.parametrize("call", CALLS, ids=lambda call: repr(call)[:40])
def test_arguments_come_back(call: Any, writable: bool) -> None:
    args, kwargs = call
    back, named = through(args, kwargs, writable=writable)
    assert len(back) == len(args)
    assert all(map(same, args, back))
    assert kwargs.keys() == named.keys()
    assert all(same(value, named[name]) for name, value in kwargs.items())


@pytest.mark.parametrize(
    ("args", "kwargs", "path"),
    [
        ((1, {"lock": threading.Lock()}), {}, "args[1]['lock']"),
        ((1,), {"config": [threading.Lock()]}, "kwargs['config'][0]"),
    ],
)
def test_an_argument_that_can_not_be_pickled_is_named_as_it_was_given(args, kwargs, path):
    with pytest.raises(SerializationError) as caught:
        encode_call(args, kwargs)
    assert str(caught.value).startswith("an argument cannot be pickled (TypeError: ")
    assert f"at fault: {path}. " in str(caught.value)


def test_every_array_can_be_written_to_but_for_locked_ones() -> None:
    for count in (10, 9000):
        locked = np.arange(count)
        locked.flags.writeable = False
        (first, second), _ = through((np.arange(count), locked), {})
        first += 1
        assert not second.flags.writeable
        (_, third), _ = through((1, locked), {}, writable=True)
        third += 1


def test_an_array_that_is_given_twice_is_one() -> None:
    array = np.arange(3)
    (first, second), named = through((array, array), {"third": array})
    assert first is second is named["third"]


def test_an_array_takes_few_bytes_more_than_its_data() -> None:
    array = np.zeros(16)
    assert encode_call((array,), {}).nbytes < array.nbytes + 70


def test_a_call_with_an_array_is_encoded_like_the_one_before_that_had_its_shape() -> None:
    """Whatever else is different: byte order, what its owner has locked, how it lies in memory."""
    shape = (30, 40)
    plain = np.random.default_rng(0).random(shape)
    locked = plain.copy()
    locked.flags.writeable = False
    named = plain.astype(np.dtype("f8", metadata={"unit": "m"}))
    others = [plain.astype(">f8"), np.asfortranarray(plain), plain[::-1], plain.astype("i8"), named]
    for array in (plain, plain + 1, locked, *others, plain.reshape(40, 30), plain + 2):
        encoded = encode_call((array,), {})
        written = bytearray(encoded.nbytes)
        blob.write_into(encoded, memoryview(written))
        assert written == blob.to_bytes(encoded)
        for data in (bytes(written), blob.to_bytes(blob.encode(array))):
            value = blob.decode(data)
            back = value if isinstance(value, np.ndarray) else decode_call(value, writable=False)[0]
            back = back[0] if isinstance(back, list) else back
            assert same(array, back)
            assert back.flags.writeable == array.flags.writeable


def test_calls_with_one_array_are_read_like_the_one_before_them() -> None:
    """Each is as blob.decode() would have it, whatever came before it."""
    reader = CallReader()
    locked = np.ones(5000)
    locked.flags.writeable = False
    given: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
        ((np.full(5000, 1.0),), {}),
        ((np.full(5000, 2.0),), {}),
        ((np.full(5000, 3, np.int64),), {}),
        ((np.full((50, 100), 4.0),), {}),
        ((locked,), {}),
        ((locked,), {}),
        ((np.full(5000, 5.0),), {}),
        ((np.full(5000, 6.0), 7), {}),
        ((np.full(5000, 6.0), np.full(5000, 8.0)), {}),
        ((), {"by_name": np.full(5000, 9.0)}),
        ((np.zeros(5000, [("x", "f8")]),), {"by_name": 1}),
        ((np.full(5000, 10.0),), {}),
    ]
    for args, kwargs in given:
        view = memoryview(blob.to_bytes(encode_call(args, kwargs)))
        found = decode_call(reader.read(view, writable=False), writable=False)
        assert (len(found[0]), list(found[1])) == (len(args), list(kwargs))
        for sent, came in zip(
            (*args, *kwargs.values()), (*found[0], *found[1].values()), strict=True
        ):
            np.testing.assert_array_equal(came, sent, strict=True)
            if isinstance(sent, np.ndarray):
                assert came.flags.writeable is sent.flags.writeable


def test_small_arrays_are_written_and_read_like_the_one_before_that_had_their_shape() -> None:
    """Both layouts are those of pickle and of a blob, whatever came before."""
    shape = (3, 50)
    plain = np.random.default_rng(0).random(shape)
    locked = plain.copy()
    locked.flags.writeable = False
    named = plain.astype(np.dtype("f8", metadata={"unit": "m"}))
    left = [locked, named, plain[::-1], np.zeros((0, 3)), np.full(3, 1, "M8[s]"), np.zeros(9000)]
    alike = small_arrays.Alike()
    for array in (plain, plain + 1, plain.astype(">f8"), plain.reshape(50, 3), *left, plain + 2):
        call, value = small_call(array), blob.Encoded.small_array(array)
        is_left = any(array is each for each in left)
        assert (call is None, value is None) == (is_left, is_left)
        if call is None or value is None:
            continue
        assert call == blob.to_bytes(encode_call((array,), {}))
        assert value == blob.to_bytes(blob.encode(array))
        called = pickle.loads(call)
        first, again = (alike_calls(call, called) or alike).read(call), alike.read(call)
        alike = alike_calls(call, called) or alike
        for back in (first, alike.read(call), blob.decode(value), blob.decode(value)):
            assert same(array, back)
            back += 1  # It has memory of its own.
        assert again is None or same(array, again)
    assert alike_calls(b"", [(1,), {}]) is None


@pytest.mark.parametrize("dimensions", [1, 32])
def test_a_result_is_written_like_the_one_before_as_long_as_it_rides_in_a_message(dimensions):
    written = 0
    for nbytes in range(INLINE_BYTES_MAX - 2048, INLINE_BYTES_MAX + 512, 64):
        for value in (1, 2):
            array = np.full((1,) * (dimensions - 1) + (nbytes,), value, "u1")
            made = blob.Encoded.small_array(array)
            if made is not None:
                written += 1
                assert made == blob.to_bytes(blob.encode(array))
                assert len(made) <= INLINE_BYTES_MAX
    assert written
