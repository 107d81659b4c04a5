"""The versions of the installed packages. importlib.metadata would read a file for each one."""

import contextlib
import os
import re
from collections.abc import Iterable
from typing import NamedTuple

_DIST_INFO = re.compile(r"([^-]+)-(\d[^-]*)\.dist-info")


class Package(NamedTuple):
    """An installed distribution."""

    version: str
    path: str
    """Its .dist-info directory."""


def major_of(version: str) -> str:
    return version.partition(".")[0]


def installed(import_path: Iterable[str]) -> dict[str, Package | None]:
    """Return the packages by normalized name. None means that a directory has two versions."""
    packages: dict[str, Package | None] = {}
    for directory in dict.fromkeys(import_path):
        found: dict[str, Package | None] = {}
        with contextlib.suppress(OSError):  # An import skips such an entry too.
            for match in filter(None, map(_DIST_INFO.fullmatch, os.listdir(directory))):
                name = re.sub(r"[_.]+", "-", match[1]).lower()
                package = Package(match[2], os.path.join(directory, match[0]))
                found[name] = None if name in found else package
        packages = found | packages
    return packages
