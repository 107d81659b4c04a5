"""Tests the state API, why(), the timeline and logs across real nodes.

Dead and unresponsive nodes are tested in test_state_lost.py.
"""

import json
import os
import subprocess
import time
from typing import Any

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.testing import Cluster
from zray.util import state

pytestmark = pytest.mark.node(private=True)

LOOK_S = 0.01


@zray.remote
def rest(path: str) -> None:
    while not os.path.exists(path):
        time.sleep(LOOK_S)


@zray.remote
def quick(_value: object = None) -> str:
    return str(zray.get_runtime_context().get_node_id())


@zray.remote
def fail() -> None:
    raise ValueError("on purpose")


@zray.remote
def lose() -> None:
    raise KeyError("nobody asks")


@zray.remote
def speak(word: str) -> None:
    print("spoken:", word)


@zray.remote
class Holder:
    def rest(self, path: str) -> None:
        while not os.path.exists(path):
            time.sleep(LOOK_S)

    def ask(self, refs: list[Any]) -> Any:
        return zray.get(refs[0])

    def one(self) -> None:
        return None

    def two(self) -> None:
        return None

    def pass_on(self, others: list[Any]) -> Any:
        return zray.get(others[0].pass_on.remote(others[1:]))


@zray.remote(num_cpus=0, resources={"far": 2})
def child() -> int:
    return 1


@zray.remote(num_cpus=0, resources={"far": 2})
def parent() -> Any:
    return zray.get(child.remote())


HOLDER: Any = Holder


@pytest.fixture
def gate(tmp_path: Any) -> Any:
    """Return the path of a file that unblocks the tasks. Teardown always creates it."""
    path = str(tmp_path / "go")
    yield path
    open(path, "w").close()


def states(name: str) -> dict[str, str]:
    return {row.task_id: row.state for row in state.list_tasks(filters=[("name", "=", name)])}


def test_tasks_of_all_nodes_are_listed_with_the_node_they_run_on(
    two_nodes: Cluster, gate: str
) -> None:
    near, far = two_nodes.nodes
    refs = [rest.remote(gate), *(rest.options(resources={"far": 1}).remote(gate) for _ in "ab")]
    waiting = quick.remote(refs[0])

    def seen() -> bool:
        rows = state.list_tasks(filters=[("name", "=", "rest"), ("STATE", "=", "RUNNING")])
        return {row.node_id for row in rows} == {near.node_id, far.node_id} and len(rows) == 3

    wait_until(seen, 20)
    row = state.get_task(waiting.hex())
    assert row is not None
    assert row.state == "PENDING_ARGS_AVAIL"
    assert row["name"] == "quick"
    open(gate, "w").close()
    zray.get([*refs, waiting], timeout=20)
    wait_until(lambda: set(states("rest").values()) == {"FINISHED"}, 20)
    finished = state.get_task(waiting.hex())
    assert finished is not None
    assert finished.state == "FINISHED"
    assert finished.end_time_ms >= finished.start_time_ms > 0


def test_a_task_that_raised_is_listed_as_failed_on_any_node(two_nodes: Cluster) -> None:
    refs = [fail.remote(), fail.options(resources={"far": 1}).remote()]
    for ref in refs:
        with pytest.raises(ValueError, match="on purpose"):
            zray.get(ref, timeout=20)

    def failed() -> bool:
        rows = state.list_tasks(filters=[("state", "=", "failed"), ("name", "=", "fail")])
        return {row.task_id for row in rows} == {ref.hex() for ref in refs}

    wait_until(failed, 20)


def test_a_limit_applies_across_nodes_and_a_summary_counts_every_task(two_nodes: Cluster) -> None:
    zray.get([quick.remote(at) for at in range(500)], timeout=30)

    def counted() -> int:
        groups = state.summarize_tasks()["summary"]
        return sum(
            int(group["count"])
            for group in groups
            if (group["name"], group["state"]) == ("quick", "FINISHED")
        )

    before = wait_until(counted, 20)
    assert before >= 500
    rows = state.list_tasks(filters=[("name", "=", "quick")], limit=7)
    assert len(rows) == 7
    assert rows.is_truncated
    assert not state.list_tasks(filters=[("name", "=", "no such")]).is_truncated


def test_actors_objects_jobs_and_nodes_are_listed_once_each(two_nodes: Cluster) -> None:
    _near, far = two_nodes.nodes
    actor = HOLDER.options(name="known", num_cpus=0, resources={"far": 1}).remote()
    zray.get(actor.ask.remote([zray.put(1)]), timeout=20)
    wait_until(lambda: [row.state for row in state.list_actors()] == ["ALIVE"], 10)
    (row,) = state.list_actors(filters=[("name", "=", "known")], detail=True)
    assert row.node_id == far.node_id
    assert row.pid > 0
    assert [each.node_id for each in state.list_nodes()] == [n.node_id for n in two_nodes.nodes]
    (job,) = state.list_jobs(filters=[("status", "=", "RUNNING")])
    assert job.driver_pid == os.getpid()
    large = zray.put(bytes(1 << 20))
    assert zray.get(quick.options(resources={"far": 1}).remote(large), timeout=20) == far.node_id
    assert {each.node_id for each in state.get_objects(large.hex())}
    zray.kill(actor)
    wait_until(lambda: not state.list_actors(filters=[("state", "=", "ALIVE")]), 10)


def test_why_follows_an_argument_to_the_stack_on_another_node(
    two_nodes: Cluster, gate: str
) -> None:
    _near, far = two_nodes.nodes
    slow = rest.options(resources={"far": 2}).remote(gate)
    waiting = quick.remote(slow)
    wait_until(lambda: "RUNNING" in states("rest").values(), 20)
    found = state.why(waiting)
    assert [step["state"] for step in found.steps] == ["PENDING_ARGS_AVAIL", "RUNNING", "RUNNING"]
    worker = found.cause
    assert worker["node_id"] == far.node_id
    assert worker["name"] == "rest"
    assert worker["since_s"] is not None
    assert any("in rest" in line for line in worker["stack"])
    assert slow.hex() in str(found)
    # A different scheduling key keeps it from being pipelined to the busy worker.
    queued = quick.options(resources={"far": 1}).remote()

    def who_holds_it() -> bool:
        steps = state.why(queued).steps
        return [step["state"] for step in steps] == ["PENDING_NODE_ASSIGNMENT", "FULL", "RUNNING"]

    wait_until(who_holds_it, 20)
    first, full, holder = state.why(queued).steps
    assert "it needs 1 CPU and 1 far on another node" in first["text"]
    assert "1 far of which 0 of 2 are free" in full["text"]
    assert full["node_id"] == holder["node_id"] == far.node_id
    assert holder["name"] == "rest"


def test_why_shows_a_calls_queue_position_and_the_actors_running_call(
    two_nodes: Cluster, gate: str
) -> None:
    actor = HOLDER.options(num_cpus=0, resources={"far": 1}).remote()
    actor.rest.remote(gate)
    second, third = actor.rest.remote(gate), actor.rest.remote(gate)
    wait_until(lambda: state.why(third).cause.get("queue_position") == 2, 20)
    assert state.why(second).cause["queue_position"] == 1
    cause = state.why(actor).cause
    assert cause["name"] == "Holder.rest"
    assert any("in rest" in line for line in cause["stack"])
    zray.kill(actor)


def test_why_detects_resource_deadlocks_and_call_cycles_between_actors(
    two_nodes: Cluster,
) -> None:
    blocked = parent.remote()
    wait_until(lambda: state.why(blocked).is_deadlock, 20)
    zray.cancel(blocked, force=True)
    ring = [HOLDER.options(num_cpus=0).remote() for _ in range(2)]
    outer = ring[0].pass_on.remote(ring[::-1])
    wait_until(lambda: state.why(outer).is_deadlock, 20)
    for actor in ring:
        zray.kill(actor)


def test_why_accepts_an_unambiguous_prefix_of_an_id(two_nodes: Cluster, gate: str) -> None:
    ref = rest.remote(gate)
    identity = ref.hex()
    assert state.why(f"{identity[:16]}:{int(identity[16:], 16):x}").steps[0]["id"] == identity
    assert state.why(identity[:13]).steps[0]["id"] == identity[:16]
    with pytest.raises(zray.errors.UserError, match="is ambiguous"):
        state.why(identity[:8])
    with pytest.raises(zray.errors.UserError, match="no known id begins"):
        state.why("0123456789abcd")
    with pytest.raises(zray.errors.UserError, match="zray-node status"):
        state.why(two_nodes.nodes[0].node_id)


def test_the_timeline_has_a_process_for_each_node(two_nodes: Cluster) -> None:
    zray.get([quick.options(resources={"far": 1}).remote() for _ in range(3)], timeout=20)
    zray.get(quick.remote(), timeout=20)

    def named() -> bool:
        trace = zray.timeline()
        names = {e["pid"]: e["args"]["name"] for e in trace if e["name"] == "process_name"}
        where = {names[e["pid"]] for e in trace if e["ph"] == "X" and e["name"] == "quick"}
        return where >= {f"node {two_nodes.nodes[1].node_id}"} and len(names) == 2

    wait_until(named, 20)


def command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
def test_the_command_line_shows_logs_of_another_node_and_why(two_nodes: Cluster, gate: str) -> None:
    near, far = two_nodes.nodes
    zray.get(speak.options(resources={"far": 1}).remote("heron"), timeout=20)
    where = ("--dir", near.directory)
    done = command("logs", "--on", far.node_id[:8], *where)
    assert done.returncode == 0, done.stderr
    assert "spoken: heron" in done.stdout
    assert "runs in" in command("logs", "--on", far.node_id, "--node", *where).stdout
    assert far.node_id in command("logs", "--on", "nothex", *where).stderr
    ref = rest.options(resources={"far": 2}).remote(gate)
    wait_until(lambda: "RUNNING" in states("rest").values(), 20)
    told = command("why", ref.hex(), *where)
    assert told.returncode == 0, told.stderr
    assert "in rest" in told.stdout


def test_a_result_larger_than_one_page_is_paginated(two_nodes: Cluster) -> None:
    near, far = two_nodes.nodes
    actor = HOLDER.options(num_cpus=0, resources={"far": 1}).remote()
    calls = 4000  # Alternating methods prevent coalescing, so the events fill several pages.
    zray.get([(actor.one if at % 2 else actor.two).remote() for at in range(calls)], timeout=60)
    rows = state.list_cluster_events(limit=100_000)
    assert {row.node_id for row in rows} == {near.node_id, far.node_id}
    own = [row for row in rows if row.fields.get("function") in ("Holder.one", "Holder.two")]
    assert sum(row.fields["count"] for row in own) == calls
    assert len(own) > 2500, "too few rows to need pagination"
    times = [row.time for row in rows]
    assert times == sorted(times, reverse=True)
    zray.kill(actor)


def test_why_names_the_placement_group_that_a_task_waits_for(two_nodes: Cluster) -> None:
    from zray.util.placement_group import placement_group, remove_placement_group
    from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    group = placement_group([{"far": 1}, {"far": 2}], name="wide")
    strategy = PlacementGroupSchedulingStrategy(group)
    ref = quick.options(num_cpus=0, resources={"far": 1}, scheduling_strategy=strategy).remote()
    wait_until(lambda: group.id.hex() in str(state.why(ref)), 20)
    assert "is PENDING" in state.why(ref).cause["text"]
    (row,) = state.list_placement_groups(filters=[("name", "=", "wide")], detail=True)
    assert (row.state, row.placement_group_id) == ("PENDING", group.id.hex())
    assert [bundle["node"] for bundle in row.bundles] == ["", ""]
    remove_placement_group(group)
    wait_until(lambda: not state.list_placement_groups(), 20)


def test_functions_and_errors_are_aggregated_across_nodes(two_nodes: Cluster) -> None:
    def row_of(rows: Any, name: str) -> Any:
        return next((row for row in rows if name in (row.get("name"), row.get("function"))), None)

    zray.wait([lose.options(resources=where).remote() for where in ({}, {"far": 1}) for _ in "abc"])

    def counted() -> bool:
        ran, raised = row_of(state.list_functions(), "lose"), row_of(state.list_errors(), "lose")
        return bool(ran and raised) and (ran.ran, ran.failed, raised["count"]) == (6, 6, 6)

    wait_until(counted, 20)
    raised = row_of(state.list_errors(detail=True), "lose")
    assert (raised.kind, raised.type, raised.message) == ("RAISED", "KeyError", "'nobody asks'")
    assert "in lose" in raised.traceback


def test_events_since_returns_each_nodes_new_events_once(two_nodes: Cluster) -> None:
    known = state.events_since()
    zray.get([quick.options(resources=where).remote() for where in ({}, {"far": 1})], timeout=20)
    found: list[Any] = []

    def seen() -> bool:
        nonlocal known
        known = state.events_since(known.marks)
        found.extend(row for row in known if row.fields.get("function") == "quick")
        return sum(row.fields["count"] for row in found) >= 2

    wait_until(seen, 20)
    assert known.marks.keys() == {each.node_id for each in two_nodes.nodes}
    workers = {row.fields["worker"][:8] for row in found}
    assert workers == {each.node_id[:8] for each in two_nodes.nodes}
    assert sum(row.fields["count"] for row in found) == 2


@pytest.mark.slow
def test_running_and_waiting_tasks_report_their_since_time_and_name(
    two_nodes: Cluster, gate: str
) -> None:
    began_ms = time.time() * 1000
    slow = rest.options(resources={"far": 2}).remote(gate)
    queued = quick.options(resources={"far": 2}).remote()
    actor = HOLDER.options(num_cpus=0).remote()
    call = actor.rest.remote(slow)  # Waits for its argument.
    at_work = HOLDER.options(num_cpus=0).remote()
    busy, behind = at_work.rest.remote(gate), at_work.rest.remote(gate)
    held = quick.remote(slow)

    def row(ref: Any) -> Any:
        return state.get_task(ref.hex()) or {}

    wait_until(lambda: (row(slow).get("since_ms") or 0) > began_ms - 1000, 20)
    wait_until(lambda: (row(queued).get("since_ms") or 0) > began_ms - 1000, 20)
    assert row(slow).state == "RUNNING"
    assert row(call)["name"] == "Holder.rest"
    wait_until(lambda: row(behind).get("state") == "SUBMITTED_TO_WORKER", 20)
    for waiting in (call, behind, held):
        assert began_ms - 1000 < row(waiting).since_ms <= time.time() * 1000
        assert row(waiting)["start_time_ms"] is None
    open(gate, "w").close()
    zray.get([slow, queued, busy, behind, held], timeout=20)
    zray.kill(actor)
    zray.kill(at_work)


def test_largest_objects_are_sorted_and_processes_report_their_usage(two_nodes: Cluster) -> None:
    refs = [zray.put(bytes(size << 20)) for size in (2, 5, 3)]
    zray.get(quick.remote([refs]), timeout=20)
    wait_until(lambda: len(state.largest_objects(3)) == 3, 10)
    assert [row.size_bytes >> 20 for row in state.largest_objects(2)] == [5, 3]
    others = [("object_id", "!=", row.object_id) for row in state.largest_objects(2)]
    (small,) = state.rows("objects", filters=others, largest=True, limit=1)
    assert small.size_bytes >> 20 == 2
    workers = [row for row in state.list_workers() if row.pid]
    # A newly forked worker may not have used a full clock tick yet.
    assert all(row.cpu_s >= 0 and row.memory_bytes > 0 for row in workers)
    assert all(
        0 < row.memory_used_bytes < row.memory_total_bytes for row in state.list_nodes(detail=True)
    )


@pytest.mark.slow
def test_the_command_line_lists_the_same_rows(two_nodes: Cluster) -> None:
    def run(*where: str, as_json: bool, of: str = "nodes") -> subprocess.CompletedProcess[str]:
        options = [f"--where={each}" for each in where] + ["--json"] * as_json
        return command("list", of, "--limit=10", "--dir", two_nodes.nodes[0].directory, *options)

    def shown(*where: str, as_json: bool, of: str = "nodes") -> str:
        done = run(*where, as_json=as_json, of=of)
        assert done.returncode == 0, done.stderr
        return done.stdout

    nodes = [each.node_id for each in two_nodes.nodes]
    rows = json.loads(shown("state=alive", as_json=True))["rows"]
    assert [row["node_id"] for row in rows] == nodes
    assert json.loads(shown("state!=ALIVE", as_json=True))["rows"] == []
    assert "there are none" in shown("name=no such", as_json=False, of="functions")
    assert "ALIVE" in shown(as_json=False)
    refused = run("alive", as_json=False)
    assert refused.returncode == 2
    assert "COLUMN=VALUE" in refused.stderr
