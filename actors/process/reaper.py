"""Kills the subprocesses that a worker's tasks have started, after the worker has died.

Each worker leads a process group, so that a task that signals its own group hits no other worker.
The zygote is a subreaper, so it adopts orphans even if they have left the group. It matches an
orphan to a worker by its group, its tag, its environment or its output pipes. An orphan gets
SIGTERM when its worker dies, and SIGKILL after a grace period. Only unreaped children and their
groups are signalled, so a reused pid is never hit.
"""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable

from msgspec import Struct

from zray.host.descendants import subprocesses_of, tagged_worker
from zray.host.stdlib_patches import patch
from zray.host.syscalls import set_child_subreaper
from zray.protocol.ids import WORKER_VARIABLE

GRACE_S = 0.5
"""The time between SIGTERM and SIGKILL, in which a process can clean up."""
_POLL_S = 0.02
_KILL_TIMEOUT_S = 5.0


class _Family(Struct):
    """The traits that identify the descendants of one worker.

    Args:
        process: the worker's id, which is in their environment.
        outputs: the worker's output pipes, as /proc names them.
        kill_at: the time from which they get SIGKILL; None while the worker is alive.
    """

    process: bytes
    outputs: tuple[str, ...]
    kill_at: float | None = None


class Reaper:
    """Tracks the descendants of the workers that this process forks.

    Args:
        on_ended: called with the id of a dead worker when its last descendant has been reaped.
    """

    def __init__(self, on_ended: Callable[[bytes], None]) -> None:
        self._on_ended = on_ended
        self._families: dict[int, _Family] = {}
        """By the worker's pid, which is also its group id. The kernel does not reuse it while the
        group has members."""
        self._terminated: set[int] = set()

    def worker_started(self, worker: int, process: bytes, outputs: Iterable[int]) -> None:
        """Register a newly forked worker by its pid, its process id and its output pipes."""
        lead_group(worker)
        pipes = tuple(f"pipe:[{os.fstat(output).st_ino}]" for output in outputs)
        if worker in self._families:  # The pid is reused, so it identifies the old orphans no more.
            self._on_ended(self._families[worker].process)
        self._families[worker] = _Family(process, pipes)

    def worker_died(self, worker: int) -> None:
        """Send SIGTERM to the group of a worker that has died and is not yet reaped."""
        family = self._families.get(worker)
        if family is not None:
            family.kill_at = time.monotonic() + GRACE_S
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(worker, signal.SIGTERM)

    def tick(self) -> float | None:
        """Signal the orphans of dead workers; return the seconds until the next check."""
        dead = {pid for pid, family in self._families.items() if family.kill_at is not None}
        if not dead:
            return None
        now = time.monotonic()
        try:
            orphans = children()
        except OSError:
            return _POLL_S
        with_orphans = set()
        for orphan in orphans:
            worker = None if orphan in self._families else self._worker_of(orphan)
            if worker not in dead:
                continue
            with_orphans.add(worker)
            kill_at = self._families[worker].kill_at or now
            if now >= kill_at:
                _signal(orphan, signal.SIGKILL)
            elif orphan not in self._terminated:
                self._terminated.add(orphan)
                _signal(orphan, signal.SIGTERM)
        for worker in dead - with_orphans:
            self._on_ended(self._families.pop(worker).process)
        return _POLL_S if with_orphans else None

    def reaped(self, pid: int) -> None:
        self._terminated.discard(pid)

    def _worker_of(self, orphan: int) -> int | None:
        """Return the worker that an orphan descends from, or None if nothing identifies one."""
        with contextlib.suppress(OSError):
            group = os.getpgid(orphan)
            if group in self._families:
                return group
            if (tagged := tagged_worker(orphan)) in self._families:
                return tagged
            with open(f"/proc/{orphan}/environ", "rb") as file:
                environment = file.read().split(b"\0")
            open_files = {
                os.readlink(entry.path)
                for entry in os.scandir(f"/proc/{orphan}/fd")
                if entry.name in ("1", "2")
            }
            for worker, family in self._families.items():
                has_entry = _env_entry(family.process) in environment
                if has_entry or not open_files.isdisjoint(family.outputs):
                    return worker
        return None


def _env_entry(process: bytes) -> bytes:
    return f"{WORKER_VARIABLE}={process.hex()}".encode()


def adopt_orphans() -> bool:
    """Become the parent of every descendant whose own parent dies; return whether that worked."""
    try:
        set_child_subreaper()
    except OSError as error:  # gVisor has no subreapers.
        print(
            f"this kernel has no child subreapers ({error.strerror}), so a process that a task"
            " starts outlives its worker if it leaves the process group or ignores SIGTERM",
            file=sys.stderr,
            flush=True,
        )
        return False
    return True


def lead_group(pid: int = 0) -> None:
    """Give a process its own group. Both parent and child call this, to avoid a race."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.setpgid(pid, pid)


def allow_sessions() -> None:
    """Let user code call os.setsid(), which the kernel does not allow for a group leader."""
    setsid = os.setsid

    def leave_group_first() -> None:
        if os.getpgrp() == os.getpid():
            os.setpgid(0, os.getpgid(os.getppid()))
        setsid()

    patch("os.setsid", leave_group_first)


def children() -> list[int]:
    """Return the children of this process, including zombies.

    Raises OSError if /proc cannot be read for lack of memory or descriptors.
    """
    own = f"/proc/self/task/{os.getpid()}/children"  # The main thread adopts orphans.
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
    except FileNotFoundError, ProcessLookupError:
        return False


def kill_all(workers: Iterable[int]) -> None:
    """Kill and reap all descendants of this process.

    Workers get SIGKILL at once. Their subprocesses get a grace period to clean up.
    """
    for worker in workers:
        _signal(worker, signal.SIGKILL)
    started = time.monotonic()
    terminated: set[int] = set()
    # A process that hangs in the kernel survives even SIGKILL, so the wait is bounded.
    while reap_all() and (elapsed_s := time.monotonic() - started) < _KILL_TIMEOUT_S:
        grace_expired = elapsed_s >= GRACE_S
        with contextlib.suppress(OSError):  # The loop tries again.
            for pid in children():
                if grace_expired or pid not in terminated:
                    terminated.add(pid)
                    _signal(pid, signal.SIGKILL if grace_expired else signal.SIGTERM)
        time.sleep(_POLL_S / 10)


def end_own_subprocesses() -> None:
    """End the subprocesses that this worker has started since it first held a device."""
    kill_at = time.monotonic() + GRACE_S
    for pid in subprocesses_of(os.getpid(), os.getppid()):
        _signal(pid, signal.SIGTERM)
    while living := subprocesses_of(os.getpid(), os.getppid()):
        for pid in living if time.monotonic() >= kill_at else ():
            _signal(pid, signal.SIGKILL)
        time.sleep(_POLL_S)


def reap_all() -> bool:
    """Reap every dead child, and return whether any are still alive."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
