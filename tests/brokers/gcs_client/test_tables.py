"""Tests the GCS tables as nodes use them: actor names, the KV store, functions and jobs.

Several nodes share one replica over an in-memory network.
"""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from tests.brokers.gcs.gcs_world import World
from tests.brokers.virtual_loop import VirtualLoop, outcome
from zray.brokers.actor_manager.manager import ActorManager
from zray.brokers.actor_manager.remote_actors import RemoteActors
from zray.brokers.actor_manager.termination import ActorTerminations
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs_client.function_table import RemoteFunctions
from zray.brokers.gcs_client.tables import GcsTables
from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.peers.members import LocalNode, Members
from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.peers.successors import Successors
from zray.brokers.processes.futures import Future
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.processes.registry import Processes
from zray.brokers.resources.node_resources import Grant
from zray.errors import ClusterError, GcsError, GcsUnavailableError
from zray.protocol.code_ids import code_hash
from zray.protocol.ids import object_id, process_id
from zray.protocol.roles import Role
from zray.protocol.specs import ActorSpec, Lifecycle, MethodSpec

A, B = b"AAAA" + bytes(4), b"BBBB" + bytes(4)


class Side:
    """The parts of one node that the GCS tables use."""

    def __init__(self, world: World, node: bytes, folder: Path) -> None:
        self.world = world
        self.identity = node
        self.driver = process_id(node, b"drv\0")
        self.client = world.client(node)
        job = {"job": self.driver.hex(), "path": ["/x"], "namespace": ""}
        self.node: Any = SimpleNamespace(
            node_id=node,
            role=Role.NODE,
            revival=Mock(),
            loop=VirtualLoop(world.now),
            local_tables=LocalTables(str(folder), node=node, durable=False, resources={}),
            actor_manager=ActorManager(shared_workers_max=1),
            processes=SimpleNamespace(jobs={self.driver.hex(): job}, drivers={}),
        )
        self.node.actor_terminations = ActorTerminations(self.node.actor_manager)
        membership = Membership(node)
        members: Any = Members(self.node.loop, Mock(), membership, Mock(), Mock())
        members.send = self.send
        self.cluster = local = LocalNode(node, Role.NODE, self.node.loop, members, membership)
        actors = self.node.actor_manager, self.node.actor_terminations
        successors = Successors(membership, members, lambda: b"")
        self.remote_actors = RemoteActors(
            local, successors, *actors, lambda actor: self.tables.wait_registered(actor)
        )
        self.tables = GcsTables(
            *(local, self.node.processes, self.node.local_tables, *actors),
            *(self.remote_actors, self.client.session),
            after_replication=Mock(),
        )
        self.others: dict[bytes, Side] = {}
        self.holds: list[bytes] = []
        """The actors that lookups have referenced, in order."""
        self.client.join(node)
        self.told: list[Any] = []
        self.made = 0

    def send(self, node: bytes, message: Any) -> None:
        """Deliver a message to the other node immediately."""
        other = self.others[node]
        other.cluster.members.handlers[type(message)](self.identity, message)

    def find(self, name: str) -> None:
        """Look up an actor by name, as a process does."""
        outcome(self.tables.find_actor(name, "space", self.holds.append), self.told)

    def answer(self) -> Any:
        """Deliver all messages and return the single reply."""
        self.world.settle()
        for side in (self, *self.others.values()):
            side.node.loop.advance()
        (told,) = self.told
        self.told.clear()
        return told

    def spec(self, name: str) -> ActorSpec:
        return ActorSpec(
            name=name,
            namespace="space",
            class_name="Class",
            methods={"add": MethodSpec(1, 0, "")},
            env_vars={JOB_VARIABLE: self.driver.hex()},
        )

    def register(self, name: str) -> bytes:
        """Register a named actor as brokers/handlers/process_rpc.py does, and return its id."""
        self.made += 1
        actor = object_id(self.driver, self.made)
        spec = self.spec(name)

        async def create():
            is_free = await self.tables.register_actor(actor, b"class", self.driver.hex(), spec)
            if is_free:
                self.node.actor_manager.create(self.driver, actor, b"class", spec, b"", Lifecycle())
            return is_free

        outcome(create(), self.told)
        return actor

    def ends(self, actor: bytes, *, keeps_name: bool = False) -> None:
        self.node.actor_manager.kill(actor, b"", no_restart=True)
        self.is_recorded(actor, keeps_name=keeps_name)

    def is_recorded(self, actor: bytes, *, keeps_name: bool = False) -> None:
        """Record an actor's death as brokers/handlers/commands.py does."""
        self.node.local_tables.actor_died(actor)
        self.tables.actor_died(actor, keeps_name=keeps_name)
        self.node.actor_terminations.actor_changed(actor)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    made = World(str(tmp_path / "gcs"))
    yield made
    made.close()


@pytest.fixture
def sides(world: World, tmp_path: Path) -> Iterator[tuple[Side, Side]]:
    """Return two nodes with a link between them."""
    one, two = Side(world, A, tmp_path / "a"), Side(world, B, tmp_path / "b")
    one.cluster.members[B] = two.cluster.members[A] = object()
    one.others[B], two.others[A] = two, one
    yield one, two
    for side in (one, two):
        side.node.local_tables.close(0.0)


def test_one_of_two_concurrent_claims_of_a_name_wins(sides: tuple[Side, Side]) -> None:
    one, two = sides
    one.register("n")
    two.register("n")
    assert sorted([one.answer(), *two.told]) == [False, True]


def test_a_name_is_free_again_when_its_actor_has_ended(sides: tuple[Side, Side]) -> None:
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    two.find("n")
    stored = {"class": "Class", "methods": {"add": [1, 0, "", "*_ **__", None]}, "pending": -1}
    stored |= {"isolation": "process", "recovery": None, "async": False, "concurrency": 1}
    assert two.answer() == (actor, stored)
    one.ends(actor)
    two.find("n")
    assert two.answer() is None
    two.register("n")
    assert two.answer() is True


def test_the_name_of_a_dead_actor_is_reused_only_after_its_worker_has_stopped(
    sides: tuple[Side, Side],
) -> None:
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    one.ends(actor, keeps_name=True)
    two.find("n")
    assert two.answer() is None
    outcome(two.tables.actor_names(None), two.told)
    assert two.answer() == []
    two.register("n")
    for _ in range(3):
        two.node.loop.advance(0.2)
        two.world.settle()
    assert two.told == []
    one.tables.free_name(actor)
    two.world.settle()
    two.node.loop.advance(0.2)
    assert two.answer() is True


def test_a_lookup_does_not_return_an_actor_that_is_about_to_exit(sides: tuple[Side, Side]) -> None:
    """Its last handle is gone, but its earlier calls are still running."""
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    dispatcher = one.node.actor_manager
    dispatcher.worker_assigned(actor, b"a-worker", Grant(1, {}), in_shared_worker=False)
    dispatcher.started(b"a-worker", actor, 0, None)
    two.find("n")
    assert two.answer()[0] == actor
    assert two.holds == [actor]
    dispatcher.unreferenced(actor)
    for side in sides:
        side.find("n")
        side.world.settle()
        assert side.told == []
    dispatcher.exited(b"a-worker", actor, b"")
    one.is_recorded(actor)
    one.world.settle()
    assert one.node.actor_terminations.serve()
    assert [side.answer() for side in sides] == [None, None]


def test_a_registration_waits_if_the_gcs_has_not_yet_recorded_the_death_of_the_name_holder(
    sides: tuple[Side, Side],
) -> None:
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    one.node.actor_manager.kill(actor, "killed", no_restart=True)
    two.register("n")
    two.world.settle()
    assert two.told == []
    one.is_recorded(actor)
    one.world.settle()
    assert one.node.actor_terminations.serve()
    two.node.loop.advance(0.2)
    assert two.answer() is True


def test_names_of_all_nodes_are_listed_by_namespace(sides: tuple[Side, Side]) -> None:
    one, two = sides
    one.register("a")
    two.register("b")
    assert one.answer() is True
    for namespace, found in ((None, 2), ("space", 2), ("other", 0)):
        outcome(one.tables.actor_names(namespace), one.told)
        assert len(one.answer()) == found
    assert two.answer() is True


def test_a_request_to_the_owner_node_waits_for_a_pending_registration(
    sides: tuple[Side, Side],
) -> None:
    one, _two = sides
    actor = one.register("n")
    incarnations = outcome(one.remote_actors.incarnations(A, actor))
    assert incarnations == []
    assert one.answer() is True
    assert incarnations == [1]


def test_a_lookup_waits_for_the_link_to_the_owner_node(
    sides: tuple[Side, Side],
) -> None:
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    two.cluster.members.clear()
    two.cluster.membership.table_changed(NodeRow(A, 1, "tcp://a", True), 0.0)
    two.find("n")
    two.world.settle()
    assert two.told == []
    two.cluster.members[A] = object()
    two.node.loop.advance(0.1)
    assert two.answer()[0] == actor


@pytest.mark.parametrize("is_dead", [True, False])
def test_a_lookup_ends_if_the_owner_node_dies_or_stays_unreachable(
    sides: tuple[Side, Side], is_dead: bool
) -> None:
    one, two = sides
    one.register("n")
    assert one.answer() is True
    two.cluster.members.clear()
    two.cluster.membership.table_changed(NodeRow(A, 1, "tcp://a", True), 0.0)
    two.find("n")
    two.world.settle()
    if is_dead:
        two.cluster.membership.table_changed(NodeRow(A, 1, "tcp://a", False), 0.0)
        two.node.loop.advance(0.1)
        assert two.answer() is None
    else:
        two.node.loop.advance(60)
        assert isinstance(two.answer(), ClusterError)


def test_a_lookup_takes_no_reference_to_an_actor_of_a_dead_node(sides: tuple[Side, Side]) -> None:
    one, two = sides
    one.register("n")
    assert one.answer() is True
    two.cluster.members.clear()
    two.cluster.membership.table_changed(NodeRow(A, 1, "tcp://a", False), 0.0)
    referenced: list[bytes] = []
    outcome(two.tables.find_actor("n", "space", referenced.append), two.told)
    assert (two.answer(), referenced) == (None, [])


def test_a_timed_out_registration_reserves_no_name(world: World, sides: tuple[Side, Side]) -> None:
    one, two = sides
    world.takes = lambda _peer: False
    one.register("n")
    world.settle()  # The GCS has applied the command, but the reply is lost.
    one.client.is_connected = False
    world.passes(31.0)
    assert [type(each) for each in one.told] == [GcsUnavailableError]
    one.told.clear()
    one.client.is_connected = True
    world.takes = lambda _peer: True
    world.passes(5.0)
    # Both nodes were declared dead meanwhile, which also frees the name.
    two.client.join(B)
    outcome(two.tables.actor_names(None), two.told)
    world.settle()
    assert [each for each in two.told if isinstance(each, list)] == [[]]


def test_nodes_share_one_kv_store(sides: tuple[Side, Side]) -> None:
    one, two = sides

    def kv(side: Side, op: str, *arguments: Any) -> Any:
        outcome(side.tables.kv(op, list(arguments)), side.told)
        return side.answer()

    assert kv(one, "put", "n", b"k", b"1", True) is True
    assert kv(two, "put", "n", b"k", b"2", False) is False
    assert kv(two, "get", "n", b"k") == b"1"
    for number in range(1500):  # More than one page.
        outcome(one.tables.kv("put", ["n", b"p%04d" % number, b"", True]))
    assert kv(two, "keys", "n", b"p") == [b"p%04d" % number for number in range(1500)]
    assert kv(two, "delete", "n", b"k") is True
    assert kv(one, "exists", "n", b"k") is False
    assert isinstance(kv(one, "get", "n", b"k" * 600), GcsError)
    assert isinstance(kv(one, "steal", "n", b"k"), Exception)


def test_code_and_job_config_are_found_without_the_node_of_the_driver(
    world: World, sides: tuple[Side, Side]
) -> None:
    one, two = sides
    code = bytes(range(256)) * 10_000
    one.tables.job_started(one.driver, 7, {"entrypoint": "program"}, 5.0)
    one.tables.put_function(code_hash(code), code)
    one.client.session.flush()
    world.settle()
    outcome(two.tables.get_function(code_hash(code), one.driver.hex()), two.told)
    assert two.answer() == (code, one.node.processes.jobs[one.driver.hex()])
    one.tables.job_ended(one.driver, "succeeded", 6.0, 0)
    world.settle()
    outcome(two.tables.get_function(code_hash(b"other"), one.driver.hex()), two.told)
    assert two.answer() == (None, None)
    assert one.tables.failures == 0


def test_the_names_and_jobs_of_a_dead_node_are_removed(
    world: World, sides: tuple[Side, Side]
) -> None:
    one, two = sides
    one.register("n")
    assert one.answer() is True
    one.tables.job_started(one.driver, 7, {"entrypoint": "program"}, 5.0)
    world.settle()
    world.replica.on_peer_died(A)
    world.run()
    two.find("n")
    assert two.answer() is None
    outcome(two.tables.get_function(b"f" * 16, one.driver.hex()), two.told)
    assert two.answer() == (None, None)


def test_a_node_republishes_its_actors_and_jobs_after_the_gcs_loses_its_data(
    world: World, sides: tuple[Side, Side]
) -> None:
    one, two = sides
    actor = one.register("n")
    assert one.answer() is True
    one.node.processes.drivers[one.driver] = SimpleNamespace(pid=7, details={})
    world.store.close(sync=False)
    world.folder += "-new"  # The GCS has lost its files.
    world.store = None
    world.open()
    world.passes(1.0)
    assert len(one.client.lost) == 1
    one.client.join(A)
    two.client.join(B)
    one.tables.on_joined(world.now)
    world.settle()
    two.find("n")
    world.settle()
    assert two.told[-1][0] == actor
    outcome(two.tables.get_function(b"f" * 16, one.driver.hex()), two.told)
    world.settle()
    assert two.told[-1][1]["path"] == ["/x"]


def test_an_actor_ends_if_its_name_was_taken_after_the_gcs_lost_its_data(world, sides):
    one, two = sides
    first = one.register("n")
    assert one.answer() is True
    world.store.close(sync=False)
    world.folder += "-new"
    world.store = None
    world.open()
    world.passes(1.0)
    two.client.join(B)
    two.register("n")
    assert two.answer() is True
    assert first in one.node.actor_manager.actors
    one.client.join(A)
    one.tables.on_joined(world.now)
    world.settle()
    assert first not in one.node.actor_manager.actors


def test_requests_wait_for_the_join_and_one_that_has_failed_is_never_sent(world):
    client, told = world.client(A), []
    client.session.hold_until_joined()
    for key, timeout_s in (b"early", 1.0), (b"late", 30.0):
        command = gcs_commands.Transact([], [["put", "cluster", key, b""]], [])
        client.session.request(command, lambda _, error: told.append(error), timeout_s=timeout_s)
    world.passes(2.0)
    client.session.check()
    assert "has not joined" in str(told.pop())
    assert not told
    client.join(A)
    world.settle()
    assert told == [None]
    assert world.store.get("cluster", b"early") is None
    assert world.store.get("cluster", b"late") is not None


def test_code_is_fetched_from_the_gcs_if_the_node_of_the_driver_does_not_send_it() -> None:
    """The fallback starts after a second, or immediately without a link. A late reply has no
    effect.
    """
    asked: list[tuple[bytes, str]] = []
    arrived: list[bytes] = []
    answers: list[Any] = []

    def get_function(function: bytes, job: str):
        asked.append((function, job))
        answers.append((reply := Future()).complete)
        return reply

    job = process_id(A, b"drv\0").hex()
    processes = Processes()
    local = MagicMock(node_id=B, loop=VirtualLoop())
    code = RemoteFunctions(
        *(local, processes, Mock(), Mock(), Mock(get_function=get_function)),
        lambda function, _code: arrived.append(function),
        ended_jobs=(),
        job_of=Mock(),
    )
    code.fetch(b"f", job)
    code.fetch(b"f", job)
    assert asked == [(b"f", job)]
    answers[0]([b"code", {"job": job}], None)
    answers[0]([b"code", {"job": job}], None)
    assert arrived == [b"f"]
    assert processes.jobs == {job: {"job": job}}
    code.tick()
    assert len(asked) == 1, "the reply has arrived"
