"""Names of files that outlive a loss of power.

What    A new file, or one under another name, is there for good when its folder was synced.
Never   syncs what is in a file.
"""

from __future__ import annotations

import os


def sync_folder(path: str | os.PathLike[str]) -> None:
    """Bring to disk which files a folder has."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_folder(path: str, mode: int) -> None:
    """Create a directory and its missing parents so that they survive a loss of power."""
    existing = path = os.path.abspath(path)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    os.makedirs(path, mode=mode, exist_ok=True)
    while path != existing:
        path = os.path.dirname(path)
        sync_folder(path)
