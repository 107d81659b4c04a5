"""Tests the fault injector itself: only the selected calls fail."""

import errno
import subprocess
import sys
from pathlib import Path

from tests.faults.injection import Faults

_WRITES = """
import os, sys
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
for _ in range(4):
    try:
        print(os.write(file, b"x"))
    except OSError as error:
        print(error.errno)
"""


def _run(*arguments: str) -> list[str]:
    command = [sys.executable, "-c", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def test_only_the_selected_writes_under_a_directory_fail(faults: Faults, tmp_path: Path) -> None:
    faults.fail("write", error=errno.ENOSPC, under=tmp_path, skip=1, count=2)
    assert _run(_WRITES, str(tmp_path / "file")) == ["1", "28", "28", "1"]
    assert (faults.seen, faults.failed) == (4, 2)


def test_other_programs_other_directories_and_calls_after_heal_are_unaffected(
    faults: Faults, tmp_path: Path
) -> None:
    whole = ["1", "1", "1", "1"]
    faults.fail("write", error=errno.EIO, under=tmp_path, program="another program")
    assert _run(_WRITES, str(tmp_path / "file")) == whole
    faults.fail("write", error=errno.EIO, under=tmp_path / "elsewhere")
    assert _run(_WRITES, str(tmp_path / "file")) == whole
    faults.fail("write", error=errno.EIO)
    faults.heal()
    assert _run(_WRITES, str(tmp_path / "file")) == whole


def test_faults_reach_lmdb(faults: Faults, tmp_path: Path) -> None:
    program = """
import lmdb, sys
with lmdb.open(sys.argv[1]) as store:
    for _ in range(2):
        try:
            with store.begin(write=True) as txn:
                txn.put(b"key", b"value")
            print("committed")
        except lmdb.Error as error:
            print("failed")
"""
    faults.fail("sync", error=errno.EIO, under=tmp_path / "store" / "data.mdb", count=1, skip=0)
    words = _run(program, str(tmp_path / "store"))
    assert words == ["failed", "committed"], words
