"""timeline(): exports the scheduling events of all nodes as a Chrome trace.

The output is in the Trace Event Format, which chrome://tracing and ui.perfetto.dev read: "X" is a
span, "i" an instant, and "M" names a process or thread. A node appears as a process and a worker as
a thread. Times are in microseconds on the clock of the queried node.
"""

import heapq
import json
from collections.abc import Iterable, Iterator
from typing import Any, overload

from zray.protocol import knobs
from zray.state import ask

Span = dict[str, Any]

_NODE_TID = 0
_ID_DIGITS = 16
_EVENTS_MAX = knobs.counts(100_000)
"""The number of events in a trace. An event of the trace says that older ones are missing."""
_CALL = "call_executed"
_SPANS = {"task_executed": "task", _CALL: "call"}
"""The trace category of each kind of event that has a duration."""
_DURATION_US_MIN = 0.001
_ROUNDING_S = 2e-6
"""The tolerance for overlaps. A double resolves wall-clock time to 0.25 us, a clock to 1 us."""


@overload
def timeline(filename: None = None) -> list[Span]: ...
@overload
def timeline(filename: str) -> None: ...
def timeline(filename: str | None = None) -> list[Span] | None:
    """Return the tasks and actor calls of all nodes as Chrome trace events, oldest first.

    A span (``"ph": "X"``) is a period in which one worker ran one function or ``Class.method``.
    Consecutive short tasks or calls are coalesced into one span: ``args["tasks"]`` is their number,
    and ``args["failed"]`` is true if any of them raised. Concurrent calls of an async or threaded
    actor get separate lanes. A node's times are corrected if its clock is off by more than the
    message delay can explain.

    Workers flush their events for this call, but a killed or stalled worker may lack its last half
    second. A worker that produces more than about 24,000 spans per second reports how many it
    dropped (``"cat": "events_dropped"``). A node that does not reply within 2 s is reported as well
    (``"cat": "missing"``). Each node keeps its newest million events, and the trace contains the
    newest 100,000 of the cluster. A further "missing" event says if there were more.

    Args:
        filename: if given, write the events to this JSON file, which ui.perfetto.dev can open, and
            return None.
    """
    reply = ask("state", of="events", limit=_EVENTS_MAX)
    spans = trace_events(_correct_skew(reply["rows"], reply["clocks"]))
    spans += [_missing_node_event(node, reason) for node, reason in reply["missing"].items()]
    if reply["is_truncated"]:
        knobs.reached("_EVENTS_MAX")
        spans.append(_missing_node_event("the start", f"a trace has the newest {_EVENTS_MAX}"))
    if filename is None:
        return spans
    with open(filename, "w", encoding="utf-8") as file:
        json.dump(spans, file)
    return None


def _correct_skew(rows: list[dict[str, Any]], clocks: dict[str, float]) -> Iterator[list[Any]]:
    """Yield the events for trace_events(), oldest first, corrected for clock skew."""
    for row in reversed(rows):
        skew_s = clocks.get(row["node_id"], 0.0)
        fields = row["fields"]
        if skew_s and isinstance(fields.get("started_at"), int | float):
            fields = {**fields, "started_at": fields["started_at"] - skew_s}
        yield [row["kind"], row["time"] - skew_s, fields, row["node_id"]]


def _missing_node_event(node: str, reason: str) -> Span:
    """Return an instant event that reports a node whose events are missing."""
    return {
        "ph": "i",
        "cat": "missing",
        "name": f"no events of {node}: {reason}",
        "pid": 0,
        "tid": _NODE_TID,
        "ts": 0.0,
        "s": "g",
        "args": {"node": node, "reason": reason},
    }


def trace_events(events: Iterable[list[Any]]) -> list[Span]:
    """Convert events of the form [kind, time in s, fields, node id] to a trace.

    The node id is optional if there is only one node.
    """
    lanes = _Lanes()
    spans: list[Span] = []
    calls: list[tuple[str, dict[str, Any]]] = []
    for kind, at_s, fields, *node in events:
        lanes.node = node[0] if node else ""
        if kind in _SPANS:
            if not _is_span(fields):
                continue  # A worker sent a malformed event, which must not break the trace.
            if kind == _CALL:
                calls.append((kind, fields))
            else:
                spans.append(_span(kind, fields, lanes, lanes.tid_of(fields)))
        else:
            spans.append(_instant(kind, at_s, fields, lanes))
    # Calls of one actor may run concurrently, and the spans of one lane must not overlap.
    for kind, fields in sorted(calls, key=lambda call: call[1]["started_at"]):
        spans.append(_span(kind, fields, lanes, lanes.free_tid(fields)))
    spans.sort(key=lambda span: span["ts"])
    return [*lanes.metadata_events(), *spans]


def _is_span(fields: dict[str, Any]) -> bool:
    return all(isinstance(fields.get(name), int | float) for name in ("started_at", "duration_s"))


def _span(kind: str, fields: dict[str, Any], lanes: _Lanes, tid: int) -> Span:
    return {
        "ph": "X",
        "cat": _SPANS[kind],
        "name": fields["function"] or _SPANS[kind],
        "pid": lanes.pid_of(fields),
        "tid": tid,
        "ts": fields["started_at"] * 1e6,
        "dur": max(fields["duration_s"] * 1e6, _DURATION_US_MIN),
        "args": {
            "task": _to_json(fields["task"]),
            "tasks": fields.get("count", 1),
            "failed": fields.get("failed"),
            "pid": fields.get("pid"),
        },
    }


def _instant(kind: str, at_s: float, fields: dict[str, Any], lanes: _Lanes) -> Span:
    has_lane = bool(fields.get("worker"))
    return {
        "ph": "i",
        "cat": kind,
        "name": _instant_name(kind, fields),
        "pid": lanes.pid_of(fields),
        "tid": lanes.tid_of(fields) if has_lane else _NODE_TID,
        "ts": at_s * 1e6,
        "s": "t" if has_lane else "p",
        "args": {name: _to_json(value) for name, value in fields.items()},
    }


class _Lanes:
    """Assigns the integer ids that the trace format needs to nodes and workers."""

    def __init__(self) -> None:
        self.node = ""
        """The node that reported the current event."""
        self._nodes: dict[str, int] = {}
        self._node_of: dict[str, str] = {}
        """The node of each worker whose id does not contain it."""
        self._tids: dict[tuple[str, int], int] = {}
        """Thread ids by worker and lane. A worker has more than lane 0 if calls overlap."""
        self._pids: dict[str, int] = {}
        self._busy: dict[str, list[tuple[float, int]]] = {}
        self._idle: dict[str, list[int]] = {}

    def pid_of(self, fields: dict[str, Any]) -> int:
        """Return the process id for an event. After spillback, it is that of the worker's node."""
        worker = fields.get("worker")
        node = self._node_of_worker(str(_to_json(worker))) if worker else self.node
        return self._nodes.setdefault(node, len(self._nodes) + 1)

    def _node_of_worker(self, worker: str) -> str:
        if len(worker) == _ID_DIGITS:
            return worker[: _ID_DIGITS // 2].ljust(_ID_DIGITS, "0")
        return self._node_of.setdefault(worker, self.node)

    def tid_of(self, fields: dict[str, Any], lane: int = 0) -> int:
        """Return the thread id of a lane of the event's worker."""
        worker = str(_to_json(fields.get("worker")))
        if fields.get("pid"):
            self._pids[worker] = fields["pid"]
        return self._tids.setdefault((worker, lane), len(self._tids) + 1)

    def free_tid(self, fields: dict[str, Any]) -> int:
        """Return the first lane of the worker that is free when this call starts.

        Calls must be passed in order of their start times.
        """
        worker = str(_to_json(fields.get("worker")))
        busy = self._busy.setdefault(worker, [])
        idle = self._idle.setdefault(worker, [])
        started_at = fields["started_at"]
        while busy and busy[0][0] <= started_at + _ROUNDING_S:
            heapq.heappush(idle, heapq.heappop(busy)[1])
        lane = heapq.heappop(idle) if idle else len(busy)
        heapq.heappush(busy, (started_at + fields["duration_s"], lane))
        return self.tid_of(fields, lane)

    def metadata_events(self) -> list[Span]:
        """Return the metadata events that name the nodes and lanes."""
        rows: list[Span] = []
        nodes = self._nodes or {"": 1}
        for node, pid in nodes.items():
            rows.append(_metadata_event("process_name", pid, _NODE_TID, f"node {node}".strip()))
            rows.append(_metadata_event("thread_name", pid, _NODE_TID, "scheduler"))
        for (worker, lane), tid in self._tids.items():
            pid_suffix = f" (pid {self._pids[worker]})" if worker in self._pids else ""
            name = f"worker {worker}{pid_suffix}" + (f" #{lane + 1}" if lane else "")
            rows.append(
                _metadata_event("thread_name", nodes[self._node_of_worker(worker)], tid, name)
            )
        return rows


def _metadata_event(kind: str, pid: int, tid: int, name: str) -> Span:
    return {"ph": "M", "name": kind, "pid": pid, "tid": tid, "args": {"name": name}}


def _instant_name(kind: str, fields: dict[str, Any]) -> str:
    state = fields.get("state") or fields.get("reason") or fields.get("count") or ""
    return f"{kind}: {state}" if state else kind


def _to_json(value: Any) -> Any:
    return value.hex() if isinstance(value, bytes) else value
