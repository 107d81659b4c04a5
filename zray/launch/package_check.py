"""Warns a driver if a package that it has imported has another major version on a node."""

import logging
import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zray.host.packages import Package, installed, major_of
from zray.host.paths import from_portable, import_paths
from zray.protocol import messages
from zray.protocol.runtime_env import INSTALLERS, PY_EXECUTABLE

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_IGNORED = {
    *("zray", "cloudpickle", "greenlet", "lmdb", "msgpack", "msgspec", "pathspec", "psutil"),
    *("pyzmq", "xxhash", "pip", "setuptools"),
}
"""zray or the interpreter imports these for itself."""
_YEAR_DIGITS = 4
_warned: set[str] = set()


def warn_of_other_versions(runtime: CoreWorker, job_env: Mapping[str, Any]) -> None:
    """Log one warning for all such packages. A process hears of each package only once."""
    welcome = runtime.connection.welcome
    if not welcome["in_cluster"] or welcome["role"] == "gateway":
        return
    variables = job_env.get("env_vars") or ()
    if job_env.keys() & {*INSTALLERS, PY_EXECUTABLE, "py_modules"} or "PYTHONPATH" in variables:
        return  # The job brings packages of its own.
    path = import_paths()["path"]
    own = {
        name: package
        for name, package in installed(map(from_portable, path)).items()
        if package and name not in _IGNORED and name not in _warned
        if len(major_of(package.version)) < _YEAR_DIGITS  # A calendar version has no major part.
    }
    majors = {name: major_of(package.version) for name, package in own.items()}
    rows = runtime.rpc.request(messages.Inspect("packages", {"path": path, "majors": majors}))
    texts = {
        name: f"{name} is {own[name].version} here and {row['version']} on {row['host']}"
        for name, row in sorted({row["name"]: row for row in rows}.items())
        if _is_imported(own[name])
    }
    if texts:
        _warned.update(texts)
        logging.getLogger("zray").warning(
            "zray: %s. Results may differ or fail to load: install the same major versions, or"
            ' name them in runtime_env={"pip": [...]}',
            "; ".join(texts.values()),
        )


def _is_imported(package: Package) -> bool:
    """Return whether a file in the package's RECORD is that of a loaded module."""
    site, info = os.path.split(package.path)
    try:
        with open(os.path.join(package.path, "RECORD"), errors="replace") as record:
            files = [line.partition(",")[0] for line in record]
    except OSError:  # A system's package manager may omit the list.
        return info.partition("-")[0] in sys.modules
    for file in files:
        module = sys.modules.get(file.partition(".")[0].removesuffix("/__init__").replace("/", "."))
        loaded = getattr(module, "__file__", None)
        if isinstance(loaded, str) and os.path.abspath(loaded) == os.path.abspath(f"{site}/{file}"):
            return True
    return False
