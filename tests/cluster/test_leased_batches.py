"""Tests that small batches of tasks on leased workers behave like any other tasks."""

import os

import numpy as np
import pytest

import zray
from tests import probes
from tests.waiting import wait_until
from zray.state import ask

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@zray.remote
def step(value, does=None):
    if does is not None:
        does()
    return value if isinstance(value, int) else float(value[0])


def in_rounds(count=8):
    """Submit batches until they run on leased workers."""

    def another():
        for _ in range(4):
            assert zray.get([step.remote(at) for at in range(count)]) == list(range(count))
        return probes.leased_workers()

    wait_until(another, what="rounds on leased workers")


def with_one(does, at, count=8):
    return [step.remote(each, does if each == at else None) for each in range(count)]


def appears(path):
    wait_until(path.exists, 120)


@pytest.mark.parametrize("numbers", [5000, 100_000])
def test_the_weights_of_earlier_batches_are_released(numbers):
    in_rounds()
    most = 0
    for number in range(300):
        weights = zray.put(np.full(numbers, float(number)))
        assert zray.get([step.remote(weights) for _ in range(8)]) == [number] * 8
        if number % 100 == 99:
            most = max(most, len(ask("objects")))
    assert most < 20


def test_weights_passed_to_synchronous_tasks_are_released():
    for number in range(200):
        weights = zray.put(np.full(100_000, float(number)))
        assert [zray.get(step.remote(weights)) for _ in range(3)] == [number] * 3
    assert len(ask("objects")) < 20


def test_a_task_can_wait_for_a_later_task_of_its_batch(tmp_path):
    in_rounds()
    sign = tmp_path / "sign"
    refs = [step.remote(0, lambda: appears(sign)), step.remote(1), step.remote(2, sign.touch)]
    assert zray.get(refs, timeout=30) == [0, 1, 2]


def test_an_error_fails_only_its_task():
    in_rounds()
    refs = with_one(lambda: 1 / 0, at=3)
    with pytest.raises(ZeroDivisionError):
        zray.get(refs)
    assert zray.get(refs[:3] + refs[4:]) == [0, 1, 2, 4, 5, 6, 7]


def test_a_task_that_kills_its_worker_fails_no_other_task():
    in_rounds()
    refs = with_one(lambda: os._exit(1), at=3)
    assert zray.get(refs[:3] + refs[4:], timeout=60) == [0, 1, 2, 4, 5, 6, 7]
    with pytest.raises(zray.errors.WorkerCrashedError):
        zray.get(refs[3], timeout=60)


@pytest.mark.parametrize("force", [False, True])
def test_a_task_in_a_batch_can_be_cancelled(tmp_path, force):
    in_rounds()
    begun = tmp_path / "begun"
    refs = with_one(lambda: (begun.touch(), appears(tmp_path / "never")), at=3)
    wait_until(begun.exists, what="the task")
    zray.cancel(refs[3], force=force)
    assert zray.get(refs[:3] + refs[4:], timeout=60) == [0, 1, 2, 4, 5, 6, 7]
    with pytest.raises(zray.errors.TaskCancelledError):
        zray.get(refs[3], timeout=60)


def test_an_actor_gets_a_cpu_while_batches_keep_running():
    @zray.remote(num_cpus=1)
    class Learner:
        def ready(self):
            return True

    in_rounds()
    learner = Learner.remote()
    ready = learner.ready.remote()

    def another():
        zray.get([step.remote(at) for at in range(8)])
        return zray.wait([ready], timeout=0)[0]

    wait_until(another, what="the actor")
    in_rounds()


def test_actor_threads_read_unmodified_weights_and_release_them():
    @zray.remote(max_concurrency=4)
    class Threaded:
        def spoil(self, weights):
            first = float(weights[0])
            weights[0] = -1
            return first

    actor = Threaded.remote()
    weights = zray.put(np.full(100_000, 7.0))
    identity = weights.hex()
    assert zray.get([actor.spoil.remote(weights) for _ in range(500)]) == [7.0] * 500
    assert identity in str(ask("objects"))
    del weights

    def is_gone():
        probes.flush()
        return identity not in str(ask("objects"))

    wait_until(is_gone, what="the end of the weights")
