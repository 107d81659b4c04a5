"""Verifies the files of a durable actor, and opens its journal only if all of them are intact.

The checks form a chain: the manifest names a commit of the journal, and the journal's checkpoint
names a generation of the key database. No check writes, so a refused actor changes no file.
"""

import os
from contextlib import closing
from functools import partial

from zray.host.fsync import sync_directory
from zray.protocol.specs import DurableSpec

from . import durable_directory
from .durable_journal import DurableJournal, IntactJournal, read_stamp, verify_journal
from .durable_manifest import (
    MANIFEST_FILE,
    DirectoryManifest,
    Entry,
    ManifestWitness,
    label,
    stamp_of,
)
from .journal import DATABASE_SUFFIX, DamagedFileError
from .lmdb_pages import PageFile


def check_entry(path: str, token: str, entry: Entry) -> None:
    """Raise DamagedFileError unless the journal at `path`, if any, belongs to this entry."""
    stamp = read_stamp(path)
    if stamp.epoch and stamp.owner != stamp_of(token, entry).owner:
        raise DamagedFileError(f"{path} is the journal of another actor or another directory")
    if stamp.epoch > entry.epoch:
        manifest = os.path.join(os.path.dirname(path), MANIFEST_FILE)
        raise DamagedFileError(f"{manifest} is stale: it is older than {path}")


def check_journal(path: str, entry: Entry) -> IntactJournal | None:
    """Verify a journal, or return None for a new actor. Raises DamagedFileError."""
    if not os.path.lexists(path):
        if entry.commit or os.path.lexists(path + DATABASE_SUFFIX):
            raise DamagedFileError(f"{path} is missing")
        return None
    intact, epoch = verify_journal(path), read_stamp(path).epoch
    if (epoch, intact.commit) < (entry.commit_epoch, entry.commit):
        raise DamagedFileError(
            f"{path} is stale: it ends with commit {intact.commit} of epoch {epoch}, and the"
            f" manifest has commit {entry.commit} of epoch {entry.commit_epoch}"
        )
    return intact


def check_database(path: str, intact: IntactJournal) -> None:
    """Verify the key database beside a journal, if any. Raises DamagedFileError."""
    path, version = path + DATABASE_SUFFIX, intact.database
    if version is not None:
        with closing(PageFile(path)) as pages:
            pages.verify(version)
    elif os.path.exists(path) and os.path.getsize(path):
        with closing(PageFile(path)) as pages:  # A file of release 0.2 has only its structure.
            for _row in pages.rows(pages.latest()):
                pass


def open_journal(spec: DurableSpec, node_path: str = "") -> DurableJournal:
    """Open or create an actor's journal. The caller must hold the actor's lock.

    Args:
        node_path: the journal's path if it is in the node's directory, which has no manifest.

    Raises:
        DamagedFileError: a file is missing, shortened, stale or altered.
        OSError: the disk is full or failing.
    """
    path, block, entry = node_path, 0, Entry("")
    if spec.directory:
        path = durable_directory.journal_path_of(spec)
        durable_directory.initialize(spec.directory)
        with DirectoryManifest(spec.directory) as manifest:
            block, entry = manifest.find(durable_directory.stem_of(spec))
        check_entry(path, spec.token, entry)
        if entry.is_deleted:
            durable_directory.remove_files(spec)  # A crash may have interrupted the deletion.
            entry = Entry(entry.stem, epoch=entry.epoch)
    intact = check_journal(path, entry)
    if intact is not None:
        check_database(path, intact)
    entry = entry._replace(namespace=label(spec.stable_namespace), name=label(spec.name))
    witness = ManifestWitness(spec.directory, block, entry) if spec.directory else None
    sync = partial(sync_directory, os.path.dirname(path))
    return DurableJournal(path, sync, intact=intact, witness=witness)
