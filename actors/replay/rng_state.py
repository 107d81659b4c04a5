"""Gives each actor of a shared worker its own state of `random` and `numpy.random`.

A switch changes the global generators in place. It costs 1 us, and works however the user has
imported their functions.
"""

from __future__ import annotations

import _random
import ctypes
import random
from typing import Any

import numpy as np

_INSTANCE: Any = vars(random)["_inst"]
"""The Random whose bound methods are the functions of `random`."""
_HEAD_BYTES = object.__basicsize__
_Stream = ctypes.c_char * (_random.Random.__basicsize__ - _HEAD_BYTES)


def _stream_of(instance: random.Random) -> memoryview:
    """Return a view of a Random's 2.5 kB of raw state, which is valid while the object lives.

    getstate() and setstate() would take 14 us and create 25 kB of objects.
    """
    return memoryview(_Stream.from_address(id(instance) + _HEAD_BYTES)).cast("B")


_STREAM = _stream_of(_INSTANCE)


class Chance:
    """The random number generators of one actor."""

    __slots__ = ("_bits", "_stream", "_waits")

    def __init__(self) -> None:
        self._bits = np.random.MT19937()
        new = random.Random()
        self._stream = bytes(_stream_of(new))
        self._waits: float | None = None
        """The cached second value of the pair that random.gauss() has generated."""

    def put_away(self) -> None:
        """Save the global state, before another actor uses it."""
        self._stream = bytes(_STREAM)
        self._waits = _INSTANCE.gauss_next

    def bring(self) -> None:
        """Install this state as the global one."""
        _STREAM[:] = self._stream
        _INSTANCE.gauss_next = self._waits
        self.forget_second()

    def forget_second(self) -> None:
        """Make numpy drop the cached second value of a Gaussian pair, which cannot be saved.

        A switch drops it anyway, and a replay has no switches, so this is done before every call.
        """
        np.random.set_bit_generator(self._bits)  # type: ignore[attr-defined]
