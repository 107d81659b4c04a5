"""Small arrays, such as observations: two of a shape differ in nothing but their memory.

What    write() puts an array's memory between the bytes that stand around that of each one like
        it; Alike takes it out where what stands around it is what stood around the last one's.
        Either takes a third of the time of pickle and what that calls.
Never   makes a layout of its own: any reader reads what is written here, and the other way round.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from zray.protocol.pickles import START

Around = dict[Any, tuple[bytes, bytes]]
"""What stands before and behind the memory of arrays, by what these have in common."""

_ALIKE_MAX = 1000
_NUMBERS = "biufc"
"""Kinds of dtypes that lend their memory, and of which there is nothing to know but the name."""
_ALIGNED_BYTES = 16
"""As malloc() has it."""
_BYTEARRAY = b"\x96"
"""What pickle writes before the length of memory that may be written to."""


def write(array: Any, known: Around, write_first: Callable[[Any], bytes]) -> bytes | None:
    """Return the bytes of a value that is made of an array; None: not all of it is memory.

    Args:
        array: a small one of numpy.
        known: what stood around those before it.
        write_first: writes one where none like it has been.
    """
    flags, dtype = array.flags, array.dtype
    if not flags.c_contiguous or not flags.writeable or dtype.metadata:
        return None
    alike = (dtype, array.shape)
    around = known.get(alike)
    if around is None:
        if dtype.kind not in _NUMBERS or not array.nbytes:
            return None
        written = write_first(array)
        is_pickle = written.startswith(START)
        start = place_in_pickle(written, array.nbytes) if is_pickle else len(written) - array.nbytes
        if len(known) >= _ALIKE_MAX:
            known.clear()
        around = known[alike] = written[:start], written[start + array.nbytes :]
    return b"".join((around[0], array, around[1]))


def place_in_pickle(pickled: bytes, nbytes: int) -> int:
    """Return where so many bytes of memory begin, the only ones in a pickle."""
    length = _BYTEARRAY + nbytes.to_bytes(8, "little")
    return pickled.index(length) + len(length)


class Alike(NamedTuple):
    """What the bytes of arrays of one shape have in common."""

    nbytes: int = 0
    """Of each. Who looks at it first saves a call for all that is no array."""
    head: bytes = b""
    tail: bytes = b""
    dtype: Any = None
    shape: tuple[int, ...] = ()
    make: Any = None
    """numpy.ndarray."""

    @classmethod
    def to(cls, data: bytes, start: int, array: Any) -> Alike:
        """Return it of an array that was read, whose memory begins there."""
        end = start + array.nbytes
        return cls(len(data), data[:start], data[end:], array.dtype, array.shape, type(array))

    def read(self, data: bytes) -> Any:
        """Return an array with memory of its own; None: it is not like the others."""
        nbytes, head, tail, dtype, shape, make = self
        if len(data) != nbytes or not data.startswith(head) or not data.endswith(tail):
            return None
        start = len(head)
        if start % _ALIGNED_BYTES:
            return make(shape, dtype, bytearray(data[start : nbytes - len(tail)]))
        return make(shape, dtype, bytearray(data), start)  # One copy less.
