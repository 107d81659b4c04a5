"""Workers that can't be started for a while: those who wait for them get them later.

What    The zygote's fork() fails, with the node and its other workers going on.
"""

from __future__ import annotations

import errno

import psutil

import zray
from tests.cluster.observing import worker_pids
from tests.cluster.programs import double, pid
from tests.waiting import wait_until
from zray.protocol.limits import WORKER_STARTS_FAILED_MAX


def test_a_worker_that_cannot_be_forked_now_is_forked_later(faults):
    with zray.init(address="local", num_cpus=4):
        zygote = psutil.Process(zray.get(pid.remote())).parent()
        faults.fail("fork", error=errno.EAGAIN, program="actors zygote")
        workers = zygote.children()
        for worker in workers:
            worker.kill()  # Each of them is missed, and so as many starts fail at a time.
        # Else the task goes to one dead worker after the other, and has no retry left.
        wait_until(lambda: {each.pid for each in workers}.isdisjoint(worker_pids()))
        late = double.remote(21)
        # As often as workers may die while they start: nobody is to blame here.
        half = WORKER_STARTS_FAILED_MAX // 2
        wait_until(lambda: faults.failed >= half, 30.0, what="a node that tries again")
        faults.fail("fork", error=errno.ENOMEM, program="actors zygote")
        wait_until(lambda: faults.failed >= half, 60.0, what="a node that goes on trying")
        assert zray.wait([late], timeout=0)[0] == []
        faults.heal()
        assert zray.get(late, timeout=30) == 42
