"""What the tasks and actors of this worker use: CPU time, and memory at most.

What    Usage looks at the process when something long has ended. What quick tasks between two looks
        took is taken off: they are not worth a look, which costs as much as ten of them.
Never   takes a plain task more than an addition, or looks into what a task does.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Iterable

from zray._records import frozen

from ..work_queue import TaskRange

MEASURED_S = 0.05
"""A look takes 0.02 to 0.06 ms. And what ends sooner can't take much memory."""
_QUICK_SHARE = 0.25
"""Where quick tasks took more than this of the long one's time, its CPU time is a guess."""
_CPU_KNOWN_S = 0.005
"""Of what is quicker most CPU time goes into reading the call and answering it."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


@frozen
class Reading:
    """What a process has used: CPU time since it began, memory now and at most since the last."""

    cpu_s: float
    memory_bytes: int
    peak_bytes: int


def read_process() -> Reading:
    """Read this process, with the children that it has waited for, and begin a new peak."""
    own = resource.getrusage(resource.RUSAGE_SELF)
    theirs = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = own.ru_utime + own.ru_stime + theirs.ru_utime + theirs.ru_stime
    try:
        with open("/proc/self/statm", "rb") as file:
            resident, shared = (int(pages) * _PAGE_BYTES for pages in file.read().split()[1:3])
        with open("/proc/self/clear_refs", "wb", buffering=0) as file:
            file.write(b"5")
    except OSError:
        return Reading(cpu_s, 0, 0)  # No Linux, or one that says nothing.
    # What it shares is the store's, and files. It is mostly still mapped when its task has ended.
    private = resident - shared
    return Reading(cpu_s, private, max(private, own.ru_maxrss * 1024 - shared))


class Usage:
    """That of one worker. One thread at a time has it looked at.

    Args:
        tell: called with what something has used that the node has not counted: a task of who has a
            lease, or the calls of an actor. (name, whether it is a class, that)
        read: reads the process.
    """

    def __init__(
        self,
        tell: Callable[[str, bool, list[int]], None],
        read: Callable[[], Reading] = read_process,
    ) -> None:
        self._tell = tell
        self._read = read
        self._last = read()
        self._quick_s = 0.0
        self._class = ""
        self._calls_s = 0.0
        """Since the last look, of calls to one class."""
        self._name = ""
        self._before_bytes = self._last.memory_bytes
        """What the worker had before the function that ran last: others may have left much."""

    def loaded(self) -> None:
        """Code was loaded: its imports take CPU time, and are no run of it."""
        last = self._last
        self._last = Reading(self._read().cpu_s, last.memory_bytes, last.peak_bytes)
        self._quick_s = 0.0

    def ran(self, work: TaskRange, took_s: float) -> None:
        """Some tasks of a range have ended, and took so long together."""
        task_class = work.task_class
        if took_s < MEASURED_S:
            if not task_class.looks_left:
                self._quick_s += took_s
                return
            task_class.looks_left -= 1  # Its next ones are placed by what these use.
        took_us, cpu_us, peak_bytes = self._look(task_class.name, took_s)
        used = [took_us, -1 if took_s < _CPU_KNOWN_S else cpu_us, peak_bytes]
        if work.direct:
            self._tell(task_class.name, False, used)
            return
        _took_us, _cpu_us, highest_bytes = work.used or (0, 0, -1)
        if highest_bytes < peak_bytes:
            work.used = used

    def called(self, calls: Iterable[tuple[str, float]]) -> None:
        """Methods of actors have run: (Class.method, seconds) each."""
        names, busy_s = set(), 0.0
        for name, took_s in calls:
            names.add(name.rpartition(".")[0])
            busy_s += took_s
        if not names:
            return
        name = names.pop()
        if names or name != self._class:
            self._quick_s += self._calls_s
            self._class, self._calls_s = name, 0.0
        if names:  # Of several in one process nobody can tell.
            self._quick_s += busy_s
            return
        self._calls_s += busy_s
        if self._calls_s >= MEASURED_S:
            took_s, self._calls_s = self._calls_s, 0.0
            self._tell(name, True, self._look(name, took_s))

    def _look(self, name: str, took_s: float) -> list[int]:
        """Return [microseconds it took, those of CPUs or -1, bytes at most]."""
        last, self._last = self._last, self._read()
        quick_s, self._quick_s = self._quick_s, 0.0
        if name != self._name:
            self._name, self._before_bytes = name, last.memory_bytes
        cpu_s = self._last.cpu_s - last.cpu_s - quick_s
        cpu_us = int(max(0.0, cpu_s) * 1e6) if quick_s <= _QUICK_SHARE * took_s else -1
        peak_bytes = max(0, self._last.peak_bytes - self._before_bytes)
        return [int(took_s * 1e6), cpu_us, peak_bytes]
