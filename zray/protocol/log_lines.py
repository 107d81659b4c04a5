"""Lines of a worker that say what printed them.

What    named() puts the name of a task or an actor's class before a line; split() takes it off.
Never   tells where a line ends, or refuses one: C code prints without a name.
"""

from __future__ import annotations

_BEGINS, _ENDS = "\x1e", "\x1f"

MARK = "\x1ezray-progress "
"""What a line begins with that is the state of a progress bar, and no text for people."""


def named(name: str) -> str:
    """Return what a line of this name begins with."""
    return f"{_BEGINS}{' '.join(name.split())}{_ENDS}"  # Both marks are white space to split().


def split(line: str) -> tuple[str, str]:
    """Return the name ("" where there is none) and the text of a line."""
    if line.startswith(_BEGINS):
        name, found, text = line[1:].partition(_ENDS)
        if found:
            return name, text
    return "", line
