"""Objects that lie on disk: what is written there in parts is read as one.

What    DiskExtents on a real file; system calls that write less than they were given, and a full
        disk.
Never   hands out extents: that is the node's.
"""

from __future__ import annotations

import errno
import os

import pytest

from zray.errors import OutOfDiskError
from zray.protocol.outcome import ON_DISK
from zray.store.fallback_allocation import DiskExtents

PARTS = [bytes([number % 251]) * (number % 7) for number in range(3000)]


@pytest.fixture
def disk(tmp_path):
    made = DiskExtents(str(tmp_path / "extents"))
    yield made
    made.close()


@pytest.mark.parametrize("bytes_max", [1 << 30, 5])
def test_parts_follow_each_other_however_little_is_written_at_a_time(disk, monkeypatch, bytes_max):
    real = os.pwritev

    def some(descriptor, parts, at):
        joined = b"".join(parts)
        return real(descriptor, [joined[:bytes_max]], at)

    monkeypatch.setattr(os, "pwritev", some)
    disk.write(ON_DISK + 8192, list(PARTS))
    whole = b"".join(PARTS)
    assert bytes(disk.map_extent(ON_DISK + 8192, len(whole))) == whole


def test_a_full_disk_is_an_error_that_says_so(disk, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwritev", refuse)
    with pytest.raises(OutOfDiskError, match="can't take 3 bytes more: No space left"):
        disk.write(ON_DISK, [b"abc"])
