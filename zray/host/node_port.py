"""Remembers a node's port, so that it restarts where other nodes expect it."""

from __future__ import annotations

import os

_FILE = "node.port"


def save(directory: str, port: int) -> None:
    """Save the port. Raises OSError if the write fails."""
    path = os.path.join(directory, _FILE)
    with open(f"{path}.new", "w") as file:
        file.write(f"{port}\n")
    os.replace(f"{path}.new", path)


def load(directory: str) -> int:
    """Return the port of the last node in a directory, or 0."""
    try:
        with open(os.path.join(directory, _FILE)) as file:
            return int(file.read())
    except (OSError, ValueError):
        return 0
