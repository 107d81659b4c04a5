"""Tests calls from another node to an object that an embedded program serves."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from typing import Any

import numpy as np

import zray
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
