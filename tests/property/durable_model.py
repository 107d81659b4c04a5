"""An actor's use of its durable files, without a process, and a disk that can lose power."""

import os
from pathlib import Path

import msgpack

from zray.actors.keyed import database
from zray.journal import durable_directory, durable_files
from zray.journal.cells import DONE
from zray.journal.checkpoints import Checkpoint, DatabaseAnchor, ShardRecord
from zray.journal.journal import DATABASE_SUFFIX
from zray.journal.journal_reader import CALLS, CHECKPOINT, JournalContents
from zray.journal.lmdb_pages import PAGE_BYTES
from zray.protocol.packing import packb, unpackb

SECTOR = 512
NAMES = ("replayed", "shard")


class Table:
    """A dict. "replayed" logs its calls, and "shard" checkpoints each and has a key database."""

    def __init__(self, directory, name):
        spec = durable_directory.prepare(str(directory), "tests", name)
        self.journal = journal = durable_files.open_journal(spec)
        contents = JournalContents(journal.records())
        self.anchor, self.database = DatabaseAnchor(), None
        self.changed, self.done = {}, 0
        if contents.checkpoint is not None:
            self.anchor.version = contents.checkpoint.shard.database
            self.changed, self.done = unpackb(contents.state), contents.checkpoint.completed
        for call in contents.calls[: max(0, journal.cells[DONE] - self.done)]:
            self.changed |= call.row[4]
            self.done += 1
        if name == "shard":
            path = journal.path + DATABASE_SUFFIX
            self.database = database.StateDatabase(path, self.anchor, is_durable=True)
        self.checkpoint(moves_start=True)

    def checkpoint(self, *, moves_start):
        header = Checkpoint(
            self.done, {}, [], b"", False, shard=ShardRecord(self.anchor.version)
        ).header()
        begin = self.journal.append(CHECKPOINT, header + packb(self.changed))
        if moves_start:
            self.journal.start_at(begin)
        self.journal.cells[DONE] = self.done
        self.journal.sync()

    def update(self, changes, rng):
        self.changed |= changes
        self.done += 1
        if self.database or rng.random() < 0.2:
            self.checkpoint(moves_start=rng.random() < 0.3)
        else:
            self.journal.append(CALLS, packb([self.done, [[b"", self.done, "", 1, changes]], b""]))
            self.journal.cells[DONE] = self.done
            self.journal.sync()
        if self.database and rng.random() < 0.7:
            named = self.anchor.version
            self.database.commit(
                {
                    database.slot_of(key): each and database.state_row(key, each)
                    for key, each in self.changed.items()
                }
            )
            self.changed = {}
            self.database.compact(named)

    def read(self):
        states = dict(self.database.scan(database.STATE)) if self.database else {}
        if self.database:
            states.update(
                msgpack.unpackb(row) for _, row in self.database.scan(database.LONG_STATE)
            )
        return updated(states, self.changed)

    def close(self):
        self.journal.close()
        if self.database:
            self.database.close()


def updated(state, changes):
    return {key: value for key, value in (state | changes).items() if value is not None}


def random_changes(rng):
    """Return values that fill several leaves and some overflow pages, and some deletions."""
    keys = [packb(rng.choice([rng.randrange(60)] * 20 + ["long" * 200])) for _ in range(8)]
    return {
        key: rng.randbytes(rng.choice([0, 0, 20, 20, 300, 300, 300, 5000])) or None for key in keys
    }


def files_of(directory):
    return {path.name: path.read_bytes() for path in Path(directory).iterdir()}


def write_files(directory, files):
    directory.mkdir(0o700, exist_ok=True)
    for path in directory.iterdir():
        path.unlink()
    for name, data in files.items():
        (directory / name).write_bytes(data)


class Disk:
    """Tracks what a directory may contain after a power cut. It calls `on_step` at each write."""

    def __init__(self, directory, patch, on_step):
        self.directory, self.on_step = directory, on_step
        self.descriptors, self.contents, self.listings = {}, {}, []
        self.observe()
        for name in ("pwrite", "ftruncate", "replace", "link", "unlink"):
            patch.setattr(os, name, self.observing(getattr(os, name)))
        patch.setattr(os, "fsync", self.sync)
        patch.setattr(os, "fdatasync", self.sync)
        self.commit_rows = database._commit
        patch.setattr(database, "_commit", self.commit)

    def close(self):
        for descriptor in self.descriptors.values():
            os.close(descriptor)

    def observe(self):
        listing = {path.name: path.stat().st_ino for path in sorted(self.directory.iterdir())}
        for name, inode in listing.items():
            if inode not in self.descriptors:  # An open file keeps its inode from being reused.
                self.descriptors[inode] = os.open(self.directory / name, os.O_RDONLY)
                self.contents[inode] = [b""] if self.listings else []
            data = (self.directory / name).read_bytes()
            if self.contents[inode][-1:] != [data]:
                self.contents[inode].append(data)
        self.listings.append(listing)

    def observing(self, function):
        def observed(*args):
            result = function(*args)
            self.observe()
            self.on_step(self)
            return result

        return observed

    def sync(self, descriptor):
        self.observe()
        self.on_step(self)
        inode = os.fstat(descriptor).st_ino
        is_directory = inode == self.directory.stat().st_ino
        del (self.listings if is_directory else self.contents.get(inode, []))[:-1]

    def commit(self, environment, rows):
        """LMDB syncs its data pages, and then its meta page."""
        self.observe()
        self.commit_rows(environment, rows)
        path = Path(environment.path())
        versions, after = self.contents[path.stat().st_ino], path.read_bytes()
        for data in (versions[-1][: 2 * PAGE_BYTES] + after[2 * PAGE_BYTES :], after):
            versions.append(data)
            self.on_step(self)
            if environment.flags()["sync"]:
                del versions[:-1]

    def after_kill(self):
        return {name: self.contents[inode][-1] for name, inode in self.listings[-1].items()}

    def after_power_cut(self, rng):
        """Return files in which each name and each sector has any value since its last sync."""
        names = sorted({name for listing in self.listings for name in listing})
        inodes = {name: rng.choice(self.listings).get(name) for name in names}
        return {name: mixed(self.contents[inode], rng) for name, inode in inodes.items() if inode}


def mixed(versions, rng):
    if len(versions) == 1:
        return versions[0]
    size = len(rng.choice(versions))
    padded = [each.ljust(size, b"\0") for each in versions]
    return b"".join(rng.choice(padded)[at : at + SECTOR] for at in range(0, size, SECTOR))[:size]
