"""Puts the alias on the import path of a driver, a worker and their subprocesses."""

import os
import sys
from collections.abc import MutableMapping
from importlib.machinery import PathFinder

from zray import errors

DIRECTORY = os.path.join(os.path.dirname(os.path.abspath(__file__)), "path")
"""The entry of sys.path that provides the package `ray`."""
RAY_VERSION = "2.55.1"
"""The version that the alias in DIRECTORY reports."""
_SUFFIX = os.path.join(os.sep, "zray", "alias", "path")
"""The end of DIRECTORY, which is the same wherever zray is installed."""


def install_as_ray() -> None:
    """Make ``import ray`` load zray in this process, its workers and its subprocesses.

    Call this function before importing a library that uses Ray. Calling it again has no effect.
    ``zray-node run --as-ray`` does the same for a script (docs/guides/from-ray.md).

    Raises:
        UserError: this process has already imported the real Ray.
    """
    _refuse_real_ray("restart the program or its kernel, and call zray.install_as_ray() first")
    file = find_ray()
    if is_alias(file) and not str(file).startswith(DIRECTORY):
        # The environment's installed alias keeps precedence, because it may report another version.
        if DIRECTORY not in sys.path:
            sys.path.append(DIRECTORY)
        return
    if not is_alias(file):
        sys.path[:] = [DIRECTORY, *(entry for entry in sys.path if entry != DIRECTORY)]
    add_to_python_path(os.environ)


def follow_driver() -> None:
    """Activate this node's copy of the alias if the sys.path from the driver has the driver's copy.

    Raises UserError if this worker has already imported the real Ray.
    """
    if is_active():
        sys.path[:] = dict.fromkeys(DIRECTORY if _is_entry(each) else each for each in sys.path)
        _refuse_real_ray("do not preload Ray, or a library that imports it, on this node")
        install_as_ray()


def is_active() -> bool:
    """Return whether this process runs under the alias."""
    return any(map(_is_entry, sys.path))


def add_to_python_path(environ: MutableMapping[str, str]) -> None:
    """Put the alias first in PYTHONPATH, so that subprocesses run under it."""
    entries = environ["PYTHONPATH"].split(os.pathsep) if environ.get("PYTHONPATH") else []
    environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([DIRECTORY, *entries]))


def find_ray(path: list[str] | None = None) -> str | None:
    """Return the file that `import ray` would load from a path, by default from sys.path."""
    spec = PathFinder.find_spec("ray", path)
    return None if spec is None else spec.origin


def is_alias(file: str | None) -> bool:
    """Return whether a `ray/__init__.py` is a copy of the alias, without importing it."""
    if file is None:
        return False
    try:
        with open(file, "rb") as source:
            return b"from zray.alias" in source.read(1024)
    except OSError:
        return False


def _refuse_real_ray(advice: str) -> None:
    imported = sys.modules.get("ray")
    if imported is not None and not is_alias(file := getattr(imported, "__file__", None)):
        raise errors.UserError(
            "`ray` cannot become an alias of zray, because this process has already imported the"
            f" real Ray ({file}): {advice}"
        )


def _is_entry(entry: object) -> bool:
    return isinstance(entry, str) and entry.endswith(_SUFFIX)
