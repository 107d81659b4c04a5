"""Tests commit(), which allocates a memfd's pages, under signals and on a full mount."""

import contextlib
import errno
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from zray.errors import ObjectStoreFullError
from zray.store import segment
from zray.store.memfd import commit, memory_file
from zray.store.segment import Segment

MIB = 1 << 20


@pytest.fixture
def file() -> Iterator[int]:
    descriptor = memory_file()
    os.ftruncate(descriptor, 256 * MIB)
    yield descriptor
    os.close(descriptor)


def allocated_bytes(descriptor: int) -> int:
    return os.fstat(descriptor).st_blocks * 512


class Interrupted:
    """Fake libc for kernels before 5.17, where a signal rolls back the whole fallocate."""

    def __init__(self, bytes_between_signals: int) -> None:
        self.between = bytes_between_signals
        self.done: list[tuple[int, int]] = []
        self.calls = 0

    def posix_fallocate(self, _fd: int, offset: int, nbytes: int) -> int:
        self.calls += 1
        if nbytes > self.between:
            return errno.EINTR
        self.done.append((offset, nbytes))
        return 0


@pytest.mark.parametrize("between", [100 * MIB, 3 * MIB, 5000])
def test_commit_completes_under_constant_signals(
    monkeypatch: pytest.MonkeyPatch, between: int
) -> None:
    library = Interrupted(between)
    monkeypatch.setattr("zray.store.memfd.libc", lambda: library)
    commit(-1, 4096, 100 * MIB)
    end = 4096
    for offset, nbytes in library.done:
        assert offset == end
        end += nbytes
    assert end == 4096 + 100 * MIB
    assert library.calls - len(library.done) < 20


def test_commit_of_a_real_file_survives_timer_signals(file: int) -> None:
    with timer(lambda: None, 0.002, every_s=0.002):
        commit(file, 0, 256 * MIB)
    assert allocated_bytes(file) == 256 * MIB


def test_an_exception_from_a_signal_handler_aborts_commit(file: int) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    def commit_for_ever() -> None:
        while True:
            commit(file, 0, 256 * MIB)

    with pytest.raises(KeyboardInterrupt), timer(interrupt, 0.01):
        commit_for_ever()


@contextlib.contextmanager
def timer(act: Callable[[], None], after_s: float, every_s: float = 0.0) -> Iterator[None]:
    """Call act() from a signal handler, once or periodically."""
    before = signal.signal(signal.SIGALRM, lambda *_: act())
    signal.setitimer(signal.ITIMER_REAL, after_s, every_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_commit_beyond_the_end_of_a_sealed_file_fails() -> None:
    made = Segment.create(MIB)
    with pytest.raises(OSError, match="no memory for") as caught:
        commit(made.fds()[0], MIB, MIB)
    assert caught.value.errno == errno.EPERM
    made.close()


def test_a_full_mount_raises_object_store_full_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Models a container's 64 MB /dev/shm on a system without memfd."""
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
        timeout=20,
    )
    if mounted.returncode:
        pytest.skip(f"only root can mount a small tmpfs here: {mounted.stderr.strip()}")
    try:
        with (tmp_path / "store").open("wb+") as file:
            monkeypatch.setattr(segment, "memory_file", lambda: os.dup(file.fileno()))
            monkeypatch.setattr(segment, "seal", lambda _fd: None)
            made = Segment.create(64 * MIB)
            made.commit(0, 4 * MIB)
            with pytest.raises(ObjectStoreFullError, match="memory") as caught:
                made.commit(4 * MIB, 16 * MIB)
            assert caught.value.wanted_bytes == 16 * MIB
            made.writable(0, 4 * MIB)[:5] = b"alive"
            made.close()
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True, timeout=20)
