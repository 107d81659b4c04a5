"""A reference leaves its node only with its lineage, also that of a late or leased task."""

import os
import signal
import time

import pytest

import zray
from tests.multinode.test_reconstruction import on


@pytest.mark.parametrize("is_leased", [False, True])
def test_a_reference_waits_for_the_lineage_of_its_task(cluster, tmp_path, is_leased):
    @zray.remote(num_cpus=0.1)
    def child(waits=True):
        while waits and not (tmp_path / "killed").exists():
            time.sleep(0.01)
        return 7

    @zray.remote(num_cpus=0.1)
    def parent():
        from zray.client.global_state import runtime

        while is_leased and not runtime().session.tasks.leases.held:
            zray.get(child.remote(False))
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
