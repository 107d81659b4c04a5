"""Tests that init() raises a typed error and leaks no descriptor when a system call fails."""

import errno

import pytest

PROGRAM = """
import os, sys
import zray

try:
    zray.init(num_cpus=1)
except zray.exceptions.NodeStartError as error:
    print(error, flush=True)
sys.stdin.readline()
before = len(os.listdir("/proc/self/fd"))
with zray.init(num_cpus=1):
    print(zray.get(zray.remote(lambda: 1).remote()))
print(len(os.listdir("/proc/self/fd")) - before)
"""


@pytest.mark.parametrize(
    ("call", "error", "skip", "under"),
    [
        *(("socket", errno.EMFILE, skip, "") for skip in range(5)),
        ("open", errno.EIO, 0, "/dev/null"),
        ("open", errno.ENOSPC, 0, "{folder}/zray-"),
    ],
)
def test_a_failed_system_call_gives_a_clear_error_and_the_next_init_works(
    faults, place, call, error, skip, under
):
    place.env |= faults.env
    under = under.format(folder=place.folder)
    faults.fail(call, error=error, program="driver0.py", skip=skip, count=1, under=under)
    child = place.launch(PROGRAM, embedded=True)
    told = child.stdout.readline()
    faults.heal()
    out, err = child.communicate("\n", timeout=60)
    assert "the kernel reports" in told, err
    assert out == "1\n0\n", err
