"""Tests a node on a disk that is really full.

The program runs in a private mount namespace, with the node's files on a 20 MB tmpfs.
"""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = textwrap.dedent(
    """
    import os, sys
    import zray
    from zray.util import kv

    zray.init(num_cpus=2)

    @zray.remote
    def known(x):
        return x

    @zray.remote
    def first_called_when_full(x):
        return x

    @zray.remote
    class Actor:
        def answer(self):
            return "here"

    assert zray.get(known.remote(1), timeout=20) == 1
    filler = os.path.join(sys.argv[1], "filler")
    file = os.open(filler, os.O_CREAT | os.O_WRONLY)
    try:
        while True:
            os.write(file, bytes(4096))
    except OSError:
        os.close(file)

    assert zray.get([known.remote(i) for i in range(500)], timeout=20) == list(range(500))
    assert zray.get(first_called_when_full.remote(2), timeout=20) == 2
    named = Actor.options(name="named").remote()
    assert zray.get(named.answer.remote(), timeout=20) == "here"
    try:
        kv.put("key", bytes(1 << 20))
    except zray.exceptions.GcsUnavailableError as error:
        print("refused:", error)

    os.unlink(filler)
    assert kv.put("key", bytes(1 << 20))
    assert zray.get(first_called_when_full.remote(3), timeout=20) == 3
    assert zray.get(zray.get_actor("named").answer.remote(), timeout=20) == "here"
    assert zray.get(Actor.remote().answer.remote(), timeout=20) == "here"
    """
)


def test_a_node_survives_a_full_disk_and_code_registered_meanwhile_keeps_working(
    run_folder: Path,
) -> None:
    if os.getuid() != 0 or shutil.which("unshare") is None:
        pytest.skip("a private file system needs root and unshare(1)")
    disk = run_folder / "disk"
    disk.mkdir()
    mount = f'mount -t tmpfs -o size=20m tmpfs {disk} && ZRAY_TMPDIR={disk} exec "$@"'
    tried = subprocess.run(
        ["unshare", "-m", "sh", "-c", mount, "sh", "true"], capture_output=True, check=False
    )
    if tried.returncode:
        pytest.skip(f"mounting is not permitted here: {tried.stderr.decode()}")
    command = [sys.executable, "-c", PROGRAM, str(disk)]
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", mount, "sh", *command],
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "refused:" in done.stdout, "the disk was not full"
