"""Prefixes that attribute a line of worker output to a task or an actor class.

The prefix is optional, because C code prints without one.
"""

from __future__ import annotations

_BEGINS, _ENDS = "\x1e", "\x1f"

MARK = "\x1ezray-progress "
"""The prefix of a line that carries the state of a progress bar instead of text."""


def named(name: str) -> str:
    """Return the prefix for lines that this task or actor class prints."""
    return f"{_BEGINS}{' '.join(name.split())}{_ENDS}"  # split() removes both delimiters.


def split(line: str) -> tuple[str, str]:
    """Return the name in a line's prefix ("" if there is none) and the text of the line."""
    if line.startswith(_BEGINS):
        name, delimiter, text = line[1:].partition(_ENDS)
        if delimiter:
            return name, text
    return "", line
