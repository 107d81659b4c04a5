"""Handlers for the INSPECT queries that need other nodes: listings, summaries, status, `why`.

Each handler scatters the query to the nodes and merges their replies. A node that does not reply in
time is never omitted silently: the result names it, with the reason.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from msgpack import Packer
from msgspec import Raw

from zray import errors
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import QUERY_ROWS_MAX, WHY_STEPS_MAX
from zray.protocol.packing import packb
from zray.protocol.roles import Role

from ..processes.registry import Process
from . import gcs_rows, node_status, state_rows
from .detached_job_rows import DetachedJobsRead
from .filters import StateQuery, parse_query
from .incremental import Steps, in_steps
from .local_handlers import MATCHES_MAX
from .scatter_gather import GatherResult, merge_rows
from .wait_graph import WaitGraphWalk, WaitTarget

if TYPE_CHECKING:
    from ..node import Node

Done = Callable[[Any, Exception | None], None]
Handler = Callable[["Node", dict[str, Any], Done], None]

_NUMBERED = re.compile(r"([0-9a-f]{1,16}):([0-9a-f]{1,16})")
_HEX = re.compile(r"[0-9a-f]+")
_ID_DIGITS, _PROCESS_DIGITS = 32, 16
_MERGE_STEP_ROWS = 500
"""The number of rows that are merged in one step."""
_PACK_STEP_ROWS = 100


def inspect(node: Node, process: Process, name: str, arguments: dict[str, Any]) -> None:
    """Handle INSPECT. The reply is sent at once, or after the other nodes have replied.

    Raises:
        RemoteProtocolError: the query is unknown or its arguments are invalid.
    """
    handler = HANDLERS.get(name)
    if handler is None:
        reply = partial(node.sender.reply, process)
        node.queries.slicer.start(node_status.inspect(node, name, arguments), reply)
        return

    def done(value: Any, error: Exception | None) -> None:
        if node.processes.by_id.get(process.process_id) is process:
            node.sender.reply(process, value, error)

    handler(node, arguments, done)


def all_nodes(node: Node) -> list[NodeId]:
    """Return all live nodes, including those without a link, with this node first."""
    cluster = node.cluster
    if cluster is None:
        return [node.node_id]
    # Remote drivers are not connected to each other, so only full nodes query them.
    living = cluster.membership.living.items()
    nodes = {each for each, row in living if row.role is Role.NODE}
    return [node.node_id, *sorted({*cluster.members, *nodes} - {node.node_id})]


def _query_all(
    node: Node,
    name: str,
    arguments: dict[str, Any],
    done: Callable[[GatherResult], None],
    *,
    rows_max: int = QUERY_ROWS_MAX,
    table: str = "",
    per_node: dict[NodeId, dict[str, Any]] | None = None,
) -> None:
    """Query every node, and also the GCS if it has rows of the table."""
    cluster, nodes = node.cluster, all_nodes(node)
    gcs = None if cluster is None or table not in gcs_rows.GCS_TABLES else cluster.gcs
    has_shared_rows = gcs is not None or table == "jobs"
    sources = [*nodes, gcs_rows.SOURCE] if has_shared_rows else nodes
    number = node.queries.query(
        sources, name, arguments, done, rows_max=rows_max, per_node=per_node
    )
    if cluster is not None:
        for each in nodes[1:]:
            if each not in cluster.members:
                error = errors.ClusterError("it is alive, and there is no link to it")
                node.queries.add_reply(number, each, [], error)
    reply = partial(node.queries.add_reply, number, gcs_rows.SOURCE)

    def on_rows(rows: list[Any], error: Exception | None) -> None:
        if error is None and table == "jobs":
            DetachedJobsRead(node.shared_tables, lambda more, why: reply([*more, *rows], why))
        else:
            reply(rows, error)

    if gcs is not None:
        gcs_rows.read_table(gcs, table, on_rows)
    elif has_shared_rows:
        on_rows([], None)


def _missing(gathered: GatherResult) -> dict[str, str]:
    """Return the nodes, processes and GCS that did not reply, each with the reason."""
    missing = {
        "gcs" if source == gcs_rows.SOURCE else source.hex(): reason
        for source, reason in gathered.missing.items()
    }
    for source, rows in gathered.rows.items():
        if source != gcs_rows.SOURCE and rows and isinstance(rows[0], dict) and "silent" in rows[0]:
            for process, reason in rows[0]["silent"].items():
                missing[process] = f"a process of node {source.hex()}: {reason}"
    return missing


# -- listings and summaries ----------------------------------------------------------------------


def _parse(arguments: dict[str, Any]) -> StateQuery:
    """Parse a query. A detached job's row stands for its drivers, unless they are asked for."""
    query = parse_query(arguments)
    if query.table.name == "jobs" and not any(map(query.has_filter, ("job_id", "parent_job_id"))):
        query.filters.append(("parent_job_id", "=", ""))
    return query


def _state(node: Node, arguments: dict[str, Any], done: Done) -> None:
    query = _parse(arguments)
    table = query.table.name
    node_query = query
    if table == "nodes" or query.table.merge_by:
        # Silent nodes get rows too, and rows must be merged before they are filtered. The filters
        # and the limit are therefore applied here instead of on each node.
        node_query = StateQuery(query.table, [], QUERY_ROWS_MAX, detail=True)
        node_query.at_once = query.at_once

    def build_reply(result: GatherResult) -> Steps[Raw]:
        rows = yield from _merged(node, query, result)
        metadata = {
            "missing": _missing(result),
            "is_truncated": result.is_truncated or len(rows) > query.limit,
            "clocks": {
                each.hex(): clock.ahead_s
                for each, clock in node.queries.clocks.items()
                if clock.is_significant
            },
        }
        return (yield from _packed(rows[: query.limit], metadata))

    def on_gathered(result: GatherResult) -> None:
        node.queries.slicer.start(build_reply(result), done)

    rows_max = min(QUERY_ROWS_MAX, node_query.limit + 1) + len(all_nodes(node))
    if table == "events":
        rows_max = QUERY_ROWS_MAX
    elif table in gcs_rows.GCS_TABLES:
        rows_max = QUERY_ROWS_MAX + gcs_rows.ROWS_MAX
    _query_all(node, "rows", node_query.fields(), on_gathered, rows_max=rows_max, table=table)


def _packed(rows: list[dict[str, Any]], metadata: dict[str, Any]) -> Steps[Raw]:
    """Pack {"rows": rows, **metadata} in steps, so that a long reply does not stall the node."""
    packer = Packer()
    parts = [packer.pack_map_header(1 + len(metadata)), packb("rows")]
    parts.append(packer.pack_array_header(len(rows)))
    for part in in_steps(rows, _PACK_STEP_ROWS):
        parts.extend(map(packb, part))
        yield
    for name, value in metadata.items():
        parts += (packb(name), packb(value))
    return Raw(b"".join(parts))


def _merged(node: Node, query: StateQuery, result: GatherResult) -> Steps[list[dict[str, Any]]]:
    """Merge the rows of all sources without duplicates. A node's row overrides the GCS's."""
    table, key = query.table.name, query.table.key
    parts = [rows[1:] for source, rows in result.rows.items() if source != gcs_rows.SOURCE]
    if table == "events":
        # Workers report late, so even the events of one node are out of order.
        return sorted(chain.from_iterable(parts), key=itemgetter("time"), reverse=True)
    if query.table.merge_by:
        merged = merge_rows(query.table, chain.from_iterable(parts))
        return [query.project(row) for row in merged if query.matches(row)]
    rows: dict[Any, dict[str, Any]] = {}
    for part in in_steps(chain.from_iterable(parts), _MERGE_STEP_ROWS):
        for row in part:
            row_key = (row[key], row.get("node_id")) if table == "objects" else row[key]
            rows.setdefault(row_key, row)
        yield
    if query.largest:
        return sorted(rows.values(), key=lambda row: -row["size_bytes"])
    if table == "nodes":
        _complete_nodes(node, rows, result)
        return [query.project(row) for row in rows.values() if query.matches(row)]
    for row in result.rows.get(gcs_rows.SOURCE, ()):
        if query.matches(row):
            rows.setdefault(row[key], query.project(row))
    return list(rows.values())


def _complete_nodes(node: Node, rows: dict[str, dict[str, Any]], result: GatherResult) -> None:
    """Add clock skews to the node rows, and add rows for silent and dead nodes."""
    for node_id, clock in node.queries.clocks.items():
        row = rows.get(node_id.hex())
        if row is not None:
            row["clock_ahead_s"] = round(clock.ahead_s, 6) if clock.is_significant else 0.0
    for source, reason in result.missing.items():
        if source != gcs_rows.SOURCE:
            rows[source.hex()] = state_rows.silent_node_row(node, source, reason)
    for row in result.rows.get(gcs_rows.SOURCE, ()):
        rows.setdefault(row["node_id"], row)
    for name, row in list(rows.items()):
        role = row.pop("role", None) or _role_of(node, bytes.fromhex(name))
        if role != Role.NODE:
            del rows[name]


def _role_of(node: Node, node_id: NodeId) -> Role:
    """Return the role of a live node, according to its link or to the GCS."""
    cluster = node.cluster
    if node_id == node.node_id or cluster is None:
        return node.role
    known = cluster.members.get(node_id) or cluster.membership.living.get(node_id)
    return Role.NODE if known is None else known.role


def _summary(node: Node, arguments: dict[str, Any], done: Done) -> None:
    query = _parse({**arguments, "limit": 0})

    def on_gathered(result: GatherResult) -> None:
        counts: Counter[tuple[str, ...]] = Counter()
        oldest: dict[tuple[str, ...], list[Any]] = {}
        for source, rows in result.rows.items():
            for group, count, since, task_id in rows[1:] if source != gcs_rows.SOURCE else ():
                counts[tuple(group)] += count
                known = oldest.setdefault(tuple(group), [since, task_id])
                if since is not None and (known[0] is None or since < known[0]):
                    oldest[tuple(group)] = [since, task_id]
        replied = {source.hex() for source in result.rows}
        for row in filter(query.matches, result.rows.get(gcs_rows.SOURCE, ())):
            if row["is_detached"] or row["node_id"] not in replied:  # No node has counted this job.
                counts[row["status"],] += 1
                oldest.setdefault((row["status"],), [None, None])
        done(
            {
                "by": list(query.table.counted_by),
                "counts": [[list(group), count] for group, count in sorted(counts.items())],
                "oldest": [oldest[group] for group in sorted(counts)],
                "missing": _missing(result),
            },
            None,
        )

    table = "jobs" if query.table.name == "jobs" else ""
    _query_all(node, "counts", query.fields(), on_gathered, table=table)


def _events_since(node: Node, arguments: dict[str, Any], done: Done) -> None:
    """Return each node's event batches since its cursor. The caller decodes them."""
    cursors = arguments.get("marks")
    if type(cursors) is not dict:
        raise errors.RemoteProtocolError("marks must be a dict that maps node ids to numbers")

    def on_gathered(result: GatherResult) -> None:
        nodes = {
            source.hex(): {**rows[0], "batches": rows[1:]} for source, rows in result.rows.items()
        }
        done({"nodes": nodes, "missing": _missing(result)}, None)

    per_node = {each: {"mark": cursors.get(each.hex())} for each in all_nodes(node)}
    _query_all(
        node, "news", {"limit": arguments.get("limit", 1000)}, on_gathered, per_node=per_node
    )


def _metrics(node: Node, _arguments: dict[str, Any], done: Done) -> None:
    """Return the user-defined metrics of each node."""

    def on_gathered(result: GatherResult) -> None:
        done({"rows": list(result.rows.values()), "missing": _missing(result)}, None)

    _query_all(node, "metrics", {}, on_gathered)


def _actor_activity(node: Node, arguments: dict[str, Any], done: Done) -> None:
    """Return each node's row about one actor. Any process may have calls or timers for it."""

    def on_gathered(result: GatherResult) -> None:
        rows = [row for node_rows in result.rows.values() for row in node_rows]
        done({"rows": rows, "missing": _missing(result)}, None)

    _query_all(node, "actor_activity", arguments, on_gathered)


def _demand(node: Node, arguments: dict[str, Any], done: Done) -> None:
    """Return each node's report for the autoscaler, and the nodes that have sent none."""

    def on_gathered(result: GatherResult) -> None:
        reports = [row for rows in result.rows.values() for row in rows]
        done({"reports": reports, "silent": list(result.missing)}, None)

    own = {node.node_id: {"with_groups": True}}
    _query_all(node, "demand", arguments, on_gathered, per_node=own)


# -- cluster status ------------------------------------------------------------------------------


def _cluster_status(node: Node, _arguments: dict[str, Any], done: Done) -> None:
    # A remote driver may leave or sleep at any time, and the cluster is healthy without it.
    members = () if node.cluster is None else node.cluster.members.values()
    optional = {gcs_rows.SOURCE, *(each.node for each in members if each.role is not Role.NODE)}
    stopped = () if node.cluster is None else node.cluster.draining.stopped

    def on_gathered(result: GatherResult) -> None:
        statuses = {
            source: rows[0]
            for source, rows in result.rows.items()
            if rows and source != gcs_rows.SOURCE
        }
        nodes = {source.hex(): status.pop("row") for source, status in statuses.items()}
        _complete_nodes(node, nodes, result)
        problems = [
            *(
                f"node {source.hex()}: {reason}"
                for source, reason in result.missing.items()
                if source not in optional and source not in stopped
            ),
            *_problems(node, statuses),
        ]
        done(
            {
                "status_of": {source.hex(): status for source, status in statuses.items()},
                "nodes": list(nodes.values()),
                "missing": _missing(result),
                "problems": problems,
            },
            None,
        )

    _query_all(node, "status", {}, on_gathered, table="nodes")


def _problems(node: Node, statuses: dict[NodeId, Any]) -> Iterable[str]:
    """Yield each problem once, with its node if the cluster has several."""
    sources_of: dict[str, list[NodeId]] = {}
    for source, status in statuses.items():
        for problem in status["problems"]:
            sources_of.setdefault(problem, []).append(source)
    for problem, sources in sources_of.items():
        if len(statuses) == 1 or sources == [node.node_id]:
            yield problem
        elif len(sources) == 1:
            yield f"node {sources[0].hex()}: {problem}"
        else:
            yield f"{len(sources)} nodes: {problem}"


# -- why -------------------------------------------------------------------------------------------


def _why(node: Node, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("id")
    if type(text) is not str or not text:
        raise errors.RemoteProtocolError("the id must be given in hex")

    def on_resolved(target_id: bytes | None, error: Exception | None) -> None:
        if target_id is None:
            done(None, error)
        elif target_id == node_of(target_id):
            done(None, errors.UserError(f"{text} is a node: see `zray-node status`"))
        else:
            _WhyQuery(node, WaitTarget(node_of(target_id), target_id), done)

    resolve_id(node, text.strip().lower(), text.strip(), on_resolved)


def resolve_id(
    node: Node,
    text: str,
    name: str,
    done: Callable[[bytes | None, Exception | None], None],
) -> None:
    """Resolve a full id, an id prefix, PROCESS:NUMBER or an actor's name to one id.

    `done` receives the id, or a UserError if there is no match or more than one.
    """
    numbered = _NUMBERED.fullmatch(text)
    if numbered is not None:
        process, number = numbered.groups()

        def on_owner_resolved(owner: bytes | None, error: Exception | None) -> None:
            done(None if owner is None else owner[:8] + int(number, 16).to_bytes(8, "big"), error)

        resolve_id(node, process, process, on_owner_resolved)
        return
    if _HEX.fullmatch(text) and len(text) in (_ID_DIGITS, _PROCESS_DIGITS):
        done(bytes.fromhex(text), None)
        return
    search_text = text if _HEX.fullmatch(text) else name

    def on_gathered(result: GatherResult) -> None:
        rows = {row[0]: row for part in result.rows.values() for row in part}
        # A process id is a prefix of all ids that the process owns, so prefer the process.
        owners = [each for each in rows if len(each) == _PROCESS_DIGITS]
        chosen = owners if len(owners) == 1 else list(rows)
        if len(chosen) == 1:
            done(bytes.fromhex(chosen[0]), None)
            return
        done(None, _no_unique_match(name, list(rows.values())))

    _query_all(node, "find", {"text": search_text}, on_gathered, rows_max=4 * MATCHES_MAX)


def _no_unique_match(text: str, rows: list[list[str]]) -> errors.UserError:
    if not rows:
        return errors.UserError(
            f"no known id begins with {text!r}, and no live actor has that name: give the"
            " whole id (ref.hex()), or PROCESS:NUMBER"
        )
    shown = "\n".join(f"  {hex_id}  {kind} {name}" for hex_id, kind, name in rows[:MATCHES_MAX])
    more = "\n  …" if len(rows) > MATCHES_MAX else ""
    return errors.UserError(f"{text!r} is ambiguous: give more of the id\n{shown}{more}")


class _WhyQuery:
    """The I/O layer of one `why` query, which asks the nodes for each step of the walk."""

    def __init__(self, node: Node, target: WaitTarget, done: Done) -> None:
        self._node = node
        self._done = done
        self._walk = WaitGraphWalk(target, steps_max=WHY_STEPS_MAX)
        self._advance()

    def _advance(self) -> None:
        commands, self._walk.commands = self._walk.commands, []
        for command in commands:
            self._query_step(command.step, command.target)
        if self._walk.is_complete and not self._walk.commands:
            done, self._done = self._done, _ignore
            done({"steps": self._walk.result()}, None)

    def _query_step(self, step: int, target: WaitTarget) -> None:
        node = self._node
        arguments = {"id": target.target_id, "about": target.about}
        cluster = node.cluster
        owner_node = (
            target.node if cluster is None else cluster.membership.owner_node_of(target.node)
        )
        if owner_node not in all_nodes(node):
            self._walk.failed(
                step, f"node {owner_node.hex()}, which would know, is not in the cluster"
            )
            return
        if not _is_reachable(node, owner_node):
            text = (
                f"node {owner_node.hex()} is alive, but node {node.node_id.hex()} has no link to it"
            )
            self._walk.failed(step, text)
            return

        def on_gathered(result: GatherResult) -> None:
            rows = result.rows.get(owner_node)
            if not rows:
                reason = result.missing.get(owner_node, "it sent an empty reply")
                self._walk.failed(step, f"node {owner_node.hex()}: {reason}")
            else:
                self._walk.explained(step, *_parse_explanation(rows[0]))
            self._advance()

        try:
            node.queries.query([owner_node], "explain", arguments, on_gathered, rows_max=1)
        except errors.ClusterError as error:
            self._walk.failed(step, str(error))


def _is_reachable(node: Node, other: NodeId) -> bool:
    if node.cluster is None or other == node.node_id:
        return True
    members = node.cluster.members
    return other in members and members.links.is_connected(members[other].link)


def _parse_explanation(row: Any) -> tuple[dict[str, Any], list[WaitTarget]]:
    """Validate a node's explanation, and return it with the targets to visit next."""
    if not isinstance(row, dict) or type(row.get("text")) is not str:
        return {"state": "UNEXPLAINED", "text": "its node gave no explanation"}, []
    next_steps = row.pop("next", [])
    if not isinstance(next_steps, list):
        next_steps = []
    targets = [
        WaitTarget(*each)
        for each in next_steps
        if isinstance(each, list) and len(each) == 3 and all(type(field) is bytes for field in each)
    ]
    return {"state": "", **row}, targets


def _ignore(_value: Any, _error: Exception | None) -> None:
    """Replace a callback that has already been called."""


# -- logs ------------------------------------------------------------------------------------------


def _log(node: Node, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("node", "")
    if type(text) is not str:
        raise errors.RemoteProtocolError("the node must be given as a prefix of its id")
    matching = [each for each in all_nodes(node) if each.hex().startswith(text.lower())]
    if len(matching) != 1:
        known = ", ".join(each.hex() for each in all_nodes(node))
        done(
            None,
            errors.UserError(f"{text!r} does not match exactly one node id; the nodes are {known}"),
        )
        return

    def on_gathered(result: GatherResult) -> None:
        rows = result.rows.get(matching[0])
        if rows:
            done([matching[0].hex(), *rows[0]], None)
        else:
            reason = result.missing.get(matching[0], "it has no log")
            done(None, errors.ClusterError(f"node {matching[0].hex()}: {reason}"))

    node.queries.query(matching, "log", arguments, on_gathered, rows_max=1)


def _journal_part(node: Node, arguments: dict[str, Any], done: Done) -> None:
    """Get the next part of a journal for a backup, from the node that the arguments name."""
    source = arguments["node"]

    def on_gathered(result: GatherResult) -> None:
        if rows := result.rows.get(source):
            done(rows[0], None)
        else:
            done(None, errors.ClusterError(f"node {source.hex()}: {result.missing.get(source)}"))

    node.queries.query([source], "journal_part", arguments, on_gathered, rows_max=1)


# -- lineage ---------------------------------------------------------------------------------------

_LINEAGE_QUERIES = ("ledgers", "ledger", "runs")


def _lineage(node: Node, arguments: dict[str, Any], done: Done) -> None:
    """Send a lineage query to some or all nodes, and return the replies by node."""
    part, requested, about = (arguments.get(name) for name in ("part", "nodes", "about"))
    if part not in _LINEAGE_QUERIES or type(requested) is not list or type(about) is not dict:
        raise errors.RemoteProtocolError(
            f"a lineage query must be one of {', '.join(_LINEAGE_QUERIES)}"
        )
    live_nodes = all_nodes(node)
    targets = [each for each in live_nodes if each in requested] if requested else live_nodes

    def on_gathered(result: GatherResult) -> None:
        rows = {source.hex(): each for source, each in result.rows.items()}
        missing = {source.hex(): reason for source, reason in result.missing.items()}
        done({"rows": rows, "missing": missing}, None)

    number = node.queries.query(targets, part, about, on_gathered, rows_max=QUERY_ROWS_MAX)
    for each in targets:
        if each != node.node_id and (node.cluster is None or each not in node.cluster.members):
            error = errors.ClusterError("it is alive, and there is no link to it")
            node.queries.add_reply(number, each, [], error)


def _identify(node: Node, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("id")
    if type(text) is not str or not text.strip():
        raise errors.RemoteProtocolError("the id must be given in hex")
    resolve_id(node, text.strip().lower(), text.strip(), done)


HANDLERS: dict[str, Handler] = {
    "state": _state,
    "summary": _summary,
    "events_since": _events_since,
    "metrics": _metrics,
    "cluster_status": _cluster_status,
    "demand": _demand,
    "why": _why,
    "actor_activity": _actor_activity,
    "log": _log,
    "journal_part": _journal_part,
    "lineage": _lineage,
    "identify": _identify,
}
