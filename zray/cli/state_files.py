"""Reads a durable directory, or a node's, for `zray-node state`. It never writes or unpickles."""

import contextlib
import os
import re
from collections.abc import Generator

from msgspec import Struct, field

from zray import errors
from zray.host.paths import journal_directory
from zray.journal import durable_directory, durable_files, durable_site
from zray.journal.durable_journal import IntactJournal, read_stamp
from zray.journal.durable_manifest import DirectoryManifest, Entry, stamp_of
from zray.journal.journal import MANIFEST_SUFFIX, DamagedFileError, Record, read_records
from zray.journal.journal_files import is_durable, is_open
from zray.journal.journal_reader import JournalContents
from zray.journal.journal_store import ID_FILE, unpack_manifest


class StoredActor(Struct):
    """The files of one actor."""

    path: str
    """The path of its journal."""
    entry: Entry
    is_running: bool = False
    intact: IntactJournal | None = None
    """None if the journal is missing, stale or damaged."""
    is_foreign: bool = False
    """Whether the file at `path` is the journal of another actor."""
    problems: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.entry.name or self.entry.stem.partition(".")[0]


class StoredDirectory(Struct):
    """A directory and its actors."""

    path: str
    is_node: bool
    token: str = ""
    actors: list[StoredActor] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """The problems of the files that belong to no single actor."""


@contextlib.contextmanager
def noting(problems: list[str]) -> Generator[None]:
    """Add the error of a damaged or unreadable file to a list, and go on after the block."""
    try:
        yield
    except (DamagedFileError, OSError) as error:
        if str(error) not in problems:
            problems.append(str(error))


def intact_records(path: str, start: int, end: int, problems: list[str]) -> list[Record]:
    """Return a journal's records between two offsets, up to the first damaged one."""
    records: list[Record] = []
    with noting(problems), open(path, "rb") as file:
        # extend() keeps the items that precede an exception.
        records.extend(read_records(path, file.fileno(), start, min(end, os.path.getsize(path))))
    return records


def is_shard(contents: JournalContents) -> bool:
    """Return whether a journal needs a key database. In release 0.2 only its class shows that."""
    if contents.checkpoint is None or contents.checkpoint.shard.database is not None:
        return contents.checkpoint is not None
    pickled_class = contents.code.get(contents.origin.class_id, b"") if contents.origin else b""
    return b"zray.actors.keyed.shard" in pickled_class


def read_directory(path: str) -> StoredDirectory:
    """List a directory's actors, and verify its manifest and their journals."""
    path = os.path.abspath(path)
    if not os.path.isdir(path) or not os.access(path, os.R_OK | os.X_OK):
        raise errors.OptionError(f"{path} is not a directory that you can read", option="directory")
    if (site := durable_site.read_site(path)) is not None:
        text = f"the state of {path} is in {site}: run the command on that machine"
        raise errors.OptionError(text, option="directory")
    if durable_directory.ID_FILE in os.listdir(path) or durable_directory.is_used(path):
        directory = _read_durable_directory(path)
    elif os.path.exists(os.path.join(journal_directory(path), ID_FILE)):
        directory = _read_node_directory(journal_directory(path))
    else:
        text = f"{path} has no durable state: name the directory of `durable=`, or that of a node"
        raise errors.OptionError(text, option="directory")
    for actor in directory.actors:
        with noting(actor.problems):
            if not actor.is_foreign:
                actor.intact = durable_files.check_journal(actor.path, actor.entry)
    directory.actors.sort(key=lambda actor: (actor.entry.namespace or "", actor.name))
    return directory


def _read_durable_directory(path: str) -> StoredDirectory:
    directory, has_manifest = StoredDirectory(path, is_node=False), True
    entries = {entry.stem: entry for entry in durable_directory.entries_from_files(path)}
    with noting(directory.problems):
        has_manifest = durable_directory.check_identity(path)
    listed_token, listed = _read_manifest(directory) if has_manifest else ("", {})
    directory.token = _choose_token(path, listed_token, [*entries.values()])
    if listed_token in ("", directory.token):
        entries |= listed
    has_sound_manifest = not directory.problems
    for stem, entry in entries.items():
        actor = StoredActor(os.path.join(path, f"{stem}.journal"), entry)
        actor.is_running = _is_locked(os.path.join(path, f"{stem}.lock"))
        with noting(actor.problems):
            stamp, expected = read_stamp(actor.path), stamp_of(directory.token, entry)
            actor.is_foreign = (
                bool(directory.token and stamp.epoch) and stamp.owner != expected.owner
            )
            if actor.is_foreign or (has_sound_manifest and not actor.is_running):
                durable_files.check_entry(actor.path, directory.token, entry)
        if actor.problems or (
            not entry.is_deleted and (entry.commit or os.path.exists(actor.path))
        ):
            directory.actors.append(actor)
    return directory


def _read_manifest(directory: StoredDirectory) -> tuple[str, dict[str, Entry]]:
    """Return the token and the entries of a manifest, as far as they are intact."""
    token, entries = "", list[Entry]()
    with noting(directory.problems), DirectoryManifest(directory.path) as manifest:
        blocks = manifest.stored_blocks()
        with noting(directory.problems):
            token, blocks = manifest.header()
        for block in blocks:
            with noting(directory.problems):
                entries.append(manifest.entry(block))
    return token, {entry.stem: entry for entry in entries}


def _choose_token(path: str, listed: str, entries: list[Entry]) -> str:
    """Return the token of zray.id if a journal's stamp confirms it, and else the manifest's."""
    token = ""
    with contextlib.suppress(OSError):  # check_identity() has reported that.
        token = durable_directory.read_token(path)
    for entry in entries:
        with contextlib.suppress(DamagedFileError, OSError):
            stamp = read_stamp(os.path.join(path, f"{entry.stem}.journal"))
            if stamp.owner == stamp_of(token, entry).owner:
                return token
    return listed or (token if re.fullmatch("[0-9a-f]{32}", token) else "")


def _is_locked(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except BlockingIOError, PermissionError:
            return True
    return False


def _read_node_directory(path: str) -> StoredDirectory:
    directory = StoredDirectory(path, is_node=True)
    names = {name.removesuffix(MANIFEST_SUFFIX) for name in os.listdir(path)}
    for name in (name for name in names if name.endswith(".journal")):
        actor = StoredActor(os.path.join(path, name), Entry(name.removesuffix(".journal")))
        exists = os.path.exists(actor.path)
        try:
            with open(actor.path + MANIFEST_SUFFIX, "rb") as file:
                record = unpack_manifest(file.read()).record
        except FileNotFoundError:
            is_listed = exists and is_durable(actor.path)
        except (OSError, ValueError, TypeError) as error:
            actor.problems.append(f"{actor.path}{MANIFEST_SUFFIX} is damaged: {error}")
            is_listed = True
        else:
            spec, is_listed = record.spec, record.is_durable
            commit = int(record.lifecycle.has_journal)
            actor.entry = Entry(actor.entry.stem, spec.namespace, spec.name or "", commit=commit)
        if is_listed:
            actor.is_running = exists and is_open(actor.path)
            directory.actors.append(actor)
    return directory
