"""Tests partitions of the GCS leader and of a follower, in one or both directions.

Writes must resume quickly and apply exactly once. An actor that is partitioned with the leader must
never run beside its replacement, and the partitioned node must rejoin as a follower.
"""

from pathlib import Path
from typing import Any

import pytest

import zray
from tests.multinode.test_voters import Writer, roles
from tests.netns.conftest import Fleet, Node
from tests.netns.test_partitions import Ticker, cut, host_of, mend, ticks
from tests.waiting import wait_until
from zray.util import kv
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

WRITES = 30


def leader_of(fleet: Fleet, asked: Node) -> Node | None:
    """Return the GCS leader's node according to the given node."""
    for address, role in roles(str(asked.directory)).items():
        if role == "leader":
            return next(node for node in fleet.nodes if node.machine.address in address)
    return None


def is_whole(fleet: Fleet) -> bool:
    if {node.known() for node in fleet.nodes} != {3}:
        return False
    seen = [sorted(roles(str(node.directory)).values()) for node in fleet.nodes]
    return seen == [["leader", "voter", "voter"]] * 3


@pytest.mark.short_lease
@pytest.mark.slow
@pytest.mark.timeout(150)
def test_a_voter_partition_delays_writes_briefly_and_never_duplicates_an_actor(
    voters: Fleet, tmp_path: Path
) -> None:
    """The driver is on the last node, which is never partitioned."""
    fleet = voters
    here = fleet.nodes[-1]
    wait_until(lambda: is_whole(fleet), 20)
    zray.shutdown()
    with zray.init(str(here.directory), log_to_driver=False):
        writer = Writer()
        try:
            _cut_briefly(fleet, writer, "a follower", "both")
            _cut_briefly(fleet, writer, "the leader", "from the host")
            _cut_with_an_actor(fleet, writer, tmp_path)
        finally:
            writer.stop()
        assert writer.doubled == []
        assert len(kv.keys("key ")) == len(writer.took_s)
    zray.init(str(here.directory), log_to_driver=False)


def _cut_briefly(fleet: Fleet, writer: Writer, whose: str, direction: str) -> None:
    """Partition a voter only until writes resume, so that no lease expires."""
    leader = _leader_elsewhere(fleet)
    follower = next(one for one in fleet.nodes[:-1] if one is not leader)
    host = leader if whose == "the leader" else follower
    written = len(writer.took_s)
    others = {one.node_id for one in fleet.nodes if one is not host}
    cut(fleet, host, direction)
    _await_writes(writer, written, f"{whose}, {direction}")
    assert others <= {one.node_id for one in fleet.nodes}, "the election has outlasted a lease"
    mend(fleet, host, direction)
    # On a busy machine the lease may expire after all, and the node then joins with a new id.
    wait_until(lambda: is_whole(fleet), 40, what="who was cut off to follow")


def _cut_with_an_actor(fleet: Fleet, writer: Writer, folder: Path) -> None:
    host = _leader_elsewhere(fleet)
    before = host.node_id
    there = NodeAffinitySchedulingStrategy(before, soft=True)
    actor: Any = Ticker.options(
        resources={}, max_restarts=-1, max_task_retries=-1, scheduling_strategy=there
    ).remote(str(folder))
    living_at, old_pid = host_of(fleet, actor)
    assert living_at is host
    written = len(writer.took_s)
    cut(fleet, host, "both")
    assert zray.get(actor.add.remote(), timeout=30) == 1
    _node, pid = zray.get(actor.where.remote(), timeout=20)
    assert pid != old_pid
    _await_writes(writer, written, "the leader, both")
    mend(fleet, host, "both")
    wait_until(lambda: host.node_id != before, 20, what="another life of who was cut off")
    assert max(ticks(folder, old_pid)) < min(ticks(folder, pid)), (
        "two incarnations of an actor are running"
    )
    wait_until(lambda: is_whole(fleet), 40, what="who was cut off to follow")


def _await_writes(writer: Writer, written: int, what: str) -> None:
    wait_until(lambda: len(writer.took_s) > written + WRITES, 20)
    longest_s = max(writer.took_s[written:])
    print(f"cable of {what}: a write took {longest_s:.2f} s at most")


def _leader_elsewhere(fleet: Fleet) -> Node:
    """Return the leader, after moving the leadership away from the driver's node if necessary."""
    leader = wait_until(lambda: leader_of(fleet, fleet.nodes[-1]), 20)
    if leader is not fleet.nodes[-1]:
        return leader
    _lead(fleet, fleet.nodes[0])
    return fleet.nodes[0]


def _lead(fleet: Fleet, node: Node) -> None:
    done = fleet.place.run("gcs", "lead", node.node_id, "--dir", str(node.directory), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    wait_until(lambda: leader_of(fleet, fleet.nodes[-1]) is node, 20)
