"""Imports the modules of `preload`, and drops them if they are not those that a job would load."""

import importlib
import os
import sys
import sysconfig
import traceback
from collections.abc import Sequence
from importlib.machinery import PathFinder

from zray.errors import RuntimeEnvSetupError
from zray.serialization.module_sources import imported

_INSTALLED = ("/site-packages/", "/dist-packages/")


def import_module(name: str) -> None:
    """Import a module of `preload`. Raises RuntimeEnvSetupError if that fails."""
    try:
        importlib.import_module(name)
    except BaseException as error:  # A module may call sys.exit().
        lines = traceback.format_exception(error)
        lines = [each for each in lines if "importlib" not in each and __file__ not in each]
        raise RuntimeEnvSetupError(
            f"the module {name} of preload could not be imported: install or correct it, or remove"
            f" it from preload.\n{''.join(lines).rstrip()}",
            option="preload",
        ) from None


def peek(module_name: str, attribute: str) -> object:
    """Return an attribute of a loaded module, or None. getattr() would load a lazy module."""
    try:
        return object.__getattribute__(sys.modules.get(module_name), attribute)
    except AttributeError:
        return None


class PreloadedModules:
    """The modules that a template has imported. Create this before the imports.

    A template outlives edits, and a node's template serves jobs with different module paths.
    """

    def __init__(self) -> None:
        imported.install()
        self._before = set(sys.modules)
        self._origins: dict[str, str] = {}
        """The files of the top-level modules that a job could shadow."""
        self._modified_ns: dict[str, int] = {}
        """The modification times of the user's own files."""
        self._own: list[str] = []

    def record(self, names: Sequence[str]) -> None:
        """Record the files that the imports have read."""
        library = sysconfig.get_path("stdlib") + os.sep
        packages = {name.partition(".")[0] for name in names}
        for name in sys.modules.keys() - self._before:
            path = peek(name, "__file__")
            if not isinstance(path, str) or not os.path.isabs(path) or name.startswith("zray."):
                continue
            is_own = not path.startswith(library) and not any(each in path for each in _INSTALLED)
            if is_own:
                self._own.append(name)
                self._modified_ns[path] = _modified_ns(path)
            if "." not in name and (is_own or name in packages):
                self._origins[name] = path

    def drop_stale(self) -> None:
        """Unload the user's modules if one of them is edited or shadowed.

        Call this with the job's sys.path, before any of its code has run.
        """
        importlib.invalidate_caches()
        shadowed = {name for name, path in self._origins.items() if _is_shadowed(name, path)}
        is_touched = any(_modified_ns(path) != at for path, at in self._modified_ns.items())
        if not (shadowed or is_touched or imported.edited()):  # The job may have a snapshot.
            return
        for name in list(sys.modules):
            if name in self._own or name.partition(".")[0] in shadowed:
                del sys.modules[name]
                imported.forget(name)


def _is_shadowed(name: str, path: str) -> bool:
    origin = getattr(PathFinder.find_spec(name), "origin", None)
    return origin is not None and os.path.realpath(origin) != os.path.realpath(path)


def _modified_ns(path: str) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0
