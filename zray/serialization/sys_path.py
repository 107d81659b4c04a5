"""Folders that a program imports from since its session began: workers look there, too.

What    A node tells its workers what sys.path was when the program connected. In a notebook it
        often grows later. Code that is exported then takes the new folders along, and where it is
        loaded they are looked into before anything of it is imported.
Never   takes a folder out: others may have modules from there.
"""

from __future__ import annotations

import os
import sys
from typing import Any

_known: tuple[str, ...] | None = None


def begin() -> None:
    """Note where this process imports from: others are told of it in another way."""
    global _known
    _known = tuple(sys.path)


def with_new(code: Any) -> Any:
    """Return what to pickle in place of code: itself, where no folder is new."""
    if _known is None or _known == tuple(sys.path):
        return code
    new = [os.path.abspath(entry) for entry in sys.path if entry not in _known]
    # Whoever puts a folder first wants its modules instead of others of the same name.
    at = next((at for at, entry in enumerate(sys.path) if entry in _known), 0)
    return _Placed(new[:at], new[at:], code) if new else code


class _Placed:
    """Code, and before it in the pickle what makes it importable."""

    def __init__(self, first: list[str], last: list[str], code: Any) -> None:
        self._parts = _Folders(first, last), code

    def __reduce__(self) -> Any:
        return _code_of, self._parts


class _Folders:
    def __init__(self, first: list[str], last: list[str]) -> None:
        self._parts = first, last

    def __reduce__(self) -> Any:
        return _look_in, self._parts


def _code_of(_looked: None, code: Any) -> Any:
    return code


def _look_in(first: list[str], last: list[str]) -> None:
    sys.path[:0] = [folder for folder in first if folder not in sys.path]
    sys.path += [folder for folder in last if folder not in sys.path]
