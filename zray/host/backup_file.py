"""The file of a backup: parts of bytes, whole or refused.

What    BackupFile writes beside the name that the file is to have, and gives it that name when all
        is on disk. The file says its format first, and ends with a checksum of all before that.
Never   knows what a part has; leaves half a file under the name that was asked for.
"""

from __future__ import annotations

import contextlib
import os
import struct
from hashlib import blake2b
from types import TracebackType
from typing import Self

from zray.errors import GcsError
from zray.host.fsync import sync_folder

VERSION = 1
_HEAD = struct.Struct("<10sH")
_MAGIC = b"zraybackup"
_LENGTH = struct.Struct("<Q")
_DIGEST_BYTES = 16


class BackupFile:
    """See the module's docstring. A context manager: what its end raises leaves no file.

    Args:
        path: the name that it is to have; whatever has it now is replaced.

    Raises OSError, as each method does.
    """

    def __init__(self, path: str) -> None:
        self._path = os.path.abspath(path)
        self._beside = f"{self._path}.{os.getpid()}.part"
        with contextlib.suppress(FileNotFoundError):  # Of a process that was killed.
            os.unlink(self._beside)
        # In a folder of all users somebody else may have made one, to read what comes into it.
        descriptor = os.open(self._beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._file = open(descriptor, "wb")  # noqa: SIM115 - closed by __exit__
        self._digest = blake2b(digest_size=_DIGEST_BYTES)
        self._write(_HEAD.pack(_MAGIC, VERSION))

    def _write(self, data: bytes) -> None:
        self._digest.update(data)
        self._file.write(data)

    def add(self, part: bytes) -> None:
        """Add a part, which is not empty."""
        self._write(_LENGTH.pack(len(part)))
        self._write(part)

    def finish(self) -> int:
        """Bring all to disk under its name; returns how many bytes it has."""
        self._write(_LENGTH.pack(0))
        self._file.write(self._digest.digest())
        self._file.flush()
        os.fsync(self._file.fileno())
        nbytes = self._file.tell()
        os.replace(self._beside, self._path)
        sync_folder(os.path.dirname(self._path))
        return nbytes

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._file.close()  # Where the disk is full this fails as well.
        finally:
            with contextlib.suppress(FileNotFoundError):  # It has its name.
                os.unlink(self._beside)


def read_parts(path: str) -> list[bytes]:
    """Return the parts of a backup.

    Raises:
        GcsError: it can't be read, is damaged, or of a newer release.
    """
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise GcsError(f"{path} can't be read: {error.strerror}") from error
    if not data.startswith(_MAGIC) or len(data) < _HEAD.size:
        raise GcsError(f"{path} is no backup of zray's tables")
    _magic, version = _HEAD.unpack_from(data)
    if version > VERSION:
        raise GcsError(
            f"{path} has format {version}, and this release knows {VERSION}: take a newer release"
        )
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if blake2b(body, digest_size=_DIGEST_BYTES).digest() != digest:
        raise GcsError(f"{path} is damaged, or a part of it is missing: take another backup")
    parts = []
    at = _HEAD.size
    while nbytes := _LENGTH.unpack_from(body, at)[0]:
        at += _LENGTH.size
        parts.append(body[at : at + nbytes])
        at += nbytes
    return parts
