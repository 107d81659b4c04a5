"""Tests how long a node keeps the files of a runtime_env."""

import os
import subprocess
import sys

import pytest

import zray
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

MAKES = """
import sys, zray

@zray.remote(num_cpus=1, lifetime="detached", runtime_env={"working_dir": sys.argv[2]})
class Reader:
    def read(self):
        return open("data.txt").read()

zray.init(sys.argv[1], namespace="test")
Reader.options(name="reader").remote()
"""


def test_a_detached_actor_gets_its_working_dir_after_its_driver_has_exited(tmp_path):
    """The actor starts only when a CPU is free, and by then its driver is gone."""
    (tmp_path / "data.txt").write_text("some data")

    @zray.remote(num_cpus=1)
    class Holds:
        def pid(self):
            return os.getpid()

    with zray.init(address="local", num_cpus=1, namespace="test") as context:
        holds = Holds.remote()
        zray.get(holds.pid.remote(), timeout=20)
        command = [sys.executable, "-c", MAKES, context.address, str(tmp_path)]
        subprocess.run(command, check=True, timeout=40)
        reader = zray.get_actor("reader")
        ref = reader.read.remote()
        zray.kill(holds)
        assert zray.get(ref, timeout=20) == "some data"


def test_the_node_deletes_an_unused_working_dir(tmp_path):
    (tmp_path / "data.txt").write_text("some data")

    @zray.remote(runtime_env={"working_dir": str(tmp_path)})
    class Reader:
        def folder(self):
            return os.getcwd()

    with zray.init(address="local", num_cpus=2):
        reader = Reader.remote()
        folder = zray.get(reader.folder.remote(), timeout=20)
        assert os.listdir(folder) == ["data.txt"]
        zray.kill(reader)
        wait_until(lambda: not os.path.exists(folder), 20)
