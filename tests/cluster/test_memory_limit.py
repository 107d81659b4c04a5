"""Tests a node in a real cgroup whose memory limit is smaller than the store.

The store must spill before the kernel kills a process. If tasks together exceed the limit, the node
must stop and retry some of them, although the program declares no memory.
"""

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.bench.memory import made_group

pytestmark = pytest.mark.usefixtures("own_nodes")

MB = 1 << 20
LIMIT_BYTES = 512 * MB

PROGRAM = """
import os, sys
from pathlib import Path

Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))
import numpy as np
import zray

zray.init(num_cpus=1, object_store_memory=2 << 30)

@zray.remote
def make(value):
    return np.full(16_000_000, value, "u1")

refs = [zray.put(np.full(16_000_000, value, "u1")) for value in range(40)]
assert [int(zray.get(ref)[-1]) for ref in refs] == list(range(40))
print("more than fits was put and is right")
del refs

held = []
for source in (lambda value: zray.put(np.full(16_000_000, value, "u1")), make.remote):
    for _ in range(24):
        held.append(zray.get(source(len(held))))
print("more than fits is held")
assert [int(array[-1]) for array in held] == list(range(len(held)))
del held
assert int(zray.get(make.remote(7))[-1]) == 7
zray.shutdown()
print("ended")
"""

LARGE_TASKS = """
import os, sys, time
from pathlib import Path

Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))

def work(megabytes, and_then=lambda: None):
    block = b"x" * 1_000_000
    held = []
    for _ in range(megabytes):
        held.append(bytearray(block))
        time.sleep(0.0002)
    and_then()
    return len(held)

sizes = [5, 150, 20, 160, 170, 10, 140, 30, 180, 15, 150, 165]
if sys.argv[2] == "zray":
    import zray

    zray.init(num_cpus=4, object_store_memory=8 << 20)
    load = zray.remote(work)
    print(zray.get([load.remote(size) for size in sizes]) == sizes)
else:
    import contextlib, multiprocessing, threading
    from concurrent.futures import ProcessPoolExecutor

    fork = multiprocessing.get_context("fork")
    four_have_theirs = fork.Barrier(4, timeout=10)

    def hold(megabytes):
        # Else it would be chance whether large ones are there at the same time.
        with contextlib.suppress(threading.BrokenBarrierError):
            return work(megabytes, four_have_theirs.wait if megabytes > 100 else bool)
        return megabytes

    with ProcessPoolExecutor(4, fork) as pool:
        print(list(pool.map(hold, sizes)) == sizes)
"""


@pytest.fixture
def group() -> Iterator[Path]:
    """Yield a child cgroup limited to LIMIT_BYTES, in the cgroup version that controls memory."""
    made = made_group(LIMIT_BYTES // MB)
    if made is None:
        pytest.skip("creating a cgroup with a memory limit needs root and kernel support")
    yield made
    made.rmdir()


def test_at_the_memory_limit_the_store_spills_and_no_process_is_killed(group: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(PROGRAM), str(group)],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "more than fits was put and is right",
        "more than fits is held",
        "ended",
    ]
    assert not (group / "cgroup.procs").read_text()


def test_tasks_that_exceed_the_limit_together_finish_while_a_process_pool_breaks(
    group: Path,
) -> None:
    said = {}
    for who in ("pool", "zray"):
        done = subprocess.run(
            [sys.executable, "-c", LARGE_TASKS, str(group), who],
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        said[who] = (done.returncode, done.stdout, done.stderr[-3000:])
    assert said["zray"][:2] == (0, "True\n"), said["zray"]
    assert "BrokenProcessPool" in said["pool"][2], "the kernel's OOM killer enforces the limit"
    assert not (group / "cgroup.procs").read_text()
