"""A journaled actor fails over to a replica that lacks its latest checkpoint."""

import time

import zray
from tests.waiting import wait_until


def test_the_objects_of_the_previous_checkpoint_are_still_there(cluster, tmp_path):
    @zray.remote(num_cpus=0, recovery="state", survives="node", resources={"there": 1})
    class Box:
        def keep(self, refs):
            self.refs = refs

        def take(self):
            from zray.actors.recovery.output_commit import OutputCommit

            if not (tmp_path / "taken").exists():
                OutputCommit._request = lambda *_: None  # Nothing more reaches the replica.
            return len(zray.get(self.refs.pop()))

        def report(self):
            for _ in range(20):  # Any release reaches the owner node during these round trips.
                zray.util.kv.put(b"key", b"")
                time.sleep(0.01)
            (tmp_path / "taken").touch()

    cluster.add_node(num_cpus=1)
    victim = cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        box = Box.remote()
        zray.get(box.keep.remote([zray.put(bytes(1 << 20))]))
        taken, _reported = box.take.remote(), box.report.remote()
        wait_until((tmp_path / "taken").exists)
        cluster.kill_node(victim)
        cluster.add_node(num_cpus=1, resources={"there": 1})
        assert zray.get(taken, timeout=30) == 1 << 20
