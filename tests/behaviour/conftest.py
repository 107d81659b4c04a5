"""One cluster for the behaviour suite, and one session for each caller."""

import subprocess
import sys
from pathlib import Path

import pytest

import zray
from tests.behaviour import subjects
from tests.behaviour.kinds import HOME
from tests.leases import DEFAULT_LEASE_S
from zray.testing import Cluster

pytest.register_assert_rewrite("tests.behaviour.features")


@pytest.fixture(scope="module")
def connect():
    """Yield a function that makes this process the given caller, unless it already is."""
    current = None

    def connect(caller):
        nonlocal current
        if caller != current:
            zray.shutdown()
            zray.init(**addresses[caller], namespace=subjects.NAMESPACE)
            current = caller

    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        home, other = cluster.add_node(labels=HOME), cluster.add_node()
        addresses = {
            "local": {"address": home.directory},
            "another node": {"address": other.directory},
            "remote driver": {"address": f"zray://{home.address}", "keys": cluster.keys},
        }
        command = [sys.executable, "-m", subjects.__name__, home.directory]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=Path(__file__).parents[2], **pipes) as server:
            try:
                assert server.stdout.readline() == b"ready\n"
                yield connect
            finally:
                server.kill()
                zray.shutdown()
