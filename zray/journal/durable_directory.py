"""The directory that `durable=` names: its permissions, its file names and its locks.

Each actor has a lock file and a journal there, and a shard of KeyedActors has a database too. The
file names contain a hash of the actor's namespace and name, so no name can point outside the
directory, and names that differ only in case stay apart.

The file zray.id has the directory's random token, and zray.manifest lists its actors
(durable_manifest.py). A directory of format 1 has no manifest. Its migration creates one
atomically, and then adds the format number to zray.id. After that, a missing manifest is an error.

A journal holds pickles, so whoever can write to the directory can run code. It is created with mode
0700, and is refused if another user could write to it.
"""

import contextlib
import fcntl
import hashlib
import logging
import os
import re
import shlex
import socket
import stat
import time
from collections.abc import Generator

from zray import errors
from zray.host.fsync import make_directory, sync_directory, write_atomically
from zray.protocol import knobs
from zray.protocol.packing import packb
from zray.protocol.specs import DurableSpec, location_of

from .durable_manifest import MANIFEST_FILE, DirectoryManifest, Entry, pack_manifest
from .durable_site import read_site
from .journal import DamagedFileError

_LOCK_WAIT_S = 3.0
"""The workers of a program that was just killed may need a moment to exit."""
_POLL_S = 0.01
_TOKEN_BYTES = 32
_READABLE_LEN_MAX = knobs.rebuilds(64)
"""The part of an actor's name in its file names. A digest of the whole name follows it."""
_HOLDER_BYTES = knobs.counts(512)
"""The size of the description in a lock file. A longer one keeps its end, which names the
process."""
ID_FILE, FORMAT_LINE = "zray.id", b"\nformat 2\n"
_STATE_SUFFIXES = (".journal.new", ".journal.keys", ".journal.keys.new", ".journal", ".deleted")
_OTHER_DEFAULT = {"": "default", "default": ""}
"""A program that names no namespace has "" after init(), and "default" after embed()."""
_held: dict[str, int] = {}
"""This process's locks. A POSIX lock does not exclude its own process, and closing any descriptor
of its file would release it. Unlike a flock, it is not inherited by forked children."""


def stem_of(spec: DurableSpec) -> str:
    digest = hashlib.blake2b(packb([spec.stable_namespace, spec.name]), digest_size=12).hexdigest()
    return f"{readable(spec.name)}.{digest}"


def readable(name: str) -> str:
    """Return the part of an actor's file names that shows its name."""
    if len(name) > _READABLE_LEN_MAX:
        knobs.reached("_READABLE_LEN_MAX")
    return re.sub(r"[^A-Za-z0-9_-]", "_", name)[:_READABLE_LEN_MAX]


def new_token() -> str:
    return os.urandom(_TOKEN_BYTES // 2).hex()


def _stem(spec: DurableSpec) -> str:
    return os.path.join(spec.directory, stem_of(spec))


def journal_path_of(spec: DurableSpec) -> str:
    return f"{_stem(spec)}.journal"


def salvage_advice(
    directory: str, *, last_checkpoint_of: str = "", is_on_node: bool = False
) -> str:
    """Return the clause of an error that says how to go on with the last good state."""
    words = ["zray-node", "state", directory, "--salvage", "NEW_DIR"]
    words += ["--last-checkpoint", last_checkpoint_of] if last_checkpoint_of else []
    then = "copy the journal back as it says" if is_on_node else 'use durable="NEW_DIR"'
    return f"run `{shlex.join(words)}`, which reports what is lost, and {then}"


def damage_advice(directory: str, *, is_on_node: bool = False) -> str:
    salvage = salvage_advice(directory, is_on_node=is_on_node)
    return f"restore the whole directory from a backup, or {salvage}"


@contextlib.contextmanager
def _typed_errors(directory: str) -> Generator[None]:
    try:
        yield
    except DamagedFileError as error:
        text = (
            f"durable={directory!r} cannot be used: {error}. To go on, {damage_advice(directory)}"
        )
        raise errors.DurabilityError(text, reason=str(error)) from None
    except OSError as error:
        raise errors.DurabilityError(
            f"durable={directory!r} cannot be used ({error}): choose another directory"
        ) from None


def prepare(directory: str, namespace: str, name: str) -> DurableSpec:
    """Create or check a directory in the actor's creator, and return the actor's spec.

    Raises:
        DurabilityError: the directory cannot be used.
    """
    directory = os.path.abspath(directory)
    if (site := read_site(directory)) is not None:
        raise errors.DurabilityError(
            f"durable={directory!r} cannot be used here, because a zray:// driver has kept its"
            f" state in {site}: connect to that cluster, replace this directory with that one, or"
            " delete this one to start over"
        )
    with _typed_errors(directory):
        make_directory(directory, 0o700)
        _check_private(directory)
        return DurableSpec(location_of(directory), namespace, name, initialize(directory))


def find_state(spec: DurableSpec) -> DurableSpec | None:
    """Return the spec under which a directory has this actor's state, in either default namespace.

    Raises:
        DurabilityError: the manifest is damaged.
    """
    candidates = [spec]
    if spec.stable_namespace in _OTHER_DEFAULT:
        candidates.append(spec._replace(stored_namespace=_OTHER_DEFAULT[spec.stable_namespace]))
    with _typed_errors(spec.directory):
        for each in candidates:
            entry = _entry_of(each)
            if not entry.is_deleted and (entry.commit or os.path.lexists(journal_path_of(each))):
                return each
    return None


def _entry_of(spec: DurableSpec) -> Entry:
    stem = stem_of(spec)
    if not check_identity(spec.directory):
        return Entry(stem, is_deleted=os.path.exists(f"{_stem(spec)}.deleted"))
    with DirectoryManifest(spec.directory) as manifest:
        _block, entry = manifest.find(stem)
    return entry


def initialize(directory: str) -> str:
    """Give a new or old directory the current format, and return its token.

    Any number of processes may do this at once. Raises DamagedFileError or OSError.
    """
    id_path = os.path.join(directory, ID_FILE)
    if not os.path.exists(id_path) and not is_used(directory):
        _create_once(id_path, new_token().encode())
    has_manifest, token = check_identity(directory), read_token(directory)
    if not has_manifest:
        manifest = pack_manifest(token, entries_from_files(directory))
        _create_once(os.path.join(directory, MANIFEST_FILE), manifest)
    if os.path.getsize(id_path) == _TOKEN_BYTES:
        sync_directory(directory)  # The creator of the manifest may have died before its sync.
        write_atomically(id_path, token.encode() + FORMAT_LINE, sync=True, is_shared=True)
    return token


def check_identity(directory: str) -> bool:
    """Verify zray.id against the manifest, and return whether there is a manifest yet.

    Raises:
        DamagedFileError: either file is missing or damaged.
    """
    path = os.path.join(directory, ID_FILE)
    try:
        with open(path, "rb") as file:
            token, rest = file.read(_TOKEN_BYTES), file.read()
    except FileNotFoundError:
        raise DamagedFileError(f"{path} is missing") from None
    if not re.fullmatch(rb"[0-9a-f]{32}", token) or rest not in (b"", FORMAT_LINE):
        raise DamagedFileError(f"{path} is damaged, or was written by a later release")
    if not rest and not os.path.lexists(os.path.join(directory, MANIFEST_FILE)):
        return False
    with DirectoryManifest(directory) as manifest:
        listed, _blocks = manifest.header()
    if listed != token.decode():
        raise DamagedFileError(f"{path} is damaged, or {manifest.path} is of another directory")
    return True


def entries_from_files(directory: str) -> list[Entry]:
    """Return the actors that have files in a directory. Format 1 marks a deletion with a file."""
    names = set(os.listdir(directory))
    pattern = re.compile(r"([\w-]*\.[0-9a-f]{24})\.(journal|journal\.keys|deleted)")
    stems = {match[1] for name in names if (match := pattern.fullmatch(name))}
    return [Entry(stem, is_deleted=f"{stem}.deleted" in names, commit=1) for stem in sorted(stems)]


def is_used(directory: str) -> bool:
    """Return whether a directory has a manifest, or the files of any actor."""
    manifest = os.path.join(directory, MANIFEST_FILE)
    return os.path.lexists(manifest) or bool(entries_from_files(directory))


def _create_once(path: str, data: bytes) -> None:
    temporary = f"{path}.{os.urandom(8).hex()}.new"
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        with contextlib.suppress(FileExistsError):  # Another process was faster.
            os.link(temporary, path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
    sync_directory(os.path.dirname(path))


def read_token(directory: str) -> str:
    with open(os.path.join(directory, ID_FILE), errors="replace") as file:
        return file.read(_TOKEN_BYTES)


def is_visible(spec: DurableSpec) -> bool:
    """Return whether this machine has the creator's directory, and not just one of that name."""
    try:
        return read_token(spec.directory) == spec.token
    except OSError:
        return False


def token_of(directory: str) -> str:
    """Return a directory's random id, or "" if this user has no durable directory there.

    Raises:
        DurabilityError: the directory is damaged.
    """
    try:
        if read_site(directory) or not (ID_FILE in os.listdir(directory) or is_used(directory)):
            return ""
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return ""
    with _typed_errors(directory), contextlib.suppress(PermissionError):
        check_identity(directory)
        return read_token(directory)
    return ""


def has_state(directory: str) -> bool:
    """Return whether any actor has a journal in a directory, or should have one."""
    if any(name.endswith(".journal") for name in os.listdir(directory)):
        return True
    with _typed_errors(directory):
        if not check_identity(directory):
            return False
        with DirectoryManifest(directory) as manifest:
            return any(entry.commit and not entry.is_deleted for entry in manifest.entries())


def _check_private(directory: str) -> None:
    status = os.stat(directory)
    if not stat.S_ISDIR(status.st_mode):
        raise NotADirectoryError(f"{directory} is not a directory")
    # Kubernetes gives each directory of a volume these two bits on every mount (fsGroup).
    is_mounted = status.st_mode & (stat.S_ISGID | 0o022) == stat.S_ISGID | stat.S_IWGRP
    if is_mounted and status.st_uid == os.getuid() and is_used(directory):
        os.chmod(directory, 0o700)
        logging.getLogger("zray").warning(
            "zray: %s was open to group %d, and is now private again", directory, status.st_gid
        )
    elif status.st_uid not in (os.getuid(), 0) or status.st_mode & 0o022:
        raise errors.DurabilityError(
            f"other users can write to {directory}, and could make the actor run their code: run"
            f" `chmod 700 {directory}`, or choose a directory of your own"
        )


def lock(spec: DurableSpec) -> None:
    """Lock an actor's files until unlock() or the end of this process.

    Raises:
        DurabilityError: another copy of the actor is running, or the directory cannot be used.
    """
    if not is_visible(spec):
        raise errors.DurabilityError(
            f"{spec.directory} on {socket.gethostname()} is not the directory that the creator of"
            f" actor {spec.name!r} has named: let the actor run on the machine that has it, or use"
            " a shared file system"
        )
    _check_private(spec.directory)
    path, deadline = f"{_stem(spec)}.lock", time.monotonic() + _LOCK_WAIT_S
    while not _try_lock(path):
        if time.monotonic() > deadline:
            raise errors.DurabilityError(
                f"actor {spec.name!r} in {spec.directory} is in use by {_holder_of(path)}: stop"
                " that program first, or choose another name or directory. Programs that share the"
                " actor need the same node and the same namespace="
            )
        time.sleep(_POLL_S)


def describe_holder(spec: DurableSpec, holder: str) -> None:
    """Describe this process, which has an actor's lock, to any that finds the files locked."""
    path = f"{_stem(spec)}.lock"
    text = f"{holder}, in process {os.getpid()} on {socket.gethostname()}"
    with contextlib.suppress(OSError):  # On a full disk, only the description is missing.
        os.pwrite(_held[path], _holder_record(text), 0)


def _holder_record(text: str) -> bytes:
    record = text.encode(errors="replace")
    if len(record) > _HOLDER_BYTES:
        knobs.reached("_HOLDER_BYTES")
        record = b"..." + record[3 - _HOLDER_BYTES :]
    return record.ljust(_HOLDER_BYTES)


def _try_lock(path: str) -> bool:
    if path in _held:
        return False
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        is_locked = os.path.samestat(os.fstat(descriptor), os.lstat(path))
    except BlockingIOError, PermissionError, FileNotFoundError:
        is_locked = False
    if not is_locked:  # Another process has the lock, or has deleted the file since it was opened.
        os.close(descriptor)
        return False
    _held[path] = descriptor
    return True


def _holder_of(path: str) -> str:
    if path in _held:
        return os.pread(_held[path], _HOLDER_BYTES, 0).decode(errors="replace").strip()
    with open(path, errors="replace") as file:
        return file.read().strip() or "another process"


def unlock(spec: DurableSpec) -> None:
    descriptor = _held.pop(f"{_stem(spec)}.lock", None)
    if descriptor is not None:
        os.close(descriptor)


def is_deleted(spec: DurableSpec) -> bool:
    """Return whether an actor's state is known to have been deleted."""
    try:
        return is_visible(spec) and _entry_of(spec).is_deleted
    except DamagedFileError, OSError:
        return False  # The next creation of the actor reports the damage.


def delete_state(spec: DurableSpec) -> None:
    """Delete the files of an actor that has ended. Raises as lock() does."""
    lock(spec)
    try:
        describe_holder(spec, "zray.kill(delete_state=True)")
        with _typed_errors(spec.directory):
            initialize(spec.directory)
            # The tombstone makes the deletion atomic, and tells waiting callers to give up.
            with DirectoryManifest(spec.directory, writable=True) as manifest:
                block, entry = manifest.find(stem_of(spec))
                manifest.store(block, entry._replace(is_deleted=True))
            remove_files(spec)
            os.unlink(f"{_stem(spec)}.lock")  # _try_lock() notices that.
    finally:
        unlock(spec)


def remove_files(spec: DurableSpec) -> None:
    for suffix in _STATE_SUFFIXES:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(_stem(spec) + suffix)
    sync_directory(spec.directory)
