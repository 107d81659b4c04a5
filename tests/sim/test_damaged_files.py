"""A damaged file fails at most its actor, and not even that if another copy is intact."""

import glob
import os
from pathlib import Path

import pytest

import zray
from tests.sim.programs import ON_SLOT, SLOT, getpid, near
from tests.sim.real_process import RealWorker
from tests.sim.scenario import scenario
from tests.tiers import sweep
from zray.errors import ReplayError

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def _overwrite(path, at, data):
    with open(path, "r+b") as file:
        file.seek(at)
        file.write(data)


def _end(path):
    return int.from_bytes(Path(path).read_bytes()[16:24], "little")


DAMAGE = {
    "shortened": lambda path: os.truncate(path, _end(path) - 10),
    "header only": lambda path: os.truncate(path, 20),
    "empty": lambda path: os.truncate(path, 0),
    "missing": os.unlink,
    "garbage": lambda path: _overwrite(path, 0, b"\xfe" * 5000),
    "zeros after the magic": lambda path: _overwrite(path, 8, bytes(4088)),
    "record": lambda path: _overwrite(path, _end(path) - 4, b"junk"),
}
IN_CI = ("header only", "missing", "record")
SWEEP = [pytest.param(each, marks=() if each in IN_CI else pytest.mark.long) for each in DAMAGE]
KINDS = pytest.mark.parametrize("damage", SWEEP)
DURABLE = pytest.mark.parametrize("durable", [False, True], ids=["volatile", "durable"])


class Tally:
    count = 0

    def add(self):
        self.count += 1
        return self.count

    def pid(self):
        return getpid()


def create(cluster, owner_node, node, durable):
    """Return the worker of a new actor that has counted to 2."""
    options = {"name": "tally", "lifetime": "detached", "recovery": "state", "survives": "node"}
    options |= {"durable": True} if durable else {}
    with cluster.driver(owner_node):
        tally = zray.remote(num_cpus=0, **options, **ON_SLOT, **near(node))(Tally).remote()
        assert zray.get([tally.add.remote(), tally.add.remote()]) == [1, 2]
        worker = cluster.worker(zray.get(tally.pid.remote()))
    cluster.sleep(1.0)
    return worker


def add(cluster, node):
    with cluster.driver(node):
        return zray.get(zray.get_actor("tally").add.remote())


def spoil(node, damage):
    (path,) = glob.glob(f"{node.directory}/*.journal")
    DAMAGE[damage](path)


@KINDS
@pytest.mark.parametrize("restarts_on", ["owner node", "third node"])
@scenario
def test_a_damaged_last_copy_fails_only_its_actor(cluster, damage, restarts_on):
    head = cluster.start(1, SLOT if restarts_on == "owner node" else {})
    one = cluster.start(1, SLOT)
    create(cluster, head, one, durable=False)
    if restarts_on == "third node":
        cluster.start(1, SLOT)
    with cluster.driver(head):
        tally = zray.get_actor("tally")
        spoil(head, damage)
        cluster.kill(one)
        with pytest.raises(ReplayError, match="can't be recovered"):
            zray.get(tally.add.remote())
    assert head in cluster.nodes


@KINDS
@scenario
def test_a_successor_survives_a_damaged_replica(cluster, damage):
    head, one = cluster.start(1, SLOT), cluster.start(1, SLOT)
    create(cluster, one, one, durable=False)
    with cluster.driver(head):
        tally = zray.get_actor("tally")
        spoil(head, damage)
        cluster.kill(one)
        with pytest.raises(zray.errors.ActorDiedError):
            zray.get(tally.add.remote())
    assert head in cluster.nodes


@KINDS
@DURABLE
@pytest.mark.parametrize("replica_on", ["owner node", "successor"])
@scenario
def test_an_actor_with_a_damaged_journal_restarts_from_its_replica(
    cluster, damage, durable, replica_on
):
    head, one = cluster.start(), cluster.start(1, SLOT)
    cluster.kill(create(cluster, head if replica_on == "owner node" else one, one, durable))
    spoil(one, damage)
    assert add(cluster, head) == 3


@pytest.mark.parametrize("damage", [each for each in SWEEP if each.values != ("record",)])
@DURABLE
@scenario
def test_the_next_call_replaces_a_damaged_replica(cluster, damage, durable):
    head, one = cluster.start(1, SLOT), cluster.start(1, SLOT)
    create(cluster, head, one, durable)
    cluster.start()
    spoil(head, damage)
    assert add(cluster, head) == 3
    cluster.kill(one)
    assert add(cluster, head) == 4


@pytest.mark.parametrize("damage", ["missing", "shortened", "record"])
@pytest.mark.parametrize("moves_to", ["owner node", "third node"])
@scenario
def test_a_drain_moves_an_actor_whose_replica_is_damaged(cluster, damage, moves_to):
    head = cluster.start(1, SLOT if moves_to == "owner node" else {})
    one = cluster.start(1, SLOT)
    create(cluster, head, one, durable=False)
    cluster.start(1, SLOT if moves_to == "third node" else {})
    spoil(head, damage)
    cluster.drain(one)
    assert add(cluster, head) == 3


@scenario
def test_a_running_actor_whose_journal_is_deleted_restarts_from_its_replica(cluster, monkeypatch):
    monkeypatch.setattr(RealWorker, "exit", lambda worker, _status: worker.crash("it exits"))
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, one, durable=True)
    spoil(one, "missing")
    assert add(cluster, head) == 3


@pytest.mark.parametrize("damaged", [0, 1])
@scenario
def test_a_creation_resumes_the_intact_copy(cluster, damaged):
    nodes = head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, one, durable=True)
    with cluster.driver(head):
        zray.kill(zray.get_actor("tally"))
        cluster.sleep(1.0)
        spoil(nodes[damaged], "record")
        options = {"name": "tally", "lifetime": "detached", "durable": True, "survives": "node"}
        tally = zray.remote(num_cpus=0, recovery="state", **options, **ON_SLOT)(Tally).remote()
        assert zray.get(tally.add.remote()) == 3


@pytest.mark.parametrize("damage", sweep(["empty", "missing", "garbage"], in_ci=1))
@scenario
def test_a_shard_with_a_damaged_database_restarts_from_its_replica(cluster, damage):
    class Key(Tally):
        def __init__(self, _key):
            self.padding = bytes(100_000)

    head, _one = cluster.start(), (one := cluster.start(1, SLOT))
    with cluster.driver(head):
        keys = zray.KeyedActors(Key, name="keys", shards=1, survives="node", **ON_SLOT)
        for key in range(30):
            assert zray.get(keys[key].add.remote()) == 1
        cluster.kill(cluster.worker(zray.get(keys[0].pid.remote())))
        (path,) = glob.glob(f"{one.directory}/*.keys")
        DAMAGE[damage](path)
        assert zray.get([keys[key].add.remote() for key in range(30)]) == [2] * 30
