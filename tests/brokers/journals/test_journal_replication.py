"""Tests the replication of actor journals from the executing node to the owner node."""

import errno
from collections import deque
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.brokers.virtual_loop import VirtualLoop
from zray.brokers.journals import journal_replication
from zray.brokers.journals.journal_replication import JournalReplication
from zray.brokers.processes.futures import Future
from zray.journal.cells import DONE
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import Journal, is_partial, journal_path, read_journal, remove_journal
from zray.journal.journal_files import JournalPart, write_part
from zray.journal.journal_reader import PINNED_OBJECTS
from zray.protocol import messages
from zray.protocol.ids import node_id, object_id, worker_id
from zray.protocol.packing import packb

HOME, HOST = node_id(b"home"), node_id(b"host")
ACTOR = object_id(worker_id(HOME, 1), 7)
WORKER = worker_id(HOST, 3)


class World:
    """Two nodes and the messages in flight between them."""

    def __init__(self, folder: Path) -> None:
        self.sent: deque[tuple[bytes, Any, tuple[Any, ...]]] = deque()
        self.told: list[tuple[Any, ...]] = []
        self.host_of = HOST
        self.is_cut_off = False
        self.owner_node: bytes | None = HOME
        self.completed: list[bytes] = []
        self.objects: list[bytes] = []
        self.disk_jobs: deque[tuple[Any, Any]] = deque()
        self.unrecorded: list[Any] | None = None
        """If it is a list, it collects the releases that wait for the catalog."""
        self.handlers = {}
        self.nodes = {node: self.node(node, folder) for node in (HOME, HOST)}

    def node(self, node: bytes, folder: Path) -> JournalReplication:
        (folder / node.hex()).mkdir()
        others = _Others(self, node)
        directory = str(folder / node.hex())
        manager = Mock(actors={ACTOR: Mock()}, journal_node_of=lambda _actor: self.host_of)
        manager.journal_replicated = lambda _actor: self.completed.append(node)
        return JournalReplication(
            *(Mock(node_id=node, loop=VirtualLoop(), members=others), self),
            Mock(owner_node_of=lambda _actor: self.owner_node),
            *(Mock(), manager, Mock(), Mock(run=self.start_disk_job)),
            directory=directory,
            successor_of=lambda _actor: HOME,
            replicate_objects=self.objects.extend,
            when_recorded=partial(self.when_recorded, node),
            remove_journal=partial(remove_journal, directory),
        )

    def start_disk_job(self, job):
        self.disk_jobs.append((job, done := Future()))
        return done

    def when_recorded(self, node: bytes, _actor: bytes, _nodes: list[bytes], release: Any) -> None:
        if self.unrecorded is None or node != self.owner_node:
            release()
        else:
            self.unrecorded.append(release)

    def finish_disk_job(self, error: OSError | None = None) -> None:
        job, done = self.disk_jobs.popleft()
        job()
        done.complete(error=error)

    def process_of(self, process: bytes) -> object:
        return process or None

    def notify(self, process: bytes, message: Any) -> None:
        self.told.append((process, message))

    def deliver(self) -> None:
        """Deliver messages until none is in flight."""
        while self.sent:
            self.deliver_one()

    def deliver_one(self) -> None:
        node, message, payloads = self.sent.popleft()
        self.handlers[node][type(message)](HOST if node == HOME else HOME, message, *payloads)


class _Others:
    def __init__(self, world: World, node: bytes) -> None:
        self._world = world
        self.on = world.handlers.setdefault(node, {}).__setitem__
        self.on_request = Mock()

    def send(self, node: bytes, message: Any, payloads: tuple[Any, ...] = ()) -> bool:
        if not self._world.is_cut_off:
            self._world.sent.append((node, message, payloads))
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
    assert world.told == [(WORKER, messages.JournalAck(ACTOR, 9, 0, 0))]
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
    assert [ack.calls for _worker, ack in world.told] == [1, 4]


@pytest.mark.reaches("brokers.journals.journal_replication._PART_BYTES", 4096)
def test_the_journal_is_resent_after_a_reconnect(world: World, tmp_path: Path) -> None:
    journal = written(tmp_path, 3)
    world.is_cut_off = True
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    assert not world.sent
    world.is_cut_off = False
    world.nodes[HOST].node_joined(HOME)
    world.deliver()
    assert [ack.calls for _worker, ack in world.told] == [3]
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
    assert [ack.calls for _worker, ack in world.told] == [3]


# -- idle actors ---------------------------------------------------------------------------------


@pytest.mark.parametrize("calls", [0, 9])
def test_a_journal_and_its_objects_are_replicated_on_request(
    world: World, tmp_path: Path, calls: int
) -> None:
    journal = written(tmp_path, calls)
    journal.append(PINNED_OBJECTS, packb([b"an object"]))
    world.nodes[HOME].request(ACTOR, HOST)
    world.deliver_one()
    while world.sent:
        assert world.nodes[HOST].replica_nodes() == {ACTOR: b""}
        world.deliver_one()
    assert world.nodes[HOST].replica_nodes() == {ACTOR: HOME}
    assert copy_in(tmp_path) == list(journal.records())
    assert world.completed == [HOME, HOST]
    assert world.objects == [b"an object"]
    assert not world.told, "no worker waits for an acknowledgement"


def test_an_idle_journal_is_replicated_again_after_a_failover(world: World, tmp_path: Path) -> None:
    written(tmp_path, 1)
    host = world.nodes[HOST]
    host.start(ACTOR)
    world.deliver()
    world.owner_node = None
    assert host.replica_nodes() == {ACTOR: b""}
    world.owner_node = successor = node_id(b"next")
    host.tick()
    assert [node for node, _kind, _fields in world.sent] == [successor]
    assert host.replica_nodes() == {ACTOR: b""}


def test_a_former_executing_node_stops_replicating(world: World, tmp_path: Path) -> None:
    written(tmp_path, 1)
    world.host_of = HOME
    world.nodes[HOST].start(ACTOR)
    world.deliver()
    assert not world.nodes[HOST].replica_nodes()
    assert not world.completed


def test_an_owner_node_retries_if_its_successor_does_not_know_of_the_failover_yet(
    world: World, tmp_path: Path
) -> None:
    written(tmp_path, 1)
    world.owner_node, world.host_of = HOST, b""
    world.nodes[HOST].start(ACTOR)
    world.owner_node = None
    world.deliver_one()
    world.owner_node = HOST
    world.deliver()
    assert world.nodes[HOST].replica_nodes() == {ACTOR: b""}
    world.nodes[HOST].tick()
    world.deliver()
    assert world.nodes[HOST].replica_nodes() == {ACTOR: HOME}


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
    assert [ack.calls for _worker, ack in world.told] == [3]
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
    assert [(ack.calls, ack.request) for _worker, ack in world.told] == [
        (3, 0),
        (3, 7),
        (3, 7),
    ]


def commit(world: World, journal: Journal, call: int) -> None:
    journal.append(1, b"call")
    journal.cells[DONE] = call
    world.nodes[HOST].on_journaled(WORKER, ACTOR)
    world.deliver()


def test_a_durable_replica_is_acknowledged_only_after_it_is_synced(
    world: World, tmp_path: Path
) -> None:
    journal = DurableJournal(journal_path(str(tmp_path / HOST.hex()), ACTOR), lambda: None)
    # A new replica needs a sync of its file, and then one of its directory.
    for call, syncs in ((1, 2), (2, 1)):
        commit(world, journal, call)
        for _ in range(syncs):
            assert not world.sent
            world.finish_disk_job()
        assert len(world.told) == call - 1
        world.deliver()
        assert world.told[-1] == (WORKER, messages.JournalAck(ACTOR, call, 0, 0))
    journal.close()


def test_replication_starts_over_after_a_failed_sync(world: World, tmp_path: Path) -> None:
    journal = DurableJournal(journal_path(str(tmp_path / HOST.hex()), ACTOR), lambda: None)
    commit(world, journal, 1)
    world.finish_disk_job()
    world.finish_disk_job()
    world.deliver()
    commit(world, journal, 2)
    world.finish_disk_job(OSError(errno.EIO, "I/O error"))
    world.deliver()
    world.nodes[HOST].tick()
    world.deliver()
    assert len(world.told) == 1
    assert is_partial(journal_path(str(tmp_path / HOME.hex()), ACTOR))
    journal.close()


@pytest.mark.parametrize("owner_node", [HOME, HOST], ids=["replica", "primary"])
def test_replies_wait_until_the_owner_node_has_recorded_the_copies(
    world: World, tmp_path: Path, owner_node: bytes
) -> None:
    world.owner_node, world.unrecorded = owner_node, []
    commit(world, written(tmp_path, 0), 1)
    assert not world.told
    (release,) = world.unrecorded
    release()
    world.deliver()
    assert world.told == [(WORKER, messages.JournalAck(ACTOR, 1, 0, 0))]


def test_only_a_later_part_answers_a_probe_and_a_replaced_node_gets_no_answer(world, tmp_path):
    written(tmp_path, 1)
    host = world.nodes[HOST]
    host.on_journaled(WORKER, ACTOR, 1)
    host.on_journaled(WORKER, ACTOR, 2, has_grown=False)
    world.deliver()
    assert [(ack.calls, ack.probe) for _worker, ack in world.told] == [(1, 1), (1, 2)]
    world.host_of = HOME
    host.on_journaled(WORKER, ACTOR, 3, has_grown=False)
    world.deliver()
    assert len(world.told) == 2


def test_a_repeated_request_sends_no_second_probe(world, tmp_path):
    written(tmp_path, 1)
    for probe in (1, 2):
        for _ in range(2):
            world.nodes[HOST].on_journaled(WORKER, ACTOR, probe, has_grown=False)
        world.deliver()
    assert [ack.probe for _worker, ack in world.told] == [1, 2]
