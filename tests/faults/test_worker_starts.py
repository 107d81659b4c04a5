"""Tests that tasks wait while the zygote's fork() fails, and run when it works again."""

import errno

import psutil
import pytest

import zray
from tests.cluster.observing import worker_pids
from tests.cluster.programs import double, pid
from tests.waiting import wait_until
from zray.protocol.limits import WORKER_STARTS_FAILED_MAX

pytestmark = pytest.mark.slow


def test_a_worker_that_cannot_be_forked_now_is_forked_later(faults):
    with zray.init(address="local", num_cpus=4):
        zygote = psutil.Process(zray.get(pid.remote())).parent()
        faults.fail("fork", error=errno.EAGAIN, program="actors zygote")
        workers = zygote.children()
        for worker in workers:
            worker.kill()  # The node replaces all of them, so several forks fail at once.
        # Otherwise the task would spend its retries on dead workers.
        wait_until(lambda: {each.pid for each in workers}.isdisjoint(worker_pids()))
        late = double.remote(21)
        # Reach the limit for workers that die at startup, which must not apply to failed forks.
        half = WORKER_STARTS_FAILED_MAX // 2
        wait_until(lambda: faults.failed >= half, 30.0, what="a node that tries again")
        faults.fail("fork", error=errno.ENOMEM, program="actors zygote")
        wait_until(lambda: faults.failed >= half, 60.0, what="a node that goes on trying")
        assert zray.wait([late], timeout=0)[0] == []
        faults.heal()
        assert zray.get(late, timeout=30) == 42
