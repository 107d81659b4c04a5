"""Keeps one consistent state of an LMDB file on disk without syncing every commit.

LMDB never overwrites a page that the latest state or an open reader needs. A synced state therefore
stays intact on disk while a reader of it is open, in whatever order later writes reach the disk.
The exception is the meta page, which points to the state's root. A checkpoint is thus an open
reader plus a copy of its meta page, and recovery after a power loss writes that copy back. Two
states are pinned only for the duration of a sync.

The offsets are those of LMDB's format 1 (0.9: mdb.c, MDB_meta), whose first two pages are the meta
pages of the last two states.
"""

import os
import struct
import zlib
from pathlib import Path

import lmdb

from zray.host.fsync import sync_directory
from zray.protocol import knobs

_COPY = "synced"
_HEAD = struct.Struct("=II")
"""The header of the copy: the page's crc32 and its size."""

_MAGIC = struct.pack("=I", 0xBEEFC0DE)
_MAGIC_AT = 16
_LAST_PAGE_AT = 136
_TXN_ID_AT = 144
_U64 = struct.Struct("=Q")
_STEP_BYTES = knobs.tunes(1 << 20, tiny=4096)
"""The bytes that one system call writes again."""


class Checkpoint:
    """The last state of one LMDB directory that is certainly on disk."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._saved_reader: lmdb.Transaction[bytes] | None = None
        self._pending_reader: lmdb.Transaction[bytes] | None = None
        self._copy = b""
        self.has_failed_sync = False
        """Whether a sync has failed. The kernel may then treat pages as clean that never reached
        the disk."""

    @property
    def exists(self) -> bool:
        """Whether there is a saved state for restore()."""
        return (self._path / _COPY).exists()

    def delete(self) -> None:
        """Delete the saved state."""
        (self._path / _COPY).unlink(missing_ok=True)

    def begin(self, environment: lmdb.Environment) -> bool:
        """Pin the current state. Return False if it is the one that is already saved.

        Raises:
            lmdb.Error, OSError: the state can't be pinned. The previous checkpoint stays valid.
        """
        self._drop_pending()
        page_bytes = environment.stat()["psize"]
        # The write transaction blocks other commits, so the steps below all see the same state.
        writer = environment.begin(write=True)
        try:
            state = environment.begin()
            if self.has_failed_sync:
                _dirty_all_pages(self._path / "data.mdb")
                self.has_failed_sync = False
            page = _read_meta_page(self._path / "data.mdb", state.id(), page_bytes)
        finally:
            writer.abort()
        if self._saved_reader is not None and self._saved_reader.id() == state.id():
            state.abort()
            return False
        self._pending_reader = state
        self._copy = _HEAD.pack(zlib.crc32(page), page_bytes) + page
        return True

    def save(self) -> None:
        """Make the state that begin() pinned the checkpoint. The caller must have synced it.

        Raises:
            OSError: the meta page can't be saved. The previous checkpoint stays valid.
        """
        temporary = self._path / f"{_COPY}.new"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            if os.write(descriptor, self._copy) < len(self._copy):
                raise OSError(f"{temporary} was only partly written")
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        temporary.replace(self._path / _COPY)
        sync_directory(self._path)
        if self._saved_reader is None:  # The directory itself may be new.
            sync_directory(self._path.parent)
        previous, self._saved_reader, self._pending_reader = (
            self._saved_reader,
            self._pending_reader,
            None,
        )
        if previous is not None:
            previous.abort()

    def restore(self) -> bool:
        """Roll a closed LMDB file back to its checkpoint. Return False if it has no valid one."""
        try:
            copy = (self._path / _COPY).read_bytes()
            checksum, page_bytes = _HEAD.unpack_from(copy)
            page = copy[_HEAD.size :]
            if len(page) != page_bytes or zlib.crc32(page) != checksum:
                return False
            (last_page,) = _U64.unpack_from(page, _LAST_PAGE_AT)
            with (self._path / "data.mdb").open("r+b") as file:
                if os.fstat(file.fileno()).st_size < (last_page + 1) * page_bytes:
                    return False
                for number in (0, 1):
                    file.write(_U64.pack(number) + page[_U64.size :])
                file.flush()
                os.fsync(file.fileno())
        except FileNotFoundError, struct.error:
            return False
        return True

    def _drop_pending(self) -> None:
        if self._pending_reader is not None:
            self._pending_reader.abort()
            self._pending_reader = None

    def close(self) -> None:
        """Release the pinned states before LMDB closes. The saved meta page stays."""
        self._drop_pending()
        if self._saved_reader is not None:
            self._saved_reader.abort()
            self._saved_reader = None


def _read_meta_page(path: Path, txn_id: int, page_bytes: int) -> bytes:
    """Return the meta page of the state with this transaction id."""
    with path.open("rb") as file:
        for _ in range(2):
            page = file.read(page_bytes)
            has_magic = page[_MAGIC_AT : _MAGIC_AT + len(_MAGIC)] == _MAGIC
            if has_magic and _U64.unpack_from(page, _TXN_ID_AT)[0] == txn_id:
                return page
    raise OSError(f"{path} has no meta page for transaction {txn_id}")


def _dirty_all_pages(path: Path) -> None:
    """Rewrite every page, so that the next sync writes it. The file must have no other writer."""
    with path.open("r+b", buffering=0) as file:
        offset = 0
        while part := os.pread(file.fileno(), _STEP_BYTES, offset):
            offset += os.pwrite(file.fileno(), part, offset)
