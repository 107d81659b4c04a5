"""File names that are not UTF-8, the length limit of socket paths, and the place of journals."""

import contextlib
import os
import sys
import tempfile
from typing import Any

from zray.protocol.limits import IPC_PATH_BYTES_MAX

_RAW = "\0"
"""The prefix of a name that is encoded byte by byte. No real file name contains it."""


def is_utf8(name: str) -> bool:
    """Return whether a name is valid UTF-8, which socket addresses must be."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True


def to_portable(name: str) -> str:
    """Encode any file name as text that a message can carry."""
    return name if is_utf8(name) else _RAW + os.fsencode(name).decode("latin-1")


def from_portable(name: str) -> str:
    """Decode the result of to_portable()."""
    return os.fsdecode(name[1:].encode("latin-1")) if name.startswith(_RAW) else name


def printable(text: str) -> str:
    """Return text for display, with invalid UTF-8 escaped."""
    return text.encode(errors="backslashreplace").decode()


LONGEST_SOCKET_BYTES = len("/0123456789abcdef.e")
"""The length of the longest socket name in a node's directory: a hex process id plus a suffix."""


def fits_sockets(path: str) -> bool:
    """Return whether the socket paths in this directory fit the kernel's limit."""
    return len(os.fsencode(path)) + LONGEST_SOCKET_BYTES <= IPC_PATH_BYTES_MAX


def temporary_directories() -> list[str]:
    """Return the candidate temporary directories, the program's own first."""
    candidates = ["/tmp", "/var/tmp", "/dev/shm"]
    with contextlib.suppress(FileNotFoundError):
        candidates.insert(0, tempfile.gettempdir())
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return list(dict.fromkeys([*candidates[:1], *([runtime] if runtime else []), *candidates[1:]]))


STATE_LINK = "state"
"""A symbolic link to the directory of the journals, if that is another one (state_directory.py)."""


def journal_directory(directory: str) -> str:
    """Return the directory of a node's journals."""
    link = os.path.join(directory, STATE_LINK)
    return os.path.realpath(link) if os.path.islink(link) else directory


def inode_of(portable: str | None) -> int:
    """Return a path's inode number, or 0. Machines that share a file system see the same one."""
    try:
        return os.stat(from_portable(portable or "")).st_ino
    except OSError:
        return 0


def import_paths() -> dict[str, Any]:
    """Return the import path and working directory that this program's workers should use."""
    try:
        cwd = os.getcwd()
    except FileNotFoundError:  # The directory was removed, so relative entries cannot work.
        absolute = [entry for entry in sys.path if os.path.isabs(entry)]
        return {"path": list(map(to_portable, absolute)), "cwd": None}
    # Like the interpreter, resolve "" and relative entries against the working directory.
    path = [to_portable(os.path.join(cwd, entry)) for entry in sys.path]
    return {"path": path, "cwd": to_portable(cwd)}


def folder_identity(path: str) -> str:
    """Return a text that is equal only for the same directory of the same machine, or ""."""
    try:
        status = os.stat(path)
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()}:{status.st_dev}:{status.st_ino}"
    except OSError:
        return ""


def modified_at(path: str) -> float:
    """Return the time of a file's last change, or 0 if it is missing."""
    try:
        return os.stat(path).st_mtime
    except OSError:
        return 0.0


def file_checksum(path: str) -> str:
    import hashlib

    from xxhash import xxh3_64

    with open(path, "rb") as file:
        return hashlib.file_digest(file, xxh3_64).hexdigest()
