"""Private, atomic access to a member's key file.

A key directory has mode 0700 and holds ``keys.json`` with mode 0600, regardless of the umask. A
writer locks the directory and replaces the file atomically. A file that other users can access is
never read.
"""

import contextlib
import fcntl
import json
import os
import stat
from collections.abc import Generator
from typing import Any

from zray.errors import SecurityError
from zray.host.fsync import sync_directory
from zray.protocol import knobs

FILE = "keys.json"
_FILE_BYTES_MAX = knobs.raises(16 * 1024 * 1024)
"""The size of a key file. A larger one raises SecurityError."""

Fingerprint = tuple[int, ...]
"""A fingerprint of the file that changes whenever the file is replaced or written to."""


def make_directory(path: str) -> None:
    """Create the directory if needed. Raise SecurityError if it is not private to this user."""
    os.makedirs(path, mode=0o700, exist_ok=True)
    _check_private(path, os.stat(path), 0o700)


def has_keys(directory: str) -> bool:
    return os.path.lexists(os.path.join(directory, FILE))


def fingerprint(directory: str) -> Fingerprint:
    """Return the key file's fingerprint, or () if there is no file."""
    try:
        status = os.stat(os.path.join(directory, FILE))
    except OSError:
        return ()
    return status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size


@contextlib.contextmanager
def locked(directory: str) -> Generator[None]:
    """Lock the directory against writers in other processes.

    The lock is a temporary file, because a node holds a flock on its own directory for life.
    """
    path = os.path.join(directory, f"{FILE}.lock")
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            if os.fstat(descriptor).st_nlink:  # Otherwise the previous holder has removed it.
                try:
                    yield
                finally:
                    with contextlib.suppress(FileNotFoundError):  # The directory may be gone.
                        os.unlink(path)
                return
        finally:
            os.close(descriptor)


def read(directory: str) -> tuple[Any, Fingerprint]:
    """Return the file's parsed JSON and its fingerprint.

    Raises SecurityError if the file is missing, is accessible to others, or is not JSON.
    """
    path = os.path.join(directory, FILE)
    version = fingerprint(directory)
    try:
        _check_private(directory, os.stat(directory), 0o700)
        with open(path, "rb") as file:
            # Check the descriptor, because the path could be replaced between check and read.
            _check_private(path, os.fstat(file.fileno()), 0o600)
            text = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise SecurityError(
            f"no cluster keys in {directory} ({error.strerror}): create them on the head"
            " with `zray-node keys issue`, name another directory with --keys, or create"
            " the keys of a new cluster with `zray-node keygen`"
        ) from None
    if len(text) > _FILE_BYTES_MAX:
        knobs.reached("_FILE_BYTES_MAX")
        raise SecurityError(f"{path} is not a cluster key file: it exceeds {_FILE_BYTES_MAX} bytes")
    try:
        return json.loads(text), version
    except ValueError as error:
        raise SecurityError(f"{path} is not a valid cluster key file: {error!r}") from None


def write(directory: str, plain: Any, *, replaces: Fingerprint | None = None) -> bool:
    """Replace the file, unless its fingerprint differs from ``replaces``; return whether it did.

    The caller must hold the directory's lock. Raises OSError if the write fails.
    """
    path = os.path.join(directory, FILE)
    temporary = f"{path}.new"
    with contextlib.suppress(FileNotFoundError):  # A killed writer may have left it behind.
        os.unlink(temporary)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "w", encoding="ascii") as file:
            json.dump(plain, file, indent=1)
            file.flush()
            os.fsync(file.fileno())
        # An operator who copies a new file here does not take the lock.
        if replaces is not None and fingerprint(directory) != replaces:
            os.unlink(temporary)
            return False
        os.replace(temporary, path)
    except OSError:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    sync_directory(directory)
    return True


def write_text(directory: str, name: str, text: str) -> str:
    """Write a new private file in a private directory, and return its path.

    Raises SecurityError if the file exists or the directory is accessible to others.
    """
    make_directory(directory)
    path = os.path.join(directory, name)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise SecurityError(f"{path} already exists: choose another directory") from None
    with open(descriptor, "w", encoding="ascii") as file:
        file.write(text)
    return path


def _check_private(path: str, status: os.stat_result, mode: int) -> None:
    if status.st_uid not in (os.getuid(), 0):
        raise SecurityError(
            f"{path} belongs to user {status.st_uid}: keys must be your own. Copy them to a"
            " directory of yours, or chown it"
        )
    if status.st_mode & 0o077:
        raise SecurityError(
            f"{path} is open to others (mode {stat.S_IMODE(status.st_mode):04o}), and"
            f" anyone who can read it can join the cluster. chmod {mode:04o} it, and rotate"
            " the keys that others may have read"
        )
