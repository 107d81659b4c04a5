"""Traces processes to the worker that has started them while it held a device."""

import contextlib
import os
import re
import resource
from collections.abc import Container
from pathlib import Path
from typing import Any

from zray.store.available_memory import read_text

_RLIMIT_LOCKS = 10
_TAG_BASE = 1 << 30
"""A tag is this number plus the pid of a worker."""


def tag_descendants() -> None:
    """Tag the future descendants of this worker, so that even a daemon is traced to it.

    The tag is the soft RLIMIT_LOCKS, which Linux has not enforced since 2.4.25. It survives
    setsid(), exec() with another environment and closed descriptors, and it stays readable while
    the process exits.
    """
    with contextlib.suppress(OSError, ValueError):  # The other traits remain if a sandbox refuses.
        _soft, hard = resource.getrlimit(_RLIMIT_LOCKS)
        resource.prlimit(0, _RLIMIT_LOCKS, (_TAG_BASE + os.getpid(), hard))


def tagged_worker(pid: int) -> int | None:
    """Return the pid in a process's tag, or None."""
    # Unlike prlimit(), this file also shows the limits of another user's process.
    with contextlib.suppress(OSError), open(f"/proc/{pid}/limits") as file:
        if match := re.search(r"Max file locks +(\d+)", file.read()):
            return int(match[1]) - _TAG_BASE
    return None


def subprocesses_of(worker: int, subreaper: int, others: Container[int] = ()) -> list[int]:
    """Return a worker's running children and orphans that bear its tag.

    Every other descendant has one of these as an ancestor.

    Args:
        subreaper: the process that adopts the orphans.
        others: the pids of other workers, which need no test.
    """
    return [
        pid
        for pid in (*_children(worker), *_children(subreaper))
        if pid != worker and pid not in others and tagged_worker(pid) == worker and _runs(pid)
    ]


def _threads(pid: int) -> list[Path]:
    try:
        return list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:  # The process has gone.
        return []


def _children(pid: int) -> list[int]:
    return [int(each) for path in _threads(pid) for each in read_text(path / "children").split()]


def _runs(pid: int) -> bool:
    """Return whether any thread of a process is not a zombie."""
    states = (read_text(path / "stat").rpartition(") ")[2][:1] for path in _threads(pid))
    return any(state not in ("", "Z", "X") for state in states)


def is_alive(process: Any) -> bool:
    """Return whether a psutil.Process has not exited. A zombie has."""
    import psutil

    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
