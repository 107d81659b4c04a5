"""How many threads numpy, torch and other libraries compute with in a worker.

What    As many as the task or actor that runs holds CPUs: OMP_NUM_THREADS says so to what is loaded
        from then on, and numpy's OpenBLAS, which the zygote has loaded, is told directly.
Never   overrules a number that the user has set.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from functools import lru_cache

from zray.protocol.units import RESOURCE_UNITS

_VARIABLE = "OMP_NUM_THREADS"
_OF_OPENBLAS = "OPENBLAS_NUM_THREADS"
_SETTERS = ("scipy_openblas_set_num_threads64_", "openblas_set_num_threads")
_loaded = 0
"""What numpy computes with in a fresh worker; 0: the user has said it."""


def import_numpy() -> None:
    """Import numpy for all workers, with one thread.

    So most workers need not tell it a number, which takes 10 ms: it makes its threads anew.
    """
    global _loaded
    if _VARIABLE not in os.environ and _OF_OPENBLAS not in os.environ:
        os.environ[_OF_OPENBLAS], _loaded = "1", 1
    import numpy

    del numpy
    if _loaded:
        del os.environ[_OF_OPENBLAS]


class MathThreads:
    """The number of one worker."""

    def __init__(self) -> None:
        self._said = os.environ.get(_VARIABLE, "")
        self._is_ours = not self._said
        self._cpus = -1
        self._loaded = _loaded

    def follow(self, cpus: int) -> None:
        """What runs from now on holds so many CPUs, in units."""
        if cpus == self._cpus:
            return
        if self._is_ours:
            self._is_ours = os.environ.get(_VARIABLE, "") == self._said  # Or user code says more.
        if self._is_ours:
            os.environ[_VARIABLE] = self._said = str(max(1, cpus // RESOURCE_UNITS))
        if self._loaded and self._said.isdecimal() and int(self._said) != self._loaded:
            _setter()(int(self._said))
            self._loaded = int(self._said)
        self._cpus = cpus


@lru_cache(maxsize=1)
def _setter() -> Callable[[int], object]:
    """Return what tells numpy's OpenBLAS; another library reads the variable when it is loaded."""
    with open("/proc/self/maps", "rb") as file:
        # The sixth field is the rest of the line: a path may contain spaces.
        paths = {line.split(None, 5)[-1].rstrip(b"\n") for line in file if b"openblas" in line}
    for path in paths:
        # The loader finds a library by its soname even if an upgrade has deleted the file.
        path = path.removesuffix(b" (deleted)")
        library = _loaded_library(path) or _loaded_library(os.path.basename(path))
        for name in _SETTERS:
            if hasattr(library, name):
                found: Callable[[int], object] = getattr(library, name)
                return found
    return lambda _count: None


def _loaded_library(name: bytes) -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL(os.fsdecode(name), os.RTLD_NOLOAD)
    except OSError:
        return None
