"""What the tasks of a worker have started ends with it.

What    A worker leads a process group, so that a signal to "all of mine" hits its own processes and
        no others. Whose parent has died comes to the zygote, also out of a group of its own, and is
        known by what it has from its worker: group, environment, output. It gets SIGTERM when its
        worker is dead, and SIGKILL a moment later.
Never   signals a process that it does not have to reap, and whose number could be another's.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass

from zray._syscalls import set_child_subreaper

WORKER_VARIABLE = "ZRAY_WORKER_ID"
"""Of every process that a worker starts, unless it is given an environment of its own."""

GRACE_S = 0.5
"""Between SIGTERM and SIGKILL: a process may have files to remove."""
_LOOK_S = 0.02
_PATIENCE_S = 5.0


@dataclass(slots=True)
class _Family:
    """A worker, and how its descendants are known.

    Args:
        mark: its entry in their environment.
        outputs: the pipes it prints to, as /proc names them.
        until: when it is dead: from when on its descendants get SIGKILL.
    """

    mark: bytes
    outputs: tuple[str, ...]
    until: float | None = None


class Descendants:
    """The descendants of the workers of this process, which forks them."""

    def __init__(self) -> None:
        self._families: dict[int, _Family] = {}
        """By the worker's pid, which is its group: the kernel gives it to nobody else while one of
        the group lives."""
        self._told: set[int] = set()

    def begin(self, worker: int, process: bytes, outputs: Iterable[int]) -> None:
        """Name a child that was forked just now.

        Args:
            worker: its pid.
            process: its id.
            outputs: descriptors here of the pipes that it prints to.
        """
        lead_group(worker)
        pipes = tuple(f"pipe:[{os.fstat(output).st_ino}]" for output in outputs)
        self._families[worker] = _Family(_mark(process), pipes)

    def ended(self, worker: int) -> None:
        """A worker is dead and is not reaped: what is in its group is told to end."""
        family = self._families.get(worker)
        if family is not None:
            family.until = time.monotonic() + GRACE_S
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(worker, signal.SIGTERM)

    def look(self) -> float | None:
        """End what dead workers have left; returns in how many seconds to look again."""
        dead = {pid for pid, family in self._families.items() if family.until is not None}
        if not dead:
            return None
        now = time.monotonic()
        try:
            orphans = children()
        except OSError:
            return _LOOK_S
        left = set()
        for orphan in orphans:
            worker = None if orphan in self._families else self._worker_of(orphan)
            if worker not in dead:
                continue
            left.add(worker)
            until = self._families[worker].until or now
            if now >= until:
                _signal(orphan, signal.SIGKILL)
            elif orphan not in self._told:
                self._told.add(orphan)
                _signal(orphan, signal.SIGTERM)
        for worker in dead - left:
            del self._families[worker]
        return _LOOK_S if left else None

    def reaped(self, pid: int) -> None:
        """This child is no more."""
        self._told.discard(pid)

    def _worker_of(self, orphan: int) -> int | None:
        """Return the worker that an orphan comes from, None where it has nothing of any."""
        with contextlib.suppress(OSError):
            group = os.getpgid(orphan)
            if group in self._families:
                return group
            with open(f"/proc/{orphan}/environ", "rb") as file:
                environment = file.read().split(b"\0")
            open_files = {
                os.readlink(entry.path)
                for entry in os.scandir(f"/proc/{orphan}/fd")
                if entry.name in ("1", "2")
            }
            for worker, family in self._families.items():
                if family.mark in environment or not open_files.isdisjoint(family.outputs):
                    return worker
        return None


def _mark(process: bytes) -> bytes:
    return f"{WORKER_VARIABLE}={process.hex()}".encode()


def adopt_orphans() -> None:
    """Become the parent of every process below this one whose own parent dies."""
    try:
        set_child_subreaper()
    except OSError as error:  # gVisor has no subreapers.
        print(
            f"this kernel has no child subreapers ({error.strerror}), so a process that a task"
            " starts outlives its worker if it leaves the process group or ignores SIGTERM",
            file=sys.stderr,
            flush=True,
        )


def lead_group(pid: int = 0) -> None:
    """Give a child, or this process, a process group of its own: said by both, whoever is first."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.setpgid(pid, pid)


def allow_sessions() -> None:
    """Let user code in this worker call os.setsid(), which the kernel refuses a group's leader."""
    setsid = os.setsid

    def leave_group_first() -> None:
        if os.getpgrp() == os.getpid():
            os.setpgid(0, os.getpgid(os.getppid()))
        setsid()

    os.setsid = leave_group_first


def children() -> list[int]:
    """Return the children of this process, dead ones that are not reaped included.

    Raises OSError where /proc can't be read now, for want of memory or descriptors.
    """
    own = f"/proc/self/task/{os.getpid()}/children"  # Orphans come to the main thread.
    try:
        with open(own) as file:
            return [int(pid) for pid in file.read().split()]
    except FileNotFoundError:  # A kernel without CONFIG_PROC_CHILDREN.
        return [int(name) for name in os.listdir("/proc") if name.isdigit() and _is_child(name)]


def _is_child(pid: str) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            _pid_and_name, _bracket, fields = stat.read().rpartition(b")")
            _state, parent_pid, *_rest = fields.split()
            return int(parent_pid) == os.getpid()
    except (FileNotFoundError, ProcessLookupError):
        return False


def end_all(workers: Iterable[int]) -> None:
    """End every process below this one, and reap them all.

    What workers have started may clean up, where they have started anything; workers may not.
    """
    for worker in workers:
        _signal(worker, signal.SIGKILL)
    began = time.monotonic()
    told: set[int] = set()
    # One that hangs in the kernel does not even die of SIGKILL: it is not waited for.
    while reap_all() and (for_s := time.monotonic() - began) < _PATIENCE_S:
        is_over = for_s >= GRACE_S
        with contextlib.suppress(OSError):  # Tried again, as long as there are any.
            for pid in children():
                if is_over or pid not in told:
                    told.add(pid)
                    _signal(pid, signal.SIGKILL if is_over else signal.SIGTERM)
        time.sleep(_LOOK_S / 10)


def reap_all() -> bool:
    """Take leave of every child that is dead; returns whether others live."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
