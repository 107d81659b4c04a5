"""The import hook that records the source text of each of the user's modules.

Python keeps no source, and a file may be edited at any time after its import. `import zray`
therefore installs this hook, so this file imports nothing slow. A driver or a worker later replaces
the hook with a subclass (zray/serialization/module_sources.py).
"""

import os
import site
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import cache_from_source
from threading import get_ident
from types import CodeType, ModuleType
from typing import NamedTuple

from zray.protocol.version import PYTHON

STARTED_AT = time.time()
EARLIER_MODULES = frozenset(sys.modules)
"""The modules that the program has imported before zray."""
texts: dict[str, bytes] = {}
"""The text that the latest import of each absolute path has run."""
_get_code = SourceFileLoader.get_code
_running: set[tuple[int, str, int]] = set()
"""The thread, the module and the id() of the finder, for each call that find_after() is in."""


class SourceFile(NamedTuple):
    """A text to run, and a file that contains it."""

    path: str
    text: bytes

    def compile(self, loader: SourceFileLoader) -> CodeType | None:
        """Return code that names this file, because numba keys its cache by a function's file."""
        if self.path == loader.path and not _may_have_stale_bytecode(self.path):
            return _get_code(loader, loader.name)
        return loader.source_to_code(self.text, self.path)


class SourceFinder:
    """A meta path finder that asks the other finders, and loads the user's modules itself."""

    def install(self) -> None:
        if not any(isinstance(each, type(self)) for each in sys.meta_path):
            others = (each for each in sys.meta_path if not isinstance(each, SourceFinder))
            sys.meta_path[:] = [self, *others]

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module. Only importlib.reload() passes a `target`."""
        spec = None if name.partition(".")[0] == "zray" else self._find(name, path, target)
        if spec is None or spec.origin is None or not isinstance(spec.loader, SourceFileLoader):
            return spec
        if self._is_own(name, spec.origin):
            select = partial(self._select, name, spec.origin, is_reload=target is not None)
            if type(spec.loader) in (SourceFileLoader, _Loader):
                spec.loader = _Loader(name, spec.origin, select)
            elif has_file(spec.loader):  # A library instruments the module with its own loader.
                spec.loader.path = select().path
        return spec

    def _find(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None
    ) -> ModuleSpec | None:
        return find_after(self, name, path, target)

    def _is_own(self, _name: str, path: str, /) -> bool:
        return not is_installed(path)

    def _select(self, name: str, path: str, *, is_reload: bool) -> SourceFile:
        """Return the text that a module runs, and record it."""
        with open(path, "rb") as file:
            text = texts[os.path.abspath(path)] = file.read()
        return SourceFile(path, text)


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, select: Callable[[], SourceFile]) -> None:
        super().__init__(name, path)
        self._select = select

    def get_code(self, fullname: str) -> CodeType | None:
        return self._select().compile(self)

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        """Leave the finder out of the pickle of a module that is sent by value."""
        return SourceFileLoader, (self.name, self.path)


def find_after(
    finder: object, name: str, path: Sequence[str] | None, target: ModuleType | None = None
) -> ModuleSpec | None:
    """Ask the finders that follow one on sys.meta_path. They may delegate to it in turn."""
    start = next((at + 1 for at, each in enumerate(sys.meta_path) if each is finder), 0)
    for each in sys.meta_path[start:]:
        if hasattr(each, "find_spec") and (call := (get_ident(), name, id(each))) not in _running:
            try:
                _running.add(call)
                if (spec := each.find_spec(name, path, target)) is not None:
                    return spec
            finally:
                _running.discard(call)
    return None


def has_file(loader: SourceFileLoader) -> bool:
    """Return False for a loader that takes a module's text from somewhere else."""
    return type(loader).get_data is SourceFileLoader.get_data or os.path.exists(loader.path)


def _may_have_stale_bytecode(path: str) -> bool:
    """Python's own check misses an edit within the same second that keeps the file's size."""
    try:
        cached_at = os.stat(cache_from_source(path)).st_mtime
        return cached_at <= os.stat(path).st_mtime < int(cached_at) + 1
    except OSError:
        return False


def is_installed(path: str) -> bool:
    return "-packages/" in path or path.startswith(_library_directories())


@cache
def _library_directories() -> tuple[str, ...]:
    # sysconfig would add 6 ms to each init().
    extensions = os.path.join(sys.base_exec_prefix, sys.platlibdir, f"python{PYTHON}")
    return (os.path.dirname(os.__file__), extensions, *site.getsitepackages())


def _read_earlier_modules() -> dict[str, bytes]:
    found = {}
    for module in [*sys.modules.values()]:
        with suppress(AttributeError, KeyError, OSError):  # getattr() would load a lazy module.
            path = object.__getattribute__(module, "__dict__")["__file__"]
            if type(path) is str and path.endswith(".py") and not is_installed(path):
                with open(path, "rb") as file:
                    found[os.path.abspath(path)] = file.read()
    return found


earlier_texts = _read_earlier_modules()
"""The text that each of the user's EARLIER_MODULES had at `import zray`, by its absolute path."""
