"""Tests how a client batches lineage records for its node."""

from typing import Any

import pytest

from zray.client.lineage_reporter import LineageReporter
from zray.client.task_context import Execution, ExecutionInfo
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id
from zray.protocol.limits import EVENTS_DELAY_S, LINEAGE_CALLS_MAX, LINEAGE_UNSENT_MAX
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import TaskSpec
from zray.session.batches import MODE_CALLS, TaskBatch, TaskClass

CALLER = b"a-caller"


class Client:
    """A fake client that records its timers and messages."""

    def __init__(self) -> None:
        self.due: list[float] = []
        self.sent: list[list[Any]] = []
        self.dropped = 0

    def report_in(self, seconds: float) -> None:
        self.due.append(seconds)

    def notify(self, rpc: messages.LineageRecords) -> None:
        packed, dropped = rpc.records, rpc.dropped
        self.sent += unpackb(packed)
        self.dropped += dropped


def batch_of(first: int, *calls: bytes) -> TaskBatch:
    task_class = TaskClass(2, TaskSpec(b"f", "f", {}, 1, 3))
    return TaskBatch(task_class, first, len(calls), MODE_CALLS, packb(calls), [])


@pytest.fixture
def client() -> Client:
    return Client()


@pytest.fixture
def origins(client: Client) -> LineageReporter:
    return LineageReporter(client, client)


def test_records_are_sent_together_after_the_flush_delay(
    client: Client, origins: LineageReporter
) -> None:
    origins.record_call(7, (b"actor", "add"), (3, b"another's"))
    origins.record_leased_batch(batch_of(8, b"arguments"))
    assert client.due == [EVENTS_DELAY_S]
    assert not client.sent
    origins.send()
    assert client.sent == [[7, [b"actor", "add"], [3, b"another's"]], [8, 2, packb([b"arguments"])]]
    origins.send()
    assert len(client.sent) == 2


def test_a_running_task_reports_its_children_incrementally(
    client: Client, origins: LineageReporter
) -> None:
    run = Execution(CALLER, 5, "f", ExecutionInfo({}, []))
    run.children = children = [11]
    origins.track_parent(run, children)
    children.append(12)
    origins.send()
    children.append(13)
    origins.send()
    run.number, run.children = 6, None  # The next task starts.
    origins.send()
    parent = object_id(CALLER, 5)
    assert client.sent == [[parent, [11, 12]], [parent, [13]]]


@pytest.mark.reaches("LINEAGE_CALLS_MAX")
@pytest.mark.reaches("LINEAGE_UNSENT_MAX")
@pytest.mark.reaches("LINEAGE_BATCH_MAX")
def test_excess_records_are_dropped_and_counted(client: Client, origins: LineageReporter) -> None:
    for number in range(LINEAGE_CALLS_MAX):
        assert not origins.drop_if_full()
        origins.record_call(number, "C", (1,))
    assert origins.drop_if_full()
    for number in range(LINEAGE_UNSENT_MAX):
        origins.record_leased_batch(batch_of(number, b""))
    origins.send()
    assert len(client.sent) == LINEAGE_UNSENT_MAX
    assert client.dropped == 1 + LINEAGE_CALLS_MAX


def test_each_task_of_a_leased_batch_reports_its_own_refs(
    client: Client, origins: LineageReporter
) -> None:
    one, other = (object_id(CALLER, number) for number in (1, 2))
    calls = [outcome.with_refs([one], b"\x80."), b"\x80.", outcome.with_refs([other], b"\x80.")]
    origins.record_leased_batch(batch_of(8, *calls))
    origins.send()
    assert client.sent == [[8, 2, [one]], [10, 2, [other]]]


@pytest.mark.reaches("LINEAGE_RECORD_BYTES_MAX", 64)
def test_a_record_that_lacks_references_is_counted(
    client: Client, origins: LineageReporter
) -> None:
    origins.record_call(8, "C", (1, 2))
    origins.record_call(9, "C", (1, 2, 3))
    origins.send()
    assert (client.sent, client.dropped) == ([[8, "C", [1, 2]], [9, "C", [1, 2]]], 1)


def test_a_parent_is_reported_and_forgotten_after_its_execution_is_dropped(client, origins) -> None:
    execution = Execution(CALLER, 7, "method", None)
    execution.children = [3]
    origins.track_parent(execution, execution.children)
    del execution
    origins.send()
    assert client.sent == [[object_id(CALLER, 7), [3]]]
    assert not origins._parents
