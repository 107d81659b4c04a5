"""Explains on other systems that zray needs Linux.

`import zray` must work everywhere, because pytest loads zray's plugin in every project that has it
installed. On macOS the other modules can be imported too, and starting a node or a session fails.
On Windows they cannot, so their import gives the explanation.
"""

import sys
from importlib.machinery import PathFinder
from typing import Any

_PORTABLE = (
    *("zray.cli", "zray.errors", "zray.exceptions", "zray.pytest_plugin"),
    *("zray.serialization", "zray.serialization.exception_fields"),
)


class UnsupportedSystemError(ImportError):
    """A module of zray cannot be imported on this operating system."""


def needs_linux() -> str:
    """Return the explanation for this system."""
    system = {"darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
    return (
        f"zray needs Linux, and this system is {system}: run the program in a Linux container or"
        " virtual machine, or on Windows in WSL 2"
    )


class ImportGuard:
    """An entry of sys.meta_path that refuses the modules of zray which need a POSIX system."""

    def find_spec(self, name: str, path: Any = None, _target: Any = None) -> None:
        if name.startswith("zray.") and name not in _PORTABLE and PathFinder.find_spec(name, path):
            raise UnsupportedSystemError(needs_linux(), name=name)
