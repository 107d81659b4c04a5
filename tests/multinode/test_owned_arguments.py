"""A journaled call owns its arguments, nested references included."""

import os

import numpy as np
import pytest

import zray
from tests.waiting import wait_until

LENGTH = 200_000
KINDS = ["state", "replay", "keys"]


def pause(gate):
    gate.with_suffix(".begun").touch()
    wait_until(gate.exists)


class Sums:
    def __init__(self, _key=None):
        self.sums = []

    def add(self, data):
        self.sums.append(int(np.sum(zray.get(data[0]) if type(data) is list else data)))
        return len(self.sums)

    def relay(self, other, gate, direct, nested):
        total = direct.sum() + zray.get(nested.pop()).sum()
        zray.get(other.add.remote(1))
        pause(gate)
        self.add(total + zray.get(nested[0]).sum())

    def keep(self, refs):
        return len(refs)

    def pause(self, gate):
        pause(gate)

    def read(self):
        return self.sums

    def pid(self):
        return os.getpid()


def create(kind, **options):
    if kind == "keys":
        return zray.KeyedActors(Sums, name="sums", shards=1, num_cpus=0, **options)["key"]
    return zray.remote(recovery=kind, max_restarts=-1, num_cpus=0, **options)(Sums).remote()


@zray.remote(num_cpus=0)
def ones_after(gate):
    pause(gate)
    return np.ones(LENGTH)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("place", "source"), [("here", "put"), ("there", "put"), ("here", "task")])
def test_a_retry_runs_the_call_whose_nested_object_has_died(cluster, kind, place, source, tmp_path):
    @zray.remote(resources={place: 1}, max_retries=1)
    def send(sums):
        data = zray.put(np.ones(LENGTH)) if source == "put" else ones_after.remote(gate)
        refs = [sums.add.remote([data]), sums.add.remote(2)]
        zray.wait(refs, timeout=0.5)
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        gate.touch()
        return zray.get(refs)

    gate = tmp_path / "gate"
    cluster.add_node(num_cpus=2, resources={"here": 2})
    cluster.add_node(resources={"there": 1})
    with zray.init(cluster.address):
        sums = create(kind, resources={"here": 1})
        sums.pause.remote(gate)
        wait_until(gate.with_suffix(".begun").exists)
        assert zray.get(send.remote(sums), timeout=30) == [1, 2]
        assert zray.get(sums.read.remote()) == [LENGTH, 2]


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_does_not_wait_for_a_nested_task(cluster, kind, tmp_path):
    @zray.remote(max_retries=1)
    def send(sums):
        pending, freed = ones_after.remote(tmp_path / "gate"), zray.put(np.ones(LENGTH))
        zray.internal.free([freed])
        count = zray.get(sums.keep.remote([pending, freed, sums]))
        added = sums.add.remote([pending])
        (tmp_path / "gate").touch()
        return count, zray.get(added)

    cluster.add_node()
    with zray.init(cluster.address):
        assert zray.get(send.remote(create(kind)), timeout=20) == (3, 1)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("loss", ["node", "workers", "node and remote sender"])
def test_an_interrupted_call_finishes_without_its_sender(cluster, kind, loss, tmp_path):
    @zray.remote(resources={"here" if "remote" in loss else "there": 1}, max_retries=0)
    def send(sums, other):
        (tmp_path / "pid").write_text(str(os.getpid()))
        nested = [zray.put(np.full(LENGTH, each)) for each in (2, 4)]
        zray.get(sums.relay.remote(other, gate, np.ones(LENGTH), nested))

    gate = tmp_path / "gate"
    cluster.add_node(resources={"here": 2})
    victim = cluster.add_node(resources={"there": 2})
    with zray.init(cluster.address):
        sums = create(kind, survives="node", resources={"there": 1})
        other, pid = create("state", resources={"here": 1}), zray.get(sums.pid.remote())
        sent = send.remote(sums, other)
        wait_until(gate.with_suffix(".begun").exists)
        if loss != "node":
            os.kill(int((tmp_path / "pid").read_text()), 9)
            zray.wait([sent])
        if loss == "workers":
            os.kill(pid, 9)
        else:
            cluster.kill_node(victim)
            cluster.add_node(resources={"there": 2})
        gate.touch()
        assert zray.get(sums.read.remote(), timeout=40) == [7 * LENGTH]
        assert zray.get(other.read.remote()) == [1]


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_replica_has_the_arguments_of_a_stream_of_calls(cluster, is_nested):
    @zray.remote(resources={"there": 1}, max_retries=0)
    def produce(sums):
        pending = []
        while True:
            data = np.ones(LENGTH)
            pending.append(sums.add.remote([zray.put(data)] if is_nested else data))
            if len(pending) > 8:
                zray.get(pending.pop(0))

    cluster.add_node(object_store_memory=400 << 20)
    victim = cluster.add_node(resources={"there": 2}, object_store_memory=400 << 20)
    with zray.init(cluster.address):
        sums = create("replay", survives="node", resources={"there": 1})
        _producer = produce.remote(sums)
        wait_until(lambda: len(zray.get(sums.read.remote())) >= 20)
        cluster.kill_node(victim)
        cluster.add_node(resources={"there": 2}, object_store_memory=400 << 20)
        assert zray.get(sums.read.remote(), timeout=40)[:20] == [LENGTH] * 20
