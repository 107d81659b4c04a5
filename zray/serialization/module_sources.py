"""Records the source of the user's modules as a process imports them, and imports stored source.

A journal has the source that has run its calls. A comparison with the current files detects a
change of code, and the stored source can replay those calls. Two texts are the same code if their
syntax trees are equal, so comments and formatting do not count.

The source is read at the import, because the file may be edited at any later time. A *pinned*
module is imported from a given text instead of its file. The user's modules are those outside the
standard library and site-packages, and the package of an actor's class wherever it is installed.

A reload and a load by path read the real file, unless a recovery repeats them with the stored code.
"""

import importlib.util
import io
import linecache
import os
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

from zray.host.source_finder import (
    SourceFile,
    SourceFinder,
    find_after,
    has_file,
    is_installed,
    texts,
)
from zray.host.stdlib_patches import patch

from . import sources, stored_code
from .source_records import Source

SCRIPT = "__main__"
CLASS_SOURCE = "<the module of the class>"
"""The further name under which a shard reports the source that defines the class of its keys."""
_get_code = SourceFileLoader.get_code


def script_source() -> Source | None:
    """Return the script from which this worker has last loaded code, if there is one."""
    path = getattr(sys.modules[SCRIPT], "__file__", "")
    text = sources.text_of(path)
    return Source(SCRIPT, path, text) if text else None


def source_of(module: str) -> Source | None:
    """Return the current text of a module that this process has imported from a file."""
    return _read(module, getattr(sys.modules.get(module), "__file__", None) or "")


class ModuleSources(SourceFinder):
    """The sources of one process, and the import hook that selects them."""

    def __init__(self) -> None:
        self.known: dict[str, Source] = {}
        """The modules that this process has imported, and the stored ones that it must keep."""
        self.changes = 0
        """The number of updates of `known`."""
        self.copy_of: Callable[[str], str | None] = lambda _path: None
        """Returns the file in the job's snapshot whose text replaces that of a file, if any."""
        self.write_copy: Callable[[Source], str] = lambda source: source.path
        """Returns a new file with a stored text."""
        self.on_load: Callable[[Source, bool], None] | None = None
        """Called with each module that is about to run, and True for a reload or a load by path."""
        self._pinned: dict[str, Source] = {}
        self._stored: dict[str, Source] = {}
        self._packages: set[str] = set()
        self._is_journaled = self._is_recovering = False

    def _is_own(self, name: str, path: str, /) -> bool:
        is_kept = name in self._pinned or name.partition(".")[0] in self._packages
        return is_kept or not is_installed(path) or self.copy_of(path) is not None

    def _select(self, name: str, path: str, *, is_reload: bool) -> SourceFile:
        pinned = self._pinned.get(name)
        if is_reload:
            text = self._load_file(name, path).text
        else:
            text = pinned.text if pinned else _text_of(self.copy_of(path) or path)
        self._add(source := Source(name, path, text))
        texts[os.path.abspath(path)] = text
        if self.on_load is not None and pinned is None:
            self.on_load(source, is_reload)
        return self._file_with(source)

    def _load_file(self, module: str, path: str) -> Source:
        """Return and record the text for a reload or a load by path."""
        name = _by_path(module, path)
        stored = self._stored.get(name) or self._stored.get(module)
        if self._is_recovering and stored and _by_path(module, stored.path) == name:
            source = Source(name, path, stored.text)
        else:
            source = _read(name, path) or Source(name, path, _text_of(path))
        self._add(source)
        return source

    def _file_with(self, source: Source) -> SourceFile:
        """Return the module's own file if that has the text, and otherwise a copy."""
        if source == _read_file(source.name, source.path, source.path):
            linecache.cache.pop(source.path, None)
            return SourceFile(source.path, source.text)
        _show_in_inspect(source)
        copy = self.copy_of(source.path)
        if copy is None or _text_of(copy) != source.text:
            copy = self.write_copy(source)
        return SourceFile(copy, source.text)

    def install(self) -> None:
        """Also patch the standard loader, because a load by path calls no import hook."""
        super().install()

        def get_code(loader: SourceFileLoader, module: str) -> CodeType | None:
            path = os.fspath(loader.path)
            is_own = module.partition(".")[0] != "zray" and self._is_own(module, path)
            if not (is_own and has_file(loader)):
                return _get_code(loader, module)
            source = self._load_file(module, path)
            if self.on_load is not None:
                self.on_load(Source(module, path, source.text), True)
            return self._file_with(source).compile(loader)

        patch("importlib.machinery.SourceFileLoader.get_code", get_code)

    @contextmanager
    def recovering(self) -> Generator[None]:
        """Give the reloads and the loads by path of the stored code their stored texts."""
        outer, self._is_recovering = self._is_recovering, True
        try:
            yield
        finally:
            self._is_recovering = outer

    def _add(self, source: Source) -> None:
        earlier = self.known.get(source.name, self._pinned.pop(source.name, source))
        self.known[source.name] = source
        self.changes += 1
        if self._is_journaled:
            stored_code.add_source(source)
            if not source.is_same_code(earlier) and (runtime := sources.current_runtime()):
                runtime.hooks.on_unreplayable()  # A replay has only one text for each module.

    def add_packages_of(self, cls: type) -> None:
        """Count the package of an actor's class, or of a shard's instances, as the user's."""
        if cls.__module__.startswith("zray."):
            cls = getattr(cls, "instance_class", cls)
        package = cls.__module__.partition(".")[0]
        if package in (SCRIPT, "zray", *self._packages) or package in sys.stdlib_module_names:
            return
        self._packages.add(package)
        for name, module in [*sys.modules.items()]:
            if name.partition(".")[0] == package and name not in self.known:
                path = getattr(module, "__dict__", {}).get("__file__") or ""
                if path.endswith(".py") and (source := _read(name, path)):
                    self._add(source)

    def store(self) -> dict[str, bytes]:
        """Have the journals copy all sources, also those of later imports. Return the digests."""
        self._is_journaled = True
        return {name: stored_code.add_source(each) for name, each in self.known.copy().items()}

    # -- Changes ---------------------------------------------------------------------------------

    def changed(self, stored: Iterable[Source]) -> list[str]:
        """Return the stored modules for which this process has, or would import, other code.

        A module that is not imported yet is pinned, so that a later edit cannot falsify the result.
        """
        names = []
        for old in stored:
            current = self.known.get(old.name) or self._pinned.get(old.name)
            if current is None:
                current = _read(old.name, _locate(old.name) or old.path)
                if current is not None and old.is_same_code(current):
                    self._pinned[old.name] = current
            if not old.is_same_code(current):
                names.append(old.name)
        return names

    def edited(self) -> list[Source]:
        """Return the current text of each module that was edited after this process had read it."""
        held = self._pinned | self.known
        # A reloaded module follows its real file, which its second entry stands for.
        reloaded = {(name.partition(":")[0], held[name].text) for name in held if ":" in name}
        latest = (each for each in held.values() if (each.name, each.text) not in reloaded)
        pairs = [(each, _read(each.name, each.path)) for each in latest]
        return [new for old, new in pairs if new is not None and not old.is_same_code(new)]

    def pin(self, stored: Sequence[Source]) -> bool:
        """Import these sources from now on. Return False if this process has other versions."""
        held = self._pinned | self.known
        if not all(each.is_same_code(held.get(each.name, each)) for each in stored):
            return False
        for each in stored:
            self._stored[each.name] = each
            if each.name not in self.known:
                self._add(each)
                self._pinned[each.name] = each
        return True

    def forget(self, name: str) -> None:
        """Record that a module is no longer imported."""
        self.known.pop(name, None)

    def unload(self) -> None:
        """Drop the imported modules. Only a worker that has not run any work yet may do so."""
        for name in self.known.keys() - self._pinned.keys():
            del self.known[name]
            sys.modules.pop(name, None)

    def _find(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None
    ) -> ModuleSpec | None:
        """Find a pinned module, or a namespace package above one, even if its file is gone."""
        spec = find_after(self, name, path, target)
        if (source := self._pinned.get(name)) is not None:
            file = spec.origin or "" if spec else ""
            is_there = os.path.basename(file) == os.path.basename(source.path)
            return importlib.util.spec_from_file_location(name, file if is_there else source.path)
        if spec is None and any(each.startswith(f"{name}.") for each in [*self._pinned]):
            return ModuleSpec(name, None, is_package=True)
        return spec


imported = ModuleSources()


def _by_path(module: str, path: str) -> str:
    return f"{module}:{os.path.basename(path)}"


def _read(name: str, path: str) -> Source | None:
    """Return the text that a load would get. Only an import prefers the snapshot to the file."""
    real = _read_file(name, path, path) if ":" in name else None
    return real or _read_file(name, path, (path and imported.copy_of(path)) or path)


def _read_file(name: str, path: str, text_path: str) -> Source | None:
    try:
        return Source(name, path, _text_of(text_path))
    except OSError:
        return None


def _text_of(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _show_in_inspect(source: Source) -> None:
    """inspect finds a class through `__file__`. linecache keeps an entry that has no time."""
    lines = io.StringIO(importlib.util.decode_source(source.text)).readlines()
    linecache.cache[source.path] = len(source.text), None, lines, source.path


def find_module(name: str) -> ModuleSpec | None:
    """Find a module as an import would, but without running the packages above it."""
    package, _dot, last = name.rpartition(".")
    if not package:
        return find_after(imported, name, None)
    parent = find_module(package)
    if parent is None or parent.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(last, [*parent.submodule_search_locations])


def _locate(name: str) -> str:
    spec = find_module(name)
    return spec.origin or "" if spec is not None and spec.has_location else ""


def is_users_class(cls: type) -> bool:
    """Return whether a class is neither zray's nor that of an installed library."""
    package = cls.__module__.partition(".")[0]
    return package != "zray" and not is_library(package)


def is_library(package: str) -> bool:
    module = None if package == "__main__" else sys.modules.get(package)
    if module is None:
        return False
    path = vars(module).get("__file__") or next(iter(vars(module).get("__path__", ())), None)
    return is_installed(path) if path else package in sys.stdlib_module_names
