"""Tests the spillback handlers: load table rows and OOM kills of remote workers."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.msgpack import encode

from tests.brokers.scheduling.test_spillback import LENT, OTHER, Home, ask
from zray.brokers.handlers.spillback import SpillbackHandlers
from zray.brokers.peers.members import Members
from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.processes.registry import Processes
from zray.brokers.resources.load_table import ALIVE, DRAINING, LoadTable, NodeLoad
from zray.brokers.scheduling.types import ALONE, GrantedWorkerDied
from zray.errors import RemoteProtocolError
from zray.protocol.peer_messages import WorkerDied
from zray.protocol.roles import Role

OWN, A, B = b"OWN_" + bytes(4), b"AAAA" + bytes(4), b"BBBB" + bytes(4)
CPU = {"CPU": 40_000}


def loans_of(members: Any, membership: Membership, scheduler: Any, loop: Any) -> SpillbackHandlers:
    node = Mock(node_id=OWN, loop=loop, scheduler=scheduler, processes=Processes())
    return SpillbackHandlers(Mock(node=node, members=members, membership=membership))


class World:
    """A fake node and cluster that receive load rows."""

    def __init__(self) -> None:
        self.table = LoadTable(OWN)
        borrowing = SimpleNamespace(table=self.table, on_load_report=self.table.update_from_peer)
        self.members = Members(Mock(), Mock(), Mock(), Mock(), Mock())
        self.membership = Membership(OWN)
        scheduler = SimpleNamespace(spillback=borrowing)
        self.loans = loans_of(self.members, self.membership, scheduler, SimpleNamespace(now=0.0))

    def joins(self, node: bytes, role: Role = Role.NODE, revision: int = 1) -> None:
        self.members[node] = SimpleNamespace(role=role)
        if role is Role.NODE:
            self.loans.node_joined(node, row(node, revision).report())

    def told(self, *rows: NodeLoad) -> None:
        self.loans.on_loads_published({each.node: encode(each.report()) for each in rows})

    def revisions(self) -> dict[bytes, int]:
        return {node: each.revision for node, each in self.table.rows.items()}


def row(node: bytes, revision: int, incarnation: int = 1) -> NodeLoad:
    return NodeLoad(node, incarnation, revision, CPU, CPU)


@pytest.fixture
def world() -> World:
    return World()


def test_a_task_oom_killed_on_a_remote_worker_is_retried_alone_and_keeps_its_retries(
    monkeypatch,
) -> None:
    home = Home()
    home.borrow()
    loans = loans_of(Mock(), Membership(OWN), home.scheduler, SimpleNamespace(now=0.0))
    monkeypatch.setattr(
        "zray.brokers.handlers.spillback.announce_death",
        lambda _node, worker, reason, _process, **_: home.scheduler.worker_died(worker, reason),
    )
    loans.add_remote_worker(LENT, 77)
    home.take()
    loans.on_worker_died(OTHER, WorkerDied(LENT, "memory ran short", None, lacks_memory=True))
    waiting = [
        (each.low, each.retries, each.scheduling_key.throttle)
        for each in home.scheduler.queues.all_ranges()
    ]
    assert sorted(waiting) == [(0, 3, ALONE), (1, 3, "")]


def test_the_lessee_is_notified_that_its_worker_was_oom_killed() -> None:
    home = Home()
    ask(home)
    home.take()
    home.scheduler.workers[b"NODE0000"].oom_reason = "memory ran short"
    home.scheduler.worker_died(b"NODE0000", "killed")
    assert GrantedWorkerDied(OTHER, b"NODE0000", "killed", out_of_memory=True) in home.take()


def test_a_newer_load_row_replaces_an_older_one_but_not_the_reverse(world: World) -> None:
    world.joins(A)
    world.told(row(A, 5), row(OWN, 9))
    world.told(row(A, 4))
    assert world.revisions() == {A: 5}


def test_a_load_row_that_arrives_before_its_node_joins_is_kept(world: World) -> None:
    world.told(row(A, 7))
    assert not world.table.rows
    world.joins(A, revision=3)
    assert world.revisions() == {A: 7}


def test_load_rows_from_a_client_are_ignored(world: World) -> None:
    world.joins(B, Role.CLIENT)
    world.told(row(B, 5))
    assert not world.table.rows


def test_load_rows_of_a_dead_incarnation_or_under_another_node_id_are_ignored(world: World) -> None:
    world.joins(A)
    world.membership.table_changed(NodeRow(A, 1, "tcp://a:1", alive=False), 0.0)
    world.told(row(A, 9))
    world.loans.on_loads_published({A: encode(row(B, 9, incarnation=2).report())})
    assert world.revisions() == {A: 1}
    world.told(row(A, 1, incarnation=2))
    assert world.table.rows[A].incarnation == 2


def test_a_malformed_load_row_raises_a_protocol_error(world: World) -> None:
    world.joins(A)
    with pytest.raises(RemoteProtocolError):
        world.loans.on_loads_published({A: encode([A, 1])})


def test_a_change_of_drain_state_is_published_even_if_the_load_is_unchanged() -> None:
    states = [ALIVE, ALIVE, DRAINING, DRAINING, ALIVE]
    rows = [replace(row(OWN, 1), state=each) for each in states]
    reports = iter(rows)
    scheduler = SimpleNamespace(
        resources=SimpleNamespace(offered=CPU),
        spillback=SimpleNamespace(table=SimpleNamespace(), load_report=lambda _now: next(reports)),
    )
    membership = Membership(OWN)
    membership.joined(1)
    loop = SimpleNamespace(now=0.0)
    loans = loans_of(Mock(), membership, scheduler, loop)
    for each, is_news in zip(rows, (True, False, True, False, True), strict=True):
        loop.now += 1.0
        told = loans._changed_load(loop.now)
        assert told == (encode(each.report()) if is_news else None)


@pytest.mark.reaches("brokers.handlers.spillback._PUBLISHED_MAX", 2)
def test_the_report_of_a_living_node_outlasts_those_of_dead_nodes() -> None:
    handlers = Mock(_published={}, _members={})
    handlers._membership.living = {b"quiet": None}
    for node in (b"quiet", b"dead", b"new"):
        SpillbackHandlers.on_loads_published(handlers, {node: b"report"})
    assert list(handlers._published) == [b"quiet", b"new"]
