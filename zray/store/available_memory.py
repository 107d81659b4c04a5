"""Measures how much memory is left before the kernel's OOM killer acts.

The result is the minimum over the host and all cgroups of this process (v1 and v2, up to the root).
Shared memory is charged to the cgroup that touches it first, and a cgroup at its limit gets no
error: the kernel kills one of its processes. A process therefore checks here before it commits
memory. A file that is missing or unreadable sets no limit.
"""

import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from zray.protocol import knobs

_RESERVE_SHARE = 8
_RESERVE_BYTES_MAX = knobs.tunes(128 << 20)
"""The reserve for the heaps of all processes: an eighth of the limit, but at most 128 MiB."""
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")
"""The fields of memory.stat that the kernel frees before it kills a process."""
_MEMINFO = r"\n(MemTotal:|MemAvailable:|SwapFree:)\s+(\d+)"
_CREDIT_SHARE = 64
_CREDIT_S = 0.1
"""A measurement takes 0.1 to 0.2 ms, so small requests draw on a short-lived credit instead."""


class Headroom(NamedTuple):
    """The memory that is left under one limit."""

    left_bytes: int
    limit_bytes: int
    scope: str


class _LimitFiles(NamedTuple):
    directory: Path
    v2: tuple[Path, Path]
    v1: Path


class AvailableMemory:
    """Checks allocations against the memory limits of this process.

    Args:
        root: the directory that contains proc and sys. Tests pass a fake one.
    """

    def __init__(self, root: str | Path = "/") -> None:
        self._root = Path(root)
        self._meminfo, self._own_cgroups = (
            self._root / "proc/meminfo",
            self._root / "proc/self/cgroup",
        )
        self._limit_files: dict[str, list[_LimitFiles]] = {}
        """The paths for the last text of /proc/self/cgroup. pathlib is slower than the reads."""
        self._credit_bytes = 0
        self._credit_until = 0.0

    def shortage(self, nbytes: int, *, reserves: int = 1) -> str:
        """Return the reason why ``nbytes`` more would exceed a limit, or "" if they fit.

        Args:
            nbytes: the size of memory that no process has touched yet.
            reserves: the multiple of the reserve that must remain. A caller that can free memory
                asks for more than a caller that can only fail.
        """
        now = time.monotonic()
        if nbytes <= self._credit_bytes and now < self._credit_until:
            self._credit_bytes -= nbytes
            return ""
        headrooms = list(self.headrooms())
        if not headrooms:
            return ""
        least = min(headrooms)
        reserve = min(least.limit_bytes // _RESERVE_SHARE, _RESERVE_BYTES_MAX) * reserves
        spare = least.left_bytes - reserve - nbytes
        if spare < 0:
            self._credit_bytes = 0
            return (
                f"{least.scope} has {max(0, least.left_bytes)} bytes of memory left of"
                f" {least.limit_bytes}, and {reserve} of them are reserved for its"
                " processes"
            )
        self._credit_bytes, self._credit_until = spare // _CREDIT_SHARE, now + _CREDIT_S
        return ""

    def headrooms(self) -> Iterator[Headroom]:
        """Yield the headroom under each limit. Reclaimable memory counts as free."""
        machine = {
            name: int(kb) for name, kb in re.findall(_MEMINFO, "\n" + read_text(self._meminfo))
        }
        swap_bytes = machine.get("SwapFree:", 0) * 1024
        if "MemAvailable:" in machine:
            yield Headroom(
                machine["MemAvailable:"] * 1024 + swap_bytes,
                machine.get("MemTotal:", 0) * 1024,
                "the machine",
            )
        for directory, v2_limits, v1_limit in self._cgroups():
            # Above memory.high the kernel does not kill, but it throttles the group to a crawl.
            limits = map(_read_number, v2_limits)
            limit = min((limit for limit in limits if limit is not None), default=None)
            if limit is not None:
                yield _headroom_v2(directory, limit, swap_bytes)
            limit = _read_number(v1_limit)
            if limit is not None and limit < 1 << 62:  # "No limit" is 2**63 minus a page.
                yield from _headrooms_v1(directory, limit, swap_bytes)

    def _cgroups(self) -> list[_LimitFiles]:
        own = read_text(self._own_cgroups)
        files = self._limit_files.get(own)
        if files is None:
            files = [
                _LimitFiles(
                    each,
                    (each / "memory.max", each / "memory.high"),
                    each / "memory.limit_in_bytes",
                )
                for each in cgroup_directories(self._root, "memory")
            ]
            if files:  # The second read may have failed.
                self._limit_files = {own: files}
        return files


def _headroom_v2(directory: Path, limit: int, swap_bytes: int) -> Headroom:
    cache = _read_fields(directory / "memory.stat")
    cached = sum(cache.get(name, 0) for name in _RECLAIMABLE)
    swap_limit = _read_number(directory / "memory.swap.max")
    if swap_limit is not None:
        used = _read_number(directory / "memory.swap.current") or 0
        swap_bytes = min(swap_bytes, max(0, swap_limit - used))
    used = _read_number(directory / "memory.current") or 0
    return Headroom(limit - used + cached + swap_bytes, limit, f"the control group {directory}")


def _headrooms_v1(directory: Path, limit: int, swap_bytes: int) -> Iterator[Headroom]:
    cache = _read_fields(directory / "memory.stat")
    cached = cache.get("total_inactive_file", 0) + cache.get("total_active_file", 0)
    used = _read_number(directory / "memory.usage_in_bytes") or 0
    scope = f"the control group {directory}"
    yield Headroom(limit - used + cached + swap_bytes, limit, scope)
    both = _read_number(directory / "memory.memsw.limit_in_bytes")
    if both is not None and swap_bytes:  # Memory and swap space together.
        used = _read_number(directory / "memory.memsw.usage_in_bytes") or 0
        yield Headroom(both - used + cached, limit, scope)


def cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors, for v2 and v1.

    In a container, the path may be the host's while the mounted tree starts at the container's own
    cgroup. Directories that do not exist are harmless, and the top of the tree is always yielded.
    """
    mounted = root / "sys/fs/cgroup"
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        top = mounted / (controller if controllers else "")
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents) if group.parts else (group,):
            yield top / directory


def read_text(path: Path) -> str:
    """Return the stripped text of a small file, or "" if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall().decode(errors="replace").strip()
    except OSError:
        return ""


def _read_number(path: Path) -> int | None:
    """Return the number in a file, or None if it has none (for example, if it says "max")."""
    text = read_text(path)
    return int(text) if text.isdigit() else None


def _read_fields(path: Path) -> dict[str, int]:
    """Parse a file of "name number" lines."""
    rows = (line.split() for line in read_text(path).splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}
