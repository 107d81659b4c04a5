"""Limits the compute threads of numpy, torch and other libraries to the CPUs that a task holds.

Libraries that are loaded later read OMP_NUM_THREADS. Those that are already loaded, by the zygote,
a template or an earlier task, are set directly. A value that the user has set is never overridden.
"""

import contextlib
import ctypes
import os
import sys
from collections.abc import Callable, Generator
from functools import lru_cache

from zray.protocol.units import RESOURCE_UNITS

_VARIABLE = "OMP_NUM_THREADS"
_OPENBLAS_SETTERS = (
    *("scipy_openblas_set_num_threads64_", "scipy_openblas_set_num_threads"),
    *("openblas_set_num_threads64_", "openblas_set_num_threads"),
)
_SETTERS = {
    b"openblas": ("OPENBLAS_NUM_THREADS", _OPENBLAS_SETTERS),
    b"mkl_rt": ("MKL_NUM_THREADS", ("MKL_Set_Num_Threads",)),
    **dict.fromkeys((b"libgomp", b"libomp", b"libiomp"), ("", ("omp_set_num_threads",))),
}
"""By a part of a library's file name: its own variable, and the possible names of its setter."""


@contextlib.contextmanager
def one_thread() -> Generator[None]:
    """Make the libraries that are imported in this block load with one thread.

    They then start no threads before a fork. Most workers need not change the count either, which
    takes 10 ms because it recreates the threads.
    """
    is_managed = not os.environ.get(_VARIABLE)
    if is_managed:
        os.environ[_VARIABLE] = "1"
    try:
        yield
    finally:
        if is_managed and os.environ.get(_VARIABLE) == "1":
            del os.environ[_VARIABLE]


class ThreadLimits:
    """The thread limit of one worker."""

    def __init__(self) -> None:
        self._value = os.environ.get(_VARIABLE, "")
        self._is_managed = not self._value
        self._cpus = -1
        self._threads = 1
        """The thread count of the libraries that are loaded."""

    def apply(self, cpus: int) -> None:
        """Set the limit for work that holds this many CPU units."""
        if cpus == self._cpus:
            return
        self._cpus = cpus
        # User code may have set it.
        self._is_managed = self._is_managed and os.environ.get(_VARIABLE, "") == self._value
        if not self._is_managed:
            return
        threads = max(1, cpus // RESOURCE_UNITS)
        os.environ[_VARIABLE] = self._value = str(threads)
        if threads != self._threads:
            self._threads = threads
            for setter in _setters(len(sys.modules)):
                setter(threads)


@lru_cache(maxsize=1)
def _setters(_module_count: int) -> list[Callable[[int], object]]:
    """Return the setters of the loaded libraries. The argument renews the cache after imports."""
    with open("/proc/self/maps", "rb") as file:
        # The sixth field is the rest of the line: a path may contain spaces.
        paths = {line.split(None, 5)[-1].rstrip(b"\n") for line in file if b".so" in line}
    setters: list[Callable[[int], object]] = []
    for path in paths:
        # The loader finds a library by its soname even if an upgrade has deleted the file.
        path = path.removesuffix(b" (deleted)")
        file_name = os.path.basename(path)
        for marker, (variable, names) in _SETTERS.items():
            if marker in file_name and not os.environ.get(variable):
                library = _loaded_library(path) or _loaded_library(file_name)
                setters += [getattr(library, name) for name in names if hasattr(library, name)][:1]
    set_torch = getattr(sys.modules.get("torch"), "set_num_threads", None)
    if set_torch is not None and not os.environ.get("MKL_NUM_THREADS"):
        setters.append(set_torch)
    return setters


def _loaded_library(name: bytes) -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL(os.fsdecode(name), os.RTLD_NOLOAD)
    except OSError:
        return None
