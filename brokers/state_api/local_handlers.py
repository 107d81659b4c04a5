"""Handlers for the queries about this node alone, from its own processes or from other nodes.

Each handler returns a list of plain rows, either at once or after the node's processes have
reported their state.
"""

import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from itertools import islice
from string import hexdigits
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import packages
from zray.host.paths import from_portable
from zray.protocol import knobs
from zray.protocol.ids import object_id
from zray.protocol.limits import QUERY_ROWS_MAX

from ..scheduling.types import Range
from . import demand, explain, lineage_rows, node_status, state_rows
from .actor_activity import actor_activity
from .filters import StateQuery, parse_query
from .journal_backup import run_local_step
from .process_queries import States
from .shard_rows import local_shards
from .stalled_actors import stall_problems, stalled_actors

if TYPE_CHECKING:
    from ..node import Node

MATCHES_MAX = knobs.counts(20)
"""The error for an ambiguous id lists this many matches, and then an ellipsis."""
_STALLED_MAX = knobs.counts(500)
"""The stalled actors that a node's status lists. Its problems give the number of all."""
_LOG_BYTES_MAX = knobs.counts(256 * 1024)
"""The size of a log's end in one reply. If the requested lines do not fit, it begins with an
ellipsis."""
_LOG_LINES_MAX = knobs.raises(10_000)
"""The lines that one query may ask of a node's log. More are refused."""
_DIGITS = 16
"""The number of hex digits of the number in an id."""
_LOGS = ("node.log", "workers.log")


def _silent(silent: Mapping[bytes, str]) -> dict[str, Any]:
    """Return the first row of a reply: the processes that did not report, with the reasons."""
    return {"silent": {process.hex(): reason for process, reason in silent.items()}}


async def _process_states(node: Node, query: StateQuery) -> States:
    """Collect the events and the process states that a query needs."""
    if query.table.name == "tasks":
        if query.may_match("state", "FINISHED") or query.may_match("state", "FAILED"):
            await node.process_queries.flush_events()
        return await node.process_queries.query_all()
    if query.table.name in ("events", "functions", "errors") and not query.at_once:
        await node.process_queries.flush_events()
    return {}, {}


async def _rows(node: Node, arguments: dict[str, Any]) -> list[Any]:
    query = parse_query(arguments)
    states, silent = await _process_states(node, query)
    return [_silent(silent), *await node.queries.slicer.run(state_rows.select(node, query, states))]


async def _counts(node: Node, arguments: dict[str, Any]) -> list[Any]:
    query = parse_query(arguments)
    states, silent = await _process_states(node, query)
    return [_silent(silent), *await node.queries.slicer.run(state_rows.count(node, query, states))]


async def _events_since(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return {"next", "left_out"}, then [number, packed events] for each batch since a cursor.

    Workers are not asked to flush. Their latest events arrive within half a second, and a later
    query returns them.
    """
    cursor, limit = arguments.get("mark"), arguments.get("limit")
    if type(limit) is not int or not 0 <= limit <= QUERY_ROWS_MAX:
        raise errors.RemoteProtocolError(f"limit {limit!r} must be from 0 to {QUERY_ROWS_MAX}")
    if cursor is not None and type(cursor) is not int:
        raise errors.RemoteProtocolError("mark must be a number from an earlier reply")

    next_cursor, left_out, batches = node.local_tables.events.batches_since(cursor, limit)
    return [{"next": next_cursor, "left_out": left_out}, *map(list, batches)]


async def _status(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return this node's status. With "stall_s", the workers are asked for stalled actors too."""
    stall_s = arguments.get("stall_s", 0)
    if type(stall_s) not in (int, float):
        raise errors.RemoteProtocolError("stall_s must be a number of seconds")
    stalled = await stalled_actors(node, stall_s) if stall_s else []
    status = await node.queries.slicer.run(node_status.inspect(node, "status", {}))
    status["problems"] += stall_problems(stalled, stall_s)
    if len(stalled) > _STALLED_MAX:
        knobs.reached("_STALLED_MAX")
    status["stalled_actors"] = [each._asdict() for each in stalled[:_STALLED_MAX]]
    return [{**status, "row": state_rows.own_node_row(node)}]


async def _metrics(node: Node, _arguments: dict[str, Any]) -> list[Any]:
    return node.local_tables.metrics.rows()


# -- lookup by id prefix -------------------------------------------------------------------------


async def _find(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return [id, kind, name] for each id with a given prefix, or actor with that name."""
    text = arguments.get("text")
    if type(text) is not str or not text:
        raise errors.RemoteProtocolError("the search text must be a non-empty string")
    return list(islice(_matches(node, text), MATCHES_MAX + 1))


def _matches(node: Node, text: str) -> Any:
    if node.node_id.hex().startswith(text):
        yield [node.node_id.hex(), "node", ""]
    for candidate, process in node.processes.by_id.items():
        if process.role != "observer" and candidate.hex().startswith(text):
            yield [candidate.hex(), process.role, ""]
    for candidate, actor in node.actor_manager.actors.items():
        if candidate.hex().startswith(text) or actor.spec.name == text:
            yield [candidate.hex(), "actor", actor.spec.name or actor.spec.class_name]
    scheduler = node.scheduler
    for work in scheduler.queues.all_ranges():
        for number in _numbers_in(work, text)[: MATCHES_MAX + 1]:
            task = object_id(work.task_class.client, number).hex()
            yield [task, "task", work.name_of(number - work.first)]
    for candidate, entry in node.objects.entries.items():
        if not entry.is_actor and candidate.hex().startswith(text):
            yield [candidate.hex(), "object", ""]


def _numbers_in(work: Range, text: str) -> range:
    """Return the numbers of those tasks of a range whose ids begin with a prefix."""
    numbers = range(work.first + work.low, work.first + work.high)
    client = work.task_class.client.hex()
    if len(text) <= len(client):
        return numbers if client.startswith(text) else range(0)
    rest = text[len(client) :]
    if not text.startswith(client) or not set(rest) <= set(hexdigits) or len(rest) > _DIGITS:
        return range(0)
    low, high = int(rest.ljust(_DIGITS, "0"), 16), int(rest.ljust(_DIGITS, "f"), 16)
    return range(max(low, numbers.start), min(high + 1, numbers.stop))


# -- logs ------------------------------------------------------------------------------------------


async def _log(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return the end of a log file as [inode, end offset, text].

    If ``after`` is the [inode, offset] of an earlier reply, the text is what was added since.
    """
    name, lines = arguments.get("name"), arguments.get("lines", 50)
    after = arguments.get("after")
    if name not in _LOGS or type(lines) is not int or not 0 <= lines <= _LOG_LINES_MAX:
        if type(lines) is int and lines > _LOG_LINES_MAX:
            knobs.reached("_LOG_LINES_MAX")
        raise errors.RemoteProtocolError(
            f"the log must be one of {_LOGS}, and lines must be at most {_LOG_LINES_MAX}"
        )
    path = os.path.join(node.directory, name)
    try:
        with open(path, "rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            size = file.seek(0, os.SEEK_END)
            text, end = _part(file, inode, size, lines, after)
    except OSError as error:
        reason = error.strerror or str(error)
        raise errors.ClusterError(f"its {name} can't be read: {reason}") from None
    return [[inode, end, text]]


def _part(file: Any, inode: int, size: int, lines: int, after: Any) -> tuple[bytes, int]:
    last_inode, offset = after if _is_log_position(after) else (None, 0)
    if last_inode == inode and offset <= size:
        file.seek(offset)
        text: bytes = file.read(_LOG_BYTES_MAX)
        return text, offset + len(text)
    begin = max(0, size - _LOG_BYTES_MAX)
    file.seek(begin)
    tail = file.read(size - begin).splitlines(keepends=True)
    if begin:
        tail[0] = "…\n".encode()  # The first line is incomplete.
        if lines >= len(tail):
            knobs.reached("_LOG_BYTES_MAX")
    return b"".join(tail[len(tail) - min(lines, len(tail)) :]), size


def _is_log_position(after: Any) -> bool:
    return type(after) is list and len(after) == 2 and all(type(each) is int for each in after)


async def _packages(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return the packages of which a job's workers would import another major version here."""
    path, majors = arguments.get("path"), arguments.get("majors")
    if type(majors) is not dict or type(path) is not list or {*map(type, path)} - {str}:
        raise errors.RemoteProtocolError("path must be a list of texts, and majors a dict")
    found: dict[str, packages.Package | None] = {}
    # A worker looks in its driver's directories first. They may be on a slow network file system.
    entries = [*map(from_portable, path), *sys.path]
    await node.queries.disk_jobs.run(lambda: found.update(packages.installed(entries)))
    return [
        {"name": name, "version": package.version, "host": os.uname().nodename}
        for name, major in majors.items()
        if (package := found.get(name)) and packages.major_of(package.version) != major
    ]


LOCAL_HANDLERS: dict[str, Callable[[Node, dict[str, Any]], Awaitable[list[Any]]]] = {
    "rows": _rows,
    "counts": _counts,
    "status": _status,
    "demand": demand.report,
    "news": _events_since,
    "metrics": _metrics,
    "explain": explain.explain,
    "actor_activity": actor_activity,
    "shards": local_shards,
    "find": _find,
    "packages": _packages,
    "log": _log,
    "backup": run_local_step,
    "ledgers": lineage_rows.list_logs,
    "ledger": lineage_rows.read_log,
    "runs": lineage_rows.runs,
}
