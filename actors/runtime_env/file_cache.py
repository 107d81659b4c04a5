"""Unpacks each archive of a runtime_env once per node, and evicts the unused ones.

A worker holds a shared flock() on each directory that it uses, which the kernel releases however
the process ends. The zygote removes the directories that are not locked.
"""

import contextlib
import fcntl
import glob
import os
import shutil
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any

from zray.host.node_directory import UNPACKED_FILES
from zray.protocol import knobs
from zray.protocol.limits import ENVIRONMENT_KEEP_S
from zray.protocol.runtime_env import ENVIRONMENT_VARIABLE, parse_files_name

SCRIPT_PREFIX = "script-"
"""The start of the names of the directories with a script's modules."""
_LOCK = ".lock"
_BUILDING = ".building"
_UNFINISHED = ".new"
_REMOVED = ".gone"


def cache_path(directory: str, name: str) -> str:
    """Return the path at which an archive is unpacked, given the node's directory."""
    return os.path.join(directory, UNPACKED_FILES, parse_files_name(name)[0])


def acquire(target: str, read: Callable[[], Iterable[Any]]) -> int:
    """Unpack an archive unless it is cached; return the descriptor of the lock that keeps it.

    Args:
        read: returns the parts of the archive.
    """
    os.makedirs(os.path.dirname(target), exist_ok=True)
    lock = _open_locked(target + _LOCK, fcntl.LOCK_SH)
    try:
        if not os.path.isdir(target):
            with building(target):
                if not os.path.isdir(target):  # Another process may have unpacked it meanwhile.
                    _unpack(target, read)
    except BaseException:
        os.close(lock)
        raise
    return lock


def _unpack(target: str, read: Callable[[], Iterable[Any]]) -> None:
    import tempfile

    from zray.host.archives import unpack

    shutil.rmtree(target + _UNFINISHED, ignore_errors=True)
    with tempfile.TemporaryFile(dir=os.path.dirname(target)) as file:
        file.writelines(read())
        unpack(file, target + _UNFINISHED)
    os.rename(target + _UNFINISHED, target)


@contextlib.contextmanager
def building(target: str) -> Generator[None]:
    """Hold the mutex of the processes that build a cached directory.

    The directory's own lock cannot serve: a process that upgrades it would wait for as long as any
    worker uses the finished directory.
    """
    mutex = _open_locked(target + _BUILDING, fcntl.LOCK_EX)
    try:
        yield
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(target + _BUILDING)
        os.close(mutex)


def _open_locked(path: str, operation: int) -> int:
    """Open and lock a file, and return its descriptor. Raises BlockingIOError as flock() does."""
    while True:
        descriptor = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
        try:
            fcntl.flock(descriptor, operation)
        except BaseException:
            os.close(descriptor)
            raise
        if _is_same_file(descriptor, path):
            return descriptor
        os.close(descriptor)  # It was unlinked during the wait, so the lock is void.


def _is_same_file(descriptor: int, path: str) -> bool:
    try:
        return os.fstat(descriptor).st_ino == os.stat(path).st_ino
    except FileNotFoundError:
        return False


def remove_unused(cache: str) -> None:
    """Remove the cached directories that no process has locked."""
    for name in sorted(os.listdir(cache)):
        path = os.path.join(cache, name.removesuffix(_LOCK))
        if name.endswith(_REMOVED):
            shutil.rmtree(path, ignore_errors=True)  # Left by a killed eviction.
        elif name.endswith(_LOCK):
            with contextlib.suppress(BlockingIOError):
                lock = _open_locked(path + _LOCK, fcntl.LOCK_EX | fcntl.LOCK_NB)
                with contextlib.suppress(FileNotFoundError):
                    os.rename(path, path + _REMOVED)
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path + _BUILDING)  # Its holder was killed.
                os.unlink(path + _LOCK)
                os.close(lock)
                shutil.rmtree(path + _REMOVED, ignore_errors=True)


class CacheEvictor:
    """Evicts unused directories some seconds after a worker that had one has died."""

    def __init__(self, directory: str) -> None:
        self._cache = os.path.join(directory, UNPACKED_FILES)
        self._holders: set[int] = set()
        # A node that was killed may have left directories behind.
        self._due_s = time.monotonic() if os.path.isdir(self._cache) else None

    def worker_started(self, worker: int, variables: Mapping[str, str]) -> None:
        if ENVIRONMENT_VARIABLE in variables:
            self._holders.add(worker)

    def worker_died(self, worker: int) -> None:
        """Schedule an eviction. It is delayed because a new worker may need the same files."""
        if worker in self._holders:
            self._holders.discard(worker)
            self._due_s = time.monotonic() + ENVIRONMENT_KEEP_S
        elif self._due_s is None and glob.glob(f"{SCRIPT_PREFIX}*", root_dir=self._cache):
            # Any worker may have held a script's modules, whatever its variables are.
            self._due_s = time.monotonic() + ENVIRONMENT_KEEP_S

    def tick(self) -> float | None:
        """Evict if that is due; return the seconds until the next check."""
        if self._due_s is None:
            return None
        remaining_s = self._due_s - time.monotonic()
        if remaining_s > 0:
            return remaining_s
        self._due_s = None
        if os.path.isdir(self._cache):
            knobs.reached("ENVIRONMENT_KEEP_S")
            self._remove()
        return None

    def _remove(self) -> None:
        """Evict in a child process, so that the disk does not delay the next fork."""
        try:
            if os.fork():
                return
        except OSError:  # A temporary lack of memory or processes.
            self._due_s = time.monotonic() + ENVIRONMENT_KEEP_S
            return
        try:
            # Otherwise the node would not see the zygote or a worker exit.
            os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)
            remove_unused(self._cache)
        finally:
            os._exit(0)
