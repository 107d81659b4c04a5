"""Tests a node's cache of unpacked directories, which are shared and removed when unused."""

import fcntl
import io
import os
import resource
import threading
import zipfile
from pathlib import Path

import pytest

from zray.actors.runtime_env import file_cache
from zray.protocol.runtime_env import ENVIRONMENT_VARIABLE


class Archive:
    """A zip archive that counts how often it is read."""

    def __init__(self):
        self.asked = 0

    def __call__(self):
        self.asked += 1
        file = io.BytesIO()
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("a.txt", "text")
        return [file.getvalue()[:20], file.getvalue()[20:]]


def _folder(tmp_path, name="one"):
    return file_cache.cache_path(str(tmp_path), f"files:{name}:anywhere")


def test_a_directory_is_created_once_for_all_its_users(tmp_path):
    folder, read = _folder(tmp_path), Archive()
    held = [file_cache.acquire(folder, read) for _ in range(3)]
    assert (Path(folder) / "a.txt").read_text() == "text"
    assert read.asked == 1
    for descriptor in held:
        os.close(descriptor)


def test_a_directory_is_removed_after_its_last_user(tmp_path):
    kept, left = _folder(tmp_path, "kept"), _folder(tmp_path, "left")
    held = file_cache.acquire(kept, Archive())
    os.close(file_cache.acquire(left, Archive()))
    place = os.path.dirname(kept)
    file_cache.remove_unused(place)
    assert sorted(os.listdir(place)) == ["kept", "kept.lock"]
    os.close(held)
    file_cache.remove_unused(place)
    assert os.listdir(place) == []
    os.close(file_cache.acquire(kept, Archive()))  # It can be recreated.
    assert os.path.isdir(kept)


def test_a_failed_creation_leaves_no_directory(tmp_path):
    folder = _folder(tmp_path)

    def fails():
        raise OSError("no more room")

    with pytest.raises(OSError, match="no more room"):
        file_cache.acquire(folder, fails)
    assert not os.path.exists(folder)
    os.close(file_cache.acquire(folder, Archive()))


def test_a_waiter_on_a_removed_lock_file_locks_the_new_one(tmp_path, monkeypatch):
    path = str(tmp_path / "lock")
    flock, removed = fcntl.flock, []

    def remove_first(descriptor, how):
        if not removed:
            removed.append(os.unlink(path))
        flock(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", remove_first)
    held = file_cache._open_locked(path, fcntl.LOCK_EX)
    assert os.fstat(held).st_ino == os.stat(path).st_ino
    os.close(held)


@pytest.mark.reaches("ENVIRONMENT_KEEP_S", 0.0)
def test_the_zygote_removes_unused_directories_after_a_worker_exits(tmp_path):
    unused = file_cache.CacheEvictor(str(tmp_path))
    os.close(file_cache.acquire(_folder(tmp_path), Archive()))
    unused.worker_started(7, {"A": "1"})
    unused.worker_died(7)
    assert unused.tick() is None  # That worker had no runtime_env.
    unused.worker_started(8, {ENVIRONMENT_VARIABLE: "{}"})
    unused.worker_died(8)
    assert unused.tick() is None
    os.wait()
    assert os.listdir(tmp_path / "files") == []


def test_the_zygote_removes_the_directories_left_by_a_killed_node(tmp_path):
    os.close(file_cache.acquire(_folder(tmp_path), Archive()))
    assert file_cache.CacheEvictor(str(tmp_path)).tick() is None
    os.wait()
    assert os.listdir(tmp_path / "files") == []


def test_the_evicting_process_inherits_no_descriptor(tmp_path, monkeypatch):
    """Regression: it kept those from 1024 on, such as the pipes of a large node's workers."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
    high = fcntl.fcntl(2, fcntl.F_DUPFD, 1500)
    (tmp_path / "files").mkdir()
    monkeypatch.setattr(
        file_cache, "remove_unused", lambda _cache: os._exit(os.path.exists(f"/dev/fd/{high}"))
    )
    file_cache.CacheEvictor(str(tmp_path)).tick()
    os.close(high)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert os.wait()[1] == 0


def test_a_process_that_lost_the_race_to_unpack_does_not_wait_for_the_winner_to_exit(
    tmp_path, monkeypatch
):
    folder, read, held = _folder(tmp_path), Archive(), []
    is_missing_once = iter([True])
    is_directory = os.path.isdir

    def let_another_process_win(path):
        if path == folder and next(is_missing_once, False):
            winner = threading.Thread(
                target=lambda: held.append(file_cache.acquire(folder, read)), daemon=True
            )
            winner.start()
            winner.join(20)
            return False
        return is_directory(path)

    monkeypatch.setattr(os.path, "isdir", let_another_process_win)
    loser = threading.Thread(
        target=lambda: held.append(file_cache.acquire(folder, read)), daemon=True
    )
    loser.start()
    loser.join(10)
    assert (len(held), read.asked) == (2, 1)
    assert sorted(os.listdir(os.path.dirname(folder))) == ["one", "one.lock"]
    for descriptor in held:
        os.close(descriptor)
