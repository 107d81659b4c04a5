"""Tests that the memory of a shard does not grow with a backlog of large turns."""

import resource

import pytest

import zray

pytestmark = pytest.mark.slow

COUNT, NBYTES = 10_000, 60_000


class Store:
    def __init__(self, _key):
        self.data = b""

    def read(self, _sink):
        return bytes(NBYTES)

    def write(self, _sink):
        self.data = bytes(NBYTES)

    def send(self, sink):
        sink.take.remote(bytes(NBYTES))

    def take(self, _data):
        pass

    def peak_bytes(self):
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


@pytest.mark.parametrize("method", ["read", "write", "send"])
def test_a_shard_never_holds_all_the_data_of_its_backlog(method):
    with zray.init(num_cpus=2):
        stores = zray.KeyedActors(Store, name="stores", shards=1)
        sink = zray.KeyedActors(Store, name="sinks", shards=1)[0]
        before = zray.get(stores[0].peak_bytes.remote(), timeout=60)
        keys = range(COUNT) if method == "write" else [0] * COUNT
        zray.get([getattr(stores[key], method).remote(sink) for key in keys], timeout=120)
        assert zray.get(stores[0].peak_bytes.remote(), timeout=60) - before < COUNT * NBYTES
