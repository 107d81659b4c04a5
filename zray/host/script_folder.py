"""Finds the folder of the running script, and the Python source files below it.

The folder may be a home directory with millions of files. The search is therefore best-first and
has a budget: it begins with what the program has imported, and with the packages on sys.path.
"""

from __future__ import annotations

import contextlib
import heapq
import os
import stat
import sys
from collections.abc import Iterable
from itertools import islice
from pathlib import PurePath
from typing import NamedTuple

from zray.protocol import knobs
from zray.protocol.limits import (
    SCRIPT_MODULES_BYTES_MAX,
    SCRIPT_MODULES_FILES_MAX,
    SCRIPT_SEARCH_ENTRIES_MAX,
)

from .archives import ArchiveEntry, IgnoreRules

_INSTALLED = frozenset(("site-packages", "dist-packages"))
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_ZRAY = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_IMPORTED, _IMPORTABLE, _OTHER = range(3)
"""The priorities of files and directories."""
_OTHER_ENTRIES_MAX = knobs.raises(1000)
"""The entries that are read of a directory below a script that is no package, because it may hold a
data set. Other machines cannot import further modules, unless the driver has imported them."""
_DIRECTORY_COST = 10
"""A directory takes about as long to inspect as this many entries take to list."""


class Sources(NamedTuple):
    """The source files that a search has found."""

    entries: list[ArchiveEntry]
    omitted: list[str]
    """The names of those that exceed the limits, the most important first."""


class _Directory(NamedTuple):
    priority: int
    depth: int
    path: str
    rules: IgnoreRules
    ancestors: tuple[tuple[int, int], ...]
    """The devices and inodes of its parents, to detect symlink cycles."""


def find() -> str | None:
    """Return the folder from which this program imports its own modules, if it has one.

    For a notebook, a prompt or an installed tool, that is the current directory.
    """
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    file, module = getattr(main, "__file__", None) or "", getattr(spec, "name", "")
    if module.startswith("zray."):
        return None
    try:
        candidates = [os.getcwd()]
    except FileNotFoundError:
        return None
    if os.path.isfile(file):
        candidates.insert(0, str(PurePath(os.path.realpath(file)).parents[module.count(".")]))
    # Every node has these already. Only a plain script beside zray's package has its own modules.
    installed = {os.path.dirname(sys.executable), os.path.dirname(os.__file__)}
    if module or not os.path.isfile(file):
        installed.add(os.path.dirname(_ZRAY))
    installed = set(map(os.path.realpath, installed))
    on_path = {os.path.realpath(each): os.path.abspath(each) for each in reversed(sys.path)}
    for each in candidates:
        if each in on_path and each not in installed and _INSTALLED.isdisjoint(each.split(os.sep)):
            return on_path[each]
    return None


def list_sources(folder: str, *, excludes: Iterable[str] = (), working_dir: str = "") -> Sources:
    """Return the source files below a folder that no ignore rule excludes.

    Args:
        excludes: gitignore patterns. They are relative to `working_dir` if that contains the
            folder, and otherwise to the folder.
    """
    search = _Search(folder)
    search.run(_inherited_rules(folder, excludes, working_dir))
    sources, nbytes = Sources([], []), 0
    for _priority, entry in sorted(search.found):
        fits = nbytes + entry.nbytes <= SCRIPT_MODULES_BYTES_MAX
        if fits and len(sources.entries) < SCRIPT_MODULES_FILES_MAX:
            sources.entries.append(entry)
            nbytes += entry.nbytes
        else:
            if fits:
                knobs.reached("SCRIPT_MODULES_FILES_MAX")
            else:
                knobs.reached("SCRIPT_MODULES_BYTES_MAX")
            sources.omitted.append(entry.name)
    sources.entries.sort()
    return sources


def _inherited_rules(folder: str, excludes: Iterable[str], working_dir: str) -> IgnoreRules:
    """Return the rules of the folder's parents, up to its git repository or the working_dir."""
    chain = [folder, *map(str, PurePath(folder).parents)]
    base = working_dir if working_dir in chain else folder
    repository = next((each for each in chain if os.path.exists(f"{each}/.git")), folder)
    rules = IgnoreRules.of(base, excludes)
    for parent in reversed(chain[1 : 1 + max(chain.index(base), chain.index(repository))]):
        rules = rules.inside(parent)
    return rules


class _Search:
    def __init__(self, folder: str) -> None:
        self._folder, self._prefix = folder, os.path.join(folder, "")
        self._budget = SCRIPT_SEARCH_ENTRIES_MAX
        self._queue: list[_Directory] = []
        self.found: list[tuple[int, ArchiveEntry]] = []
        self._used: dict[str, set[str]] = {}
        """By directory, the names that lead to an imported module or to an entry of sys.path."""
        for each in (*sys.path, *_imported_files()):
            path = os.path.abspath(each)
            while path.startswith(self._prefix) and path != folder:
                path, name = os.path.split(path)
                self._used.setdefault(path, set()).add(name)

    def run(self, rules: IgnoreRules) -> None:
        self._queue.append(_Directory(_IMPORTED, 0, self._folder, rules, ()))
        while self._queue and (self._budget > 0 or self._queue[0].priority == _IMPORTED):
            # The program cannot import from a directory that is unreadable or has just vanished.
            with contextlib.suppress(OSError):
                self._visit(heapq.heappop(self._queue))
        if self._queue:
            knobs.reached("SCRIPT_SEARCH_ENTRIES_MAX")

    def _visit(self, directory: _Directory) -> None:
        path, status = directory.path, os.stat(directory.path)
        inode = status.st_dev, status.st_ino
        self._budget -= _DIRECTORY_COST
        is_environment = any(os.path.exists(f"{path}/{each}") for each in _ENVIRONMENT_MARKERS)
        if inode in directory.ancestors or path == _ZRAY or (is_environment and directory.depth):
            return
        directory = directory._replace(
            rules=directory.rules.inside(path), ancestors=(*directory.ancestors, inode)
        )
        used = self._used.get(path, set())
        for name in used:
            self._add(directory, name, _IMPORTED)
        count = _OTHER_ENTRIES_MAX if directory.priority == _OTHER else max(0, self._budget // 2)
        with os.scandir(path) as listing:
            entries = list(islice(listing, count))
            is_cut = next(listing, None) is not None
        if is_cut and directory.priority == _OTHER:
            knobs.reached("_OTHER_ENTRIES_MAX")
        elif is_cut:
            knobs.reached("SCRIPT_SEARCH_ENTRIES_MAX")
        self._budget -= len(entries)
        for entry in entries:
            if entry.name in used or entry.name.startswith("."):
                continue
            if entry.name.endswith(".py") or not entry.is_file(follow_symlinks=False):
                self._add(directory, entry.name, max(directory.priority, _IMPORTABLE))

    def _add(self, parent: _Directory, name: str, priority: int) -> None:
        path = os.path.join(parent.path, name)
        if name in _INSTALLED or not os.access(path, os.R_OK):
            return
        status = os.stat(path)
        is_directory = stat.S_ISDIR(status.st_mode)
        is_source = stat.S_ISREG(status.st_mode) and name.endswith(".py")
        if not (is_directory or is_source) or parent.rules.ignores(path, is_directory=is_directory):
            return
        if is_source:
            relative = path.removeprefix(self._prefix)
            entry = ArchiveEntry(relative, path, 0o644, status.st_size, status.st_mtime_ns)
            self.found.append((priority, entry))
            return
        if priority == _IMPORTABLE and not os.path.exists(f"{path}/__init__.py"):
            priority = _OTHER
        child = parent._replace(priority=priority, depth=parent.depth + 1, path=path)
        heapq.heappush(self._queue, child)


def _imported_files() -> list[str]:
    files = []
    for module in list(sys.modules.values()):
        with contextlib.suppress(AttributeError):  # getattr() would load a lazy module.
            files.append(object.__getattribute__(module, "__file__"))
    return [each for each in files if isinstance(each, str) and "-packages/" not in each]
