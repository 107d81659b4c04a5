"""The arguments of a call as one value, with a short way for arrays.

What    Arguments are a tuple, or [args, kwargs], or [args, kwargs, arrays] where all are plain but
        for arrays: these are lent as they are, and pickle makes nothing of them. That takes a
        quarter of the time, and who passes an observation to an actor does nothing else.
Never   looks into containers: arrays there are blob.py's matter.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from typing import Any

from zray.errors import SerializationError

from . import arrays, blob, small_arrays
from .own_values import PLAIN, pickled_tuple
from .sending import INBAND_BUFFER_BYTES_MAX

Named = tuple[int | str, str, tuple[int, ...], Any]
"""Where an array belongs, the name of its dtype, its shape, its memory."""
_FOR_PICKLE = frozenset((tuple, dict, set))
"""No short way takes a call with one of these."""


def encode_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> blob.Encoded:
    """Encode arguments; raises as blob.encode() does."""
    if len(args) == 1 and not kwargs and type(args[0]) is arrays.array_type:
        (array,) = args
        if array.nbytes >= INBAND_BUFFER_BYTES_MAX:
            encoded = blob.Encoded.of_array(array, _CALLS, _encode_first_call)
            assert encoded is not None
            return encoded
    for value in args:
        kind = type(value)
        if kind in _FOR_PICKLE:
            return _encode_whole(args, kwargs)
        if kind not in PLAIN:
            break
    return _encode_call(args, kwargs)


def _encode_first_call(array: Any) -> blob.Encoded:
    return _encode_call((array,), {})


def small_call(array: Any) -> bytes | None:
    """Return a call with an array and nothing else; None: encode_call() has to look at it."""
    if array.nbytes >= INBAND_BUFFER_BYTES_MAX:
        return None
    return small_arrays.write(array, _SMALL_CALLS, _write_first_call)


def _write_first_call(array: Any) -> bytes:
    return _encode_call((array,), {}).inband


_SMALL_CALLS: small_arrays.Around = {}
_CALLS: dict[Any, blob.Encoded] = {}
"""Calls with one array and nothing else, by what many arrays have in common."""


def _encode_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> blob.Encoded:
    named: list[Named] = []
    nbytes = 0
    array_type = arrays.array_type
    given: Iterable[tuple[Any, Any]] = enumerate(args)
    for place, value in (*given, *kwargs.items()) if kwargs else given:
        if type(value) not in PLAIN:
            lent = arrays.lent(value) if type(value) is array_type else None
            if lent is None:
                refs: list[Any] = []
                made = None if kwargs else pickled_tuple(args, refs)
                if made is not None:
                    return blob.Encoded(made, (), tuple(refs), len(made))
                return _encode_whole(args, kwargs)
            named.append((place, lent[0], value.shape, lent[1]))
            nbytes += value.nbytes
    if not named:
        return blob.pickled([args, kwargs] if kwargs else args)
    if len(named) > 1 and _is_one_twice(args, kwargs):
        return _encode_whole(args, kwargs)
    by_place, by_name = list(args), dict(kwargs)
    for place, *_rest in named:
        if isinstance(place, int):
            by_place[place] = None
        else:
            by_name[place] = None
    call = [tuple(by_place), by_name, named]
    if nbytes < INBAND_BUFFER_BYTES_MAX:
        return blob.pickled(call)
    return blob.written_with(lambda keep: pickle.dumps(call, 5, buffer_callback=keep))


def _encode_whole(args: tuple[Any, ...], kwargs: dict[str, Any]) -> blob.Encoded:
    try:
        return blob.encode([args, kwargs] if kwargs else args)
    except SerializationError as error:
        if error.__cause__ is None:
            raise
        from .inspect import refusal

        parts = {"args": args, "kwargs": kwargs}
        raise refusal(parts, "an argument", error.__cause__) from error.__cause__


def _is_one_twice(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether an array is there twice: it is one on the other side too, which pickle sees to."""
    both = [id(value) for value in (*args, *kwargs.values()) if type(value) not in PLAIN]
    return len(set(both)) < len(both)


class CallReader:
    """Reads calls from shared memory, into memory of their own.

    Of many calls with one array only its data differs: what stands before it is read once.
    """

    __slots__ = ("_last",)

    def __init__(self) -> None:
        self._last: tuple[bytes, int, Any, tuple[int, ...]] = (b"", 0, None, ())
        """What stood before the array, the bytes of all, the array's dtype and its shape."""

    def read(self, view: memoryview, *, writable: bool) -> Any:
        """Return a call for decode_call(), or its positional arguments where there are no others.

        Args:
            view: a blob, read-only.
            writable: as for blob.decode().
        """
        head, nbytes, dtype, shape = self._last
        begin = len(head)
        if len(view) == nbytes and bytes(view[:begin]) == head:
            return (arrays.array(dtype, shape, bytearray(view[begin:])),)
        value = blob.decode(view, writable=writable)
        if type(value) is list and len(value) > 2 and len(value[0]) == 1 and not value[1]:
            ((_place, dtype, shape, memory),) = value[2]
            if type(memory) is memoryview and not memory.readonly:  # One that is locked stays so.
                head = bytes(view[: len(view) - len(memory)])
                self._last = (head, len(view), dtype, shape)
        return value


def alike_calls(data: bytes, value: Any) -> small_arrays.Alike | None:
    """Return what reads calls like one that was read, with one small array and nothing else.

    None: it is none of these.

    Args:
        data: the call.
        value: what pickle has made of it.
    """
    if type(value) is not list or len(value) < 3 or len(value[0]) != 1 or value[1]:
        return None
    ((_place, name, shape, memory),) = value[2]
    if type(memory) is not bytearray:
        return None  # It is locked, or in no memory of its own.
    start = small_arrays.place_in_pickle(data, len(memory))
    return small_arrays.Alike.to(data, start, arrays.array(name, shape, memory))


def decode_call(value: Any, *, writable: bool) -> tuple[list[Any], dict[str, Any]]:
    """Return (args, kwargs) of what encode_call() has encoded, once it is unpickled."""
    if type(value) is tuple:
        return list(value), {}
    args, kwargs = list(value[0]), value[1]
    if len(value) > 2:
        for place, name, shape, memory in value[2]:
            made = arrays.array(name, shape, memory)
            if writable and not made.flags.writeable:
                made = made.copy()
            if type(place) is int:
                args[place] = made
            else:
                kwargs[place] = made
    return args, kwargs
