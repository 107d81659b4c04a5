"""Deadlines, timers, notifications and batches on three nodes, one of which is killed."""

import time
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import DeadlineExceededError

pytestmark = pytest.mark.slow


@zray.remote(num_cpus=0)
class Log:
    def __init__(self):
        self.seen = []

    def add(self, *values):
        self.seen.append(values[-1])

    @zray.method(batch_size=4, batch_wait=60)
    def add_many(self, value):
        self.seen.append(value)
        return value

    def block(self, gate):
        wait_until(Path(gate).exists, 60)

    def forward(self, other):
        return [other.add.remote("nested")]

    def set_timers(self, watched):
        me = zray.get_runtime_context().current_actor
        me.add.options(every=0.02).remote("tick")
        self.once = me.add.options(after=1).remote("once")
        zray.watch(watched, notify=me.add, args=("ended",))

    def read(self):
        return self.seen


@zray.remote(num_cpus=0, resources={"doomed": 0.1})
def large():
    return np.ones(1 << 18)


@pytest.mark.long
def test_deadlines_and_timers_work_between_nodes_and_survive_the_loss_of_one(cluster, tmp_path):
    head, doomed = cluster.add_node(), cluster.add_node(resources={"doomed": 1})
    cluster.add_node(resources={"far": 1})
    with zray.init(head.directory):
        on_doomed = Log.options(resources={"doomed": 0.1})
        far, victim = Log.options(resources={"far": 1}).remote(), on_doomed.remote()
        clock = on_doomed.options(recovery="replay", survives="node").remote()
        zray.get([far.read.remote(), victim.read.remote(), clock.read.remote(), large.remote()])
        stored, expires_at = large.options(timeout=2).remote(), time.monotonic() + 2
        zray.wait([stored], fetch_local=False)

        far.block.remote(tmp_path / "gate")
        (nested,) = zray.get(victim.forward.options(timeout=1).remote(far))
        for ref in [nested, *(far.add.options(timeout=0.1).remote(n) for n in range(50))]:
            with pytest.raises(DeadlineExceededError):
                zray.get(ref, timeout=30)
        wait_until(lambda: time.monotonic() > expires_at)
        (tmp_path / "gate").touch()
        assert zray.get(far.read.remote()) == []

        assert zray.get([clock.add_many.remote(n) for n in range(4)]) == [0, 1, 2, 3]
        zray.get(clock.set_timers.remote(victim), timeout=30)
        cluster.kill_node(doomed)
        cluster.add_node(resources={"doomed": 1})

        def seen():
            return zray.get(clock.read.remote(), timeout=60)

        ticks = seen().count("tick")
        wait_until(lambda: seen().count("tick") > ticks + 2 and "once" in seen(), 30)
        wait_until(lambda: "ended" in seen(), 30)
        others = [each for each in seen() if each != "tick"]
        assert sorted(others, key=str) == [[0, 1, 2, 3], "ended", "once"]
        assert zray.get(stored, timeout=60).all()  # Its reconstruction has no deadline.
