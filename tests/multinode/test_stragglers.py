"""Tests that a straggler gets a speculative attempt on another node."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster

TASK_S = 0.005
KNOWN = 100


@zray.remote(speculate=True)
def work(marker: str, size: int) -> tuple[str, Any]:
    """Return the node id and an array. The attempt that creates `marker` pauses itself."""
    time.sleep(TASK_S)
    node = str(zray.get_runtime_context().get_node_id())
    if marker:
        try:
            with open(marker, "x", encoding="ascii") as file:
                file.write(f"{os.getpid()} {node}")
        except FileExistsError:
            return node, np.full(size, 7, "u1")
        os.kill(os.getpid(), signal.SIGSTOP)
    return node, np.full(size, 7, "u1")


@pytest.mark.parametrize("size", [1, 3_000_000], ids=["small", "large"])
def test_a_straggler_finishes_on_another_node(cluster: Cluster, tmp_path: Path, size: int) -> None:
    cluster.add_node(num_cpus=0)  # A stopped local worker would free its CPU for the attempt.
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        zray.get([work.remote("", 1) for _ in range(KNOWN)], timeout=30)
        marker = tmp_path / "stopped"
        ref = work.remote(str(marker), size)
        node, array = zray.get(ref, timeout=30)
        assert array.sum() == 7 * size
        pid, first = marker.read_text().split()
        assert node != first
        worker = psutil.Process(int(pid))
        assert worker.status() == psutil.STATUS_STOPPED
        worker.resume()
        wait_until(lambda: not ask("tasks"), what="the end of the first run")
        assert worker.is_running()
        del ref, array
        wait_until(lambda: not ask("objects"), what="nobody's objects to go")
