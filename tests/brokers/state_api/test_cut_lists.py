"""Tests that the state API says so when it shortens a list, and refuses oversized queries."""

from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from tests.brokers.virtual_loop import outcome
from zray.brokers.state_api import (
    actor_activity,
    cluster_queries,
    gcs_rows,
    health,
    lineage_rows,
    local_handlers,
    pending_reasons,
    state_rows,
    task_rows,
)
from zray.brokers.state_api.explain import _driver, _waiting_for_arguments, _worker
from zray.brokers.state_api.scatter_gather import GatherResult
from zray.brokers.state_api.stalled_actors import QueueWait, stall_problems
from zray.brokers.state_api.wait_graph import Explanation, WaitTarget
from zray.brokers.storage.lineage_log import LineageLog
from zray.brokers.telemetry.events import EventRing
from zray.errors import RemoteProtocolError, UserError
from zray.protocol.events import EVENT_FIELDS
from zray.protocol.ids import object_id
from zray.protocol.specs import ActorSpec

OWN = b"node" + bytes(4)
WORKER = b"nodework"
OBJECTS = [object_id(WORKER, number) for number in range(1, 4)]


@pytest.fixture
def node(tmp_path):
    made = MagicMock(node_id=OWN, directory=str(tmp_path))
    made.local_tables.events = EventRing(tmp_path / "events")
    made.queries.slicer.run = AsyncMock(side_effect=finished)
    made.process_queries.flush_events = AsyncMock()
    yield made
    made.local_tables.events.close(2.0)


def finished(steps):
    """Run a generator to its end, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def record_calls(node):
    """Record one call of an actor for each of OBJECTS, each in a batch of its own."""
    for at, task in enumerate(OBJECTS):
        fields = {"task": task, "function": f"C.m{at}", "worker": WORKER.hex(), "count": 1}
        values = [fields.get(name, 0) for name in EVENT_FIELDS["call_executed"]]
        node.local_tables.events.record("call_executed", 1.0, *values)
        node.local_tables.events.flush(1.0)


@pytest.mark.reaches("brokers.state_api.explain._FOLLOWED_MAX", 2)
@pytest.mark.reaches("brokers.state_api.explain._RUNS_SHOWN_MAX", 1)
def test_why_counts_the_calls_and_objects_that_it_leaves_out():
    running = [{"name": "f", "task": each, "actor": b"", "waits_for": [each]} for each in OBJECTS]
    row = _worker(7, {"running": running}, b"")
    assert row["text"].endswith("runs f; and 2 more, which waits for 3 objects")
    assert [step[1] for step in row["next"]] == OBJECTS[:2]


@pytest.mark.reaches("brokers.state_api.pending_reasons._HOLDERS_FOLLOWED_MAX", 1)
@pytest.mark.reaches("brokers.state_api.pending_reasons._LISTED_MAX", 2)
def test_why_counts_the_holders_that_it_leaves_out(node, monkeypatch):
    monkeypatch.setattr(pending_reasons, "_holder_name", lambda _node, name, _state: name.decode())
    holder = SimpleNamespace(grant=SimpleNamespace(amounts={"GPU": 1}), blocked=False)
    node.scheduler.workers = dict.fromkeys((b"a", b"b", b"c"), holder)
    assert pending_reasons._holders(node, ["GPU"]) == (
        "held by a, b and 1 more",
        [[OWN, b"a", b""]],
    )


@pytest.mark.reaches("brokers.state_api.pending_reasons._NODES_FOLLOWED_MAX", 1)
def test_why_counts_the_full_nodes_that_it_does_not_ask(node):
    table, where = node.scheduler.spillback.table, Mock()
    table.candidates, table.fits_now.return_value = [b"a", b"b", b"c"], False
    text, steps = pending_reasons._remote_options(node, {}, where)
    assert ("and 2 more" in text, [step[0] for step in steps]) == (True, [b"a"])


@pytest.mark.reaches("WHY_STEPS_MAX", 2)
@pytest.mark.reaches("brokers.state_api.cluster_queries._SHARDS_EXPLAINED_MAX", 1)
def test_why_explains_the_busiest_shard_and_says_where_it_stops(node, monkeypatch):
    async def explain(_node, target):
        following = target.target_id[:-1] + bytes([target.target_id[-1] + 10])
        return Explanation({"state": "WAITS", "text": ""}, [WaitTarget(OWN, following)], [])

    rows = [
        {"name": f"keys/{at}", "running_s": at, "actor_id": each.hex()}
        for at, each in enumerate(OBJECTS)
    ]
    monkeypatch.setattr(cluster_queries, "_identify", AsyncMock(side_effect=UserError("no id")))
    monkeypatch.setattr(cluster_queries, "_shards", AsyncMock(return_value={"rows": rows}))
    monkeypatch.setattr(cluster_queries, "explain_step", explain)
    (reply,) = outcome(cluster_queries._why(node, {"id": "keys"}))
    assert [step["state"] for step in reply["steps"]] == ["WAITS", "WAITS", "CUT"]
    assert reply["steps"][0]["id"] == OBJECTS[2].hex()


@pytest.mark.reaches("brokers.state_api.local_handlers.MATCHES_MAX", 2)
def test_the_list_of_ambiguous_ids_ends_with_an_ellipsis():
    error = cluster_queries._no_unique_match("ab", [[f"ab{at}", "task", "f"] for at in range(3)])
    assert str(error).splitlines()[1:] == ["  ab0  task f", "  ab1  task f", "  …"]


@pytest.mark.reaches("brokers.state_api.gcs_rows.ROWS_MAX", 2)
def test_a_query_that_reads_only_a_part_of_a_gcs_table_is_truncated(node, monkeypatch):
    async def query(_nodes, _name, _arguments, *, rows_max, per_node, read_gcs):
        result = GatherResult(rows_max)
        result.add_page(cluster_queries.GCS, await read_gcs())
        return result

    monkeypatch.setitem(gcs_rows.GCS_TABLES, "actors", (Mock(), str))
    node.queries.query = query
    for pages, is_truncated in (([None], False), ([b"more", b"more"], True)):
        node.cluster.gcs.session.call = AsyncMock(
            side_effect=[(["a", "b"], each) for each in pages]
        )
        (result,) = outcome(cluster_queries._query_all(node, "rows", {}, table="actors"))
        assert result.is_truncated == is_truncated


@pytest.mark.reaches("brokers.state_api.health._ACTORS_SHOWN", 1)
def test_status_counts_the_crashing_actors_that_it_does_not_name(node):
    actor = Mock(actor=OBJECTS[0], backoff_left_s=lambda _now: 1.0)
    actor.spec = ActorSpec(class_name="C")
    node.actor_manager.backing_off.return_value = [actor] * 3
    _first, rest = health._crash_loops(node)
    assert rest.startswith("2 more actors crash")


@pytest.mark.reaches("brokers.state_api.stalled_actors._ACTORS_SHOWN", 1)
@pytest.mark.reaches("brokers.state_api.local_handlers._STALLED_MAX", 2)
def test_status_counts_the_stalled_actors_that_it_does_not_list(node, monkeypatch):
    stalled = [QueueWait(each.hex(), "", "C", "", "m", 1, "", 40.0) for each in OBJECTS]
    monkeypatch.setattr(local_handlers, "stalled_actors", AsyncMock(return_value=stalled))
    monkeypatch.setattr(state_rows, "own_node_row", Mock())
    node.queries.slicer.run = AsyncMock(return_value={"problems": []})
    ((status,),) = outcome(local_handlers._status(node, {"stall_s": 30}))
    assert len(status["stalled_actors"]) == 2
    assert status["problems"][1].startswith("2 more actors are stalled")


@pytest.mark.reaches("brokers.state_api.local_handlers._LOG_BYTES_MAX", 10)
@pytest.mark.reaches("brokers.state_api.local_handlers._LOG_LINES_MAX", 5)
def test_the_end_of_a_log_shows_that_lines_are_missing(node, tmp_path):
    def read(lines):
        return outcome(local_handlers._log(node, {"name": "node.log", "lines": lines}))[0]

    (tmp_path / "node.log").write_text("".join(f"ab{number}\n" for number in range(5)))
    assert read(2)[0][-1] == b"ab3\nab4\n"
    assert read(5)[0][-1] == "…\nab3\nab4\n".encode()
    assert isinstance(read(6), RemoteProtocolError)


@pytest.mark.reaches("brokers.state_api.actor_activity.CALLS_MAX", 2)
@pytest.mark.reaches("brokers.state_api.actor_activity.RUNNING_MAX", 1)
def test_the_page_of_an_actor_has_its_latest_calls_and_counts_the_running_ones(node):
    record_calls(node)
    calls = finished(actor_activity._recent_calls(node, {WORKER.hex()}, "C"))
    assert [call["name"] for call in calls] == ["C.m2", "C.m1"]
    running = [{"name": "m", "actor": OBJECTS[0]}] * 3
    pending = actor_activity._pending_calls(OBJECTS[0], {WORKER: {"running": running}})
    assert (len(pending["running"]), pending["running_count"]) == (1, 3)


@pytest.mark.reaches("brokers.state_api.task_rows.EVENTS_SCANNED_MAX", 2)
def test_finished_tasks_come_from_the_newest_events(node):
    record_calls(node)
    assert [block.row["name"] for block in filter(None, task_rows._finished(node))] == [
        "C.m2",
        "C.m1",
    ]


@pytest.mark.reaches("brokers.state_api.lineage_rows._BEFORE_MAX", 1)
@pytest.mark.reaches("brokers.state_api.lineage_rows._RUN_IDS_MAX", 1)
def test_lineage_counts_the_earlier_calls_that_it_does_not_name(node):
    record_calls(node)
    ((run,),) = outcome(lineage_rows.runs(node, {"ids": OBJECTS[2:]}))
    assert (run["before"], run["earlier"]) == ([[OBJECTS[1], "C.m1"]], 1)
    assert isinstance(outcome(lineage_rows.runs(node, {"ids": OBJECTS}))[0], RemoteProtocolError)


@pytest.mark.reaches("brokers.state_api.lineage_rows._PART_BYTES", 1)
def test_a_lineage_log_is_read_in_parts_that_leave_nothing_out(tmp_path, monkeypatch):
    monkeypatch.setattr(lineage_rows, "_without_arguments", bytes)
    with closing(LineageLog(tmp_path)) as log:
        for records in ([b"a", b"b"], [b"c"]):
            log.append(records)
            log.flush()
        position, parts = 0, []
        while position >= 0:
            position, *rows = lineage_rows._part(log, position)
            parts.append(rows)
    assert parts == [[b"a", b"b"], [b"c"], []]


def test_why_counts_the_objects_that_a_process_has_not_listed():
    waiter = {"name": "f", "task": OBJECTS[0], "actor": b"", "waits_for": OBJECTS, "unlisted": 97}
    assert "100 objects" in _worker(7, {"running": [waiter]}, b"")["text"]
    assert "100 objects" in _driver(7, {"threads": [waiter]})["text"]
    assert "100 objects" in _driver(7, {"awaited": waiter})["text"]
    assert "100 arguments" in _waiting_for_arguments(Mock(), OBJECTS[0], waiter)["text"]


def test_status_counts_the_waiting_actors_that_a_worker_has_not_listed():
    row = QueueWait("id", "", "C", "", "m", 1, "call", 60.0, unlisted=7)
    assert [*stall_problems([row], 30.0)][-1].startswith("up to 7 more actors are stalled")


@pytest.mark.reaches("brokers.state_api.health._KINDS_SHOWN", 2)
def test_a_problem_counts_the_kinds_that_it_leaves_out():
    assert health._counted(Counter("abbccc")) == "3 × c, 2 × b and 1 more"
