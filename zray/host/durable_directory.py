"""The directory that `durable=` names: its permissions, its file names and its locks.

Each actor has a lock file and a journal there, and a shard of KeyedActors has a database too. The
file names contain a hash of the actor's namespace and name, so no name can point outside the
directory, and names that differ only in case stay apart.

A journal holds pickles, so whoever can write to the directory can run code. It is created with mode
0700, and is refused if another user could write to it.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shlex
import socket
import stat
import time

from zray import errors
from zray.host.durable_site import read_site
from zray.host.fsync import make_directory, sync_directory
from zray.protocol.packing import packb
from zray.protocol.specs import DurableSpec

_LOCK_WAIT_S = 3.0
"""The workers of a program that was just killed may need a moment to exit."""
_POLL_S = 0.01
_TOKEN_BYTES = 32
_STATE_SUFFIXES = (".journal.new", ".journal.keys", ".journal.keys-lock", ".journal")
_held: dict[str, int] = {}
"""This process's locks. A POSIX lock does not exclude its own process, and closing any descriptor
of its file would release it. Unlike a flock, it is not inherited by forked children."""


def _stem(spec: DurableSpec) -> str:
    digest = hashlib.blake2b(packb([spec.stable_namespace, spec.name]), digest_size=12).hexdigest()
    readable = re.sub(r"[^A-Za-z0-9_-]", "_", spec.name)[:64]
    return os.path.join(spec.directory, f"{readable}.{digest}")


def journal_path_of(spec: DurableSpec) -> str:
    return f"{_stem(spec)}.journal"


def salvage_advice(directory: str, *, last_checkpoint_of: str = "") -> str:
    """Return the clause of an error that says how to go on with the last good state."""
    words = ["zray-node", "state", directory, "--salvage", "NEW_DIR"]
    words += ["--last-checkpoint", last_checkpoint_of] if last_checkpoint_of else []
    return f'run `{shlex.join(words)}`, which reports what is lost, and use durable="NEW_DIR"'


def prepare(directory: str, namespace: str, name: str) -> DurableSpec:
    """Create or check a directory in the actor's creator, and return the actor's spec.

    Raises:
        DurabilityError: the directory cannot be used.
    """
    directory = os.path.abspath(directory)
    token_path = os.path.join(directory, "zray.id")
    if (site := read_site(directory)) is not None:
        raise errors.DurabilityError(
            f"durable={directory!r} cannot be used here, because a zray:// driver has kept its"
            f" state in {site}: connect to that cluster, replace this directory with that one, or"
            " delete this one to start over"
        )
    try:
        make_directory(directory, 0o700)
        _check_private(directory)
        if not os.path.exists(token_path):
            _create_token(token_path)
        return DurableSpec(directory, namespace, name, _read_token(directory))
    except OSError as error:
        raise errors.DurabilityError(
            f"durable={directory!r} cannot be used ({error}): choose another directory"
        ) from None


def _create_token(path: str) -> None:
    token = os.urandom(_TOKEN_BYTES // 2).hex()
    temporary = f"{path}.{token}"
    try:
        with open(temporary, "x") as file:
            file.write(token)
            file.flush()
            os.fsync(file.fileno())
        with contextlib.suppress(FileExistsError):  # Another process was faster.
            os.link(temporary, path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)


def _read_token(directory: str) -> str:
    with open(os.path.join(directory, "zray.id")) as file:
        return file.read(_TOKEN_BYTES)


def is_visible(spec: DurableSpec) -> bool:
    """Return whether this machine has the creator's directory, and not just one of that name."""
    try:
        return _read_token(spec.directory) == spec.token
    except OSError:
        return False


def token_of(directory: str) -> str:
    """Return a directory's random id, or "" if this user has no durable directory there."""
    try:
        return "" if read_site(directory) else _read_token(directory)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return ""


def has_state(directory: str) -> bool:
    """Return whether any actor has a journal in a directory."""
    return any(name.endswith(".journal") for name in os.listdir(directory))


def _check_private(directory: str) -> None:
    status = os.stat(directory)
    if not stat.S_ISDIR(status.st_mode):
        raise NotADirectoryError(f"{directory} is not a directory")
    if status.st_uid not in (os.getuid(), 0) or status.st_mode & 0o022:
        raise errors.DurabilityError(
            f"other users can write to {directory}, and could make the actor run their code: run"
            f" `chmod 700 {directory}`, or choose a directory of your own"
        )


def lock(spec: DurableSpec, holder: str) -> None:
    """Lock an actor's files until unlock() or the end of this process.

    Args:
        holder: describes the actor to any process that finds the files locked.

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
                " that program first, or choose another name or directory"
            )
        time.sleep(_POLL_S)
    text = f"{holder}, in process {os.getpid()} on {socket.gethostname()}"
    with contextlib.suppress(OSError):  # On a full disk, only the description is missing.
        os.pwrite(_held[path], text.encode(errors="replace").ljust(512)[:512], 0)


def _try_lock(path: str) -> bool:
    if path in _held:
        return False
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        os.close(descriptor)
        return False
    _held[path] = descriptor
    return True


def _holder_of(path: str) -> str:
    if path in _held:
        return os.pread(_held[path], 512, 0).decode(errors="replace").strip()
    with open(path, errors="replace") as file:
        return file.read().strip() or "another process"


def unlock(spec: DurableSpec) -> None:
    descriptor = _held.pop(f"{_stem(spec)}.lock", None)
    if descriptor is not None:
        os.close(descriptor)


def is_deleted(spec: DurableSpec) -> bool:
    """Return whether an actor's state is known to have been deleted."""
    return is_visible(spec) and os.path.exists(f"{_stem(spec)}.deleted")


def forget_deletion(spec: DurableSpec) -> None:
    """Finish an interrupted deletion, before a new actor of that name starts. Needs the lock."""
    if is_deleted(spec):
        _remove_state(spec)
        os.unlink(f"{_stem(spec)}.deleted")
        sync_directory(spec.directory)


def delete_state(spec: DurableSpec) -> None:
    """Delete the files of an actor that has ended. Raises as lock() does."""
    lock(spec, "zray.kill(delete_state=True)")
    try:
        # The marker makes the deletion atomic, and tells waiting callers to give up.
        with open(f"{_stem(spec)}.deleted", "w"):
            sync_directory(spec.directory)
        _remove_state(spec)
    finally:
        unlock(spec)


def _remove_state(spec: DurableSpec) -> None:
    for suffix in _STATE_SUFFIXES:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(_stem(spec) + suffix)
    sync_directory(spec.directory)
