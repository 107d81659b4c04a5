"""The ownership, the lock and the stale files of a node's directory.

A node holds ``node.lock`` for as long as it runs, so the lock shows whether it is alive. A
directory that other users can write to is refused.
"""

import contextlib
import fcntl
import json
import os
import stat
import sys
import time
from typing import Any

from zray import errors
from zray.host.fsync import make_directory
from zray.host.paths import LONGEST_SOCKET_BYTES, fits_sockets, is_utf8, temporary_directories
from zray.protocol import knobs
from zray.protocol.ids import NODE_PREFIX_BYTES, external_process_id
from zray.protocol.limits import IPC_PATH_BYTES_MAX

_LOCK = "node.lock"
_EPHEMERAL = "node.ephemeral"
_PROBE_TIMEOUT_S, _PROBE_PAUSE_S = 5.0, 0.001
_TRACEBACK_LEN_MAX = knobs.counts(4000)
"""The end of a node's log that is searched for a traceback. A longer one loses its beginning."""

UNPACKED_FILES = "files"
"""The subdirectory for the temporary copies of uploaded directories."""
BREAKPOINT_SUFFIX = ".breakpoint"
"""The suffix, after a worker's pid, of the socket at which breakpoint() waits for a debugger."""


def read_report(directory: str) -> dict[str, Any]:
    """Return the node's node.json (id, address, role). Raise NodeStartError if there is none."""
    try:
        with open(os.path.join(directory, "node.json")) as file:
            contents: dict[str, Any] = json.load(file)
            bytes.fromhex(contents["node"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise errors.NodeStartError(
            f"no node answers at {directory} ({error}): start one with `zray-node start --dir"
            f" {directory}`"
        ) from None
    return contents


def new_process_id(directory: str) -> bytes:
    """Return a new id for a process that connects to this node. Raises as read_report() does."""
    node = bytes.fromhex(read_report(directory)["node"])
    return external_process_id(node, os.urandom(NODE_PREFIX_BYTES))


def temporary_base() -> str:
    """Return the parent of the directories of embedded nodes."""
    return os.environ.get("ZRAY_TMPDIR") or temporary_directories()[0]


def default_directory() -> str:
    """Return this user's default directory for ``zray-node start``.

    If the temporary directory's path is too long for sockets, a shorter one is used.
    """
    configured = os.environ.get("ZRAY_TMPDIR")
    candidates = [configured] if configured else temporary_directories()
    paths = [os.path.join(base, f"zray-node-{os.getuid()}") for base in candidates]
    return next((path for path in paths if is_utf8(path) and fits_sockets(path)), paths[0])


def prepare(directory: str) -> str:
    """Create or check the directory of a persistent node, and return its absolute path.

    Raises NodeStartError if the directory belongs to another user, is writable by others, or has
    too long a path.
    """
    path = os.path.abspath(directory)
    if not fits_sockets(path):
        raise errors.NodeStartError(
            f"{path} is too long for the sockets in it: the kernel allows {IPC_PATH_BYTES_MAX}"
            f" bytes in all. Choose a directory of at most"
            f" {IPC_PATH_BYTES_MAX - LONGEST_SOCKET_BYTES} bytes (--dir)"
        )
    try:
        make_directory(path, 0o700)
    except OSError as error:
        raise errors.NodeStartError(
            f"{path} cannot be created ({error.strerror}): choose another directory (--dir)"
        ) from None
    _revoke_group_access(path)
    check_private(path)
    return path


def _revoke_group_access(path: str) -> None:
    """Remove group access from a directory that a node has used before.

    Kubernetes grants it to a whole volume on each mount (fsGroup). Only the owner or root can have
    done that. A world-writable directory is still refused.
    """
    status = os.stat(path)
    mode = stat.S_IMODE(status.st_mode)
    if status.st_uid == os.getuid() and mode & 0o022 == 0o020 and has_hosted_node(path):
        os.chmod(path, 0o700)
        print(
            f"{path} was open to group {status.st_gid}, probably because its volume was"
            " mounted for that group; it is now private again",
            file=sys.stderr,
        )


def check_private(path: str) -> None:
    """Raise NodeStartError if other users could have put sockets into ``path``."""
    status = os.stat(path)
    if not stat.S_ISDIR(status.st_mode):
        raise errors.NodeStartError(f"{path} is not a directory")
    if status.st_uid not in (os.getuid(), 0):
        raise errors.NodeStartError(
            f"{path} belongs to user {status.st_uid}: a node's directory must be your own"
        )
    if status.st_mode & 0o022:
        if status.st_uid != os.getuid():
            # This is the root of a volume that Kubernetes has mounted for a group (fsGroup).
            raise errors.NodeStartError(
                f"{path} belongs to root and can be written to by others: choose a"
                " subdirectory, which the node will create (--dir"
                f" {os.path.join(path, 'node')})"
            )
        raise errors.NodeStartError(
            f"{path} can be written to by others: chmod 700 it, or choose another directory"
        )


# -- the lock ------------------------------------------------------------------------------------


def _lock_after_probes(descriptor: int) -> None:
    """Take the exclusive lock. Wait for the brief shared locks of running_pid(), not for a node."""
    deadline = time.monotonic() + _PROBE_TIMEOUT_S
    while True:
        try:
            # Unlike a POSIX lock, a flock survives when another descriptor of the file is closed.
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if time.monotonic() >= deadline:
                raise
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)  # This raises if a node has it.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        time.sleep(_PROBE_PAUSE_S)


def lock(directory: str) -> int:
    """Lock the directory for this process, and return the descriptor that must stay open.

    Raises NodeStartError if another node holds the lock or the directory cannot be written.
    """
    try:
        descriptor = os.open(
            os.path.join(directory, _LOCK), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
        )
    except OSError as error:
        raise _unwritable(directory, error) from None
    try:
        _lock_after_probes(descriptor)
    except OSError:
        pid = os.read(descriptor, 32).decode(errors="replace").strip()
        os.close(descriptor)
        raise errors.NodeStartError(
            f"a node runs in {directory} already, with pid {pid}: connect to it, stop it with"
            f" `zray-node stop --dir {directory}`, or choose another --dir"
        ) from None
    try:
        # Overwrite the previous pid, which has the same length, so this works on a full disk.
        os.pwrite(descriptor, b"%-20d\n" % os.getpid(), 0)
    except OSError as error:
        os.close(descriptor)
        raise _unwritable(directory, error) from None
    return descriptor


def protect_from_tmpfiles(directory: str) -> None:
    """Hold a flock on a directory until this process ends, so that systemd-tmpfiles skips it."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    fcntl.flock(descriptor, fcntl.LOCK_SH)  # This waits for a cleanup in progress.


def _unwritable(directory: str, error: OSError) -> errors.NodeStartError:
    return errors.NodeStartError(
        f"{directory} can't be written ({error.strerror}): make room on its disk, or choose another"
        " directory (--dir)"
    )


def running_pid(directory: str) -> int | None:
    """Return the pid of the node that runs in ``directory``, or None."""
    try:
        descriptor = os.open(os.path.join(directory, _LOCK), os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return int(os.read(descriptor, 32) or b"0")
    else:
        return None
    finally:
        os.close(descriptor)


def mark_ephemeral(directory: str) -> None:
    """Mark a directory as disposable, and lock the mark until this process ends."""
    try:
        descriptor = os.open(os.path.join(directory, _EPHEMERAL), os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise _unwritable(directory, error) from None
    fcntl.flock(descriptor, fcntl.LOCK_EX)


def unmark_ephemeral(directory: str) -> None:
    """Protect a directory that a persistent node takes over from a dead ephemeral one."""
    if os.path.exists(mark := os.path.join(directory, _EPHEMERAL)):
        os.unlink(mark)


def is_dead_ephemeral(directory: str) -> bool:
    """Return whether an ephemeral node and its command have ended, and have left this directory."""
    with contextlib.suppress(OSError), open(os.path.join(directory, _EPHEMERAL)) as mark:
        fcntl.flock(mark, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return running_pid(directory) is None
    return False


def has_hosted_node(directory: str) -> bool:
    return os.path.exists(os.path.join(directory, _LOCK))


def crash_traceback(directory: str) -> str:
    """Return the traceback at the end of the node's log as a suffix for an error, or ""."""
    try:
        with open(os.path.join(directory, "node.log"), errors="replace") as log:
            text = log.read()
    except OSError:
        return ""
    tail = text[-_TRACEBACK_LEN_MAX:]
    at = tail.rfind("Traceback (most recent call last)")
    if at < 0 and tail != text and '\n  File "' in tail:
        knobs.reached("_TRACEBACK_LEN_MAX")
        return f"; its log ends with\n…{tail.strip()}"
    return f"; its log ends with\n{tail[at:].strip()}" if at >= 0 else ""


def stale_files(directory: str) -> list[str]:
    """Return the sockets, journals and report in ``directory`` that only a live node needs."""
    return [
        entry.path
        for entry in os.scandir(directory)
        if entry.name == "node.json"
        or entry.name.endswith((".journal.new", ".journal.copy", ".journal.failed", ".keys.new"))
        or entry.name.endswith((".journal.mark", ".journal.mark.keys", "backup.hold"))
        or _is_unretained(entry.path)
        or _is_socket(entry.path)
    ]


def _is_socket(path: str) -> bool:
    try:
        return stat.S_ISSOCK(os.lstat(path).st_mode)
    except FileNotFoundError:  # A driver of the dead node has removed its own socket meanwhile.
        return False


def _is_unretained(path: str) -> bool:
    """Return whether a file is a journal that ends with its node, or the key database of one."""
    journal = path.removesuffix(".copy").removesuffix(".keys")
    return journal.endswith(".journal") and not _is_retained(journal)


def _is_retained(journal: str) -> bool:
    from zray.journal.journal import MANIFEST_SUFFIX
    from zray.journal.journal_files import is_durable

    try:
        return os.path.exists(journal + MANIFEST_SUFFIX) or is_durable(journal)
    except OSError:
        return True


def remove_sockets(directory: str, process: bytes) -> None:
    """Remove the sockets of a dead process, which may have been killed before it could do so."""
    for suffix in ("", ".e"):
        path = os.path.join(directory, process.hex() + suffix)
        try:
            os.unlink(path)
        except FileNotFoundError:
            continue
        except OSError as error:  # It is harmless, because no other process will get this id.
            print(f"{path} could not be removed: {error}", flush=True)
