"""Tests that freed memory is reused without page faults, in a separate process."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import resource, sys
if sys.argv[1] == "keep":
    from zray.host.malloc_tuning import retain_freed_memory
    retain_freed_memory(128 << 20)

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

def fill(count):
    return [b"x" * 300_000 for _ in range(count)]

for count in 20, 400:
    fill(count)
    before = faults()
    for _ in range(3):
        fill(count)
    print(faults() - before)
"""


@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc", reason="only glibc adapts its mmap threshold"
)
def test_freed_blocks_are_reused_without_faults() -> None:
    kept, given_back = (
        [
            int(line)
            for line in subprocess.run(
                [sys.executable, "-c", PROGRAM, how], capture_output=True, check=True
            ).stdout.split()
        ]
        for how in ("keep", "not")
    )
    assert kept[0] * 10 < given_back[0]
    assert kept[1] * 10 < given_back[1], "a higher threshold also retains the 120 MB"


THREAD = """
import threading
from pathlib import Path
from zray.host.malloc_tuning import retain_freed_memory

def fill():
    return len([b"x" * 300_000 for _ in range(1500)])

retain_freed_memory(1 << 30)
thread = threading.Thread(target=fill)
thread.start()
thread.join()
print(int(Path("/proc/self/statm").read_text().split()[1]) * 4096)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has heaps of 64 MB")
def test_memory_freed_by_a_thread_is_returned_to_the_system() -> None:
    command = [sys.executable, "-c", THREAD]
    used_bytes = int(subprocess.run(command, capture_output=True, check=True).stdout)
    assert used_bytes < 300 << 20, "the process used 450 MB at its peak"


BURST = """
import psutil
from zray.host.malloc_tuning import HeapTrimmer, retain_freed_memory

def memory():
    return psutil.Process().memory_info().rss

retain_freed_memory()
trimmer = HeapTrimmer(memory)
burst = [b"x" * 10_000_000 for _ in range(40)]
del burst[:-1]
print(memory())
trimmer.tick()
print(memory())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has malloc_trim")
def test_memory_below_a_live_block_is_returned_to_the_system() -> None:
    output = subprocess.run([sys.executable, "-c", BURST], capture_output=True, check=True).stdout
    before, after = map(int, output.split())
    assert before > 400_000_000 > 100_000_000 > after
