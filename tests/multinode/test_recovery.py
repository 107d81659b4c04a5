"""Tests the recovery of journaled actors after the death of their executing node.

With survives="node", the owner node has a replica of the journal.
tests/sim/test_journal_copies.py has more cases.
"""

import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests import probes
from tests.waiting import wait_until
from zray.testing import Cluster

THERE: dict[str, Any] = {"resources": {"there": 0.1}}


@zray.remote(num_cpus=0, recovery="replay", **THERE)
class _Log:
    def __init__(self) -> None:
        self.rows: list[Any] = []

    def add(self, row: Any) -> int:
        self.rows.append(row)
        return len(self.rows) - 1

    def tell(self, other: Any, row: Any) -> Any:
        self.rows.append(row)
        return zray.get(other.add.remote(row))

    def all(self) -> list[Any]:
        return self.rows


Log: Any = _Log


def host_of(cluster: Cluster, actor: Any) -> Any:
    (row,) = [
        each for each in zray.util.state.list_actors() if each.actor_id == probes.actor_id(actor)
    ]
    return next(each for each in cluster.nodes if each.node_id == row.node_id)


def test_an_actor_survives_its_executing_node(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    for _ in range(2):
        cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        log = Log.options(survives="node").remote()
        assert zray.get([log.add.remote(each) for each in range(500)], timeout=20)[-1] == 499
        late = [log.add.remote(each) for each in range(500, 600)]
        cluster.kill_node(host_of(cluster, log))
        assert zray.get(late, timeout=30) == list(range(500, 600))
        assert zray.get(log.all.remote(), timeout=20) == list(range(600))
    # Without the transfer, the new node would repair the missing journal and hide the fault.
    logs = [Path(node.directory, "node.log").read_text() for node in cluster.nodes]
    assert not [text for text in logs if "damaged journal" in text]


@pytest.mark.long
def test_a_checkpoint_does_not_mix_up_the_arguments_of_queued_calls(cluster: Cluster) -> None:
    """Regression: a checkpoint released the arguments that the journal had prefetched."""

    @zray.remote(num_cpus=0, recovery="replay", checkpoint_every=5, **THERE)
    class Reader:
        def first(self, array):
            return int(array[0])

    cluster.add_node(num_cpus=1, resources={"here": 1})
    cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        make = zray.remote(resources={"here": 0.1})(lambda number: np.full(10_000, number))
        reader = Reader.remote()
        for _ in range(3):
            refs = [reader.first.remote(make.remote(number)) for number in range(200)]
            assert zray.get(refs, timeout=30) == list(range(200))


@zray.remote
def _late(path: str) -> int:
    wait_until(lambda: os.path.exists(path))
    return 3


@zray.remote(num_cpus=0, recovery="replay", **THERE)
class _Keeper:
    def begin(self, path: str) -> int:
        self.kept = [zray.put(bytes(300_000)), late.remote(path)]
        return os.getpid()

    def finish(self) -> tuple[int, int]:
        large, number = zray.get(self.kept)
        return len(large), number


late: Any = _late
Keeper: Any = _Keeper


def test_references_held_by_a_remote_actor_survive_its_worker(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1, resources={"there": 1})
    with zray.init(cluster.address):
        keeper = Keeper.remote()
        path = tmp_path / "go"
        os.kill(zray.get(keeper.begin.remote(str(path)), timeout=20), signal.SIGKILL)
        path.touch()
        assert zray.get(keeper.finish.remote(), timeout=30) == (300_000, 3)
