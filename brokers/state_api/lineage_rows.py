"""Handlers for the queries of `zray-node lineage`.

The query "ledgers" lists the lineage logs of an owner node that this node has, as originals or as
replicas. "ledger" returns one part of a log without the task arguments, and the caller assembles
the parts (zray/cli/lineage_graph.py). "runs" returns where and when tasks and calls ran.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.arguments import references_in_row
from zray.protocol.ids import OBJECT_ID_BYTES, PROCESS_ID_BYTES, number_of, object_id, owner_of
from zray.protocol.packing import unpackb
from zray.protocol.specs import TaskSpec

from ..storage.lineage_log import LineageLog, unpack_blob
from .incremental import Steps, ends_step
from .task_rows import EVENTS_SCANNED_MAX, is_span, newest_events

if TYPE_CHECKING:
    from ..node import Node

_PART_BYTES = knobs.waits(1 << 20, tiny=1)
"""The size of one part of a lineage log in a reply. The client asks for the next."""
_RUN_IDS_MAX = knobs.raises(1000)
"""The tasks whose runs one query may ask a node for. More are refused."""
_BEFORE_MAX = knobs.counts(3)
"""The number of an actor's preceding calls that are named. Earlier ones are only counted."""


def _logs_of(node: Node, owner_node: bytes) -> Iterator[tuple[int, str, LineageLog]]:
    """Yield (incarnation, job, log) for each of an owner node's logs that this node has."""
    if owner_node == node.node_id:
        for job, log in node.local_tables.lineage.logs():
            yield 0, job, log
    elif node.cluster is not None:
        for (source, incarnation), copies in node.cluster.lineage.replicas.items():
            if source == owner_node:
                for job, copy in copies.items():
                    yield incarnation, job, copy.log


async def list_logs(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle "ledgers" {"home"}: return [incarnation, job, start, end] for each log."""
    owner_node = _bytes_in(arguments, "home", PROCESS_ID_BYTES)
    # Processes send their buffered lineage records before they reply.
    await node.process_queries.flush_events()
    await node.process_queries.query_all()
    return await node.queries.slicer.run(_log_rows(node, owner_node))


def _log_rows(node: Node, owner_node: bytes) -> Steps[list[list[Any]]]:
    rows: list[list[Any]] = []
    for each in list(_logs_of(node, owner_node)):
        rows.append(_row(*each))
        yield
    return rows


def _row(incarnation: int, job: str, log: LineageLog) -> list[Any]:
    return [incarnation, job, log.first_position, log.flush()]


async def read_log(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle "ledger" {"home", "incarnation", "job", "position"}: return a part of a log.

    The first row is the position of the next part, or -1 at the end. The others are ["class",
    client, number, name], ["tasks", client, class, first, count, refs by item or null] and
    ["origins", client, records, dropped].
    """
    owner_node = _bytes_in(arguments, "home", PROCESS_ID_BYTES)
    requested_incarnation, position = arguments.get("incarnation"), arguments.get("position")
    if type(requested_incarnation) is not int or type(position) is not int or position < 0:
        raise RemoteProtocolError("a part of a lineage log needs an incarnation and a position")
    for incarnation, job, log in _logs_of(node, owner_node):
        if (incarnation, job) == (requested_incarnation, arguments.get("job")):
            return _part(log, position)
    return [-1]  # The job has ended in the meantime.


def _part(log: LineageLog, position: int) -> list[Any]:
    rows: list[Any] = []
    nbytes = 0
    for first, blob in log.blobs_from(position):
        position = first + 1
        rows += filter(None, map(_without_arguments, unpack_blob(blob) or ()))
        nbytes += len(blob)
        if nbytes > _PART_BYTES:
            knobs.reached("_PART_BYTES")
            break
    return [position if nbytes else -1, *rows]


def _without_arguments(record: bytes) -> list[Any] | None:
    kind, client, *rest = unpackb(record, strict_map_key=False)
    if kind == "value":
        return None
    if kind == "class":
        number, spec = rest
        return [kind, client, number, TaskSpec(*spec).name]
    if kind in ("tasks", "took"):
        row, payload = rest
        refs = payload if kind == "took" else references_in_row(row, payload)
        class_number, first, count, *_ = row
        return ["tasks", client, class_number, first, count, refs]
    return [kind, client, *rest]


# -- runs ----------------------------------------------------------------------------------------


async def runs(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle "runs" {"ids"}: return a row for each task or call that is in the local events."""
    task_ids = arguments.get("ids")
    if type(task_ids) is not list or len(task_ids) > _RUN_IDS_MAX:
        knobs.reached("_RUN_IDS_MAX")
        raise RemoteProtocolError(f"ids must be a list of at most {_RUN_IDS_MAX} task ids")
    if not all(type(each) is bytes and len(each) == OBJECT_ID_BYTES for each in task_ids):
        raise RemoteProtocolError("a task id must have 16 bytes")
    await node.process_queries.flush_events()
    return await node.queries.slicer.run(_runs(node, task_ids))


def _runs(node: Node, task_ids: list[bytes]) -> Steps[list[dict[str, Any]]]:
    rows: list[dict[str, Any]] = []
    numbers: dict[bytes, list[int]] = {}
    for task_id in sorted(task_ids):
        numbers.setdefault(owner_of(task_id), []).append(number_of(task_id))
    calls: dict[tuple[str, str], list[dict[str, Any]]] = {}
    """The actor calls by worker and class, oldest first."""
    batches = yield from newest_events(node, EVENTS_SCANNED_MAX)
    for at, event in enumerate(chain.from_iterable(reversed(batches))):
        if ends_step(at, times=8):
            yield
        fields = event.fields
        if event.kind not in ("task_executed", "call_executed") or not is_span(fields):
            continue
        actor_calls: list[dict[str, Any]] = []
        if event.kind == "call_executed" and not str(fields["function"]).endswith(".__init__"):
            key = str(fields["worker"]), str(fields["function"]).partition(".")[0]
            actor_calls = calls.setdefault(key, [])
            actor_calls.append(fields)
        client, first = owner_of(fields["task"]), number_of(fields["task"])
        client_numbers = numbers.get(client, [])
        for number in client_numbers[
            bisect_left(client_numbers, first) : bisect_left(
                client_numbers, first + fields["count"]
            )
        ]:
            rows.append(_run(event.kind, fields, object_id(client, number), actor_calls))
    return rows


def _run(
    kind: str, fields: dict[str, Any], task_id: bytes, actor_calls: list[dict[str, Any]]
) -> dict[str, Any]:
    before: list[list[Any]] = []
    if fields["count"] == 1:
        if len(actor_calls) > 1 + _BEFORE_MAX:
            knobs.reached("_BEFORE_MAX")
        for each in reversed(actor_calls[-1 - _BEFORE_MAX : -1]):
            if each["count"] > 1:
                break  # A coalesced span has only the id of its first call.
            before.append([each["task"], each["function"]])
    return {
        "id": task_id,
        "kind": "call" if kind == "call_executed" else "task",
        "name": fields["function"],
        "worker": fields["worker"],
        "started_at": fields["started_at"],
        "duration_s": fields["duration_s"],
        "failed": bool(fields["failed"]),
        "together": fields["count"],
        "before": before,
        "earlier": sum(each["count"] for each in actor_calls[:-1]) - len(before),
    }


def _bytes_in(arguments: dict[str, Any], name: str, length: int) -> bytes:
    value = arguments.get(name)
    if type(value) is not bytes or len(value) != length:
        raise RemoteProtocolError(f"{name} must be an id of {length} bytes")
    return value
