"""Prefixes that attribute a line of worker output to a task or an actor class.

The prefix is optional, because C code prints without one.
"""

from __future__ import annotations

_NAME_START, _NAME_END = "\x1e", "\x1f"

CONTROL_PREFIX = "\x1ezray-"
"""The prefix of a line that carries data for the driver instead of text."""
PROGRESS_PREFIX = f"{CONTROL_PREFIX}progress "
"""The data is the state of a progress bar."""
SLOW_IMPORT_PREFIX = f"{CONTROL_PREFIX}slow-import "
"""The data is the name of a module whose import has taken more than a second."""


def name_prefix(name: str) -> str:
    """Return the prefix for lines that this task or actor class prints."""
    return f"{_NAME_START}{' '.join(name.split())}{_NAME_END}"  # split() removes both delimiters.


def split(line: str) -> tuple[str, str]:
    """Return the name in a line's prefix ("" if there is none) and the text of the line."""
    if line.startswith(_NAME_START):
        name, delimiter, text = line[1:].partition(_NAME_END)
        if delimiter:
            return name, text
    return "", line
