"""A reference leaves its node only with its lineage, even if the submission is slow."""

import os
import signal
import time

import zray
from tests.multinode.test_reconstruction import on


def test_a_reference_waits_for_a_submission_that_arrives_after_it(cluster, tmp_path):
    @zray.remote(num_cpus=0.1)
    def child():
        while not (tmp_path / "killed").exists():
            time.sleep(0.01)
        return 7

    @zray.remote(num_cpus=0.1)
    def parent():
        from zray.client.global_state import runtime

        sender = runtime().sender
        send_calls = sender._send_calls
        # The worker is preempted between its RPCs, which share the reference, and its SUBMIT.
        sender._send_calls = lambda *counts: (send_calls(*counts), time.sleep(0.03))
        sender.submitted = lambda: None
        return [child.remote()]

    cluster.add_node(num_cpus=1)
    with zray.init(cluster.address):
        victim = cluster.add_node(num_cpus=1)
        (ref,) = zray.get(on(parent, victim).remote(), timeout=20)
        os.kill(victim.pid, signal.SIGKILL)
        cluster.kill_node(victim)
        (tmp_path / "killed").touch()
        assert zray.get(ref, timeout=30) == 7
