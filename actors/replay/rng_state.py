"""Random numbers of actors that share a process: each goes on where its own stream was.

What    Chance has the streams of `random` and `numpy.random` of one actor while another one uses
        the process's. To change them costs 1 us, and works however users have imported them.
Never   draws a number, or seeds a stream (checkpoint.py).
"""

from __future__ import annotations

import _random
import ctypes
import random
from typing import Any

import numpy as np

_INSTANCE: Any = vars(random)["_inst"]
"""Whose methods the functions of `random` are."""
_HEAD_BYTES = object.__basicsize__
_Stream = ctypes.c_char * (_random.Random.__basicsize__ - _HEAD_BYTES)


def _stream_of(instance: random.Random) -> memoryview:
    """Return what such an object has in memory, as long as it lives: 2.5 kB.

    getstate() and setstate() take 14 us, and make 25 kB of it.
    """
    return memoryview(_Stream.from_address(id(instance) + _HEAD_BYTES)).cast("B")


_STREAM = _stream_of(_INSTANCE)


class Chance:
    """The streams of one actor."""

    __slots__ = ("_bits", "_stream", "_waits")

    def __init__(self) -> None:
        self._bits = np.random.MT19937()
        new = random.Random()
        self._stream = bytes(_stream_of(new))
        self._waits: float | None = None
        """The second of two numbers that random.gauss() has made together."""

    def put_away(self) -> None:
        """Another actor is about to use the process's streams."""
        self._stream = bytes(_STREAM)
        self._waits = _INSTANCE.gauss_next

    def bring(self) -> None:
        """Let the process go on with these."""
        _STREAM[:] = self._stream
        _INSTANCE.gauss_next = self._waits
        self.forget_second()

    def forget_second(self) -> None:
        """Have numpy forget the second of two such numbers, which it tells nobody.

        A change of streams does that, and a replay has none: so it is done before each call.
        """
        np.random.set_bit_generator(self._bits)  # type: ignore[attr-defined]
