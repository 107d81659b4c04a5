"""Tells workers about the entries that a program has added to sys.path since it connected.

The node gives its workers the sys.path that the program had at that time, but a notebook often
extends it later. Exported code therefore carries the new entries, and loading it adds them before
anything is imported. Entries are never removed, because other code may depend on them.
"""

import os
import sys
from typing import Any

from zray.alias.activation import follow_driver

_initial: tuple[str, ...] | None = None


def record_initial() -> None:
    """Record the initial sys.path, which workers get from the node."""
    global _initial
    _initial = tuple(sys.path)


def with_new_entries(code: Any) -> Any:
    """Wrap code with the new entries of sys.path, or return it unchanged if there are none."""
    if _initial is None or _initial == tuple(sys.path):
        return code
    new = [os.path.abspath(entry) for entry in sys.path if entry not in _initial]
    # Entries that the program has prepended must shadow other modules in the worker too.
    at = next((at for at, entry in enumerate(sys.path) if entry in _initial), 0)
    return _CodeWithPath(new[:at], new[at:], code) if new else code


class _CodeWithPath:
    """Pickles as the new sys.path entries, followed by the code that needs them."""

    def __init__(self, first: list[str], last: list[str], code: Any) -> None:
        self._parts = _PathEntries(first, last), code

    def __reduce__(self) -> Any:
        return _code_of, self._parts


class _PathEntries:
    def __init__(self, first: list[str], last: list[str]) -> None:
        self._parts = first, last

    def __reduce__(self) -> Any:
        return _look_in, self._parts


def _code_of(_extended: None, code: Any) -> Any:
    return code


def _look_in(first: list[str], last: list[str]) -> None:
    sys.path[:0] = [entry for entry in first if entry not in sys.path]
    sys.path += [entry for entry in last if entry not in sys.path]
    follow_driver()
