"""Tests spill files in a real directory: atomic writes, full disks and corruption."""

import errno
import os
from pathlib import Path

import numpy as np
import pytest

from zray.brokers.objects.spill import SpillStore
from zray.errors import ObjectLostError, OutOfDiskError

ONE, TWO = b"1" * 16, b"2" * 16
LARGE = memoryview(np.random.default_rng(1).bytes(20_000_000))


@pytest.fixture
def store(tmp_path: Path) -> SpillStore:
    return SpillStore(str(tmp_path / "spill"))


@pytest.mark.parametrize("nbytes", [0, 1, 5000, len(LARGE)])
def test_a_spilled_object_round_trips(store: SpillStore, nbytes: int) -> None:
    file = store.write(ONE, LARGE[:nbytes])
    assert os.stat(file.path).st_size == file.nbytes == store.used_bytes == nbytes
    dest = bytearray(nbytes)
    store.read_into(file, memoryview(dest))
    assert dest == LARGE[:nbytes]


def test_delete_frees_the_space_and_is_idempotent(store: SpillStore) -> None:
    first, second = store.write(ONE, LARGE[:10]), store.write(TWO, LARGE[:20])
    store.delete(first)
    store.delete(first)
    assert store.used_bytes == 20
    assert os.listdir(store.directory) == [os.path.basename(second.path)]
    assert store.write(ONE, LARGE[:30]).nbytes == 30


def test_deleting_an_old_spill_file_keeps_a_newer_file_of_the_same_object(
    store: SpillStore,
) -> None:
    first, second = store.write(ONE, LARGE[:10]), store.write(ONE, LARGE[:10])
    store.delete(first)
    store.read_into(second, memoryview(bytearray(10)))
    assert store.used_bytes == 10


def test_a_write_over_the_capacity_fails_and_keeps_existing_files(tmp_path: Path) -> None:
    store = SpillStore(str(tmp_path), capacity_bytes=100)
    file = store.write(ONE, LARGE[:60])
    with pytest.raises(OutOfDiskError, match="limit of 100 bytes") as caught:
        store.write(TWO, LARGE[:41])
    assert (caught.value.wanted_bytes, caught.value.capacity_bytes) == (41, 100)
    assert len(os.listdir(tmp_path)) == 1
    store.read_into(file, memoryview(bytearray(60)))


@pytest.mark.parametrize("step", ["posix_fallocate", "pwrite"])
def test_a_full_disk_leaves_nothing_half_written(
    store: SpillStore, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = getattr(os, step)
    calls: list[int] = []

    def fail_late(*arguments: object) -> object:
        calls.append(1)
        if step == "posix_fallocate" or len(calls) == 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(*arguments)

    monkeypatch.setattr(os, step, fail_late)
    with pytest.raises(OutOfDiskError, match="disk is full"):
        store.write(ONE, LARGE)
    assert os.listdir(store.directory) == []
    assert store.used_bytes == 0
    monkeypatch.undo()
    assert store.write(ONE, LARGE).nbytes == len(LARGE)


def test_short_writes_are_continued(store: SpillStore, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: real(fd, data[:3000], offset))
    file = store.write(ONE, LARGE[:10_000])
    dest = bytearray(10_000)
    store.read_into(file, memoryview(dest))
    assert dest == LARGE[:10_000]


def test_a_corrupt_spill_file_raises_object_lost_error(store: SpillStore) -> None:
    file = store.write(ONE, LARGE)
    with open(file.path, "r+b") as damaged:
        damaged.seek(17_000_000)
        damaged.write(bytes([LARGE[17_000_000] ^ 1]))
    with pytest.raises(ObjectLostError, match="checksum") as caught:
        store.read_into(file, memoryview(bytearray(file.nbytes)))
    assert caught.value.object_id == ONE.hex()


def test_a_short_or_missing_file_is_a_lost_object(store: SpillStore) -> None:
    file = store.write(ONE, LARGE)
    os.truncate(file.path, 1000)
    with pytest.raises(ObjectLostError, match="ends after 1000"):
        store.read_into(file, memoryview(bytearray(file.nbytes)))
    os.unlink(file.path)
    with pytest.raises(ObjectLostError, match="No such file"):
        store.read_into(file, memoryview(bytearray(file.nbytes)))


def test_spill_files_are_removed_at_startup_and_at_close(
    tmp_path: Path,
) -> None:
    first = SpillStore(str(tmp_path / "spill"))
    first.write(ONE, LARGE[:10])
    second = SpillStore(str(tmp_path / "spill"))
    assert os.listdir(second.directory) == []
    assert os.stat(second.directory).st_mode & 0o777 == 0o700
    second.write(TWO, LARGE[:10])
    second.close()
    assert not os.path.exists(second.directory)


def test_files_and_unwritten_extents_leave_the_reserve(
    store: SpillStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = os.statvfs_result((1, 1, 8000, 3000, 3000, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _path: disk)
    store.reserve(1500)
    with pytest.raises(OutOfDiskError, match="reserve"):
        store.reserve(501)
    with pytest.raises(OutOfDiskError, match="reserve"):
        store.write(ONE, LARGE[:501])
    store.reserve(-1500)
    store.write(ONE, LARGE[:2000])
