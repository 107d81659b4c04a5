"""Remembers a node's port, so that it restarts where other nodes expect it."""

import os

from zray.host.fsync import write_atomically

_FILE = "node.port"


def save(directory: str, port: int) -> None:
    """Save the port. Raises OSError if the write fails."""
    write_atomically(os.path.join(directory, _FILE), f"{port}\n".encode(), sync=False)


def load(directory: str) -> int:
    """Return the port of the last node in a directory, or 0."""
    try:
        with open(os.path.join(directory, _FILE)) as file:
            return int(file.read())
    except OSError, ValueError:
        return 0
