"""What a power loss leaves of an LMDB file that is not synced at each commit.

What    LMDB never writes over a page that the last state needs, nor over one that an open reader
        sees. So a state whose pages are all on disk stays whole there for as long as a reader of it
        is open, whatever is written after it and in which order the disk takes that. What LMDB does
        write over is the page that says where a state begins: of that one there is a copy.
Never   keeps two states longer than a sync takes; touches a file that is open, but to read it.
Source  format 1 of LMDB (0.9): mdb.c, MDB_meta. Its first two pages say where the two last states
        begin, in turns.
"""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path

import lmdb

from zray.host.fsync import sync_folder

_COPY = "synced"
_HEAD = struct.Struct("=II")
"""Of the copy: crc32 of the rest, and the page's size."""

_MAGIC = struct.pack("=I", 0xBEEFC0DE)
_MAGIC_AT = 16
_LAST_PAGE_AT = 136
_STATE_AT = 144
_U64 = struct.Struct("=Q")
_STEP_BYTES = 1 << 20


class Checkpoint:
    """The last state of one LMDB directory that is certainly on disk.

    Args:
        path: the directory.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._kept: lmdb.Transaction[bytes] | None = None
        self._next: lmdb.Transaction[bytes] | None = None
        self._copy = b""
        self.is_doubtful = False
        """A sync has failed: the kernel may take for written what never came to the disk."""

    @property
    def exists(self) -> bool:
        """Whether there is a state that restore() would go back to."""
        return (self._path / _COPY).exists()

    def forget(self) -> None:
        """There is no such state any more."""
        (self._path / _COPY).unlink(missing_ok=True)

    def begin(self, environment: lmdb.Environment) -> bool:
        """Hold the state as it is now; False where it is the one that is kept already.

        Raises:
            lmdb.Error, OSError: it can't be held; the one before stays.
        """
        self._drop_next()
        page_bytes = environment.stat()["psize"]
        # While it is our turn to write nobody else commits: all three see one state.
        writer = environment.begin(write=True)
        try:
            state = environment.begin()
            if self.is_doubtful:
                _write_again(self._path / "data.mdb")
                self.is_doubtful = False
            page = _page_of(self._path / "data.mdb", state.id(), page_bytes)
        finally:
            writer.abort()
        if self._kept is not None and self._kept.id() == state.id():
            state.abort()
            return False
        self._next = state
        self._copy = _HEAD.pack(zlib.crc32(page), page_bytes) + page
        return True

    def keep(self) -> None:
        """All that begin() saw is on disk: from now on restore() goes back to it.

        Raises:
            OSError: that can't be written down; the state before stays.
        """
        fresh = self._path / f"{_COPY}.new"
        descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            if os.write(descriptor, self._copy) < len(self._copy):
                raise OSError(f"{fresh} could be written in part only")
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        fresh.replace(self._path / _COPY)
        sync_folder(self._path)
        if self._kept is None:  # The directory itself may be new.
            sync_folder(self._path.parent)
        before, self._kept, self._next = self._kept, self._next, None
        if before is not None:
            before.abort()

    def restore(self) -> bool:
        """Take a file that is not open back to its checkpoint; False where it has none."""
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
        except (FileNotFoundError, struct.error):
            return False
        return True

    def _drop_next(self) -> None:
        if self._next is not None:
            self._next.abort()
            self._next = None

    def close(self) -> None:
        """Let go of the states, before LMDB closes; the copy stays."""
        self._drop_next()
        if self._kept is not None:
            self._kept.abort()
            self._kept = None


def _page_of(path: Path, state: int, page_bytes: int) -> bytes:
    """Return the page that says where a state begins."""
    with path.open("rb") as file:
        for _ in range(2):
            page = file.read(page_bytes)
            has_magic = page[_MAGIC_AT : _MAGIC_AT + len(_MAGIC)] == _MAGIC
            if has_magic and _U64.unpack_from(page, _STATE_AT)[0] == state:
                return page
    raise OSError(f"{path} has no page of its state {state}")


def _write_again(path: Path) -> None:
    """Make every page of a file one that the next sync brings to disk; nobody else writes."""
    with path.open("r+b", buffering=0) as file:
        at = 0
        while part := os.pread(file.fileno(), _STEP_BYTES, at):
            at += os.pwrite(file.fileno(), part, at)
