"""Tests journal replicas on full and slow disks: replies and restarts wait, and nothing is lost."""

import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.faults.injection import Faults
from tests.leaks import Snapshot
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.test_recovery import Log, host_of
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util import state

pytestmark = pytest.mark.slow

NODE = "brokers node"


@pytest.fixture
def cluster(faults: Faults, no_leaks: Snapshot) -> Iterator[Cluster]:
    """Start the driver's node, and another node for its actors."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=1)
        made.add_node(num_cpus=1, resources={"there": 1})
        with zray.init(made.address):
            yield made
            faults.heal()


def fill(faults: Faults, node: TestNode) -> None:
    faults.fail("write", "room", error=errno.ENOSPC, program=NODE, under=node.directory)


def test_replies_wait_for_free_space_on_the_owner_node_and_why_explains_it(
    cluster: Cluster, faults: Faults
) -> None:
    log: Any = Log.options(survives="node").remote()
    assert zray.get(log.add.remote(0), timeout=20) == 0
    fill(faults, cluster.nodes[0])
    late = [log.add.remote(each) for each in (1, 2)]
    wait_until(lambda: "No space left" in str(state.why(late[0])))
    assert zray.wait(late, timeout=0)[0] == []
    faults.heal()
    assert zray.get(late, timeout=20) == [1, 2]
    cluster.add_node(num_cpus=1, resources={"there": 1})
    cluster.kill_node(host_of(cluster, log))
    assert zray.get(log.all.remote(), timeout=30) == [0, 1, 2]


def test_a_restart_waits_for_free_space_for_the_journal(cluster: Cluster, faults: Faults) -> None:
    log: Any = Log.options(survives="node").remote()
    assert zray.get([log.add.remote(each) for each in range(3)], timeout=20) == [0, 1, 2]
    last = host_of(cluster, log)
    fill(faults, cluster.add_node(num_cpus=1, resources={"there": 1}))
    cluster.kill_node(last)
    late = log.add.remote(3)
    wait_until(lambda: "no room for its journal" in str(state.why(late)), 20)
    faults.heal()
    assert zray.get([late, log.all.remote()], timeout=20) == [3, [0, 1, 2, 3]]


class Padded:
    count = 0

    def __init__(self, _key: object = None) -> None:
        self.padding = b""

    def add(self) -> int:
        self.count += 1
        self.padding = bytes(300_000)
        return self.count

    def read(self) -> int:
        return self.count


REPLICATED: dict[str, Any] = {"durable": True, "survives": "node", "resources": {"there": 0.1}}


def durable_counter() -> Any:
    options = {"name": "counter", "lifetime": "detached", "recovery": "state", "num_cpus": 0}
    return zray.remote(**options, **REPLICATED)(Padded).remote()


@pytest.mark.parametrize("call", ["room", pytest.param("sync", marks=pytest.mark.long)])
def test_a_durable_actor_with_a_replica_outlasts_its_full_disk(
    cluster: Cluster, faults: Faults, call: str
) -> None:
    """The actor waits if it cannot reserve space, and restarts if a sync fails."""
    counter = durable_counter()
    assert zray.get(counter.add.remote(), timeout=20) == 1
    faults.fail(call, error=errno.ENOSPC, program="actors zygote", under=cluster.nodes[1].directory)
    late = [counter.add.remote() for _ in range(10)]
    wait_until(lambda: faults.failed >= 3, 20)
    faults.heal()
    assert zray.get(late, timeout=20) == list(range(2, 12))


@pytest.mark.parametrize("survives", ["node", None])
def test_durable_keys_outlast_a_database_that_cannot_grow(
    cluster: Cluster, faults: Faults, survives: str | None
) -> None:
    options: Any = REPLICATED | {"survives": survives}
    keys: Any = zray.KeyedActors(Padded, name="keys", shards=1, **options)
    assert zray.get(keys[0].add.remote(), timeout=20) == 1
    # The commit follows the reply, and this call follows the commit, which the fault must not tear.
    assert zray.get(keys["small"].read.remote(), timeout=20) == 0
    (database,) = Path(cluster.nodes[1].directory).rglob("*.keys")
    faults.fail("write", error=errno.ENOSPC, under=database)
    assert [zray.get(keys[key].add.remote(), timeout=20) for key in range(1, 6)] == [1] * 5
    assert faults.failed
    faults.heal()
    assert zray.get([keys[key].add.remote() for key in range(6)], timeout=20) == [2] * 6


def test_the_rollback_of_a_torn_commit_waits_for_space(cluster: Cluster, faults: Faults) -> None:
    keys: Any = zray.KeyedActors(Padded, name="keys", shards=1, **REPLICATED)
    assert zray.get(keys[0].add.remote(), timeout=20) == 1
    assert zray.get(keys["small"].read.remote(), timeout=20) == 0
    (database,) = Path(cluster.nodes[1].directory).rglob("*.keys")
    database.touch()  # A torn commit changes the file's time too.
    faults.fail("write", error=errno.ENOSPC, under=database)
    ref = keys[1].add.remote()
    wait_until(lambda: faults.failed)
    faults.heal()
    assert zray.get(ref, timeout=20) == 1


def test_a_slow_disk_blocks_no_node_and_is_named_in_the_status(
    cluster: Cluster, faults: Faults
) -> None:
    head, counter = cluster.nodes[0], durable_counter()
    assert zray.get(counter.add.remote(), timeout=20) == 1
    faults.fail("sync", delay_s=600, program=NODE, under=head.directory)
    zray.kill(counter)  # This changes the manifest.
    named = f"the disk of {head.directory} is slow"
    wait_until(lambda: named in str(state.ask("status")["problems"]), 20)
    cluster.kill_node(head)
