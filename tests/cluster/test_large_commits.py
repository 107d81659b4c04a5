"""Tests that the memory of a shard does not grow with a backlog of large turns."""

import resource

import pytest

import zray

pytestmark = pytest.mark.slow

COUNT, NBYTES = 10_000, 60_000


class Store:
    def __init__(self, _key):
        self.data = b""

    def write(self):
        self.data = bytes(NBYTES)

    def peak_bytes(self):
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


def test_a_shard_never_holds_all_the_states_of_its_backlog():
    with zray.init(num_cpus=2):
        stores = zray.KeyedActors(Store, name="stores", shards=1)
        before = zray.get(stores[0].peak_bytes.remote(), timeout=60)
        zray.get([stores[key].write.remote() for key in range(COUNT)], timeout=120)
        assert zray.get(stores[0].peak_bytes.remote(), timeout=60) - before < COUNT * NBYTES
