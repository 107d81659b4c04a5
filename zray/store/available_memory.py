"""How much memory is left before the kernel kills somebody for it.

What    The least that any control group of this process (v1 and v2, up to the root) and the machine
        have left. Shared memory counts in the group of who touched it first, and a group at its
        limit is not told: one of its processes is killed. So whoever commits memory asks here.
Never   raises because a file is missing or odd: what cannot be read sets no limit. `root` is where
        files are looked for, so that a test can build a machine out of a folder.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_RESERVE_SHARE = 8
_RESERVE_BYTES_MAX = 128 << 20
"""Left for the heaps of all: an eighth of a small limit, 128 MiB of a large one."""
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")
"""The fields of memory.stat that the kernel frees before it kills a process."""
_CREDIT_SHARE = 64
_CREDIT_S = 0.1
"""Looking takes 0.1 to 0.2 ms. So for a moment a small part of what was left is not looked at."""


class Room(NamedTuple):
    """What one limit leaves."""

    left_bytes: int
    limit_bytes: int
    whose: str


class MemoryRoom:
    """Watches the limits of this process."""

    def __init__(self, root: str | Path = "/") -> None:
        self._root = Path(root)
        self._credit_bytes = 0
        self._credit_until = 0.0

    def shortage(self, nbytes: int, *, reserves: int = 1) -> str:
        """Return why so much more memory would be too much; "" where there is room.

        Args:
            nbytes: that nobody has touched yet.
            reserves: how many times the reserve has to stay. Who can make room asks for more of it
                than who can only fail.
        """
        now = time.monotonic()
        if nbytes <= self._credit_bytes and now < self._credit_until:
            self._credit_bytes -= nbytes
            return ""
        rooms = list(self.rooms())
        if not rooms:
            return ""
        least = min(rooms)
        reserve = min(least.limit_bytes // _RESERVE_SHARE, _RESERVE_BYTES_MAX) * reserves
        spare = least.left_bytes - reserve - nbytes
        if spare < 0:
            self._credit_bytes = 0
            return (
                f"{least.whose} has {max(0, least.left_bytes)} bytes of memory left of"
                f" {least.limit_bytes}, and {reserve} of them are kept for its processes"
            )
        self._credit_bytes, self._credit_until = spare // _CREDIT_SHARE, now + _CREDIT_S
        return ""

    def rooms(self) -> Iterator[Room]:
        """Yield what each limit leaves; memory that the kernel can take back at once is left."""
        machine = _fields(self._root / "proc/meminfo")
        swap_bytes = machine.get("SwapFree:", 0) * 1024
        if "MemAvailable:" in machine:
            yield Room(
                machine["MemAvailable:"] * 1024 + swap_bytes,
                machine.get("MemTotal:", 0) * 1024,
                "the machine",
            )
        for folder in cgroup_folders(self._root, "memory"):
            # Above memory.high the kernel does not kill, but it throttles the group to a crawl.
            limits = (_count(folder / name) for name in ("memory.max", "memory.high"))
            limit = min((limit for limit in limits if limit is not None), default=None)
            if limit is not None:
                yield _room_v2(folder, limit, swap_bytes)
            limit = _count(folder / "memory.limit_in_bytes")
            if limit is not None and limit < 1 << 62:  # Without a limit: 2**63 less a page.
                yield from _rooms_v1(folder, limit, swap_bytes)


def _room_v2(folder: Path, limit: int, swap_bytes: int) -> Room:
    cache = _fields(folder / "memory.stat")
    cached = sum(cache.get(name, 0) for name in _RECLAIMABLE)
    swap_limit = _count(folder / "memory.swap.max")
    if swap_limit is not None:
        used = _count(folder / "memory.swap.current") or 0
        swap_bytes = min(swap_bytes, max(0, swap_limit - used))
    used = _count(folder / "memory.current") or 0
    return Room(limit - used + cached + swap_bytes, limit, f"the control group {folder}")


def _rooms_v1(folder: Path, limit: int, swap_bytes: int) -> Iterator[Room]:
    cache = _fields(folder / "memory.stat")
    cached = cache.get("total_inactive_file", 0) + cache.get("total_active_file", 0)
    used = _count(folder / "memory.usage_in_bytes") or 0
    whose = f"the control group {folder}"
    yield Room(limit - used + cached + swap_bytes, limit, whose)
    both = _count(folder / "memory.memsw.limit_in_bytes")
    if both is not None and swap_bytes:  # Memory and swap space together.
        used = _count(folder / "memory.memsw.usage_in_bytes") or 0
        yield Room(both - used + cached, limit, whose)


def cgroup_folders(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of its parents, for v2 and for v1.

    In a container the path may be the host's while the mounted tree starts at the container's own
    group: folders that do not exist are harmless, and the top of the tree is always yielded.
    """
    mounted = root / "sys/fs/cgroup"
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        top = mounted / (controller if controllers else "")
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents) if group.parts else (group,):
            yield top / folder


def read_text(path: Path) -> str:
    """Return a small file's text without the newline, or "" where it cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def _count(path: Path) -> int | None:
    """Return the number in a file; None where there is none ("max" is none)."""
    text = read_text(path)
    return int(text) if text.isdigit() else None


def _fields(path: Path) -> dict[str, int]:
    """Return the numbers in a file of lines that begin with a name."""
    rows = (line.split() for line in read_text(path).splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}
