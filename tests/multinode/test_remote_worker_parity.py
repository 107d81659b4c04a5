"""Work on another node behaves like local work, with large messages and after a worker crash."""

import os
import signal

import zray

THERE = {"num_cpus": 0, "resources": {"there": 0.01}}


class Keeper:
    def pid(self):
        return os.getpid()

    def keep(self, refs):
        self.refs = [*refs, zray.put(bytes(300_000))]

    def sizes(self):
        return [len(each) for each in zray.get(self.refs)]

    def count(self, limit):
        yield from range(limit)

    def random(self):
        return os.urandom(200_000)


def test_large_messages_and_shared_eager_results_arrive(cluster):
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        firsts = zray.remote(**THERE)(lambda *values: [each[0] for each in values])
        expected = [index % 256 for index in range(700)]
        refs = [zray.put(bytes([each]) * 60_000) for each in expected]
        assert zray.get(firsts.remote(*refs), timeout=30) == expected

        source = zray.remote(**THERE)(Keeper).remote()
        borrow = zray.remote(**THERE)(lambda refs: zray.get(refs[0]))
        for _ in range(4):
            pending = source.random.remote()
            borrowed = borrow.remote([pending])
            assert zray.get(pending, timeout=30) == zray.get(borrowed, timeout=30)


def test_references_and_generators_survive_a_worker_crash(cluster, tmp_path):
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        cls = zray.remote(recovery="replay", max_restarts=1, **THERE)(Keeper)
        for options in ({"survives": "node"}, {"name": "keeper", "durable": str(tmp_path)}):
            actor = cls.options(**options).remote()
            zray.get(actor.keep.remote([zray.put(bytes(400_000)), zray.put(b"x")]))
            pid, items = zray.get(actor.pid.remote()), actor.count.remote(100)
            assert zray.get(next(items)) == 0
            os.kill(pid, signal.SIGKILL)
            assert [zray.get(each) for each in items] == list(range(1, 100))
            assert zray.get(actor.sizes.remote(), timeout=30) == [400_000, 1, 300_000]
