"""Finds the folder of the running script, and the source files of the user's modules.

The files that the program has imported always count, unless the user has excluded them from zray.
A search adds the rest of their packages, and the files below the script's folder. That folder may
be a home directory with millions of files, so the search is best-first and has a budget.
"""

import contextlib
import heapq
import os
import stat
import sys
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import PurePath
from typing import NamedTuple

from zray.protocol import knobs
from zray.protocol.limits import SCRIPT_SEARCH_ENTRIES_MAX

from .archives import IgnoreRules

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
_EXCLUDED = "a .rayignore or `excludes` names it"
_IGNORED = "an ignore rule names it"
_PRIVATE = "only its owner may read it"


class Sources(NamedTuple):
    """The result of a search. All paths are absolute."""

    files: dict[str, int]
    """The size of each source file, the most important first."""
    omitted: dict[str, str]
    """The reason for each source file or package that must not be sent."""
    partly_read: list[str]
    """The directories that have Python files, and more entries than the search has read."""


class _Directory(NamedTuple):
    priority: int
    depth: int
    path: str
    rules: IgnoreRules
    ancestors: tuple[tuple[int, int], ...]
    """The devices and inodes of its parents, to detect symlink cycles."""
    is_private: bool = False
    """Whether only the owner may enter it. The script's folder and its parents do not count."""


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


def list_sources(
    folder: str, modules: Mapping[str, str], *, excludes: Iterable[str] = (), working_dir: str = ""
) -> Sources:
    """Return the source files of the user's modules.

    Args:
        folder: the script's folder, or "".
        modules: the file of each imported module.
        excludes: gitignore patterns. They are relative to `working_dir` if that contains the
            folder, and otherwise to the folder.
        working_dir: a directory that workers get anyway.
    """
    base = working_dir if working_dir and _contains(working_dir, folder) else folder
    search = _Search(base, tuple(excludes), modules.values())
    for path in sorted(modules.values()):
        if path.endswith(".py"):
            search.add_imported(path)
    packages = {
        os.path.dirname(path)
        for name, path in modules.items()
        if "." in name or path.endswith("/__init__.py")
    }
    roots = [folder] if folder and os.path.realpath(folder) != working_dir else []
    search.run(
        folder, [*roots, *sorted(each for each in packages if not _contains(working_dir, each))]
    )
    files = {path: size for _priority, path, size in sorted(search.found.values())}
    return Sources(files, search.omitted, search.partly_read)


def _contains(directory: str, path: str) -> bool:
    return bool(directory) and PurePath(path).is_relative_to(directory)


def _is_private(path: str) -> bool:
    mode = os.stat(path).st_mode
    others = stat.S_IXGRP | stat.S_IXOTH if stat.S_ISDIR(mode) else stat.S_IRGRP | stat.S_IROTH
    return not mode & others


class _File(NamedTuple):
    priority: int
    path: str
    nbytes: int


class _Search:
    """A best-first search.

    Args:
        base: the directory to which `excludes` are relative.
        imported: the files of the imported modules.
    """

    def __init__(self, base: str, excludes: tuple[str, ...], imported: Iterable[str]) -> None:
        self._base, self._excludes = base, excludes
        self._budget = SCRIPT_SEARCH_ENTRIES_MAX
        self._queue: list[_Directory] = []
        self._visited: set[str] = set()
        self._explicit_rules: dict[str, IgnoreRules | None] = {}
        self.found: dict[str, _File] = {}
        self.omitted: dict[str, str] = {}
        self.partly_read: list[str] = []
        self._used: dict[str, set[str]] = {}
        """By directory, the names that lead to an imported module or to an entry of sys.path."""
        for each in (*sys.path, *imported):
            path, name = os.path.split(os.path.abspath(each))
            while name and name not in self._used.setdefault(path, set()):
                self._used[path].add(name)
                path, name = os.path.split(path)

    def _chain(self, directory: str, *, has_defaults: bool) -> tuple[IgnoreRules, list[str]]:
        """Return the rules of `excludes`, and the directories whose ignore files apply.

        The list leads from the git repository, or from the base, to the directory itself.
        """
        chain = [directory, *map(str, PurePath(directory).parents)]
        base, excludes = (self._base, self._excludes) if self._base in chain else (directory, ())
        markers = (each for each in chain if os.path.exists(f"{each}/.git"))
        top = max(chain.index(base), chain.index(next(markers, directory)))
        return IgnoreRules.of(base, excludes, has_defaults=has_defaults), chain[top::-1]

    def add_imported(self, path: str) -> None:
        """Add the file of an imported module. git ignores many that a program needs."""
        directory = os.path.dirname(path)
        if directory not in self._explicit_rules:
            self._explicit_rules[directory] = self._rules_without_git(directory)
        rules = self._explicit_rules[directory]
        if rules is None or rules.ignores(path, is_directory=False):
            self.omitted[path] = _EXCLUDED
        else:
            self.found[path] = _File(_IMPORTED, path, os.stat(path).st_size)

    def _rules_without_git(self, directory: str) -> IgnoreRules | None:
        """Return the user's rules for zray in a directory, or None if they exclude it."""
        rules, chain = self._chain(directory, has_defaults=False)
        for each in chain:
            if not _contains(each, self._base or directory) and rules.ignores(
                each, is_directory=True
            ):
                return None
            rules = rules.inside(each).without_git()
        return rules

    def run(self, folder: str, roots: Iterable[str]) -> None:
        for root in roots:
            rules, chain = self._chain(root, has_defaults=True)
            for parent in chain[:-1]:
                rules = rules.inside(parent)
            below = (each for each in chain if _contains(self._base, each) or each == root)
            is_private = any(_is_private(each) for each in below if not _contains(each, folder))
            heapq.heappush(self._queue, _Directory(_IMPORTED, 0, root, rules, (), is_private))
        while self._queue and (self._budget > 0 or self._queue[0].priority == _IMPORTED):
            # The program cannot import from a directory that is unreadable or has just vanished.
            with contextlib.suppress(OSError):
                self._visit(heapq.heappop(self._queue))
        if self._queue:
            knobs.reached("SCRIPT_SEARCH_ENTRIES_MAX")
        for each in self._queue:
            if each.priority == _IMPORTABLE:
                self.omitted[each.path] = "the script's folder has too many entries to search"

    def _visit(self, directory: _Directory) -> None:
        path, status = directory.path, os.stat(directory.path)
        inode = status.st_dev, status.st_ino
        if path in self._visited:
            return
        self._visited.add(path)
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
        if is_cut and any(each.name.endswith(".py") for each in entries):
            self.partly_read.append(path)
        self._budget -= len(entries)
        for entry in entries:
            if entry.name in used or entry.name.startswith("."):
                continue
            if entry.name.endswith(".py") or not entry.is_file(follow_symlinks=False):
                self._add(directory, entry.name, max(directory.priority, _IMPORTABLE))

    def _add(self, parent: _Directory, name: str, priority: int) -> None:
        path = os.path.join(parent.path, name)
        is_known = path in self.found or path in self.omitted
        if is_known or name in _INSTALLED or not os.access(path, os.R_OK):
            return
        status = os.stat(path)
        is_directory = stat.S_ISDIR(status.st_mode)
        is_source = stat.S_ISREG(status.st_mode) and name.endswith(".py")
        if not (is_directory or is_source):
            return
        is_module = is_source or os.path.exists(f"{path}/__init__.py")
        if parent.rules.ignores(path, is_directory=is_directory):
            if is_module:
                self.omitted[path] = _IGNORED
        elif is_source and (parent.is_private or _is_private(path)):
            self.omitted[path] = _PRIVATE
        elif is_source:
            self.found[path] = _File(max(priority, _IMPORTABLE), path, status.st_size)
        else:
            priority = _OTHER if priority == _IMPORTABLE and not is_module else priority
            is_private = parent.is_private or _is_private(path)
            child = parent._replace(
                priority=priority, depth=parent.depth + 1, path=path, is_private=is_private
            )
            heapq.heappush(self._queue, child)
