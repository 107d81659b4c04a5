"""Folders of a node where the files of a runtime_env lie, each unpacked once.

What    hold() makes a folder where it is not there, and keeps it while this process lives: by a
        lock that the kernel gives back, however the process ends. Unused removes, in the zygote,
        those that no worker holds any more.
Never   removes a folder that somebody uses, or asks who does.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zray.protocol.limits import ENVIRONMENT_KEEP_S
from zray.protocol.runtime_env import ENVIRONMENT_VARIABLE, files_at

_LOCK = ".lock"
_UNFINISHED = ".new"
_GONE = ".gone"
_DESCRIPTORS_MAX = 1024


def folder_of(directory: str, name: str) -> str:
    """Return where files lie on a node, once they are there.

    Args:
        directory: the node's.
        name: of the files.
    """
    return os.path.join(directory, "files", files_at(name)[0])


def hold(folder: str, read: Callable[[], Iterable[Any]]) -> int:
    """Make a folder unless it is there; returns the descriptor of the lock that keeps it.

    Args:
        folder: its path.
        read: returns the archive, part by part.
    """
    os.makedirs(os.path.dirname(folder), exist_ok=True)
    while True:
        held = _locked(folder + _LOCK, fcntl.LOCK_SH)
        if os.path.isdir(folder):
            return held
        fcntl.flock(held, fcntl.LOCK_EX)
        # Whoever had the lock in between has made the folder, or removed the lock's file.
        if not os.path.isdir(folder) and _is_file(held, folder + _LOCK):
            import tempfile

            from zray.host.archives import unpack

            try:
                shutil.rmtree(folder + _UNFINISHED, ignore_errors=True)
                with tempfile.TemporaryFile(dir=os.path.dirname(folder)) as file:
                    file.writelines(read())
                    unpack(file, folder + _UNFINISHED)
                os.rename(folder + _UNFINISHED, folder)
            except BaseException:
                os.close(held)
                raise
        os.close(held)


def _locked(path: str, how: int) -> int:
    """Return the descriptor of a locked file; raises BlockingIOError as flock() does."""
    while True:
        descriptor = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
        try:
            fcntl.flock(descriptor, how)
        except BaseException:
            os.close(descriptor)
            raise
        if _is_file(descriptor, path):
            return descriptor
        os.close(descriptor)  # It was removed while we waited: others lock another one.


def _is_file(descriptor: int, path: str) -> bool:
    try:
        return os.fstat(descriptor).st_ino == os.stat(path).st_ino
    except FileNotFoundError:
        return False


def remove_unused(place: str) -> None:
    """Remove the folders in a place that nobody holds."""
    for name in sorted(os.listdir(place)):
        path = os.path.join(place, name.removesuffix(_LOCK))
        if name.endswith(_GONE):
            shutil.rmtree(path, ignore_errors=True)  # Of a remover that was killed.
        elif name.endswith(_LOCK):
            with contextlib.suppress(BlockingIOError):
                held = _locked(path + _LOCK, fcntl.LOCK_EX | fcntl.LOCK_NB)
                with contextlib.suppress(FileNotFoundError):
                    os.rename(path, path + _GONE)
                os.unlink(path + _LOCK)
                os.close(held)
                shutil.rmtree(path + _GONE, ignore_errors=True)


class Unused:
    """Has folders removed some seconds after a worker that had one has ended.

    Args:
        directory: the node's.
    """

    def __init__(self, directory: str) -> None:
        self._place = os.path.join(directory, "files")
        self._holders: set[int] = set()
        # A node that was killed has left what it had.
        self._due_s = time.monotonic() if os.path.isdir(self._place) else None

    def begin(self, worker: int, variables: Mapping[str, str]) -> None:
        """A worker has begun, with these variables."""
        if ENVIRONMENT_VARIABLE in variables:
            self._holders.add(worker)

    def ended(self, worker: int) -> None:
        """A worker is dead. Another one may want its folders in a moment."""
        if worker in self._holders:
            self._holders.discard(worker)
            self._due_s = time.monotonic() + ENVIRONMENT_KEEP_S

    def look(self) -> float | None:
        """Remove what is unused, if that is due; returns in how many seconds to look again."""
        if self._due_s is None:
            return None
        left_s = self._due_s - time.monotonic()
        if left_s > 0:
            return left_s
        self._due_s = None
        if os.path.isdir(self._place):
            self._remove()
        return None

    def _remove(self) -> None:
        """Let a child do it: whoever wants a worker must not wait for a disk."""
        try:
            if os.fork():
                return
        except OSError:  # For want of memory, or of processes: not for good.
            self._due_s = time.monotonic() + ENVIRONMENT_KEEP_S
            return
        try:
            os.closerange(3, _DESCRIPTORS_MAX)  # Or the node would not notice the zygote's end.
            remove_unused(self._place)
        finally:
            os._exit(0)
