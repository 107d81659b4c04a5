"""The free space that spilled objects and lineage leave on a disk, for journals and the GCS."""

import os
from typing import NamedTuple

from zray.protocol import knobs

_RESERVE_DIVISOR = 8
_RESERVE_BYTES_MAX = knobs.tunes(256 << 20)
"""The reserve is 1/8 of a disk, and at most 256 MiB."""


class DiskSpace(NamedTuple):
    """The free space of a disk, which includes its reserve."""

    free_bytes: int
    reserve_bytes: int


def disk_space(directory: str) -> DiskSpace:
    """Measure the disk of a directory. A file system that reports no size has no reserve."""
    disk = os.statvfs(directory)
    reserve_bytes = min(disk.f_blocks * disk.f_frsize // _RESERVE_DIVISOR, _RESERVE_BYTES_MAX)
    return DiskSpace(disk.f_bavail * disk.f_frsize, reserve_bytes)
