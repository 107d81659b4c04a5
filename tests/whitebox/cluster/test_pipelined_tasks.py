"""Tests tasks that are pipelined to leased workers."""

import os
import time

import pytest

import zray
from tests import probes
from tests.waiting import wait_until
from zray.client import global_state

pytestmark = pytest.mark.usefixtures("node")
STEP_S = 0.001
"""Too long for the tasks to be batched, and short enough for them to bypass the node."""


@zray.remote
def step(value, does=None):
    time.sleep(STEP_S)
    if does is not None:
        does()
    return value


def appears(path):
    wait_until(path.exists, 120)


def on_leases():
    """Run a sliding window of tasks until both workers have a pipeline, then drain it."""
    leases = global_state.runtime().session.tasks.leases
    running = []

    def lie_there():
        for _ in range(50):
            running.append(step.remote(0))
            if len(running) > 6:
                running[:] = zray.wait(running)[1]
        return sum(len(lease.batches) > 1 for lease in leases.held.values()) == 2

    wait_until(lie_there, what="a window on two leased workers")
    zray.get(running)


def one_by_one(*calls):
    refs = []
    for value, does in enumerate(calls):
        refs.append(step.remote(value, does))
        probes.flush()
    return refs


@pytest.mark.parametrize("is_late", [False, True], ids=["immediately", "once known to be long"])
def test_pipelined_tasks_do_not_wait_for_a_long_task(tmp_path, is_late):
    on_leases()
    begun, sign = tmp_path / "begun", tmp_path / "sign"
    (long,) = one_by_one(lambda: (time.sleep(0.05 * is_late), begun.touch(), appears(sign)))
    if is_late:
        wait_until(begun.exists, what="the long task")
    assert zray.get(one_by_one(*[None] * 6), timeout=30) == list(range(6))
    sign.touch()
    assert zray.get(long) == 0


def test_a_task_that_kills_its_worker_does_not_fail_the_tasks_pipelined_after_it():
    on_leases()
    deadly, *others = one_by_one(lambda: os._exit(1), *[None] * 5)
    assert zray.get(others, timeout=60) == [1, 2, 3, 4, 5]
    with pytest.raises(zray.errors.WorkerCrashedError):
        zray.get(deadly, timeout=60)


def test_a_cancelled_pipelined_task_does_not_run(tmp_path):
    on_leases()
    sign, ran = tmp_path / "sign", tmp_path / "ran"
    *running, behind = one_by_one(lambda: appears(sign), lambda: appears(sign), ran.touch)
    zray.cancel(behind)
    with pytest.raises(zray.errors.TaskCancelledError):
        zray.get(behind, timeout=30)
    sign.touch()
    assert zray.get(running + one_by_one(None, None)) == [0, 1, 0, 1]
    assert not ran.exists()
