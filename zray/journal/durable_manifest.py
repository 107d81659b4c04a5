"""The manifest of a `durable=` directory, which lists its actors and how far each has committed.

The manifest and each journal vouch for one another:

- After each sync of a journal, its entry gets the number of that commit. The write is not synced,
  so it may lag after a power cut, but it never leads. A journal behind its entry is stale.
- Before a journal is opened, its entry gets a new epoch, which is synced and then stamped on the
  journal. An entry behind its journal's stamp is stale.

Format 1 is an array of 4096-byte blocks, so machines that share the file never write the same page.
Each block has a CRC-32 and a msgpack list in its first sector, which a disk writes atomically. The
first block is [format, the directory's token, the number of entries], and the others are entries.
Only the holder of an actor's lock changes its entry. Adding one also takes a lock on the manifest.
"""

import fcntl
import hashlib
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb

from .durable_journal import Stamp
from .journal import DamagedFileError, write_at

MANIFEST_FILE, FORMAT = "zray.manifest", 1
_BLOCK_BYTES, _SECTOR_BYTES = 4096, 512
_PADDING = bytes(_BLOCK_BYTES - _SECTOR_BYTES)
_HEADER = struct.Struct("<IH")
_LABEL_BYTES_MAX = knobs.rebuilds(180)
"""The part of a name that the manifest has for listings. The actor's own files have the whole
name."""
_READS_MAX = knobs.raises(5)
"""The attempts to read a block of a durable directory's manifest, which another process may be
writing. The block then counts as damaged."""


class Entry(NamedTuple):
    """One actor in the manifest."""

    stem: str
    """The name of its files, without their suffixes."""
    namespace: str | None = None
    name: str | None = None
    """Both are labels for listings. They are None until an actor of release 0.2 has resumed."""
    is_deleted: bool = False
    epoch: int = 0
    commit_epoch: int = 0
    commit: int = 0
    """The sequence number of the journal's last known commit, or 0 if no journal must exist."""


def label(text: str) -> str:
    """Shorten a name or a namespace, so that an entry fits into a sector."""
    encoded = text.encode(errors="replace")
    if len(encoded) > _LABEL_BYTES_MAX:
        knobs.reached("_LABEL_BYTES_MAX")
    return encoded[:_LABEL_BYTES_MAX].decode(errors="ignore")


def stamp_of(token: str, entry: Entry) -> Stamp:
    return Stamp(hashlib.blake2b(packb([token, entry.stem]), digest_size=16).digest(), entry.epoch)


def _sector(fields: Sequence[Any]) -> bytes:
    body = packb(fields)
    return (_HEADER.pack(zlib.crc32(body), len(body)) + body).ljust(_SECTOR_BYTES, b"\0")


def pack_manifest(token: str, entries: Sequence[Entry]) -> bytes:
    return b"".join(_sector(each) + _PADDING for each in ((FORMAT, token, len(entries)), *entries))


class DirectoryManifest:
    """An open manifest. All methods raise DamagedFileError or OSError."""

    def __init__(self, directory: str, *, writable: bool = False) -> None:
        self.path = os.path.join(directory, MANIFEST_FILE)
        flags = (os.O_RDWR if writable else os.O_RDONLY) | os.O_CLOEXEC | os.O_NOFOLLOW
        try:
            self._descriptor = os.open(self.path, flags)
        except FileNotFoundError:
            raise DamagedFileError(f"{self.path} is missing") from None

    def __enter__(self) -> DirectoryManifest:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        os.close(self._descriptor)

    def _read(self, block: int) -> bytes:
        for _attempt in range(_READS_MAX):
            data = os.pread(self._descriptor, _BLOCK_BYTES, block * _BLOCK_BYTES)
            if len(data) < _BLOCK_BYTES:
                raise DamagedFileError(f"{self.path} is shortened: it ends in block {block}")
            checksum, nbytes = _HEADER.unpack_from(data)
            body, rest = data[_HEADER.size : _HEADER.size + nbytes], data[_HEADER.size + nbytes :]
            if body and zlib.crc32(body) == checksum and rest == bytes(len(rest)):
                return body
        knobs.reached("_READS_MAX")
        raise DamagedFileError(f"{self.path} is damaged in block {block}")

    def header(self) -> tuple[str, range]:
        """Return the directory's token, and the blocks of the entries."""
        version, *fields = unpackb(self._read(0))
        if version != FORMAT:
            raise DamagedFileError(f"{self.path} has format {version}, of a later release")
        token, count = fields
        return token, range(1, count + 1)

    def stored_blocks(self) -> range:
        """Return the blocks after the header, for a reader that cannot trust the header."""
        return range(1, os.fstat(self._descriptor).st_size // _BLOCK_BYTES)

    def entry(self, block: int) -> Entry:
        return Entry(*unpackb(self._read(block)))

    def entries(self) -> Iterator[Entry]:
        _token, blocks = self.header()
        return map(self.entry, blocks)

    def find(self, stem: str) -> tuple[int, Entry]:
        """Return an actor's block and entry, or 0 and an empty entry."""
        (_token, blocks), packed = self.header(), packb(stem)
        for block in blocks:
            if self._read(block).startswith(packed, 1):  # The list's length takes one byte.
                return block, self.entry(block)
        return 0, Entry(stem)

    def write(self, block: int, fields: Sequence[Any]) -> None:
        os.pwrite(self._descriptor, _sector(fields), block * _BLOCK_BYTES)

    def store(self, block: int, entry: Entry) -> int:
        """Write and sync an entry, which is new if `block` is 0. Return its block."""
        if block:
            self.write(block, entry)
        else:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
            try:
                token, blocks = self.header()
                block = blocks.stop
                write_at(self._descriptor, _sector(entry) + _PADDING, block * _BLOCK_BYTES)
                os.fdatasync(self._descriptor)  # The header must never count a missing block.
                self.write(0, (FORMAT, token, block))
            finally:
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.fdatasync(self._descriptor)
        return block


class ManifestWitness:
    """Begins a new epoch of an actor's entry, and records its journal's commits there."""

    def __init__(self, directory: str, block: int, entry: Entry) -> None:
        self._directory = directory
        self._entry = entry._replace(epoch=entry.epoch + 1)
        self._manifest: DirectoryManifest | None = None
        with DirectoryManifest(directory, writable=True) as manifest:
            token, _blocks = manifest.header()
            self._block = manifest.store(block, self._entry)
        self.stamp = stamp_of(token, self._entry)

    def record(self, commit: int) -> None:
        if self._manifest is None:
            try:
                self._manifest = DirectoryManifest(self._directory, writable=True)
            except DamagedFileError as error:
                raise FileNotFoundError(str(error)) from None
        entry = self._entry
        if entry.commit_epoch == entry.epoch:
            self._manifest.write(self._block, (*entry[:-1], commit))
        else:
            # This sync limits the lag to one epoch, and makes a new journal a required file.
            self._entry = entry._replace(commit_epoch=entry.epoch, commit=commit)
            self._manifest.store(self._block, self._entry)

    def close(self) -> None:
        if self._manifest is not None:
            self._manifest.close()
            self._manifest = None
