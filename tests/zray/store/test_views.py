"""Tests copy-on-write views of the segment: private writes, release and fallbacks."""

import ctypes
import gc
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from tests.waiting import wait_until
from zray.errors import ForkedProcessError, NotInitializedError, OutOfMemoryError
from zray.host.syscalls import libc
from zray.serialization import blob
from zray.store import cow_mapping, views
from zray.store.memfd import PAGE_BYTES
from zray.store.segment import Segment

MIB = 1 << 20
PAGES = 64

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="copy-on-write mappings need Linux")


@pytest.fixture
def segment() -> Iterator[Segment]:
    made = Segment.create(8 * MIB)
    made.writable(0, 4 * MIB)[:] = b"\7" * (4 * MIB)
    yield made
    made.close()


def array_of(segment: Segment, offset: int = 0, nbytes: int = MIB) -> Any:
    return np.frombuffer(segment.readers.view(offset, nbytes), "u1")


def private_bytes(array: Any) -> int:
    """Return the private (anonymous) bytes of the mapping that contains an array."""
    address = array.__array_interface__["data"][0]
    with Path("/proc/self/smaps").open() as file:
        inside = False
        for line in file:
            head = line.split()[0]
            if "-" in head:
                start, end = (int(each, 16) for each in head.split("-"))
                inside = start <= address < end
            elif inside and head == "Anonymous:":
                return int(line.split()[1]) * 1024
    raise AssertionError("the array is in no mapping")


@on_linux
def test_writes_to_a_view_are_private(segment: Segment) -> None:
    one, two = array_of(segment), array_of(segment)
    one[:] = 1
    two[5] = 2
    assert (one == 1).all()
    assert (two[:5].tolist(), int(two[5]), int(two[-1])) == ([7] * 5, 2, 7)
    assert bytes(segment.readable(0, MIB)) == b"\7" * MIB
    assert int(array_of(segment)[5]) == 7


@on_linux
@pytest.mark.parametrize("size", [1, 4096, 4097, 3 * MIB])
def test_written_pages_are_discarded_with_the_array(segment: Segment, size: int) -> None:
    array = array_of(segment, 0, size)
    assert int(array.sum()) == 7 * size
    array[-1] = 1
    other = array_of(segment, 3 * MIB, 10)
    assert private_bytes(other) == PAGE_BYTES  # Both arrays are in the same mapping.
    del array
    assert private_bytes(other) == 0
    assert int(array_of(segment, 0, size)[-1]) == 7


@on_linux
def test_reading_copies_nothing_and_leaves_the_pages_mapped(segment: Segment) -> None:
    array = array_of(segment)
    address = array.__array_interface__["data"][0]
    assert int(array.sum()) == 7 * MIB
    assert private_bytes(array) == 0
    del array
    present = (ctypes.c_ubyte * (MIB // PAGE_BYTES))()
    assert libc().mincore(ctypes.c_void_p(address), ctypes.c_size_t(MIB), present) == 0
    assert all(present)
    assert array_of(segment).__array_interface__["data"][0] == address


@on_linux
def test_a_write_by_another_thread_is_noticed_too(segment: Segment) -> None:
    for _ in range(20):
        array = array_of(segment)
        writer = threading.Thread(target=array.__setitem__, args=(MIB // 2, 1))
        writer.start()
        writer.join()
        del array, writer
        assert int(array_of(segment)[MIB // 2]) == 7


@on_linux
def test_a_reallocated_extent_shows_its_new_bytes(segment: Segment) -> None:
    array = array_of(segment, 0, 2 * MIB)
    array[:] = 1
    del array
    segment.writable(MIB, MIB)[:] = b"\3" * MIB
    assert set(array_of(segment, MIB, MIB).tolist()) == {3}
    assert set(array_of(segment, 0, MIB).tolist()) == {7}


@on_linux
def test_without_a_page_map_every_view_counts_as_dirty(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A page map that reports no writes.
    monkeypatch.setattr(cow_mapping.WriteDetector, "has_written", lambda *_: False)
    array = array_of(segment)
    assert segment.readers._detector.count_faults() == -1  # The false page map was detected.
    monkeypatch.undo()
    array[:] = 1
    del array
    assert int(array_of(segment)[5]) == 7


@on_linux
def test_a_mapping_whose_pages_cannot_be_dropped_is_not_reused(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Locked:
        """Fails madvise, as after mlockall."""

        def __getattr__(self, name: str) -> Any:
            return (lambda *_: -1) if name == "madvise" else getattr(libc(), name)

    array, other = array_of(segment), array_of(segment, 2 * MIB)
    array[:] = 1
    monkeypatch.setattr(cow_mapping, "libc", Locked)
    del array
    monkeypatch.undo()
    assert int(array_of(segment)[0]) == 7
    assert int(other[0]) == 7


@pytest.mark.parametrize(
    "why",
    [
        pytest.param("too many", marks=pytest.mark.reaches("store.views.OVERLAYS_MAX", 0)),
        "no address space",
    ],
)
def test_without_a_copy_on_write_mapping_each_view_is_a_copy(
    segment: Segment, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(12, "no memory")

    if why == "no address space":
        monkeypatch.setattr(views, "CowMapping", refuse)
    released: list[int] = []
    encoded = blob.encode([np.arange(9000), np.ones((20, 1000))])
    blob.write_into(encoded, segment.writable(0, encoded.nbytes))
    one, two = blob.decode(segment.readers.view(0, encoded.nbytes, lambda: released.append(1)))
    assert released == [1]  # The copy no longer needs the extent.
    one[0] = two[0, 0] = 5
    assert blob.decode(segment.readers.view(0, encoded.nbytes))[0][0] == 0


@pytest.mark.reaches("store.views.OVERLAYS_MAX", 0)
def test_no_memory_for_a_copy_is_a_typed_error(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise MemoryError

    monkeypatch.setattr(np, "empty", refuse)
    with pytest.raises(OutOfMemoryError, match="4096 bytes"):
        segment.readers.view(0, 4096)


@on_linux
def test_a_cached_view_is_reset_for_the_next_reader(segment: Segment) -> None:
    kept = segment.readers.cache(segment.readers.view(0, MIB))
    assert kept is not None
    for _ in range(3):
        array = np.frombuffer(cast(memoryview, kept.reuse()), "u1")
        assert array[::4096].tolist() == [7] * (MIB // 4096)
        array += 1
        del array
    assert segment.readers.count == 1


@on_linux
def test_a_cached_view_is_not_reused_while_an_array_refers_to_it(segment: Segment) -> None:
    released: list[int] = []
    kept = segment.readers.cache(segment.readers.view(0, MIB, lambda: released.append(1)))
    assert kept is not None
    first = np.frombuffer(cast(memoryview, kept.reuse()), "u1")[5:]
    first[0] = 9
    assert kept.reuse() is None
    del kept
    assert not released
    assert first[0] == 9
    del first
    assert released == [1]


@on_linux
def test_a_cached_view_that_cannot_be_reset_is_dropped(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = segment.readers.cache(segment.readers.view(0, MIB))
    assert kept is not None
    np.frombuffer(cast(memoryview, kept.reuse()), "u1")[:] = 1
    monkeypatch.setattr(cow_mapping, "libc", lambda: SimpleNamespace(madvise=lambda *_: -1))
    assert kept.reuse() is None


@pytest.mark.reaches("store.views.OVERLAYS_MAX", 0)
def test_a_copy_is_not_cached(segment: Segment) -> None:
    assert segment.readers.cache(segment.readers.view(0, MIB)) is None


@pytest.mark.reaches("store.views.OVERLAYS_MAX", 3)
def test_views_beyond_the_mapping_limit_are_correct(segment: Segment) -> None:
    encoded = blob.encode(np.zeros(9000))
    blob.write_into(encoded, segment.writable(0, encoded.nbytes))
    arrays = [blob.decode(segment.readers.view(0, encoded.nbytes)) for _ in range(10)]
    for number, array in enumerate(arrays):
        array += number
    assert [float(array.max()) for array in arrays] == [float(number) for number in range(10)]


def test_release_is_called_once_when_the_last_derived_array_is_gone(segment: Segment) -> None:
    released: list[str] = []
    value = [np.arange(9000), {"b": np.ones(9000)}]
    encoded = blob.encode(value)
    blob.write_into(encoded, segment.writable(0, encoded.nbytes))
    back = blob.decode(segment.readers.view(0, encoded.nbytes, lambda: released.append("gone")))
    part = back[1]["b"][5:7].reshape(2, 1).T
    view = memoryview(back[0])
    del back
    assert (released, segment.readers.count) == ([], 1)
    del view
    assert released == []
    assert part.tolist() == [[1.0, 1.0]]
    del part
    assert (released, segment.readers.count) == (["gone"], 0)
    gc.collect()
    assert released == ["gone"]


def test_a_value_without_arrays_is_released_immediately(segment: Segment) -> None:
    released: list[int] = []
    encoded = blob.encode(list(range(1000)))
    blob.write_into(encoded, segment.writable(0, encoded.nbytes))
    view = segment.readers.view(0, encoded.nbytes, lambda: released.append(1))
    assert blob.decode(view)[-1] == 999
    del view
    assert released == [1]


def test_views_in_a_cycle_are_released_by_the_collector(segment: Segment) -> None:
    released: list[int] = []
    holder: list[object] = [segment.readers.view(0, 100, lambda: released.append(1))]
    holder.append(holder)
    del holder
    gc.collect()
    assert released == [1]


def test_threads_that_read_one_object_get_a_view_each(segment: Segment) -> None:
    released: list[int] = []
    wrong: list[int] = []

    def read_often(number: int) -> None:
        for _ in range(300):
            array = np.frombuffer(segment.readers.view(0, 8192, lambda: released.append(1)), "u1")
            array[100] += number
            if array[100] != 7 + number or array[5000] != 7:
                wrong.append(number)
            array[5000] = 0

    threads = [threading.Thread(target=read_often, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []
    assert len(released) == 1200
    assert segment.readers.count == 0


def test_views_outlive_close_and_close_reports_nothing(segment: Segment) -> None:
    released: list[int] = []
    view = segment.readers.view(0, 5, lambda: released.append(1))
    segment.close()
    segment.close()
    assert bytes(view) == b"\7" * 5
    del view
    assert released == []


@on_linux
def test_a_closed_segment_without_views_unmaps_its_memory(segment: Segment) -> None:
    segment.readers.view(0, 5)
    gone = weakref.ref(segment.readers._overlays[0])
    before = Path("/proc/self/maps").read_text().count("zray-store")
    segment.close()
    assert gone() is None
    assert Path("/proc/self/maps").read_text().count("zray-store") < before


def test_a_forked_child_keeps_its_arrays_and_reports_nothing(segment: Segment) -> None:
    released: list[int] = []
    view = segment.readers.view(0, 5, lambda: released.append(1))
    array = np.frombuffer(view, "u1")
    child = os.fork()
    if not child:
        try:
            code = 20 if array.tolist() == [7] * 5 else 10
            array[0] = 9
            try:
                segment.readers.view(0, 5)
            except ForkedProcessError:
                code += 1
            del view, array
            os._exit(code + len(released))
        finally:
            os._exit(99)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 21
    assert released == []
    assert int(array[0]) == 7
    del view, array
    # The thread that watches for the child's exit also holds the view, until it is scheduled.
    wait_until(lambda: released == [1], what="the view to go after the child")


@pytest.mark.parametrize(
    "can_wait", [True, False], ids=["notified of the exit", "no descriptor left"]
)
def test_the_views_of_a_forked_child_are_pinned_until_it_exits(
    segment: Segment, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, can_wait: bool
) -> None:
    def refuse() -> None:
        raise OSError(24, "too many open files")

    released: list[int] = []
    ours, childs = os.pipe()
    if not can_wait:
        monkeypatch.setattr(views, "memory_file", refuse)
    array = np.frombuffer(segment.readers.view(0, 5, lambda: released.append(1)), "u1")
    child = os.fork()
    if not child:
        try:
            os.closerange(3, ours)  # As a daemon would.
            os.closerange(ours + 1, 1024)
            (tmp_path / "closed").touch()
            os.read(ours, 1)
            os._exit(int(array[0]))
        finally:
            os._exit(99)
    os.close(ours)
    wait_until((tmp_path / "closed").exists)
    del array
    gc.collect()
    assert released == []
    os.close(childs)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 7
    if can_wait:
        wait_until(lambda: released == [1], what="the view to go with the child")
    else:
        assert released == []
        views._kept_forever.clear()


def test_arrays_alive_at_interpreter_exit_print_no_errors() -> None:
    program = """
import numpy as np
from zray.store.segment import Segment
segment = Segment.create(1 << 20)
arrays = [np.frombuffer(segment.readers.view(0, 4096, lambda: print("released")), "u1")]
arrays[0][:] = 1
loop = [arrays, segment]
loop.append(loop)
writable = segment.writable(0, 10)
"""
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        cwd=os.getcwd(),
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_an_empty_extent_is_rejected(segment: Segment) -> None:
    with pytest.raises(ValueError, match="no bytes"):
        segment.readers.view(0, 0)


def test_a_closed_segment_hands_out_no_view(segment: Segment) -> None:
    segment.close()
    with pytest.raises(NotInitializedError):
        segment.readers.view(0, 5)


def test_an_extent_that_starts_within_a_page_is_copied(segment: Segment) -> None:
    first, second = array_of(segment, 0, 100), array_of(segment, 100, 100)
    first[:] = second[:] = 1
    del first
    assert (second == 1).all()


def test_without_file_locks_each_view_is_a_copy(
    segment: Segment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(views, "reopen_locked", lambda *_: None)
    assert int(array_of(segment)[0]) == 7
    assert not segment.readers._overlays


@on_linux
def test_a_view_opened_during_a_fork_is_pinned_for_the_child(
    segment: Segment,
) -> None:
    segment.readers.before_fork()
    array_of(segment)
    assert segment.readers.count == 1
    segment.readers.after_fork()
    wait_until(lambda: segment.readers.count == 0)


@pytest.mark.slow
@on_linux
@pytest.mark.parametrize("unlocks", [False, True])
@pytest.mark.parametrize("view_first", [False, True])
@pytest.mark.parametrize("flags", [1, 2, 3, 7], ids=["current", "future", "both", "on fault"])
def test_views_are_correct_after_mlockall(flags: int, view_first: bool, unlocks: bool) -> None:
    program = f"""
import ctypes, numpy, sys
from zray.store.segment import Segment
segment = Segment.create(1 << 20)
segment.writable(0, 1 << 20)[:] = bytes([7]) * (1 << 20)
held = segment.readers.view(1 << 19, 100) if {view_first} else [7]
if ctypes.CDLL(None).mlockall({flags}):
    sys.exit(77)
other = segment.readers.view(1 << 18, 100)
if {unlocks}:
    ctypes.CDLL(None).munlockall()
for value in range(3):
    segment.writable(0, 1)[0] = value
    view = segment.readers.view(0, 100)
    assert view[0] == value
    view[0] = 9
    del view
assert held[0] == 7
"""
    done = subprocess.run([sys.executable, "-c", program], timeout=30, check=False)
    if done.returncode == 77:
        pytest.skip("the locked memory limit is too low")
    assert done.returncode == 0
