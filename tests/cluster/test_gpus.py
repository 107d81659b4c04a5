"""Tests that tasks with GPUs get dedicated processes.

CUDA enumerates GPUs only once per process. The tests declare GPUs and need no hardware.
"""

import atexit
import os
import subprocess
import time

import pytest

import zray
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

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


def start_daemon():
    """Start an orphan that ignores SIGTERM, without the worker's group, variables or pipes."""
    script = "trap '' TERM; /bin/sleep 60 >/dev/null 2>&1 & echo $!"
    return int(subprocess.check_output(["/bin/sh", "-c", script], env={}, start_new_session=True))


@zray.remote(num_gpus=2)
class Holder:
    def run(self, function, *arguments):
        return function(*arguments)


@pytest.mark.slow
def test_a_gpu_is_released_only_after_the_daemons_of_its_holder():
    def assert_ended(pid):
        probe = Holder.options(num_gpus=2).remote()
        assert not zray.get(probe.run.remote(os.path.exists, f"/proc/{pid}"), timeout=20)

    assert_ended(zray.get(zray.remote(num_gpus=0.5)(start_daemon).remote(), timeout=20))
    pid = zray.get(zray.remote(num_gpus=2, max_calls=0)(start_daemon).remote(), timeout=20)
    assert zray.get(others.remote([pid]), timeout=20)[1] == []
    assert_ended(zray.get(Holder.remote().run.remote(start_daemon), timeout=20))

    holder = Holder.options(max_restarts=1, max_task_retries=-1).remote()
    pid = zray.get(holder.run.remote(start_daemon), timeout=20)
    os.kill(zray.get(holder.run.remote(os.getpid)), 9)
    assert not zray.get(holder.run.remote(os.path.exists, f"/proc/{pid}"), timeout=20)
    pid = zray.get(holder.run.remote(start_daemon), timeout=20)
    zray.kill(holder)
    assert_ended(pid)

    group = zray.util.placement_group([{"CPU": 1, "GPU": 2}])
    holder = Holder.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group)).remote()
    pid = zray.get(holder.run.remote(start_daemon), timeout=20)
    zray.util.remove_placement_group(group)
    assert_ended(pid)


@pytest.mark.slow
def test_a_task_may_return_the_ref_of_a_task_that_needs_its_gpu():
    outer = zray.remote(num_gpus=2)(lambda: others.remote([start_daemon()]))
    _pid, still_there = zray.get(zray.get(outer.remote(), timeout=20), timeout=20)
    assert still_there == []
