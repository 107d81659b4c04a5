"""Tests high-numbered descriptors, and descriptors that a forked child releases."""

import mmap
import os
import resource

import pytest

from zray.net.fds import release_in_child
from zray.net.poller import is_readable
from zray.store.segment import memory_file


def _is_of(descriptor: int, file: int) -> bool:
    """Return whether two descriptors refer to the same file. One may already be closed."""
    try:
        return os.path.sameopenfile(descriptor, file)
    except OSError:
        return False


def test_a_forked_child_releases_all_descriptors_of_a_file() -> None:
    file = memory_file()
    os.ftruncate(file, mmap.PAGESIZE)
    mapping = mmap.mmap(file, mmap.PAGESIZE)  # mmap duplicates the descriptor.
    numbers = [each for each in map(int, os.listdir("/proc/self/fd")) if _is_of(each, file)]
    assert len(numbers) == 2
    mapping[:1] = b"x"
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        release_in_child([file])
        targets = [os.readlink(f"/proc/self/fd/{each}") for each in numbers]
        os.write(write, b" ".join([mapping[:1], *map(os.fsencode, targets)]))
        os._exit(0)
    os.waitpid(child, 0)
    told = os.read(read, 4096)
    for descriptor in (file, read, write):
        os.close(descriptor)
    mapping.close()
    assert told == b"x /dev/null /dev/null", (
        "the memory is readable, and the descriptors are in use"
    )


def test_a_descriptor_of_any_number_can_be_waited_for() -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] <= 1500:
        pytest.skip("the open file limit is too low")
    read, write = os.pipe()
    os.dup2(read, 1500)
    assert not is_readable(1500, 0.0)
    os.write(write, b"x")
    assert is_readable(1500, 5.0)
    os.read(read, 1)
    os.close(write)
    assert is_readable(1500, 5.0), "end of file counts as readable"
    os.close(read)
    os.close(1500)


def test_a_grandchild_may_release_a_descriptor_again(tmp_path) -> None:
    with open(tmp_path / "file", "w") as file:
        release_in_child([file.fileno()])
        release_in_child([file.fileno()])
        assert os.path.samestat(os.fstat(file.fileno()), os.stat(os.devnull))
