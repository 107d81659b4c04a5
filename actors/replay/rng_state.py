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
_HEADER_BYTES = object.__basicsize__
_RawState = ctypes.c_char * (_random.Random.__basicsize__ - _HEADER_BYTES)


def _raw_state(instance: random.Random) -> memoryview:
    """Return a view of a Random's 2.5 kB of raw state, which is valid while the object lives.

    getstate() and setstate() would take 14 us and create 25 kB of objects.
    """
    return memoryview(_RawState.from_address(id(instance) + _HEADER_BYTES)).cast("B")


_GLOBAL_STATE = _raw_state(_INSTANCE)


class RngState:
    """The random number generators of one actor."""

    __slots__ = ("_bit_generator", "_gauss_next", "_state")

    def __init__(self) -> None:
        self._bit_generator = np.random.MT19937()
        new = random.Random()
        self._state = bytes(_raw_state(new))
        self._gauss_next: float | None = None
        """The cached second value of the pair that random.gauss() has generated."""

    def save(self) -> None:
        """Save the global state, before another actor uses it."""
        self._state = bytes(_GLOBAL_STATE)
        self._gauss_next = _INSTANCE.gauss_next

    def install(self) -> None:
        """Install this state as the global one."""
        _GLOBAL_STATE[:] = self._state
        _INSTANCE.gauss_next = self._gauss_next
        self.drop_cached_gaussian()

    def drop_cached_gaussian(self) -> None:
        """Make numpy drop the cached second value of a Gaussian pair, which cannot be saved.

        A switch drops it anyway, and a replay has no switches, so this is done before every call.
        """
        np.random.set_bit_generator(self._bit_generator)  # type: ignore[attr-defined]
