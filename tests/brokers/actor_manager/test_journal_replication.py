"""Tests the replication of actor journals from the executing node to the owner node."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from zray.brokers.actor_manager import journal_replication
from zray.brokers.actor_manager.journal_replication import JournalReplication
from zray.protocol import messages, peer_messages
from zray.protocol.ids import node_id, object_id, worker_id
from zray.store.journal import (
    DONE,
    Journal,
    JournalPart,
    is_partial,
    journal_path,
    read_journal,
    write_part,
)

HOME, HOST = node_id(b"home"), node_id(b"host")
ACTOR = object_id(worker_id(HOME, 1), 7)
WORKER = worker_id(HOST, 3)


class World:
    """Two nodes and the messages in flight between them."""

    def __init__(self, folder: Path) -> None:
        self.sent: deque[tuple[bytes, int, tuple[Any, ...]]] = deque()
        self.told: list[tuple[Any, ...]] = []
        self.host_of = HOST
        self.is_cut_off = False
        self.nodes = {node: self.node(node, folder) for node in (HOME, HOST)}

    def node(self, node: bytes, folder: Path) -> JournalReplication:
        (folder / node.hex()).mkdir()
        others = _Others(self, node)
        directory = str(folder / node.hex())
        return JournalReplication(
            node,
            directory,
            cast("Any", others),
            cast("Any", self),
            journal_node_of=lambda _actor: self.host_of,
        )

    def notify(self, process: bytes, kind: int, *fields: Any) -> None:
        self.told.append((process, kind, *fields))

    def deliver(self) -> None:
        """Deliver messages until none is in flight."""
        while self.sent:
            self.deliver_one()

    def deliver_one(self) -> None:
        node, kind, fields = self.sent.popleft()
        its = self.nodes[node]
        other = HOST if node == HOME else HOME
        if kind in (peer_messages.JOURNAL_PART, peer_messages.JOURNAL_RESTORE):
            actor, file, is_first, begin, done, begun, data, page = fields
            part = JournalPart(file, is_first, begin, data, page, done, begun)
            take = its.on_part if kind == peer_messages.JOURNAL_PART else its.on_transferred_part
            take(other, actor, part)
        elif kind == peer_messages.JOURNAL_REFUSED:
            its.on_refused(other, *fields)
        else:
            assert kind == peer_messages.JOURNAL_PART_ACK
            its.on_ack(other, *fields)


class _Others:
    def __init__(self, world: World, node: bytes) -> None:
        self._world = world

    def send(self, node: bytes, kind: int, *fields: Any, payloads: tuple[Any, ...] = ()) -> bool:
        if not self._world.is_cut_off:
            self._world.sent.append((node, kind, (*fields, *payloads)))
        return not self._world.is_cut_off


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


def written(folder: Path, count: int) -> Journal:
    journal = Journal(journal_path(str(folder / HOST.hex()), ACTOR), create=True)
    for number in range(1, count + 1):
        journal.append(1, bytes([number]) * 300_000)
        journal.cells[DONE] = number
    return journal


def copy_in(folder: Path) -> list[tuple[int, bytes]]:
    return list(read_journal(journal_path(str(folder / HOME.hex()), ACTOR)))


def test_replies_are_released_when_the_replica_has_their_calls(
    world: World, tmp_path: Path
) -> None:
    journal = written(tmp_path, 9)
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    assert not world.told
    world.deliver()
    assert world.told == [(WORKER, messages.JOURNAL_ACK, ACTOR, 9, 0, 0)]
    assert copy_in(tmp_path) == list(journal.records())


def test_records_appended_during_a_transfer_go_in_the_next_part(
    world: World, tmp_path: Path
) -> None:
    journal = written(tmp_path, 1)
    for number in range(2, 5):
        world.nodes[HOST].on_journaled(WORKER, ACTOR)
        journal.append(1, b"more")
        journal.cells[DONE] = number
    assert len(world.sent) == 1
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    world.deliver()
    assert [calls for *_who, calls, _begun, _question in world.told] == [1, 4]


def test_the_journal_is_resent_after_a_reconnect(world: World, tmp_path: Path) -> None:
    journal = written(tmp_path, 3)
    world.is_cut_off = True
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    assert not world.sent
    world.is_cut_off = False
    world.nodes[HOST].node_joined(HOME)
    world.deliver()
    assert [calls for *_who, calls, _begun, _question in world.told] == [3]
    assert copy_in(tmp_path) == list(journal.records())


def test_a_partitioned_executing_node_cannot_change_the_journal_of_the_next_incarnation(
    world: World, tmp_path: Path
) -> None:
    written(tmp_path, 3)
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    world.deliver()
    before = copy_in(tmp_path)
    written(tmp_path, 5)
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    world.host_of = HOME  # The actor has restarted on the owner node.
    world.deliver()
    assert copy_in(tmp_path) == before
    assert len(world.told) == 1


def test_a_part_that_arrives_before_its_actor_is_known_is_resent(
    world: World, tmp_path: Path
) -> None:
    """This happens if the owner node is dead and this node is late to learn of the failover."""
    written(tmp_path, 3)
    host = world.nodes[HOST]
    world.host_of = b""
    host.on_journaled(WORKER, ACTOR)
    world.deliver()
    assert not world.told
    world.host_of = HOST
    host.tick()
    world.deliver()
    assert [calls for *_who, calls, _begun, _question in world.told] == [3]


# -- full disks ----------------------------------------------------------------------------------


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bool]]:
    """Return a list; every write of a part fails while the list is not empty."""
    full = [True]

    def write(path: str, part: JournalPart) -> None:
        if full:
            Path(f"{path}.copy").touch()
            raise OSError(errno.ENOSPC, "No space left on device")
        write_part(path, part)

    monkeypatch.setattr(journal_replication, "write_part", write)
    yield full
    assert not full


def test_a_part_is_resent_after_a_full_disk(
    world: World, tmp_path: Path, full_disk: list[bool]
) -> None:
    journal = written(tmp_path, 3)
    host = world.nodes[HOST]
    host.on_journaled(WORKER, ACTOR)
    world.deliver()
    host.tick()
    world.deliver()
    assert not world.told, "replies are held until the journal is replicated"
    assert "No space left" in host.why_held(WORKER)
    full_disk.clear()
    host.tick()
    world.deliver()
    assert [calls for *_who, calls, _begun, _question in world.told] == [3]
    assert copy_in(tmp_path) == list(journal.records())
    assert not host.why_held(WORKER)


def test_an_incomplete_journal_for_a_restart_is_requested_again(
    world: World, tmp_path: Path, full_disk: list[bool]
) -> None:
    """Parts that follow a missing part do not form a journal."""
    journal = written(tmp_path, 9)
    path = Path(journal_path(str(tmp_path / HOST.hex()), ACTOR))
    path.rename(journal_path(str(tmp_path / HOME.hex()), ACTOR))
    home, host = world.nodes[HOME], world.nodes[HOST]
    home.transfer(ACTOR, HOST)
    assert len(world.sent) > 1
    world.deliver_one()
    full_disk.clear()
    world.deliver()
    assert is_partial(str(path)), "the actor must not start from a partial journal"
    host.tick()
    world.deliver()
    assert not is_partial(str(path))
    assert list(read_journal(str(path))) == list(journal.records())
    host.tick()
    assert not world.sent


def test_an_actor_is_notified_when_its_objects_are_replicated(world: World, tmp_path: Path) -> None:
    """The journal may arrive before the objects. Requests of an earlier incarnation no longer
    count.
    """
    written(tmp_path, 3)
    host = world.nodes[HOST]
    host.on_journaled(WORKER, ACTOR)
    world.deliver()
    host.objects_replicated(ACTOR, 7)
    host.objects_replicated(ACTOR, 2)
    assert [(calls, question) for *_who, calls, _begun, question in world.told] == [
        (3, 0),
        (3, 7),
        (3, 7),
    ]
