"""Detects leaked descriptors, threads, child processes, shared memory and files.

Call Snapshot.take() before a test and assert_returned() after it.
"""

import os
import threading
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from tests.waiting import wait_until

SHM = Path("/dev/shm")
RETURN_TIMEOUT_S = 10.0


def open_descriptors(pid: int | None = None) -> Counter[str]:
    """Count the open descriptors by target, because descriptor numbers are reused.

    Args:
        pid: the process to inspect; None means this process.
    """
    folder = Path(f"/proc/{pid or 'self'}/fd")
    if not folder.is_dir():  # On macOS, only the total is available.
        return Counter({"descriptor": psutil.Process(pid).num_fds()})
    targets: Counter[str] = Counter()
    for link in folder.iterdir():
        try:
            target = os.readlink(link)
        except OSError:
            continue  # This was the descriptor of the directory listing.
        # Each socket and pipe has a unique inode, so count them by kind.
        targets[target.split(":[", 1)[0]] += 1
    return targets


def command_of(process: psutil.Process) -> list[str]:
    """Return a process's command line, or an empty list if it has exited."""
    try:
        return process.cmdline()
    except psutil.NoSuchProcess:
        return []


def children(shared: Collection[int] = ()) -> dict[int, str]:
    """Map each descendant's pid to its command, except below `shared`. Zombies count too."""
    found: dict[int, str] = {}
    for child in psutil.Process().children(recursive=True):
        try:
            if not any(each.pid in shared for each in child.parents()):
                found[child.pid] = f"{child.status()} {' '.join(child.cmdline())[:120]}"
        except psutil.NoSuchProcess:
            continue
    return found


def files_of_zray(folders: tuple[Path, ...]) -> set[str]:
    """Return the paths that zray has created in /dev/shm and in ``folders``."""
    names = {str(path) for path in SHM.glob("*zray*")} if SHM.is_dir() else set()
    return names.union(str(path) for folder in folders for path in folder.glob("*zray*"))


@dataclass
class Snapshot:
    """The resources of this process at one moment."""

    folders: tuple[Path, ...] = ()
    shared: Collection[int] = ()
    """The pids of nodes that outlive the test. They start workers and a standby GCS at any time."""
    descriptors: Counter[str] = field(default_factory=Counter)
    threads: set[threading.Thread] = field(default_factory=set)
    processes: dict[int, str] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)

    @classmethod
    def take(cls, *folders: Path, shared: Collection[int] = ()) -> Snapshot:
        """Take a snapshot. ``folders`` are the directories in which sessions keep their files."""
        return cls(
            folders,
            shared,
            open_descriptors(),
            set(threading.enumerate()),
            children(shared),
            files_of_zray(folders),
        )

    def leaked(self) -> list[str]:
        """Describe each resource that exists now and is not in the snapshot."""
        now = Snapshot.take(*self.folders, shared=self.shared)
        lines = [
            f"{count} more open: {target}"
            for target, count in sorted((now.descriptors - self.descriptors).items())
        ]
        lines += [f"thread {thread.name} is alive" for thread in now.threads - self.threads]
        lines += [
            f"process {pid} is there: {what}"
            for pid, what in sorted(now.processes.items())
            if pid not in self.processes
        ]
        lines += [f"file {path} is there" for path in sorted(now.files - self.files)]
        return lines

    def assert_returned(self, timeout_s: float = RETURN_TIMEOUT_S) -> None:
        """Fail with the list of leaks if any remain after ``timeout_s``."""
        try:
            wait_until(lambda: not self.leaked(), timeout_s)
        except AssertionError:
            leaks = self.leaked()
            if leaks:
                raise AssertionError("left behind:\n  " + "\n  ".join(leaks)) from None
