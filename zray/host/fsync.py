"""Makes directory entries durable, so that new and renamed files survive a power loss."""

import os


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Sync a directory's entries to disk. The contents of its files are not synced."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(path: str, mode: int) -> None:
    """Create a directory and its missing parents durably."""
    existing = path = os.path.abspath(path)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    os.makedirs(path, mode=mode, exist_ok=True)
    while path != existing:
        path = os.path.dirname(path)
        sync_directory(path)


def write_atomically(path: str, data: bytes, *, sync: bool, is_shared: bool = False) -> None:
    """Replace a private file.

    Args:
        sync: whether the new content must survive a power loss.
        is_shared: whether other processes may replace the file at the same time.
    """
    temporary = f"{path}.{os.urandom(4).hex()}.new" if is_shared else f"{path}.new"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        if sync:
            os.fsync(descriptor)
    os.replace(temporary, path)
    if sync:
        sync_directory(os.path.dirname(path))
