"""Tests the shared-memory segment: sharing, sealing, prefaulting and allocation errors."""

import errno
import mmap
import os
import threading
import weakref
from collections.abc import Iterator

import numpy as np
import pytest

from tests.waiting import wait_until
from zray.errors import ForkedProcessError, ObjectStoreFullError
from zray.host import syscalls
from zray.store.segment import Segment, default_capacity_bytes

MIB = 1 << 20


@pytest.fixture
def segment() -> Iterator[Segment]:
    made = Segment.create(8 * MIB)
    yield made
    made.close()


def attached(segment: Segment) -> Segment:
    """Attach as another process would, with separate descriptors."""
    rw_fd, ro_fd = segment.fds()
    return Segment.attach(os.dup(rw_fd), os.dup(ro_fd), segment.capacity_bytes)


def allocated_bytes(segment: Segment) -> int:
    return os.fstat(segment.fds()[0]).st_blocks * 512


def test_writes_are_visible_through_another_attachment(segment: Segment) -> None:
    other = attached(segment)
    other.writable(4096, 5)[:] = b"hello"
    assert bytes(segment.readable(4096, 5)) == b"hello"
    other.close()


def test_a_new_segment_takes_no_memory(segment: Segment) -> None:
    assert allocated_bytes(segment) == 0
    segment.commit(MIB, MIB)
    assert allocated_bytes(segment) == MIB


@pytest.mark.parametrize(
    ("refused", "code", "is_sealed"),
    [
        pytest.param(0x08, errno.EINVAL, True, id="a-kernel-before-6.3"),
        pytest.param(0, errno.ENOSYS, False, id="no-memfd-at-all"),
    ],
)
def test_a_segment_falls_back_if_the_kernel_rejects_memfd_create(
    monkeypatch: pytest.MonkeyPatch, refused: int, code: int, is_sealed: bool
) -> None:
    create = syscalls.memfd_create

    def refusing(name: str, flags: int) -> int:
        if flags & refused == refused:
            raise OSError(code, os.strerror(code))
        return create(name, flags)

    monkeypatch.setattr(syscalls, "memfd_create", refusing)
    segment = Segment.create(MIB)
    segment.commit(0, MIB)
    segment.writable(0, 5)[:] = b"hello"
    assert bytes(segment.readable(0, 5)) == b"hello"
    if is_sealed:
        with pytest.raises(PermissionError):
            os.ftruncate(segment.fds()[0], 0)
    segment.close()


def test_descriptor_exhaustion_raises_instead_of_falling_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refusing(name: str, flags: int) -> int:
        raise OSError(errno.EMFILE, name)

    monkeypatch.setattr(syscalls, "memfd_create", refusing)
    with pytest.raises(OSError, match="zray-store"):
        Segment.create(MIB)


def test_the_read_only_mapping_cannot_be_written_to(segment: Segment) -> None:
    view = segment.readable(0, 4096)
    assert view.readonly
    array = np.frombuffer(view, "u1")
    with pytest.raises(ValueError, match="cannot set WRITEABLE"):
        array.flags.writeable = True
    with pytest.raises(PermissionError):
        mmap.mmap(segment.fds()[1], MIB)


def test_no_process_can_change_the_size(segment: Segment) -> None:
    for nbytes in (MIB, 16 * MIB):
        with pytest.raises(PermissionError):
            os.ftruncate(segment.fds()[0], nbytes)


def test_a_closed_segment_without_views_unmaps_its_memory(segment: Segment) -> None:
    other = attached(segment)
    other.writable(0, 5)
    other.readable(0, 5)
    assert other._readable is not None
    gone = weakref.ref(other._readable)
    other.close()
    assert gone() is None


def test_a_lack_of_memory_is_an_error_and_not_a_signal(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_fd: int, _offset: int, _nbytes: int) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr("zray.store.segment.commit", refuse)
    with pytest.raises(ObjectStoreFullError, match="memory") as caught:
        segment.commit(0, MIB)
    assert (caught.value.wanted_bytes, caught.value.capacity_bytes) == (MIB, 8 * MIB)


def test_exhausted_address_space_raises_a_typed_error(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(mmap, "mmap", refuse)
    with pytest.raises(ObjectStoreFullError, match="ulimit -v"):
        segment.writable(0, 5)
    with pytest.raises(ObjectStoreFullError, match="ulimit -v"):
        segment.map_all()


def test_a_commit_beyond_the_end_fails_and_does_not_grow_the_file(segment: Segment) -> None:
    with pytest.raises(OSError, match=r"not permitted|too large"):
        segment.commit(8 * MIB, MIB)


def test_a_forked_child_can_read_but_not_write(segment: Segment) -> None:
    segment.writable(0, 5)[:] = b"mommy"
    child = os.fork()
    if not child:
        try:
            code = 20 if bytes(segment.readable(0, 5)) == b"mommy" else 10
            try:
                segment.writable(0, 5)
            except ForkedProcessError:
                code += 1
            os._exit(code)
        finally:
            os._exit(99)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 21


def test_prefault_commits_from_the_start_and_reports_its_progress(segment: Segment) -> None:
    progress: list[int] = []
    segment.prefault(6 * MIB, progress.append)
    wait_until(lambda: progress and progress[-1] == 6 * MIB, what="the last step")
    segment.stop_prefault()
    assert progress == [4 * MIB, 6 * MIB]
    assert allocated_bytes(segment) == 6 * MIB
    with pytest.raises(RuntimeError, match="once"):
        segment.prefault(MIB)


def test_prefault_can_be_stopped() -> None:
    large = Segment.create(64 * MIB)
    stepped = threading.Event()
    stop = threading.Event()

    def pause(_done: int) -> None:
        stepped.set()
        stop.wait(10)

    large.prefault(64 * MIB, pause)
    assert stepped.wait(10)
    large._prefault_stop.set()
    stop.set()
    large.close()
    assert large._prefault_thread is not None
    assert not large._prefault_thread.is_alive()


def test_a_capacity_is_rounded_up_to_pages() -> None:
    small = Segment.create(5000)
    assert small.capacity_bytes == 8192
    small.close()


def test_the_default_capacity_is_a_share_of_memory_and_never_tiny_or_huge() -> None:
    assert default_capacity_bytes(10_000 * 4096) == 64 * MIB
    assert default_capacity_bytes(10_000_000 * 4096) == 3_000_000 * 4096
    assert default_capacity_bytes(4096 << 30) == 200 << 30
    assert default_capacity_bytes((16 << 30) + 12345) % 4096 == 0


@pytest.mark.reaches("store.segment._TOUCHED_MAX", 2)
def test_a_forgotten_extent_keeps_its_content(segment: Segment) -> None:
    for index in range(4):
        segment.writable(index * MIB, MIB)[:1] = bytes([index])
    assert [segment.writable(index * MIB, MIB)[0] for index in range(4)] == [0, 1, 2, 3]
    assert len(segment._touched) <= 2
