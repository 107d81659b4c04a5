"""A driver works with its own node while its link to another node is full."""

import os
import signal
import threading
import time

import pytest

import zray

STALL_S = 0.3


@zray.remote(num_cpus=0)
class Sink:
    def take(self, _value):
        pass


@pytest.mark.reaches("brokers.peers.relay._PAUSE_BYTES", 16384)
@pytest.mark.reaches("protocol.link_streams.WINDOW_BYTES", 4096)
def test_a_sender_that_is_paused_loses_no_task(cluster):
    cluster.add_node(num_cpus=1, resources={"here": 1})
    far = cluster.add_node(num_cpus=1, resources={"far": 1})
    with zray.init(cluster.address):
        sink = Sink.options(resources={"far": 1}).remote()
        echo = zray.remote(resources={"here": 1})(lambda value: value)
        zray.get([sink.take.remote(0), echo.remote(0)])
        for number in range(3):
            os.kill(far.pid, signal.SIGSTOP)
            resumption = threading.Timer(STALL_S, os.kill, (far.pid, signal.SIGCONT))
            resumption.start()
            sent = []
            for _ in range(8):
                sent.append(sink.take.remote(bytes(8000)))
                time.sleep(STALL_S / 30)  # The node reads each call by itself.
            # A new name makes a new kind of task, which an RPC on the paused stream announces.
            echoed = echo.options(name=f"echo {number}").remote(number)
            assert zray.get([echoed, *sent], timeout=30) == [number] + [None] * 8
            resumption.join()
