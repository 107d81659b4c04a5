"""Measures the CPU time and the peak memory of this worker's tasks and actors.

The process is sampled only after a long run, because a sample costs as much as ten quick tasks. A
quick task only adds to a total, which is subtracted from the next sample.
"""

import os
import resource
from collections.abc import Callable, Iterable

from msgspec import Struct

from zray.protocol.rows import Usage

from ..work_queue import TaskRange

MEASURED_S = 0.05
"""The shortest run that is measured. A sample takes 0.02 to 0.06 ms, and shorter runs cannot use
much memory."""
_QUICK_SHARE = 0.25
"""If quick tasks took more than this share of a long one's time, its CPU time is unreliable."""
_CPU_KNOWN_S = 0.005
"""In a shorter run, most of the CPU time goes into reading the call and replying."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Reading(Struct, frozen=True):
    """A process's total CPU time, its current memory, and its peak since the last reading."""

    cpu_s: float
    memory_bytes: int
    peak_bytes: int


def read_process() -> Reading:
    """Sample this process and its reaped children, and reset the peak."""
    own = resource.getrusage(resource.RUSAGE_SELF)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = own.ru_utime + own.ru_stime + children.ru_utime + children.ru_stime
    try:
        with open("/proc/self/statm", "rb") as file:
            resident, shared = (int(pages) * _PAGE_BYTES for pages in file.read().split()[1:3])
        with open("/proc/self/clear_refs", "wb", buffering=0) as file:
            file.write(b"5")
    except OSError:
        return Reading(cpu_s, 0, 0)  # This kernel does not report memory.
    # Shared pages belong to the store or to files, and usually stay mapped after the task.
    private = resident - shared
    return Reading(cpu_s, private, max(private, own.ru_maxrss * 1024 - shared))


class UsageMonitor:
    """Measures one worker. Only one thread at a time may use it.

    Args:
        report: called with (name, is a class, usage) for runs that the node does not track: leased
            tasks and actor calls.
    """

    def __init__(
        self,
        report: Callable[[str, bool, Usage], None],
        read: Callable[[], Reading] = read_process,
    ) -> None:
        self._report = report
        self._read = read
        self._last = read()
        self._quick_s = 0.0
        self._class = ""
        self._calls_s = 0.0
        """The time spent in calls to one class since the last sample."""
        self._name = ""
        self._before_bytes = self._last.memory_bytes
        """The memory in use before the latest function, which earlier ones may have left."""

    def code_loaded(self) -> None:
        """Exclude the CPU time of loading code, whose imports are not part of any run."""
        last = self._last
        self._last = Reading(self._read().cpu_s, last.memory_bytes, last.peak_bytes)
        self._quick_s = 0.0

    def tasks_finished(self, work: TaskRange, took_s: float) -> None:
        """Account for finished tasks of a range that took `took_s` in total."""
        task_class = work.task_class
        if took_s < MEASURED_S:
            if not task_class.measurements_left:
                self._quick_s += took_s
                return
            task_class.measurements_left -= 1  # The usage of the first runs sizes the later ones.
        took_us, cpu_us, peak_bytes = self._sample(task_class.name, took_s)
        used = (took_us, -1 if took_s < _CPU_KNOWN_S else cpu_us, peak_bytes)
        if work.direct:
            self._report(task_class.name, False, used)
            return
        _took_us, _cpu_us, highest_bytes = work.used or (0, 0, -1)
        if highest_bytes < peak_bytes:
            work.used = used

    def calls_finished(self, calls: Iterable[tuple[str, float]]) -> None:
        """Account for finished actor calls, given as (Class.method, seconds)."""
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
        if names:  # The usage of several classes cannot be separated.
            self._quick_s += busy_s
            return
        self._calls_s += busy_s
        if self._calls_s >= MEASURED_S:
            took_s, self._calls_s = self._calls_s, 0.0
            self._report(name, True, self._sample(name, took_s))

    def _sample(self, name: str, took_s: float) -> Usage:
        """Return [elapsed microseconds, CPU microseconds or -1, peak bytes]."""
        last, self._last = self._last, self._read()
        quick_s, self._quick_s = self._quick_s, 0.0
        if name != self._name:
            self._name, self._before_bytes = name, last.memory_bytes
        cpu_s = self._last.cpu_s - last.cpu_s - quick_s
        cpu_us = int(max(0.0, cpu_s) * 1e6) if quick_s <= _QUICK_SHARE * took_s else -1
        peak_bytes = max(0, self._last.peak_bytes - self._before_bytes)
        return int(took_s * 1e6), cpu_us, peak_bytes
