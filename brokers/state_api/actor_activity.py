"""The query "actor_activity": what this node's processes know about one actor.

The reply is one row with the actor's queued and running calls, the timers that will call it, its
recent calls and its recent output. Events and output name a worker and not an actor, so for a
shared worker they cover all of its actors of that class.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import knobs
from zray.protocol.codec import matches
from zray.protocol.fields import ActorId, ProcessId

from .incremental import Steps
from .task_rows import EVENTS_SCANNED_MAX, ProcessStates, is_span

if TYPE_CHECKING:
    from ..node import Node

CALLS_MAX = knobs.counts(20)
"""The latest calls that an actor's page shows."""
RUNNING_MAX = knobs.counts(20)
"""The running calls that it shows, beside the number of all."""
Row = dict[str, Any]


async def actor_activity(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle the query. `workers` are those of the actor's current and earlier incarnations."""
    actor, workers, class_name = (arguments.get(name) for name in ("actor", "workers", "class"))
    if not matches((actor, workers, class_name), tuple[ActorId, list[ProcessId], str]):
        raise errors.RemoteProtocolError("the query needs an actor, its workers and its class")
    actor, workers, class_name = arguments["actor"], arguments["workers"], arguments["class"]
    processes = [key for key, each in node.processes.by_id.items() if each.role != "observer"]
    states, missing = await node.process_queries.query(processes, actor)
    calls = _recent_calls(node, {each.hex() for each in workers}, class_name)
    row = {
        "silent": {each.hex(): why for each, why in missing.items() if each in workers},
        **_pending_calls(actor, states),
        "timers": [*_timers(states)],
        "calls": await node.queries.slicer.run(calls),
        "log": [[*line] for each in workers for line in node.log_forwarder.recent(each)],
    }
    return [row]


def _pending_calls(actor: bytes, states: ProcessStates) -> Row:
    def rows_of(*parts: str) -> list[Mapping[str, Any]]:
        rows = (row for state in states.values() for part in parts for row in state.get(part, ()))
        return [row for row in rows if row["actor"] == actor]

    def counts_of(*parts: str) -> dict[str, int]:
        counts: dict[str, int] = {}
        for row in rows_of(*parts):
            counts[row["name"]] = counts.get(row["name"], 0) + row.get("count", 1)
        return counts

    running = rows_of("running")
    if len(running) > RUNNING_MAX:
        knobs.reached("RUNNING_MAX")
    return {
        "queued": counts_of("queued"),
        "unsent": counts_of("held", "unsent"),
        "running_count": sum(row.get("count", 1) for row in running),
        "running": [
            {"name": row["name"], "since_s": row.get("since_s"), "stack": row.get("stack", [])}
            for row in running[:RUNNING_MAX]
        ],
    }


def _timers(states: ProcessStates) -> Iterator[Row]:
    for state in states.values():
        for method, due_in_s, period_s, count in state.get("timers", []):
            yield {"method": method, "due_in_s": due_in_s, "period_s": period_s, "count": count}


def _recent_calls(node: Node, workers: set[str], class_name: str) -> Steps[list[Row]]:
    """Return the newest calls that these workers have run, among the node's latest events."""
    calls: list[Row] = []
    if not any(worker[:8] == node.node_id.hex()[:8] for worker in workers):
        return calls
    left = EVENTS_SCANNED_MAX
    for first, _at, packed in node.local_tables.events.packed():
        for event in reversed(node.local_tables.events.parse_batch(first, packed)):
            left, fields = left - 1, event.fields
            if event.kind != "call_executed" or not is_span(fields):
                continue
            name = str(fields["function"])
            owner, dot, _method = name.rpartition(".")  # A call with name= has no class.
            if fields["worker"] in workers and (not class_name or not dot or owner == class_name):
                calls.append(
                    {
                        "name": name,
                        "started_at": fields["started_at"],
                        "duration_s": fields["duration_s"],
                        "count": fields["count"],
                        "failed": bool(fields["failed"]),
                    }
                )
        if left <= 0 or len(calls) >= CALLS_MAX:
            break
        yield
    if len(calls) >= CALLS_MAX:
        knobs.reached("CALLS_MAX")
    return calls[:CALLS_MAX]
