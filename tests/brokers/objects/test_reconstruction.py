"""Tests lineage reconstruction: which tasks run, in which order, and which inputs are kept.

The object directory is real; the test acts as the scheduler and the workers.
"""

from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from zray.brokers.failover.object_recovery import maintain_lineage
from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.reconstruction import BEYOND_CAP, NO_TASK, RUNS_ONCE, LineageBatch
from zray.brokers.objects.types import LINEAGE, Locate, Reconstruct, Resubmit
from zray.protocol import outcome
from zray.protocol.ids import node_id, object_id, process_id, return_number, task_of
from zray.protocol.purposes import Purpose
from zray.protocol.rows import Batch

HOME, FAR, THIRD = (node_id(name) for name in (b"home", b"far!", b"more"))
DRIVER, WORKER = process_id(HOME, b"\x81drv"), process_id(HOME, b"wrk1")
MB = 1 << 20


class World:
    """The owner node's object directory and a record of its commands."""

    def __init__(self) -> None:
        self.objects = ObjectDirectory(HOME)
        self.objects.all_copies_lost_outcome = outcome.error(b"lost")
        self.objects.reconstruction.lost_error = lambda reason: outcome.error(reason.encode())
        for process in (DRIVER, WORKER):
            self.objects.process_joined(process)
        for node in (FAR, THIRD):
            self.objects.node_joined(node)
        self.told: dict[bytes, bytes] = {}
        self.runs: list[Resubmit] = []
        self.looks_always = True
        """Whether to check invariants after each step, which takes time linear in the state."""

    def settle(self) -> None:
        """Run the end of one event loop iteration."""
        objects = self.objects
        while objects.commands:
            commands, objects.commands = objects.commands, []
            for command in commands:
                match command:
                    case Reconstruct():
                        objects.reconstruction.advance()
                    case Resubmit():
                        self.runs.append(command)
                    case Locate(process, identity, found) if process == LINEAGE:
                        objects.reconstruction.on_input_ready(identity, found)
                    case Locate(_process, identity, found):
                        self.told[identity] = found
        if self.looks_always:
            self.look()

    def look(self) -> None:
        """Check the invariants."""
        self.objects.check()
        self.objects.reconstruction.check()

    def made(self, number: int, *inputs: bytes, node: bytes = FAR, why_not: str = "") -> bytes:
        """Record a driver task that has produced a large object on the given node."""
        identity = object_id(DRIVER, number)
        if node != HOME:
            self.objects.on_stored_at(node, identity, MB, DRIVER)
        task_class = SimpleNamespace(client=DRIVER)
        batch = LineageBatch(
            task_of(identity), "job", number, task_class, number, [inputs], why_not, 100
        )
        self.objects.reconstruction.record_output(identity, batch, 0)
        self.settle()
        return identity

    def drop(self, *identities: bytes) -> None:
        """Release the driver's references."""
        self.objects.release(DRIVER, [], list(identities))
        self.settle()

    def lose(self, node: bytes) -> None:
        """Kill a node."""
        self.objects.node_lost(node)
        self.objects.process_died(node)
        self.settle()

    def get(self, identity: bytes) -> None:
        """Request a value for the driver."""
        self.objects.locate(DRIVER, [identity], Purpose.GET)
        self.settle()

    def take_runs(self) -> list[int]:
        """Return the numbers of the tasks that are due to run."""
        runs, self.runs = self.runs, []
        return [run.batch.first + item for run in runs for item in range(run.low, run.high)]

    def run(self, number: int, found: bytes = outcome.REMOTE_OUTCOME) -> None:
        """Complete a retried task with the given result."""
        if found == outcome.REMOTE_OUTCOME:
            self.objects.on_stored_at(THIRD, object_id(DRIVER, number), MB, HOME)
        self.objects.reconstruction.on_reconstructed(DRIVER, number, 0, 1, [found])
        self.settle()


@pytest.fixture
def world() -> World:
    return World()


def test_a_lost_result_is_reconstructed_only_on_demand(world: World) -> None:
    result = world.made(1)
    world.lose(FAR)
    assert not world.take_runs()
    world.get(result)
    world.get(result)
    assert world.take_runs() == [1]
    assert not world.told
    world.run(1)
    assert world.objects.entries[result].pulling is not None, "the value is pulled to the requester"
    assert world.objects.reconstruction.counts()["made_again"] == 1


def test_a_pending_get_triggers_reconstruction_when_the_node_dies(world: World) -> None:
    result = world.made(1)
    world.get(result)
    world.lose(FAR)
    world.objects.pull_failed(result, outcome.error(b"gone"), store_full=False)
    world.settle()
    assert world.take_runs() == [1]
    assert not world.told


def test_two_partial_copies_do_not_prevent_reconstruction(world: World) -> None:
    """Each node is listed as a source for the other, because both were pulling the object."""
    other = node_id(b"4th!")
    world.objects.node_joined(other)
    result = world.made(1)
    for node in (THIRD, other):
        world.objects.locate(node, [result], Purpose.GET)
    world.lose(FAR)
    assert not world.take_runs()
    for node in (THIRD, other) * 2:  # Both pulls fail, and both nodes ask again.
        world.objects.on_copy_dropped(node, [result])
        world.objects.locate(node, [result], Purpose.GET)
        world.settle()
    assert world.take_runs() == [1]


def test_a_fully_lost_chain_is_reconstructed_from_its_start(world: World) -> None:
    """The chain is a thousand tasks deep, so reconstruction must not recurse."""
    world.looks_always = False
    last = world.made(1)
    for number in range(2, 1001):
        last, before = world.made(number, last), last
        world.drop(before)
    assert world.objects.entries.keys() == {last}
    world.look()
    world.lose(FAR)
    world.get(last)
    for number in range(1, 1001):
        assert world.take_runs() == [number]
        world.run(number)
        if number % 100 == 0:
            world.look()
    assert world.objects.entries.keys() == {last}, "the intermediate objects were freed again"
    world.objects.pulled(last, 0, MB)
    world.drop(last)
    world.look()
    assert not world.objects.reconstruction.tasks


def test_a_put_object_stays_while_lineage_needs_it(world: World) -> None:
    put = object_id(DRIVER, 50)
    world.objects.register(DRIVER, put, 0, MB, [], DRIVER)
    first = world.made(1, put)
    second = world.made(2, first)
    world.drop(put, first)
    assert put in world.objects.entries
    assert first not in world.objects.entries
    world.drop(second)
    assert not world.objects.entries


def test_only_the_referenced_returns_of_a_task_are_restored(world: World) -> None:
    world.made(1)
    kept = object_id(DRIVER, return_number(1, 2))
    world.objects.on_stored_at(FAR, kept, MB, DRIVER)
    origin = world.objects.reconstruction.tasks[task_of(kept)]
    world.objects.reconstruction.record_output(kept, origin.batch, 0)
    world.drop(object_id(DRIVER, 1))
    world.lose(FAR)
    world.get(kept)
    (run,) = world.runs
    assert run.returns == 3
    world.objects.reconstruction.on_reconstructed(DRIVER, 1, 0, 1, [b"\x80a", b"\x80b", b"\x80c"])
    world.settle()
    assert world.told == {kept: b"\x80c"}


def test_an_unreconstructable_object_reports_the_reason(world: World) -> None:
    called = object_id(DRIVER, 7)
    world.objects.on_stored_at(FAR, called, MB, DRIVER)
    once = world.made(1, why_not=RUNS_ONCE)
    needs_it = world.made(2, once)
    world.drop(once)
    world.lose(FAR)
    for identity in (called, needs_it):
        world.get(identity)
    assert world.told[called] == outcome.error(NO_TASK.encode())
    assert b"an input" in world.told[needs_it]
    assert not world.take_runs()


def test_a_failed_reconstruction_fails_the_waiter_and_is_retried_for_the_next_request(
    world: World,
) -> None:
    result = world.made(1)
    world.lose(FAR)
    world.get(result)
    world.run(1, outcome.error(b"no such file"))
    assert world.told.pop(result) == outcome.error(b"no such file")
    world.take_runs()
    world.get(result)
    assert world.take_runs() == [1]


def test_a_driver_that_dies_during_reconstruction_leaks_nothing(world: World) -> None:
    first = world.made(1)
    result = world.made(2, first)
    world.drop(first)
    world.lose(FAR)
    world.get(result)
    assert world.take_runs() == [1]
    world.objects.process_died(DRIVER)
    world.settle()
    world.run(1)
    assert not world.objects.entries
    assert not world.take_runs()


def test_an_unreadable_spilled_object_is_reconstructed(world: World) -> None:
    result = object_id(DRIVER, 1)
    world.objects.register(WORKER, result, 0, MB, [], DRIVER)
    world.made(1, node=HOME)
    world.objects.unpinned(DRIVER, [result])
    assert world.objects.spilled(result, "file")
    world.get(result)
    assert world.objects.reconstruction.on_spill_unreadable(result)
    world.settle()
    assert world.take_runs() == [1]
    assert not world.told


def test_tasks_of_a_finished_job_are_not_reconstructed(world: World) -> None:
    result = world.made(1, world.made(2))
    world.lose(FAR)
    world.get(result)
    assert world.take_runs() == [2]
    world.objects.reconstruction.job_ended("job")
    world.settle()
    assert world.told[result][0] == outcome.ERROR
    assert not world.objects.reconstruction.tasks


def _node(world: World, catalog: LocalTables, store_bytes: int = 100 * MB) -> Any:
    store = SimpleNamespace(disk_error=None, segment=SimpleNamespace(capacity_bytes=store_bytes))
    return SimpleNamespace(objects=world.objects, store=store, local_tables=catalog)


def _record(catalog: LocalTables, number: int, payload: bytes) -> int:
    return catalog.tasks_submitted("job", DRIVER, [Batch(0, number, 1, 0, 1, 0, 3)], [payload])


def test_needed_lineage_records_survive_log_truncation(world: World, tmp_path: Any) -> None:
    """After a task whose result is referenced, the test submits three times the log's capacity."""
    catalog = LocalTables(
        str(tmp_path), node=HOME, durable=False, resources={}, lineage_bytes_max=MB
    )
    try:
        position = _record(catalog, 1, b"needed")
        result = world.made(1)
        batch = world.objects.reconstruction.producers[result].batch
        batch.position = position
        for _ in range(96):
            _record(catalog, 2, bytes(32 << 10))
            catalog.flush(0.0)
            maintain_lineage(_node(world, catalog))
        assert catalog.read_lineage_record("job", position) is None
        kept = catalog.read_lineage_record("job", batch.position)
        assert kept is not None
        assert msgpack.unpackb(kept)[3] == b"needed"
        assert world.objects.reconstruction.counts()["not_repeatable"] == 0
    finally:
        catalog.close(0.0)


@pytest.mark.reaches("LINEAGE_BYTES_MAX")
def test_the_oldest_lineage_is_dropped_if_the_needed_records_exceed_the_cap(
    world: World, tmp_path: Any
) -> None:
    catalog = LocalTables(
        str(tmp_path), node=HOME, durable=False, resources={}, lineage_bytes_max=MB
    )
    try:
        results = []
        for number in range(1, 41):
            position = _record(catalog, number, bytes(32 << 10))
            results.append(world.made(number))
            batch = world.objects.reconstruction.producers[results[-1]].batch
            batch.position, batch.nbytes = position, 32 << 10
            catalog.flush(0.0)
            maintain_lineage(_node(world, catalog))
        world.settle()
        given_up = world.objects.reconstruction.counts()["not_repeatable"]
        assert 0 < given_up < 40
        world.lose(FAR)
        world.get(results[0])
        world.get(results[-1])
        assert world.told == {results[0]: outcome.error(BEYOND_CAP.encode())}
        assert world.take_runs() == [40]
    finally:
        catalog.close(0.0)


def test_objects_pinned_only_by_lineage_do_not_exceed_the_store_capacity(world: World) -> None:
    results = []
    for number in range(1, 5):
        put = object_id(DRIVER, 50 + number)
        world.objects.register(DRIVER, put, number * MB, MB, [], DRIVER)
        results.append(world.made(number, put))
        world.drop(put)
    catalog: Any = SimpleNamespace(lineage_eviction_positions=dict)
    maintain_lineage(_node(world, catalog, store_bytes=2 * MB))
    world.settle()
    assert set(world.objects.entries) - set(results) == {object_id(DRIVER, 50 + n) for n in (3, 4)}
    assert world.objects.reconstruction.counts()["not_repeatable"] == 2


def test_a_dropped_input_is_reconstructed_although_a_worker_still_views_it(world: World) -> None:
    source = world.made(1, node=THIRD)
    result = world.made(2, source)
    world.drop(source)
    world.objects.add_refs(THIRD, [source])
    world.lose(FAR)
    world.get(result)
    assert world.take_runs() == [1]
    world.run(1)
    assert world.take_runs() == [2]
