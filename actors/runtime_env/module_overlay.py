"""Lays the copy of a script's modules over that script's folder, for the import system.

A worker keeps the driver's sys.path, and a path hook serves the entries below the folder. A module
comes from the copy unless this machine has the same source at the driver's path. A stale file is
therefore never imported, and a project that is also on this machine keeps the data files and
extension modules beside its sources. Whatever the copy lacks is looked up in the folder.
"""

from __future__ import annotations

import os
import pkgutil
import sys
from collections.abc import Iterator
from importlib import machinery
from pathlib import Path

_LOADERS = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)
_copies: dict[str, str] = {}
"""The current copy of each folder."""
_folders: dict[str, str] = {}
"""The folder behind each copy, and behind itself. A package's __path__ may name an earlier copy."""


def mount(folder: str, copy: str) -> None:
    """Import a folder's modules from `copy` from now on, which may be the folder itself."""
    if _path_hook not in sys.path_hooks:
        sys.path_hooks.insert(0, _path_hook)
    _copies[folder] = copy
    _folders[folder] = _folders[copy] = folder
    if folder not in map(os.path.normpath, sys.path):
        sys.path.insert(0, folder)
    # A child process of multiprocessing inherits sys.path, but not the hook.
    path = []
    for entry in sys.path:
        if (relative := _relative(entry, folder)) is not None:
            twin = os.path.normpath(os.path.join(copy, relative))
            path += [twin] if os.path.isdir(twin) else []
        path.append(entry)
    sys.path[:] = dict.fromkeys(path)
    sys.path_importer_cache.clear()


def _relative(entry: str, root: str) -> str | None:
    path = Path(os.path.normpath(entry))
    return str(path.relative_to(root)) if path.is_relative_to(root) else None


def _path_hook(entry: str) -> _OverlayFinder:
    for root in sorted(_folders, key=len, reverse=True):
        if (relative := _relative(entry, root)) is not None:
            folder = _folders[root]
            if (copy := Path(_copies[folder], relative)).is_dir():
                return _OverlayFinder(str(copy), str(Path(folder, relative)))
    raise ImportError("no modules were sent for this directory", path=entry)


class _OverlayFinder:
    """The path entry finder of one directory."""

    def __init__(self, copy: str, original: str) -> None:
        self._copy = machinery.FileFinder(copy, *_LOADERS)
        self._original = machinery.FileFinder(original, *_LOADERS)

    def find_spec(self, name: str, _target: object = None) -> machinery.ModuleSpec | None:
        sent, local = self._copy.find_spec(name), self._original.find_spec(name)
        if sent is None or local is None:
            return sent or local
        return local if _is_same_source(sent.origin, local.origin) else sent

    def invalidate_caches(self) -> None:
        self._copy.invalidate_caches()
        self._original.invalidate_caches()

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """List the modules for pkgutil, with which packages discover their plug-ins."""
        modules: dict[str, bool] = {}
        list_modules = pkgutil.iter_importer_modules  # type: ignore[attr-defined]
        for finder in (self._original, self._copy):
            modules.update(list_modules(finder, prefix))
        return iter(sorted(modules.items()))


def _is_same_source(sent: str | None, local: str | None) -> bool:
    if sent is None or local is None:  # A namespace package has no file.
        return sent == local
    try:
        return Path(sent).read_bytes() == Path(local).read_bytes()
    except OSError:
        return False
