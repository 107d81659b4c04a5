"""Tests upgrades of actors that run away from their owner node, while another process calls."""

import os

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from zray.errors import UpgradeError
from zray.testing import Cluster

pytestmark = pytest.mark.slow


def test_an_actor_keeps_its_node_its_objects_and_every_call(no_leaks):
    class Counter:
        def __init__(self):
            self.count, self.is_done = 0, False
            self.data = zray.put([zray.put(bytes(300_000))])

        def add(self):
            self.count += 1
            return self.count, self.is_done

        def check(self, *, is_done):
            self.is_done = is_done
            return len(zray.get(zray.get(self.data)[0])), zray.get_runtime_context().get_node_id()

    class Async(Counter):
        async def add(self):
            return super().add()

    class Crashing(Counter):
        def __zray_start__(self):
            os._exit(1)

    @zray.remote(num_cpus=0, max_retries=0)
    def has_no_gap(counter):
        replies = [(0, False)]
        while not replies[-1][1]:
            replies += zray.get([counter.add.remote() for _ in range(20)])
        return [count for count, _is_done in replies] == [*range(len(replies))]

    with (
        Cluster(lease_s=DEFAULT_LEASE_S) as cluster,
        zray.init(cluster.add_node(num_cpus=2).directory),
    ):
        blocker = zray.remote(num_cpus=2)(Counter).remote()
        zray.get(blocker.add.remote())
        cluster.add_node(num_cpus=2)
        kinds = ({}, {"recovery": "replay", "survives": "node"})
        counters = [zray.remote(num_cpus=1, **each)(Counter).remote() for each in kinds]
        before = zray.get([each.check.remote(is_done=False) for each in counters])
        zray.kill(blocker)  # The owner node would now be the first choice.
        for counter, expected in zip(counters, before, strict=True):
            caller = has_no_gap.remote(counter)
            with pytest.raises(UpgradeError, match="its worker died"):
                zray.upgrade(counter, Crashing)
            if counter is counters[0]:
                zray.upgrade(counter, Async)
            zray.upgrade(counter, Counter)
            assert zray.get([counter.check.remote(is_done=True), caller]) == [expected, True]
