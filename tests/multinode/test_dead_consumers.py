"""Tests that a generator stops if its consumer has died, and frees its actor or worker."""

import itertools
import os

import zray
from tests.waiting import wait_until


def test_generators_stop_after_their_consumer_or_its_node_has_died(cluster, tmp_path):
    def count(path):
        try:
            yield from itertools.count()
        finally:
            path.touch()

    class Source:
        def __init__(self, _key=None):
            pass

        def count(self, path):
            yield from count(path)

    class AsyncSource(Source):
        async def count(self, path):
            for item in count(path):
                yield item

    @zray.remote(num_cpus=0)
    class Consumer:
        def open(self, sources, folder):
            self.streams = []
            for name, source in sources.items():
                # A serial actor begins the second generator only after this process has died.
                self.streams += [source.count.remote(folder / f"{name} {n}") for n in range(2)]
                next(self.streams[-2])
            self.streams.append(task := zray.remote(**slot)(count).remote(folder / "task"))
            next(task)

    head, far = (
        cluster.add_node(resources={"home": 99, "slot": 1}),
        cluster.add_node(resources={"far": 1}),
    )
    home = {"num_cpus": 0, "resources": {"home": 1}}
    slot = {"num_cpus": 0, "resources": {"slot": 1}}
    with zray.init(head.directory):
        sources = {
            "serial": zray.remote(**home)(Source).remote(),
            "shared": zray.remote(isolation="shared")(Source).remote(),
            "threaded": zray.remote(**home, max_concurrency=2)(Source).remote(),
            "async": zray.remote(**home)(AsyncSource).remote(),
            "state": zray.remote(**home, recovery="state")(AsyncSource).remote(),
            "key": zray.KeyedActors(Source, name="keys", shards=1, **home)["key"],
        }
        expected = {f"{name} {n}" for name in sources for n in range(2)}
        for place, loses_node in ("home", False), ("far", False), ("far", True):
            (folder := tmp_path / f"{place} {loses_node}").mkdir()
            consumer = Consumer.options(resources={place: 1}).remote()
            zray.get(consumer.open.remote(sources, folder), timeout=30)
            assert not os.listdir(folder)
            if loses_node:
                cluster.kill_node(far)
            else:
                zray.kill(consumer)
            wait_until(lambda folder=folder: expected <= set(os.listdir(folder)), 30)
            zray.get(zray.remote(**slot)(lambda: None).remote(), timeout=30)  # The task has ended.
            zray.get([each.__ray_ready__.remote() for each in sources.values()], timeout=30)
