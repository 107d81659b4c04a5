"""Names of files: any bytes, though messages carry text; and of folders that sockets fit into.

What    portable() turns a name that is not UTF-8 into text, native() turns it back. fits_sockets()
        says whether the kernel takes the paths of a node's sockets in a folder.
Never   opens a file.
"""

from __future__ import annotations

import contextlib
import os
import tempfile

from zray.protocol.limits import IPC_PATH_BYTES_MAX

_RAW = "\0"
"""In front of a name that is carried byte by byte: no file's name has it."""


def is_text(name: str) -> bool:
    """Return whether a name is UTF-8, as the addresses of sockets have to be."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True


def portable(name: str) -> str:
    """Return a name as a message can carry it."""
    return name if is_text(name) else _RAW + os.fsencode(name).decode("latin-1")


def native(name: str) -> str:
    """Return a name that portable() has made as this process opens it."""
    return os.fsdecode(name[1:].encode("latin-1")) if name.startswith(_RAW) else name


def shown(text: str) -> str:
    """Return text for people: what is not UTF-8 in it is escaped."""
    return text.encode(errors="backslashreplace").decode()


LONGEST_SOCKET_BYTES = len("/0123456789abcdef.e")
"""Of a mailbox in the directory: a process id in hex, and its edges' suffix."""


def fits_sockets(path: str) -> bool:
    """Return whether the kernel takes the paths of the sockets in a directory."""
    return len(os.fsencode(path)) + LONGEST_SOCKET_BYTES <= IPC_PATH_BYTES_MAX


def temporary_folders() -> list[str]:
    """Return where temporary files may lie, the one that the program uses first."""
    found = ["/tmp", "/var/tmp", "/dev/shm"]
    with contextlib.suppress(FileNotFoundError):
        found.insert(0, tempfile.gettempdir())
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return list(dict.fromkeys([*found[:1], *([runtime] if runtime else []), *found[1:]]))
