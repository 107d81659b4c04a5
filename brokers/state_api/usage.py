"""Reads the CPU time and memory use of local processes and of the host from /proc.

CPU times are cumulative, so a caller computes utilization from two samples.
"""

import os
from typing import Any

_TICKS_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

UNKNOWN: dict[str, Any] = {
    "cpu_busy_s": None,
    "cpu_count": None,
    "memory_used_bytes": None,
    "memory_total_bytes": None,
}
"""The columns for a host whose usage is unknown."""


def process_usage(pid: int) -> dict[str, Any]:
    """Return the CPU time and the private memory of a process. Unknown values are None."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat, open(f"/proc/{pid}/statm", "rb") as statm:
            # The program name, in parentheses, may contain spaces.
            ticks = stat.read().rpartition(b")")[2].split()[11:13]
            _size, resident, shared = statm.read().split()[:3]
    except OSError:
        return {"cpu_s": None, "memory_bytes": None}
    return {
        "cpu_s": sum(map(int, ticks)) / _TICKS_S,
        "memory_bytes": (int(resident) - int(shared)) * _PAGE_BYTES,
    }


def host_usage() -> dict[str, Any]:
    """Return the CPU time and memory use of the whole host."""
    try:
        with open("/proc/stat", "rb") as stat:
            ticks = list(map(int, stat.readline().split()[1:9]))
        with open("/proc/meminfo", "rb") as file:
            memory = {line.split(b":")[0]: int(line.split()[1]) << 10 for line in file}
        total, free = memory[b"MemTotal"], memory[b"MemAvailable"]
    except OSError, KeyError:
        return UNKNOWN
    return {
        "cpu_busy_s": (sum(ticks) - ticks[3] - ticks[4]) / _TICKS_S,  # Minus idle and iowait.
        "cpu_count": os.cpu_count(),
        "memory_used_bytes": total - free,
        "memory_total_bytes": total,
    }
