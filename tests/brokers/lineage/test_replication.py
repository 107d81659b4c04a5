"""Tests the choice of lineage replicas and the messages sent to them."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zray.brokers.lineage.replication import RETRY_S, EndLineage, LineageReplication, SendLineage

OWN = b"own-\0\0\0\0"
NODES = [bytes([n]) * 4 + bytes(4) for n in range(1, 6)]
JOB, OTHER = "aa" * 8, "bb" * 8


def taken(copying: LineageReplication) -> list[Any]:
    copying.check()
    commands, copying.commands = copying.commands, []
    return commands


def test_the_configured_number_of_replicas_is_chosen_and_stays_stable() -> None:
    copying = LineageReplication(OWN, 2)
    copying.on_flushed(JOB, 0, 5, 0.0)
    for node in NODES[:2]:
        copying.node_joined(node, 0.0)
    assert set(taken(copying)) == {SendLineage(node, JOB, 0) for node in NODES[:2]}
    for node in NODES[2:]:
        copying.node_joined(node, 0.0)
    assert taken(copying) == []
    assert copying.backups.keys() == set(NODES[:2])


def test_a_new_node_waits_for_peers_before_it_chooses_a_replica() -> None:
    chosen = set()
    for own in range(20):
        copying = LineageReplication(bytes([9, own]) * 2 + bytes(4), 1, settle_s=0.3)
        for at, node in enumerate(NODES):
            copying.node_joined(node, at / 100)
            assert not copying.first_backup
        copying.tick(0.2)
        assert not copying.first_backup
        copying.tick(0.3)
        chosen.add(copying.first_backup)
    assert len(chosen) > 2


def test_a_node_chooses_immediately_once_it_has_met_all_peers() -> None:
    copying = LineageReplication(OWN, 1, settle_s=0.3)
    copying.node_joined(NODES[0], 0.0)
    copying.node_joined(NODES[1], 0.0)
    copying.on_flushed(JOB, 0, 5, 0.0)
    assert not copying.first_backup
    copying.on_all_linked(0.1)
    assert taken(copying) == [SendLineage(copying.first_backup, JOB, 0)]
    assert not copying.is_replicated({JOB: 5})
    copying.on_ack(copying.first_backup, JOB, 5, 0.1)
    assert copying.is_replicated({JOB: 5})
    assert not copying.is_replicated({JOB: 6})


def test_only_one_message_per_replica_is_in_flight() -> None:
    copying = LineageReplication(OWN, 1)
    copying.node_joined(NODES[0], 0.0)
    copying.on_flushed(JOB, 0, 5, 0.0)
    assert taken(copying) == [SendLineage(NODES[0], JOB, 0)]
    copying.on_flushed(JOB, 0, 9, 0.0)
    assert taken(copying) == []
    copying.on_ack(NODES[0], JOB, 5, 0.0)
    assert taken(copying) == [SendLineage(NODES[0], JOB, 5)]
    copying.on_ack(NODES[0], JOB, 9, 0.0)
    assert taken(copying) == []
    assert copying.lag() == 0


def test_a_lost_replica_is_replaced_and_gets_the_full_log() -> None:
    copying = LineageReplication(OWN, 1)
    copying.node_joined(NODES[0], 0.0)
    copying.on_flushed(JOB, 3, 5, 0.0)
    copying.on_ack(NODES[0], JOB, 5, 0.0)
    taken(copying)
    copying.node_joined(NODES[1], 0.0)
    copying.node_lost(NODES[0], 0.0)
    assert taken(copying) == [SendLineage(NODES[1], JOB, 3)]


def test_a_replica_that_stores_nothing_is_retried_after_a_delay() -> None:
    copying = LineageReplication(OWN, 1)
    copying.node_joined(NODES[0], 0.0)
    copying.on_flushed(JOB, 0, 5, 0.0)
    taken(copying)
    copying.on_ack(NODES[0], JOB, 0, 0.0)
    assert taken(copying) == []
    copying.tick(RETRY_S / 2)
    assert taken(copying) == []
    copying.tick(RETRY_S)
    assert taken(copying) == [SendLineage(NODES[0], JOB, 0)]


def test_a_replica_that_cannot_write_is_replaced() -> None:
    copying = LineageReplication(OWN, 1)
    for node in NODES[:2]:
        copying.node_joined(node, 0.0)
    copying.on_flushed(JOB, 0, 5, 0.0)
    (first,) = copying.backups
    (second,) = copying.nodes - {first}
    taken(copying)
    copying.on_ack(first, JOB, 0, 0.0)
    assert taken(copying) == [EndLineage(first, JOB), SendLineage(second, JOB, 0)]
    assert copying.can_replicate
    copying.on_ack(second, JOB, 0, 0.0)
    assert (copying.first_backup, copying.can_replicate) == (second, False), (
        "no node has free space"
    )
    copying.tick(RETRY_S)
    copying.on_ack(second, JOB, 5, RETRY_S)
    assert copying.can_replicate
    assert copying.is_replicated({JOB: 5})


def test_a_replica_is_notified_when_the_job_ends() -> None:
    copying = LineageReplication(OWN, 1)
    copying.node_joined(NODES[0], 0.0)
    copying.on_flushed(JOB, 0, 5, 0.0)
    taken(copying)
    copying.job_ended(JOB)
    copying.job_ended(OTHER)
    assert taken(copying) == [EndLineage(NODES[0], JOB)]
    copying.on_ack(NODES[0], JOB, 5, 0.0)
    assert taken(copying) == []


@pytest.mark.slow
@settings(deadline=None)
@given(st.data())
def test_every_replica_eventually_has_the_full_log(data: st.DataObject) -> None:
    copying = LineageReplication(OWN, data.draw(st.integers(0, 3)))
    disks: dict[bytes, dict[str, int]] = {node: {} for node in NODES}
    ends: dict[str, int] = {}
    firsts: dict[str, int] = {}
    base = 0
    on_their_way: list[tuple[bytes, str, int | None]] = []
    now = 0.0

    def perform() -> None:
        for command in taken(copying):
            if isinstance(command, EndLineage):
                on_their_way.append((command.node, command.job, None))
                continue
            end = min(ends[command.job], command.position + 3)
            copying.on_sent(command.node, command.job, end - command.position)
            on_their_way.append((command.node, command.job, end))

    def deliver(node: bytes, job: str, end: int | None) -> None:
        if end is None:
            disks[node].pop(job, None)
        else:
            disks[node][job] = end
            copying.on_ack(node, job, end, now)

    for _ in range(data.draw(st.integers(0, 40))):
        now += 0.5
        event = data.draw(st.sampled_from(["join", "lose", "write", "end", "deliver", "tick"]))
        node, job = data.draw(st.sampled_from(NODES)), data.draw(st.sampled_from([JOB, OTHER]))
        if event == "join" and node not in copying.nodes:
            copying.node_joined(node, now)
        elif event == "lose" and node in copying.nodes:
            disks[node] = {}
            on_their_way = [each for each in on_their_way if each[0] != node]
            copying.node_lost(node, now)
        elif event == "write":
            first = firsts.setdefault(job, base)
            ends[job] = ends.get(job, first) + data.draw(st.integers(1, 5))
            copying.on_flushed(job, first, ends[job], now)
        elif event == "end":
            firsts.pop(job, None)
            base = max(base, ends.pop(job, 0))
            copying.job_ended(job)
        elif event == "deliver" and on_their_way:
            deliver(*on_their_way.pop(0))
        elif event == "tick":
            copying.tick(now)
        perform()
    while on_their_way:
        now += RETRY_S
        deliver(*on_their_way.pop(0))
        copying.tick(now)
        perform()
    assert copying.lag() == 0
    for node in copying.backups:
        assert {job: disks[node].get(job, 0) for job in ends} == ends
