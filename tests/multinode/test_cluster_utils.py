"""Tests zray.cluster_utils.Cluster and the address "auto", as Ray's test suites use them."""

import os
import signal
import subprocess
import threading
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.cluster_utils import Cluster

pytestmark = pytest.mark.slow


@zray.remote(resources={"far": 1}, max_retries=0)
def waits() -> None:
    threading.Event().wait()


def test_address_auto_finds_the_cluster_and_remove_node_acts_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))  # Isolates the context file.
    cluster = Cluster()
    assert cluster.address is None
    try:
        node = cluster.add_node(num_cpus=1)
        with zray.init(address="auto") as context:
            assert context.node_id == node.node_id
            status = subprocess.run(
                [*COMMAND, "status", "--address", "auto"], capture_output=True, check=False
            )
            assert status.returncode == 3, "other programs would connect to the cluster"
            other = cluster.add_node(num_cpus=1, resources={"far": 1})
            ref = waits.remote()
            wait_until(lambda: "far" not in zray.available_resources())
            cluster.remove_node(other)
            assert cluster.list_all_nodes() == [node]
            with pytest.raises(zray.exceptions.WorkerCrashedError):
                zray.get(ref, timeout=20)
        assert cluster.remaining_processes_alive()
        os.kill(node.pid, signal.SIGKILL)
        wait_until(lambda: not cluster.remaining_processes_alive())
    finally:
        cluster.shutdown()
    with pytest.raises(ConnectionError, match="no node was started"):
        zray.init(address="auto")
