"""Tests zray's fallbacks for old kernels, under a filter that fails newer system calls."""

import os
import subprocess
import sys

import pytest

from tests.cluster.nodes import Place
from tests.cluster.older_kernel import NUMBERS
from tests.house.sources import ROOT

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or os.uname().machine not in NUMBERS,
    reason="system call numbers are known only for Linux on x86_64 and aarch64",
)

PROGRAM = """
import ctypes, errno, os
import numpy as np
import zray

libc = ctypes.CDLL(None, use_errno=True)
PIDFD_OPEN = 434
for call in (lambda: libc.memfd_create(b"x", 0), lambda: libc.syscall(PIDFD_OPEN, os.getpid(), 0)):
    assert call() == -1, "this kernel is a new one"
    assert ctypes.get_errno() == errno.ENOSYS

@zray.remote
class Total:
    def __init__(self):
        self.value = 0

    def add(self, array):
        self.value += int(array.sum())
        return self.value

@zray.remote
def ones(count):
    return np.ones(count, np.int64)

zray.init(num_cpus=2, object_store_memory=64 << 20)
total = Total.remote()
print(zray.get([total.add.remote(ones.remote(1 << 17)) for _ in range(20)])[-1] >> 17)
zray.shutdown()
"""


def test_a_program_runs_on_a_kernel_without_the_newer_calls(place: Place) -> None:
    program = place.folder / "program.py"
    program.write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "-m", "tests.cluster.older_kernel", str(program)],
        cwd=ROOT,
        env=place.env | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "20\n"), done.stderr
