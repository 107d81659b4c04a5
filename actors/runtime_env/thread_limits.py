"""Limits the compute threads of numpy, torch and other libraries to the CPUs that a task holds.

Libraries that are loaded later read OMP_NUM_THREADS. numpy's OpenBLAS is already loaded by the
zygote, and is set directly. A value that the user has set is never overridden.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from functools import lru_cache

from zray.protocol.units import RESOURCE_UNITS

_VARIABLE = "OMP_NUM_THREADS"
_OPENBLAS_VARIABLE = "OPENBLAS_NUM_THREADS"
_SETTERS = ("scipy_openblas_set_num_threads64_", "openblas_set_num_threads")
_initial_threads = 0
"""OpenBLAS's thread count in a new worker, or 0 if the user has set it."""


def import_numpy() -> None:
    """Import numpy in the zygote with one thread.

    Most workers then need not change the count, which takes 10 ms because it recreates the threads.
    """
    global _initial_threads
    if _VARIABLE not in os.environ and _OPENBLAS_VARIABLE not in os.environ:
        os.environ[_OPENBLAS_VARIABLE], _initial_threads = "1", 1
    import numpy

    del numpy
    if _initial_threads:
        del os.environ[_OPENBLAS_VARIABLE]


class ThreadLimits:
    """The thread limit of one worker."""

    def __init__(self) -> None:
        self._value = os.environ.get(_VARIABLE, "")
        self._is_managed = not self._value
        self._cpus = -1
        self._openblas_threads = _initial_threads

    def apply(self, cpus: int) -> None:
        """Set the limit for work that holds this many CPU units."""
        if cpus == self._cpus:
            return
        if self._is_managed:
            # User code may have set it.
            self._is_managed = os.environ.get(_VARIABLE, "") == self._value
        if self._is_managed:
            os.environ[_VARIABLE] = self._value = str(max(1, cpus // RESOURCE_UNITS))
        if (
            self._openblas_threads
            and self._value.isdecimal()
            and int(self._value) != self._openblas_threads
        ):
            _setter()(int(self._value))
            self._openblas_threads = int(self._value)
        self._cpus = cpus


@lru_cache(maxsize=1)
def _setter() -> Callable[[int], object]:
    """Return the setter of numpy's OpenBLAS. Other libraries read the variable when they load."""
    with open("/proc/self/maps", "rb") as file:
        # The sixth field is the rest of the line: a path may contain spaces.
        paths = {line.split(None, 5)[-1].rstrip(b"\n") for line in file if b"openblas" in line}
    for path in paths:
        # The loader finds a library by its soname even if an upgrade has deleted the file.
        path = path.removesuffix(b" (deleted)")
        library = _loaded_library(path) or _loaded_library(os.path.basename(path))
        for name in _SETTERS:
            if hasattr(library, name):
                setter: Callable[[int], object] = getattr(library, name)
                return setter
    return lambda _count: None


def _loaded_library(name: bytes) -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL(os.fsdecode(name), os.RTLD_NOLOAD)
    except OSError:
        return None
