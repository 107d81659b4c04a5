"""The directory in which a node keeps journals, and the manifests of those that outlive the node.

It is the node's directory, unless that has a link named "state" (state_directory.py).

    journals.id              The directory's random id, which outlives the node's id.
    ACTOR.journal            A journal (zray/journal/journal.py).
    ACTOR.journal.keys       The key database of a shard (actors/keyed/database.py).
    ACTOR.journal.manifest   Marks the journal as retained, and says how to revive its actor.
    ACTOR.journal.code       On a standalone node, the code that a durable actor needs to start.
"""

import contextlib
import os
import time
import zlib

from zray.host.fsync import sync_directory, write_atomically
from zray.host.paths import journal_directory, printable
from zray.protocol.ids import ActorId
from zray.protocol.journal_records import Holder, JournalRecord, Manifest
from zray.protocol.packing import packb, unpackb

from .cells import DONE
from .durable_files import check_database
from .durable_journal import DurableJournal, boot_id, read_synced_calls, verify_journal
from .journal import (
    DATABASE_SUFFIX,
    MANIFEST_SUFFIX,
    journal_exists,
    journal_path,
    read_journal,
    remove_journal,
    staged_database_path,
)
from .journal_copy import recover_staged_database, verify_files
from .journal_files import is_durable, is_open, read_progress
from .journal_reader import FENCING, Fencing

_EXIT_WAIT_S = 3.0
"""A worker that was just killed may need a moment to exit."""
_POLL_S = 0.01
ID_FILE = "journals.id"
_CODE_SUFFIX = ".code"
_LINKED_SUFFIXES = (_CODE_SUFFIX, DATABASE_SUFFIX, "")
"""The journal is last, so that a crash cannot leave it without its other files."""
_STAGED_SUFFIX = staged_database_path("")


def pack_manifest(manifest: Manifest) -> bytes:
    body = packb([manifest.catalog_id, manifest.record.pack()])
    return zlib.crc32(body).to_bytes(4, "little") + body


def unpack_manifest(data: bytes) -> Manifest:
    """Parse a manifest. Raises ValueError or TypeError if it is damaged or too new."""
    if zlib.crc32(data[4:]).to_bytes(4, "little") != data[:4]:
        raise ValueError("its checksum is wrong")
    catalog_id, record = unpackb(data[4:])
    return Manifest(catalog_id, JournalRecord.unpack(record))


class JournalStore:
    """The retained journals of one node. All methods may raise OSError."""

    def __init__(self, node_directory: str) -> None:
        self.directory = journal_directory(node_directory)
        self.id_error = ""
        """The reason why the directory has no persistent id, and so cannot hold durable actors."""
        location = printable(f"{os.uname().nodename}:{node_directory}")
        self.holder = Holder(self._load_id(), boot_id(), location)
        self.manifests: dict[ActorId, Manifest] = {}
        self.unreadable: dict[str, str] = {}
        """The error of each manifest that cannot be read, by path."""
        for name in sorted(os.listdir(self.directory)):
            if name.endswith(MANIFEST_SUFFIX):
                self._load_manifest(os.path.join(self.directory, name))
            elif name.endswith(_STAGED_SUFFIX):
                journal = name.removesuffix(_STAGED_SUFFIX)
                with contextlib.suppress(OSError):  # The actor's next start reports the error.
                    recover_staged_database(os.path.join(self.directory, journal))

    def _load_id(self) -> str:
        path = os.path.join(self.directory, ID_FILE)
        with contextlib.suppress(FileNotFoundError), open(path, errors="replace") as file:
            return file.read()
        new_id = os.urandom(16).hex()
        try:
            write_atomically(path, new_id.encode(), sync=True)
        except OSError as error:  # A node starts even on a full disk.
            self.id_error = f"{path} could not be written ({error.strerror})"
        return new_id

    def _load_manifest(self, path: str) -> None:
        try:
            with open(path, "rb") as file:
                manifest = unpack_manifest(file.read())
        except (OSError, ValueError, TypeError) as error:
            self.unreadable[path] = str(error)
        else:
            self.manifests[manifest.record.actor] = manifest

    def path(self, actor: ActorId) -> str:
        return journal_path(self.directory, actor)

    def has_journal(self, actor: ActorId) -> bool:
        return journal_exists(self.path(actor))

    def synced_calls(self, actor: ActorId) -> int:
        """Return a number of calls that a journal keeps for as long as it is usable."""
        path = self.path(actor)
        return read_synced_calls(path) if is_durable(path) else read_progress(path)[0]

    def intact_calls(self, actor: ActorId) -> int:
        """Verify a journal, and return the number of calls that repair() keeps (any thread)."""
        path = self.path(actor)
        verify_files(path)
        return verify_journal(path).seal.cells[DONE] if is_durable(path) else read_progress(path)[0]

    def is_salvaged(self, actor: ActorId) -> bool:
        """Return whether a salvage or a restore has written a journal, and no actor has since."""
        rows = [unpackb(data) for _kind, data in read_journal(self.path(actor), kind=FENCING)]
        return bool(rows) and not Fencing(*rows[-1]).actor

    def is_retained(self, actor: ActorId) -> bool:
        return actor in self.manifests or self.path(actor) + MANIFEST_SUFFIX in self.unreadable

    def write_manifest(self, manifest: Manifest, *, sync: bool = True) -> None:
        """Replace a manifest. Without `sync`, a durable actor needs a later call of sync()."""
        record = manifest.record
        path = self.path(record.actor) + MANIFEST_SUFFIX
        write_atomically(path, pack_manifest(manifest), sync=sync and record.is_durable)
        self.retain(manifest)

    def retain(self, manifest: Manifest) -> None:
        """Record a manifest that is on the disk, or that link() is about to write."""
        self.manifests[manifest.record.actor] = manifest
        self.unreadable.pop(self.path(manifest.record.actor) + MANIFEST_SUFFIX, None)

    def sync(self, actor: ActorId) -> None:
        """Make the last change or the removal of an actor's manifest durable (any thread)."""
        path = self.path(actor) + MANIFEST_SUFFIX
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            os.fsync(file.fileno())
        sync_directory(self.directory)

    def repair(self, actor: ActorId, *, is_durable: bool) -> None:
        """Verify a journal and its key database, and cut off a torn tail (any thread).

        Raises:
            FileNotFoundError: there is no journal.
            DamagedFileError: acknowledged data is damaged. The files are unchanged.
        """
        path = self.path(actor)
        deadline = time.monotonic() + _EXIT_WAIT_S
        while is_open(path):
            if time.monotonic() > deadline:
                raise OSError(f"a process of the previous actor still has {path} open")
            time.sleep(_POLL_S)
        if is_durable:
            check_database(path, intact := verify_journal(path))
            DurableJournal(path, lambda: sync_directory(self.directory), intact=intact).close()
        elif journal_exists(path):
            verify_files(path)
        else:
            raise FileNotFoundError(path)

    def link(self, manifest: Manifest) -> None:
        """Give the journal of a record's previous actor to its new actor too (any thread)."""
        source, target = self.path(manifest.record.previous), self.path(manifest.record.actor)
        data, is_durable = pack_manifest(manifest), manifest.record.is_durable
        write_atomically(
            target + MANIFEST_SUFFIX, data, sync=is_durable, is_shared=source == target
        )
        for suffix in _LINKED_SUFFIXES if source != target else ():
            if not suffix or os.path.exists(source + suffix):
                os.link(source + suffix, target + suffix)
        sync_directory(self.directory)

    def remove(self, actor: ActorId, *, sync: bool = True) -> None:
        """Delete a retained journal with its manifest. `sync` is as in write_manifest()."""
        remove_journal(self.directory, actor)
        for suffix in (_CODE_SUFFIX, MANIFEST_SUFFIX):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.path(actor) + suffix)
        manifest = self.manifests.pop(actor, None)
        if sync and manifest is not None and manifest.record.is_durable:
            sync_directory(self.directory)

    def remove_all(self, key: bytes) -> None:
        """Delete all journals of a name, oldest first, so that a crash leaves no stale one."""
        records = [copy.record for copy in self.manifests.values() if copy.record.key == key]
        for record in sorted(records, key=lambda record: record.generation):
            self.remove(record.actor)

    def write_code(self, actor: ActorId, code: dict[bytes, bytes]) -> None:
        write_atomically(self.path(actor) + _CODE_SUFFIX, packb(code), sync=True)

    def read_code(self, actor: ActorId) -> dict[bytes, bytes]:
        """Return the code that write_code() has stored, by hash."""
        try:
            with open(self.path(actor) + _CODE_SUFFIX, "rb") as file:
                return dict(unpackb(file.read()))
        except FileNotFoundError, ValueError, TypeError:
            return {}
