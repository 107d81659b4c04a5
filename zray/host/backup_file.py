"""The file format of a GCS backup: a header, length-prefixed parts and a checksum."""

import contextlib
import os
import struct
from hashlib import blake2b
from types import TracebackType
from typing import Self

from zray.errors import GcsError
from zray.host.fsync import sync_directory

VERSION = 4
"""Format 2 adds the journals of durable actors, format 3 the key databases of shards, and format 4
the list of omitted actors."""
_HEADER = struct.Struct("<10sH")
_MAGIC = b"zraybackup"
_LENGTH = struct.Struct("<Q")
_DIGEST_BYTES = 16


class BackupFile:
    """A context manager that writes a backup atomically, replacing any file at ``path``.

    The data goes to a temporary file, which finish() renames. Without finish(), no file is left
    behind. All methods may raise OSError.
    """

    def __init__(self, path: str) -> None:
        self._path = os.path.abspath(path)
        self._temporary = f"{self._path}.{os.getpid()}.part"
        with contextlib.suppress(FileNotFoundError):  # A killed process may have left it behind.
            os.unlink(self._temporary)
        # O_EXCL: in a shared directory, another user could create the file in order to read it.
        descriptor = os.open(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._file = open(descriptor, "wb")  # noqa: SIM115 - closed by __exit__
        self._digest = blake2b(digest_size=_DIGEST_BYTES)
        self._write(_HEADER.pack(_MAGIC, VERSION))

    def _write(self, data: bytes) -> None:
        self._digest.update(data)
        self._file.write(data)

    def add(self, part: bytes) -> None:
        """Append a part, which must not be empty."""
        self._write(_LENGTH.pack(len(part)))
        self._write(part)

    def finish(self) -> int:
        """Sync the file, rename it into place, and return its size."""
        self._write(_LENGTH.pack(0))
        self._file.write(self._digest.digest())
        self._file.flush()
        os.fsync(self._file.fileno())
        nbytes = self._file.tell()
        os.replace(self._temporary, self._path)
        sync_directory(os.path.dirname(self._path))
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
            self._file.close()  # This fails too if the disk is full.
        finally:
            with contextlib.suppress(FileNotFoundError):  # finish() has renamed it.
                os.unlink(self._temporary)


def read_parts(path: str) -> list[bytes]:
    """Return a backup's parts. Raise GcsError if it is unreadable, corrupt or too new."""
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise GcsError(f"{path} can't be read: {error.strerror}") from error
    if not data.startswith(_MAGIC) or len(data) < _HEADER.size:
        raise GcsError(f"{path} is not a backup of zray's tables")
    _magic, version = _HEADER.unpack_from(data)
    if version > VERSION:
        raise GcsError(
            f"{path} has format {version}, and this release reads format {VERSION}: use a"
            " newer release"
        )
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if blake2b(body, digest_size=_DIGEST_BYTES).digest() != digest:
        raise GcsError(f"{path} is damaged or truncated: use another backup")
    parts = []
    at = _HEADER.size
    while nbytes := _LENGTH.unpack_from(body, at)[0]:
        at += _LENGTH.size
        parts.append(body[at : at + nbytes])
        at += nbytes
    return parts
