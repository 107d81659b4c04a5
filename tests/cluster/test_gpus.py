"""Tests that tasks with GPUs get dedicated processes.

CUDA enumerates GPUs only once per process. The tests declare GPUs and need no hardware.
"""

import atexit
import os
import time

import pytest

import zray

pytestmark = [pytest.mark.node(num_cpus=2, num_gpus=2), pytest.mark.usefixtures("node")]


@zray.remote
def plain():
    return os.getpid()


@zray.remote(num_gpus=1)
def with_gpu():
    return os.getpid(), zray.get(plain.remote()), zray.get_runtime_context().runtime_env


def test_tasks_with_and_without_a_gpu_never_share_a_worker():
    before = zray.get(plain.remote(), timeout=20)
    held, nested, environment = zray.get(with_gpu.remote(), timeout=20)
    assert held not in (before, nested, zray.get(plain.remote(), timeout=20))
    assert environment == {}, "the node's internal GPU ids are not exposed"


def test_a_worker_exits_after_a_task_that_held_a_gpu():
    pids = [zray.get(with_gpu.remote(), timeout=20)[0] for _ in range(3)]
    assert len(set(pids)) == 3
    kept = with_gpu.options(max_calls=0)
    assert len({zray.get(kept.remote(), timeout=20)[0] for _ in range(3)}) < 3


@zray.remote(num_gpus=2)
def others(pids):
    atexit.register(time.sleep, 0.3)  # Simulates the time that CUDA takes to shut down.
    return os.getpid(), [pid for pid in pids if os.path.exists(f"/proc/{pid}")]


def test_a_gpu_is_released_only_after_its_process_has_exited():
    """CUDA keeps the GPU's memory until the process exits."""
    before = []
    for _ in range(5):
        pid, still_there = zray.get(others.remote(before), timeout=20)
        assert still_there == []
        before.append(pid)
