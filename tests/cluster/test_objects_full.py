"""Tests spilling, restoring and errors when the store is full.

The stores and disks are small, so that each test takes a second or two.
"""

import gc
import os
import signal
import subprocess
import sys
import textwrap

import numpy as np
import psutil
import pytest

import zray
from tests import probes
from tests.cluster.observing import node_pid, store, wait_for_empty_store, worker_pids
from tests.waiting import wait_until
from zray.errors import OutOfDiskError
from zray.state import ask

MB = 1 << 20
pytestmark = pytest.mark.node(object_store_memory=64 * MB)


def made(value, nbytes=8 * MB - 4096):
    return np.full(nbytes, value, "u1")


def right(array, value):
    return bool((array == value).all())


@zray.remote
def check(array, value):
    return right(array, value)


@zray.remote
def make(value, nbytes=8 * MB - 4096):
    return made(value, nbytes)


@pytest.mark.quick
def test_objects_that_do_not_fit_are_spilled_and_restored_intact(own_node):
    refs = [zray.put(made(i)) for i in range(30)]
    assert store()["spill_bytes"] > 100 * MB
    assert all(right(zray.get(ref), i) for i, ref in enumerate(refs))
    assert all(right(zray.get(ref), i) for i, ref in reversed(list(enumerate(refs))))
    del refs
    wait_for_empty_store()


def test_results_and_arguments_of_tasks_spill_as_well(own_node):
    refs = [make.remote(i) for i in range(24)]
    assert all(zray.get([check.remote(ref, i) for i, ref in enumerate(refs)], timeout=50))
    assert all(right(zray.get(ref), i) for i, ref in enumerate(refs))
    del refs
    wait_for_empty_store()


def test_a_hundred_puts_dropped_one_by_one_never_touch_the_disk(own_node):
    for i in range(100):
        ref = zray.put(made(i))
    assert right(zray.get(ref), 99)
    assert store()["spill_bytes"] == 0


def test_arrays_in_use_may_exceed_the_store_capacity(own_node):
    refs = [zray.put(made(i)) for i in range(12)]
    arrays = zray.get(refs)
    arrays += [zray.get(make.remote(i)) for i in range(12, 16)]
    assert all(right(array, i) for i, array in enumerate(arrays))
    arrays[11][:] = 99  # The write is private to this reader, on disk as in memory.
    assert right(zray.get(refs[11]), 11)
    assert zray.get(total.remote(*refs), timeout=50) == sum(range(12))
    del arrays, refs
    wait_for_empty_store()
    assert store()["spill_bytes"] == 0
    assert right(zray.get(zray.put(made(5))), 5)


@zray.remote
def total(*arrays):
    return sum(int(array[-1]) for array in arrays)


def test_a_put_while_arrays_pin_everything_goes_to_disk(own_node):
    refs = [zray.put(made(i)) for i in range(8)]
    arrays = zray.get(refs)
    ref = zray.put(made(99))
    assert store()["spill_bytes"] >= 8 * MB - 4096
    assert zray.get(check.remote(ref, 99))
    assert all(right(array, i) for i, array in enumerate(arrays))


def test_one_object_may_be_larger_than_the_store(own_node):
    ref = zray.put(made(1, 80 * MB))
    assert right(zray.get(ref), 1)
    assert zray.get(check.remote(ref, 1), timeout=20)
    made_there = make.remote(2, 100 * MB)
    assert right(zray.get(made_there, timeout=20), 2)
    del ref, made_there
    wait_for_empty_store()
    assert store()["spill_bytes"] == 0


def test_idle_extents_of_the_driver_are_reclaimed_for_a_worker(own_node):
    for i in range(20):
        zray.put(made(i, 2 * MB - 4096))  # Dropped, so this process caches the extent.
    assert store()["leased_bytes"] > 0
    refs = [make.remote(i) for i in range(7)]
    assert all(zray.get([check.remote(ref, i) for i, ref in enumerate(refs)], timeout=30))


@zray.remote
class Reader:
    def first(self, array):
        return array[0]

    def wait_for(self, file):
        wait_until(file.exists)


class Loop:
    def __init__(self, value):
        self.value, self.itself = value, self


@zray.remote
def leave_garbage(refs):
    gc.disable()
    Loop(zray.get(refs))


def test_garbage_that_keeps_objects_is_collected_when_memory_is_short(own_node):
    gc.disable()
    try:
        theirs = [zray.put(made(i)) for i in range(3)]
        zray.get(leave_garbage.remote(theirs))
        del theirs
        for i in range(3):
            Loop(zray.put(made(i)))
            Loop(zray.get(zray.put(made(i))))

        def is_collected():
            refs = [zray.put(made(i)) for i in range(7)]
            # Objects created after the collection may be on disk, where they use no memory.
            return refs and ask("status")["store"]["spill_bytes"] <= 8 * MB

        wait_until(is_collected)
    finally:
        gc.enable()


def test_the_cached_arguments_of_a_busy_actor_are_released_under_memory_pressure(
    own_node, tmp_path
):
    refs = [zray.put(made(i)) for i in range(6)]
    actor = Reader.remote()
    calls = [actor.first.remote(ref) for _ in range(50) for ref in refs]
    working = actor.wait_for.remote(tmp_path / "end")
    assert zray.get(calls) == [*range(6)] * 50
    others = zray.get([zray.put(made(i)) for i in range(7)])
    (tmp_path / "end").touch()
    zray.get(working)
    assert all(right(array, i) for i, array in enumerate(others))


def test_private_objects_of_the_driver_are_spilled_when_a_worker_needs_space(own_node):
    mine = [zray.put(made(i)) for i in range(7)]
    refs = [make.remote(i + 100) for i in range(6)]
    assert all(zray.get([check.remote(ref, i + 100) for i, ref in enumerate(refs)], timeout=30))
    assert all(right(zray.get(ref), i) for i, ref in enumerate(mine))


def test_many_threads_read_correct_values_under_memory_pressure(own_node):
    from concurrent.futures import ThreadPoolExecutor

    refs = [zray.put(made(i, 2 * MB)) for i in range(40)]

    def read(seed):
        order = np.random.default_rng(seed).permutation(len(refs))
        return all(right(zray.get(refs[i]), i) for i in order[:20])

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(read, range(4)))


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 24 MB for the spill directory."""
    if os.getuid() != 0:
        pytest.skip("only root may mount a small file system")
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(tmp_path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("this system does not permit mounting a tmpfs")
    yield str(tmp_path)
    subprocess.run(["umount", "-l", str(tmp_path)], check=True)


@pytest.mark.slow
def test_a_full_disk_raises_out_of_disk_error_and_loses_nothing(small_disk):
    zray.init(num_cpus=1, object_store_memory=32 * MB, spill_directory=small_disk)
    try:
        refs = []
        with pytest.raises(OutOfDiskError, match="spill"):
            refs.extend(zray.put(made(i, 4 * MB - 4096)) for i in range(20))
        assert len(refs) >= 8
        kept = len(refs)
        assert all(right(zray.get(ref), i) for i, ref in enumerate(refs[-6:], kept - 6))
        del refs[-8:]
        refs += [zray.put(made(i, 4 * MB - 4096)) for i in range(200, 204)]
        values = [*range(kept - 8), *range(200, 204)]
        assert all(right(zray.get(ref), i) for i, ref in zip(values, refs, strict=True))
    finally:
        zray.shutdown()
    assert os.listdir(small_disk) == []


@pytest.mark.slow
def test_a_store_of_any_size_starts():
    zray.init(num_cpus=1, object_store_memory=int(20.3e6))
    try:
        assert store()["capacity_bytes"] % 4096 == 0
        assert right(zray.get(zray.put(made(1))), 1)
    finally:
        zray.shutdown()


@pytest.mark.slow
def test_two_nodes_share_a_spill_directory_with_a_users_files(tmp_path):
    (tmp_path / "precious.txt").write_text("mine")
    program = textwrap.dedent(f"""
        import sys, numpy as np, zray
        zray.init(num_cpus=1, object_store_memory=32 << 20, spill_directory={str(tmp_path)!r})
        refs = [zray.put(np.full(4 << 20, i, "u1")) for i in range(16)]
        print("ready", flush=True)
        sys.stdin.readline()
        assert all((zray.get(ref) == i).all() for i, ref in enumerate(refs))
        zray.shutdown()
        print("right", flush=True)
        """)
    first, second = (
        subprocess.Popen(
            [sys.executable, "-c", program],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for _ in range(2)
    )
    with first, second:
        assert first.stdout.readline() == second.stdout.readline() == "ready\n"
        assert first.communicate("\n")[0] == "right\n"
        assert second.communicate("\n")[0] == "right\n"
    assert os.listdir(tmp_path) == ["precious.txt"]


@pytest.mark.slow
def test_a_store_works_where_dev_shm_has_64_megabytes():
    if os.getuid() != 0:
        pytest.skip("only root may mount a small /dev/shm")
    program = textwrap.dedent("""
        import numpy as np, zray
        zray.init(num_cpus=1, object_store_memory=400 << 20)
        refs = [zray.put(np.full(100 << 20, i, "u1")) for i in range(3)]
        assert all((zray.get(ref) == i).all() for i, ref in enumerate(refs))
        zray.shutdown()
        print("right")
        """)
    shell = 'mount -t tmpfs -o size=64m tmpfs /dev/shm && exec "$0" -c "$1"'
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", shell, sys.executable, program],
        capture_output=True,
        text=True,
        check=False,
    )
    if "Operation not permitted" in done.stderr or "permission denied" in done.stderr.lower():
        pytest.skip("this system does not permit creating a mount namespace")
    assert done.stdout == "right\n", done.stderr


@pytest.mark.slow
def test_a_worker_killed_while_waiting_for_free_space_does_not_block_others(small_disk):
    zray.init(num_cpus=1, object_store_memory=32 * MB, spill_directory=small_disk)
    try:
        arrays = zray.get([zray.put(made(i, 4 * MB - 4096)) for i in range(8)])

        @zray.remote(max_retries=0)
        def needs_room():  # Some of these are allocated on disk.
            return [zray.put(made(1, 4 * MB - 4096)) for _ in range(20)]

        ref = needs_room.remote()
        wait_until(lambda: store()["waiting_allocations"] > 0, what="a worker to wait for room")
        for pid in worker_pids():
            os.kill(pid, signal.SIGKILL)
        with pytest.raises(zray.exceptions.ZrayError):
            zray.get(ref, timeout=20)
        del arrays
        assert right(zray.get(make.remote(3), timeout=30), 3)
        wait_until(lambda: store()["waiting_allocations"] == 0)
    finally:
        zray.shutdown()


def test_the_node_releases_the_descriptors_and_disk_space_of_spilled_objects(own_node):
    process = psutil.Process(node_pid())
    zray.get([check.remote(made(i), i) for i in range(20)])
    wait_until(lambda: ask("status")["scheduler"]["workers"] == {"idle": 2})
    # Lineage is written shortly afterwards, to files that stay open.
    wait_until(lambda: any("segment-" in file.path for file in process.open_files()))
    before = process.num_fds()
    directory = os.path.join(ask("status")["directory"], "spill")

    def disk_bytes():
        return sum(os.stat(entry).st_blocks * 512 for entry in os.scandir(directory))

    refs = [zray.put(made(i)) for i in range(20)]
    for entry in os.scandir(directory):  # Before an fsync the file may have no blocks allocated.
        with open(entry, "rb") as file:
            os.fsync(file.fileno())
    assert disk_bytes() > 90 * MB
    del refs
    probes.release_cached_memory()
    wait_until(lambda: disk_bytes() < MB, what="disk to be given back")
    wait_until(lambda: process.num_fds() <= before + 2, what="descriptors to be closed")


def test_a_list_larger_than_the_store_is_read_without_restoring_it(own_node):
    refs = [zray.put(bytes([i]) * (8 * MB - 4096)) for i in range(20)]
    before = store()["restores"]
    values = zray.get(refs, timeout=50)
    assert [(value[0], len(value)) for value in values] == [(i, 8 * MB - 4096) for i in range(20)]
    assert store()["restores"] - before <= 1, "only an object that was spilled later is restored"


def test_a_get_of_spilled_objects_and_errors_raises_the_first_error(own_node):
    refs = [zray.put(made(i)) for i in range(12)]
    failing = zray.remote(lambda i: [][i])
    zray.wait(errors := [failing.remote(i) for i in range(2)], num_returns=2)
    with pytest.raises(IndexError):
        zray.get([refs[0], errors[0], *refs[1:4], errors[1]], timeout=50)
    assert right(zray.get(refs[:3], timeout=50)[2], 2)
