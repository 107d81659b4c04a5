"""Lays the snapshots of a job's modules over this machine's files, for the import system.

A worker keeps the driver's sys.path, and a path hook serves the entries that a snapshot covers. A
meta path finder adds the modules that the driver has found in another way, such as an editable
install. An import always reads the snapshot. A module's `__file__` is in this machine's
own copy of the project if there is one, so it keeps the data files and extension modules beside it.

Whatever a snapshot lacks is looked up on this machine, with a warning that names the module. The
runtime_env's own directories and packages take precedence, and get no warning.
"""

import os
import pickle
import pkgutil
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib import machinery
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from typing import Any, NamedTuple

from zray.host.paths import file_checksum, modified_at
from zray.host.source_finder import find_after, is_installed
from zray.host.stdlib_patches import patch
from zray.protocol.log_lines import MODULE_WARNING_PREFIX
from zray.protocol.runtime_env import ModuleManifest
from zray.serialization.module_sources import imported

DATA_ADVICE = (
    'Only Python files are sent by default: send others with runtime_env={"working_dir": ...}'
)
_MODULE_ADVICE = "Name it in py_modules, or import it in the driver if only tasks do so"
_LOADERS = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)
_IN_CHILD = f"""
import sys
sys.path[:] = path
import pickle, {__name__} as module
module.overlay.mount(*pickle.loads(state))
"""
"""It runs before multiprocessing has set sys.path, without which a child may not find zray."""


class Layer(NamedTuple):
    """An unpacked snapshot."""

    folder: str
    """The script's folder, or ""."""
    root: str
    copy: str
    """The directory that has the files below the driver's `root`. Both end with a slash."""
    manifest: ModuleManifest
    is_home: bool
    """Whether this is the driver's machine."""
    since: float
    """The time at which the job has started."""


class Overlay:
    """The snapshots that this process imports from. It is their meta path finder."""

    def __init__(self) -> None:
        self._layers: Sequence[Layer] = ()
        self._preferred: tuple[str, ...] = ()
        self._places: dict[str, str] = {}
        """The driver's path for each copy, and for each package that is elsewhere here."""
        self._omitted_names: set[str] = set()
        self._warned: set[str] = set()

    @property
    def is_away(self) -> bool:
        """Whether this process runs a snapshot on another machine than the driver's."""
        return bool(self._layers) and not self._layers[0].is_home

    def mount(self, layers: Sequence[Layer], preferred: Sequence[str]) -> None:
        """Import from these snapshots from now on. The first takes precedence.

        Args:
            preferred: the directories of the runtime_env.
        """
        self._layers, self._preferred = layers, tuple(os.path.join(each, "") for each in preferred)
        if self not in sys.meta_path:
            self._install()  # From here on, another thread's import may call find_spec().
        # A package's __path__ may name an earlier copy.
        self._places |= {each.copy: each.root for each in layers if each.copy}
        omitted = (path for each in layers for path in each.manifest.omitted)
        self._omitted_names = {
            os.path.basename(each.removesuffix("/__init__.py").removesuffix(".py"))
            for each in omitted
        }
        for layer in reversed(layers):
            if layer.folder and layer.folder not in map(os.path.normpath, sys.path):
                sys.path.insert(0, layer.folder)
        if self.is_away:  # The children of loky inherit sys.path, but no hook.
            pairs = ((self._in_copy(each, directory=True), each) for each in sys.path)
            sys.path[:] = dict.fromkeys(each for pair in pairs for each in pair if each is not None)
        sys.path_importer_cache.clear()

    def _install(self) -> None:
        from multiprocessing import spawn

        imported.install()
        imported.copy_of = self._in_copy
        sys.path_hooks.insert(0, self._path_hook)
        sys.meta_path.insert(sys.meta_path.index(machinery.FrozenImporter) + 1, self)
        prepare = partial(self._for_child, spawn.get_preparation_data)
        patch("multiprocessing.spawn.get_preparation_data", prepare)

    def _for_child(self, prepare: Any, name: str) -> dict[str, Any]:
        data: dict[str, Any] = prepare(name)
        return data | {"zray": _MountInChild(self._layers, self._preferred)}

    # -- paths -----------------------------------------------------------------------------------

    def _at_driver(self, path: str) -> str:
        """Return the driver's path for a file or directory of this machine."""
        slashed = os.path.join(os.path.abspath(path), "")
        for here, there in self._places.items():
            if slashed.startswith(here):
                return os.path.normpath(there + slashed[len(here) :])
        return os.path.normpath(slashed)

    def _in_copy(self, path: str, *, directory: bool = False) -> str | None:
        """Return the snapshot's copy of a file or directory, if it has one."""
        slashed = os.path.join(self._at_driver(path), "")
        for layer in self._layers:
            if layer.copy and slashed.startswith(layer.root):
                copy = os.path.normpath(layer.copy + slashed[len(layer.root) :])
                if os.path.isdir(copy) if directory else os.path.isfile(copy):
                    return copy
        return None

    def _path_hook(self, entry: str) -> _OverlayFinder:
        if (copy := self._in_copy(entry, directory=True)) is None:
            raise ImportError("no modules were sent for this directory", path=entry)
        entry = os.path.abspath(entry)
        own = self._at_driver(entry) if entry == copy else entry
        return _OverlayFinder(copy, own, is_home=not self.is_away)

    # -- modules by name -------------------------------------------------------------------------

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        spec = find_after(self, name, path, target)
        origin = spec.origin or "" if spec is not None and spec.has_location else ""
        if origin.startswith(self._preferred):
            return spec
        layer = next((each for each in self._layers if name in each.manifest.modules), None)
        if layer is not None and self._prefers_snapshot(origin, path):
            spec = self._sent_spec(name, layer, is_top=path is None)
            origin = spec.origin or ""
        elif spec is None and self._is_namespace(name):
            return ModuleSpec(name, None, is_package=True)
        if origin and (copy := self._in_copy(origin)) is not None:
            if target is not None and self.is_away:
                self._check_reload(name, origin, copy)
            self._check_data_files(name, origin)
        elif spec is None or spec.origin is None or origin:
            self._check_own_file(name, origin, sys.path if path is None else path)
        return spec

    def _prefers_snapshot(self, origin: str, package_path: Sequence[str] | None) -> bool:
        """Return whether the driver's file replaces what this machine's finders have found."""
        if package_path is not None:
            return not origin and not any(map(is_installed, package_path))
        root = os.path.dirname(origin.removesuffix("/__init__.py"))
        # The program decides with the entries before the installed packages.
        for entry in sys.path:
            if entry.endswith("-packages"):
                break
            if origin and self._at_driver(entry) == self._at_driver(root):
                return False
        return True

    def _sent_spec(self, name: str, layer: Layer, *, is_top: bool) -> ModuleSpec:
        place = layer.manifest.modules[name]
        if not _has_entries(os.path.dirname(place)):
            uncovered = [each for each in sys.path if not self._in_copy(each, directory=True)]
            own = find_after(self, name, uncovered) if is_top else None
            origin = "" if own is None else own.origin or ""
            if os.path.basename(origin) == os.path.basename(place):  # It has another checkout.
                here, there = (each.removesuffix("/__init__.py") for each in (origin, place))
                self._places[os.path.join(here, "")], place = os.path.join(there, ""), origin
                sys.path_importer_cache.pop(here, None)
            else:
                place = self._in_copy(place) or place
        return _source_spec(name, place)

    def _is_namespace(self, name: str) -> bool:
        modules = (each for layer in self._layers for each in layer.manifest.modules)
        return any(each.startswith(f"{name}.") for each in modules)

    # -- warnings --------------------------------------------------------------------------------

    def _check_reload(self, name: str, origin: str, copy: str) -> None:
        advice = "Reload it in the driver, or call zray.upgrade()"
        if origin == copy or not os.path.exists(origin):
            self._warn(name, f"has no file to reload, so it keeps the snapshot's text. {advice}")
        elif modified_at(origin) <= self._layers[0].since and _differs(origin, copy):
            self._warn(name, f"is reloaded from {origin}, which is not the driver's text. {advice}")

    def _check_data_files(self, name: str, origin: str) -> None:
        directory, sent = os.path.dirname(origin), self._at_driver(origin)
        for each in self._layers[0].manifest.data_files.get(sent, ()) if self.is_away else ():
            if not os.path.exists(os.path.join(directory, each)):
                self._warn(name, f"does not find {each} beside it. {DATA_ADVICE}")
                return

    def _check_own_file(self, name: str, origin: str, entries: Sequence[str]) -> None:
        """Warn if a module of the user's is not in the snapshot, and may differ from the driver's.

        Args:
            origin: its file on this machine, or "" if there is none.
        """
        layer = self._layers[0]
        if layer.is_home and origin and modified_at(origin) <= layer.since:
            return
        if reason := self._why_omitted(name.rpartition(".")[2], entries):
            found = "is read from this machine's own file" if origin else "is missing"
            self._warn(name, f"{found}. It was not sent, because {reason}. {_MODULE_ADVICE}")
        elif origin and name in layer.manifest.binaries:
            if file_checksum(origin) != layer.manifest.binaries[name]:
                self._warn(name, f"differs from the driver's: build {origin} again, or copy it")
        # Libraries generate modules in hidden directories, such as ~/.cache.
        elif origin.endswith(".py") and not is_installed(origin) and "/." not in origin:
            is_zray = name.partition(".")[0] == "zray"
            if not is_zray and (layer.folder or layer.copy):
                text = f"is read from this machine's own {origin}, which the driver has not sent"
                self._warn(name, f"{text}, so machines may run other versions. {_MODULE_ADVICE}")

    def _why_omitted(self, last_name: str, entries: Sequence[str]) -> str:
        for entry in entries if last_name in self._omitted_names else ():
            path = os.path.join(self._at_driver(entry), last_name)
            for omitted in (each.manifest.omitted for each in self._layers):
                if (
                    reason := omitted.get(f"{path}.py")
                    or omitted.get(path)
                    or omitted.get(f"{path}/__init__.py")
                ):
                    return reason
        return ""

    def _warn(self, name: str, text: str) -> None:
        if name not in self._warned:
            self._warned.add(name)
            line = f"{MODULE_WARNING_PREFIX}{name} on {os.uname().nodename} {text}\n"
            os.write(2, line.encode(errors="backslashreplace"))


overlay = Overlay()


class _MountInChild(NamedTuple):
    """Unpickles, in a child of multiprocessing, by mounting the worker's snapshots."""

    layers: Sequence[Layer]
    preferred: Sequence[str]

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (_IN_CHILD, {"path": sys.path, "state": pickle.dumps(tuple(self))})


class _OverlayFinder:
    """The path entry finder of one directory."""

    def __init__(self, copy: str, own: str, *, is_home: bool) -> None:
        self._copy = machinery.FileFinder(copy, *_LOADERS)
        self._own = machinery.FileFinder(own, *_LOADERS)
        self._is_home = is_home

    def find_spec(self, name: str, _target: object = None) -> ModuleSpec | None:
        sent, own = self._copy.find_spec(name), self._own.find_spec(name)
        if sent is None:
            return own
        if sent.origin is None:  # A namespace package, or a package whose __init__ was left out.
            return own or sent
        if self._is_home and isinstance(own and own.loader, machinery.ExtensionFileLoader):
            return own  # The driver has imported this build of the source too.
        place = os.path.join(self._own.path, os.path.relpath(sent.origin, self._copy.path))
        if not _has_entries(os.path.dirname(place)):
            return sent
        spec = _source_spec(name, place)
        if _differs(place, sent.origin):  # pkgutil and typeguard bypass the meta path finders.
            spec.loader = sent.loader
        return spec

    def invalidate_caches(self) -> None:
        self._copy.invalidate_caches()
        self._own.invalidate_caches()

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """List the modules for pkgutil, with which packages discover their plug-ins."""
        modules: dict[str, bool] = {}
        list_modules = pkgutil.iter_importer_modules  # type: ignore[attr-defined]
        for finder in (self._own, self._copy):
            modules.update(list_modules(finder, prefix))
        return iter(sorted(modules.items()))


def _source_spec(name: str, path: str) -> ModuleSpec:
    spec = spec_from_file_location(name, path)
    assert spec is not None
    return spec


def _differs(path: str, copy: str) -> bool:
    return not os.access(path, os.R_OK) or file_checksum(path) != file_checksum(copy)


def _has_entries(directory: str) -> bool:
    try:
        with os.scandir(directory) as entries:
            return any(each.name != "__pycache__" for each in entries)
    except OSError:
        return False
