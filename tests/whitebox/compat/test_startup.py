"""The tests of tests/compat/test_startup.py that need zray's internals."""

import gc
import io
import sys

import zray as ray
from tests.waiting import wait_until
from zray.client import global_state


def test_a_worker_that_retires_during_task_cleanup_keeps_its_pending_results(tmp_path):
    may_end = tmp_path / "may_end"

    @ray.remote(num_cpus=0)
    def inner():
        wait_until(may_end.exists, 30)
        return "done"

    class SlowLog(io.StringIO):
        def __del__(self):
            # The worker drops this stream after it has sent the task's result.
            global_state.runtime().sender.flush()
            wait_until(lambda: self.worker.exiting, 10)
            may_end.touch()

    @ray.remote(max_calls=1)
    def outer():
        sys.stdout = SlowLog()
        sys.stdout.worker = global_state.runtime().hooks.worker.context
        return [inner.remote()]

    (ref,) = ray.get(outer.remote(), timeout=20)
    assert ray.get(ref, timeout=20) == "done"


def test_a_worker_collects_cycles_although_its_zygote_started_without_the_collector():
    assert ray.get(ray.remote(lambda: gc.isenabled()).remote(), timeout=20)
