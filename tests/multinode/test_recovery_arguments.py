"""Calls with large arguments take effect exactly once, also if their sender dies."""

import time

import pytest

import zray
from tests.tiers import sweep
from tests.waiting import wait_until

LARGE = 1 << 20


class Log:
    def __init__(self):
        self.sizes = []

    def add(self, data):
        self.sizes.append(len(data))

    def block(self, path):
        path.with_suffix(".begun").touch()
        while not path.exists():
            time.sleep(0.01)

    def send(self, other, sizes, path):
        for size in sizes:
            other.add.remote(bytes(size))
        self.block(path)

    def ask(self, other):
        return zray.get(other.all.remote())

    def all(self):
        return self.sizes


@pytest.mark.parametrize("recovery", sweep(["replay", "state"], in_ci=1))
def test_a_call_whose_argument_has_died_with_its_sender_runs_at_the_retry(
    cluster, recovery, tmp_path
):
    cluster.add_node(num_cpus=1, resources={"here": 1})
    victim = cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        cls = zray.remote(num_cpus=0)(Log)
        sender = cls.options(recovery="replay", survives="node", resources={"there": 1}).remote()
        receiver = cls.options(recovery=recovery, resources={"here": 1}).remote()
        receiver.block.remote(tmp_path / "go")
        wait_until((tmp_path / "go.begun").exists)
        sizes = [1, LARGE, 2]
        sender.send.remote(receiver, sizes, tmp_path / "killed")
        queued = [("name", "=", "Log.add"), ("state", "=", "SUBMITTED_TO_WORKER")]
        wait_until(lambda: len(zray.util.state.list_tasks(filters=queued)) == 3)
        cluster.kill_node(victim)
        cluster.add_node(num_cpus=1, resources={"there": 1})
        (tmp_path / "killed").touch()
        zray.get(sender.all.remote())
        (tmp_path / "go").touch()
        assert zray.get(sender.ask.remote(receiver), timeout=30) == sizes
