"""Tests calls from another node to an object that an embedded program serves."""

import contextlib
import select
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.serving import NAMESPACE, Program
from zray.errors import ActorNotFoundError, ClusterError
from zray.testing import Cluster

WAIT_S = 20.0


class Sums:
    def of(self, array, other=0):
        return float(array.sum()) + other


@zray.remote(num_cpus=0, resources={"far": 1})
def call_from_there(size):
    sums = zray.get_actor("sums")
    large = zray.put(np.ones(size))
    calls = [sums.of.remote(large), sums.of.remote(np.ones(3), other=4)]
    return [*zray.get(calls), zray.get(sums.of.remote(large, other=size))]


def drive(embedded: Any, is_over: Callable[[], bool]) -> None:
    end = time.monotonic() + WAIT_S
    while not is_over():
        assert time.monotonic() < end
        if select.select([embedded], [], [], 0.1)[0]:
            embedded.process()


def test_remote_arguments_are_fetched_without_blocking_the_programs_loop(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1, resources={"far": 1})
    with zray.embed(cluster.address, namespace="default") as embedded:
        embedded.serve("sums", Sums())
        ref = call_from_there.remote(4_000_000)
        drive(embedded, ref.done)
        assert ref.result() == [4_000_000, 7, 8_000_000]


def test_a_caller_moves_to_another_replica_after_a_close_and_after_a_node_loss(
    cluster: Cluster,
) -> None:
    head, *others = (cluster.add_node(num_cpus=1) for _ in range(3))
    with contextlib.ExitStack() as stack, zray.init(head.directory, namespace=NAMESPACE):

        def start_replica(directory: str) -> Program:
            program = stack.enter_context(contextlib.closing(Program(directory)))
            assert "Actor" in program.do("embedded.serve('prices', Prices(), replica=True)")
            return program

        first = start_replica(others[0].directory)
        prices = zray.get_actor("prices")
        second = start_replica(others[1].directory)
        refs = [prices.pid.remote() for _ in range(100)]
        first.begin("embedded.close(drain=20)")
        while zray.get(refs[-50], timeout=WAIT_S) != second.process.pid:
            refs += [prices.pid.remote() for _ in range(10)]
        assert set(zray.get(refs, timeout=WAIT_S)) <= {first.process.pid, second.process.pid}
        third = start_replica(others[0].directory)
        cluster.kill_node(others[1])
        ref = prices.pid.options(max_task_retries=1).remote()
        assert zray.get(ref, timeout=2 * WAIT_S) == third.process.pid


@pytest.mark.short_lease
def test_a_remote_driver_rejoins_its_cluster_and_serves_its_name_again(cluster: Cluster) -> None:
    head = cluster.add_node(num_cpus=1, resources={"far": 1})
    with zray.embed(f"zray://{head.address}", keys=cluster.keys, reconnect=True) as embedded:
        lost = embedded.serve("sums", Sums())

        def is_served_again() -> bool:
            # The lost actor keeps the name until its lease expires, and then nobody has it briefly.
            with contextlib.suppress(ActorNotFoundError, ClusterError):
                return embedded.is_connected and zray.get_actor("sums") != lost
            return False

        children = psutil.Process().children()
        (own_node,) = (each for each in children if '"embedded": true' in each.cmdline()[-1])
        own_node.kill()
        drive(embedded, lambda: not embedded.is_connected)
        drive(embedded, is_served_again)
        ref = call_from_there.remote(3)
        drive(embedded, ref.done)
        assert ref.result() == [3, 7, 6]
