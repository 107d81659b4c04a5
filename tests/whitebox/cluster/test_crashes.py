"""The tests of tests/cluster/test_crashes.py that need zray's internals."""

import os
import signal

import numpy as np
import pytest

import zray
from tests.cluster.observing import store, wait_for_empty_store
from tests.waiting import wait_until
from zray.errors import WorkerCrashedError

pytestmark = pytest.mark.node(object_store_memory=128 << 20)


def test_a_large_result_that_is_written_twice_is_correct_and_leaks_no_memory(own_node, tmp_path):
    @zray.remote
    def make(path):
        array = np.full(3_000_000, 6, "u1")
        if not os.path.exists(path):
            open(path, "w").close()
            # Register the result with the node, but die before replying to the caller.
            from zray.client import global_state
            from zray.protocol.attempts import attempt_id
            from zray.protocol.ids import owner_of
            from zray.serialization import blob

            identity = bytes.fromhex(zray.get_runtime_context().get_task_id())
            attempt = attempt_id(global_state.runtime().connection.process, 0)
            global_state.runtime().objects.write_result(
                blob.encode(array), identity, owner_of(identity), [], attempt
            )
            os.kill(os.getpid(), signal.SIGKILL)
        return array

    ref = make.remote(str(tmp_path / "once"))
    assert (zray.get(ref, timeout=20) == 6).all()
    others = [zray.put(np.full(3_000_000, i, "u1")) for i in range(8)]
    assert (zray.get(ref) == 6).all()
    del ref, others
    wait_for_empty_store()


def test_the_extent_of_a_worker_that_is_killed_during_a_put_is_freed(own_node):
    @zray.remote(max_retries=0)
    def half_written():
        from zray.client import global_state
        from zray.protocol import messages

        global_state.runtime().rpc.request(messages.Allocate(50_000_000))
        os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(WorkerCrashedError):
        zray.get(half_written.remote(), timeout=20)
    wait_until(lambda: store()["leased_bytes"] == 0)
    array = np.full(60_000_000, 3, "u1")
    assert (zray.get(zray.put(array)) == 3).all()
