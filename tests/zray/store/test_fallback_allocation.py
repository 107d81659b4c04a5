"""Tests objects that are allocated on disk, with short writes and a full disk."""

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
def test_parts_are_written_contiguously_despite_short_writes(disk, monkeypatch, bytes_max):
    real = os.pwritev

    def some(descriptor, parts, at):
        joined = b"".join(parts)
        return real(descriptor, [joined[:bytes_max]], at)

    monkeypatch.setattr(os, "pwritev", some)
    disk.write(ON_DISK + 8192, list(PARTS))
    whole = b"".join(PARTS)
    assert bytes(disk.map_extent(ON_DISK + 8192, len(whole))) == whole


def test_a_full_disk_raises_out_of_disk_error(disk, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwritev", refuse)
    with pytest.raises(OutOfDiskError, match="can't take 3 bytes more: No space left"):
        disk.write(ON_DISK, [b"abc"])
