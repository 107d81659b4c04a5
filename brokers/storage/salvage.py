"""Copies the intact part of a damaged store: ``python -m zray.brokers.storage.salvage FROM TO``.

Every entry with a valid checksum goes into a new store, and the others are counted by table. The
changes in the write-ahead log are then applied up to the first gap. FROM is never written.
"""

import sys
import zlib
from pathlib import Path

import lmdb

from zray.errors import GcsError
from zray.host.log_stream import log_to_stdout

from .lmdb_env import MAP_BYTES, TABLES_MAX, WAL_DIRECTORY
from .lmdb_store import HEAD, HEAD_FIELDS, LmdbStore
from .wal_records import read_records
from .wal_store import changes_of


def is_intact(stored: bytes) -> bool:
    """Return whether a stored entry has a valid checksum."""
    if len(stored) < HEAD.size:
        return False
    checksum = HEAD.unpack_from(stored)[3]
    fields = zlib.crc32(stored[: HEAD_FIELDS.size])
    return bool(checksum == zlib.crc32(stored[HEAD.size :], fields))


def salvage(damaged: Path, path: Path) -> str:
    """Copy a store, and return a summary for the log."""
    path.mkdir(mode=0o700, exist_ok=True)
    source = lmdb.open(
        str(damaged), readonly=True, lock=False, max_dbs=TABLES_MAX, map_size=MAP_BYTES
    )
    target = lmdb.open(str(path), max_dbs=TABLES_MAX, map_size=MAP_BYTES, mode=0o600, lib_version=0)
    lost: list[str] = []
    copied = 0
    with source, target:
        with source.begin() as txn:
            names = [bytes(name) for name, _ in txn.cursor()]
        for name in names:
            count, damage = _copy_table(source, target, name)
            copied += count
            if damage:
                lost.append(f"{damage} of table {name.decode()}")
    logged = _copy_log(damaged / WAL_DIRECTORY, path)
    return (
        f"{copied} entries of {damaged} were taken over, and {logged} commits of its log; lost are "
        f"{', '.join(lost) or 'none'}"
    )


def _copy_log(directory: Path, path: Path) -> int:
    """Apply the changes in a write-ahead log up to the first gap. Return the number of commits."""
    copied = 0
    files = sorted(directory.glob("*.log"))
    if not files:
        return 0
    with LmdbStore(path, durability="disk", history_len_max=0) as store:
        for file in files:
            try:
                records = read_records(file.read_bytes())
            except GcsError as error:
                print(f"{file} can't be read: {error}")
                continue
            for record in records:
                changes = [] if record.is_hard_state else changes_of(record.entry)
                if changes and changes[0].revision == store.revision + 1:
                    store.commit(changes, index=record.index)
                    copied += 1
    return copied


def _copy_table(source: lmdb.Environment, target: lmdb.Environment, name: bytes) -> tuple[int, str]:
    """Copy the readable part of a table. Return the number copied and a note on the loss."""
    copied = bad = 0
    with target.begin(write=True) as out, source.begin() as txn:
        try:
            copy = target.open_db(name, txn=out)
            for key, stored in txn.cursor(source.open_db(name, txn=txn, create=False)):
                # The store's internal tables have no checksums.
                if name.startswith(b"_") or is_intact(stored):
                    out.put(key, stored, db=copy)
                    copied += 1
                else:
                    bad += 1
        except lmdb.Error as error:
            return copied, f"{bad} and what follows them ({error})"
    return copied, str(bad) if bad else ""


if __name__ == "__main__":
    log_to_stdout()
    print(salvage(Path(sys.argv[1]), Path(sys.argv[2])))
