"""Handlers for the INSPECT queries that need other nodes: listings, summaries, status, `why`.

Each handler scatters the query to the nodes and merges their replies. A node that does not reply in
time is never omitted silently: the result names it, with the reason.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from msgpack import Packer
from msgspec import Raw

from zray import errors
from zray.protocol import knobs
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import QUERY_ROWS_MAX, WHY_STEPS_MAX
from zray.protocol.packing import packb
from zray.protocol.roles import Role

from ..processes.futures import gather
from . import device_rows, gcs_rows, journal_backup, node_status, state_rows
from .filters import StateQuery, parse_query
from .gcs_rows import ROWS_MAX, read_detached_jobs
from .incremental import Steps, in_steps
from .local_handlers import MATCHES_MAX
from .peer_queries import GCS
from .scatter_gather import GatherResult, merge_rows
from .wait_graph import Explanation, WaitGraphWalk, WaitTarget

if TYPE_CHECKING:
    from ..node import Node

_NUMBERED = re.compile(r"([0-9a-f]{1,16}):([0-9a-f]{1,16})")
_HEX = re.compile(r"[0-9a-f]+")
_ID_DIGITS, _PROCESS_DIGITS = 32, 16
_PACKAGES_S = 0.5
"""init() waits this long for the package versions of a node."""
_SHARDS_EXPLAINED_MAX = knobs.counts(4)
"""`why` explains this many shards of KeyedActors, those with the oldest running calls."""


async def inspect(node: Node, name: str, arguments: dict[str, Any]) -> Any:
    """Return the reply to INSPECT.

    Raises:
        RemoteProtocolError: the query is unknown or its arguments are invalid.
    """
    if name in HANDLERS:
        return await HANDLERS[name](node, arguments)
    return await node.queries.slicer.run(node_status.inspect(node, name, arguments))


def all_nodes(node: Node) -> list[NodeId]:
    """Return all live nodes, including those without a link, with this node first."""
    cluster = node.cluster
    if cluster is None:
        return [node.node_id]
    living = cluster.membership.living.items()
    nodes = {each for each, row in living if row.role is Role.NODE}
    # Remote drivers link to each other only on demand, so only full nodes query them.
    is_full = node.role is Role.NODE
    nodes.update(cluster.members if is_full else (each.node for each in cluster.members.nodes))
    return [node.node_id, *sorted(nodes - {node.node_id})]


async def _query_all(
    node: Node,
    name: str,
    arguments: dict[str, Any],
    *,
    rows_max: int = QUERY_ROWS_MAX,
    table: str = "",
    per_node: dict[NodeId, dict[str, Any]] | None = None,
) -> GatherResult:
    """Query every node, and also the GCS if it has rows of the table."""
    is_shared = table == "jobs" or (node.cluster is not None and table in gcs_rows.GCS_TABLES)
    read_gcs = partial(_shared_rows, node, table) if is_shared else None
    result = await node.queries.query(
        all_nodes(node), name, arguments, rows_max=rows_max, per_node=per_node, read_gcs=read_gcs
    )
    if len(result.rows.get(GCS, ())) > ROWS_MAX:
        knobs.reached("ROWS_MAX")
        result.is_truncated = True
    return result


async def _shared_rows(node: Node, table: str) -> list[dict[str, Any]]:
    rows = [] if node.cluster is None else await gcs_rows.read_table(node.cluster.gcs, table)
    return [*await read_detached_jobs(node.shared_tables), *rows] if table == "jobs" else rows


async def _query_one(node: Node, source: NodeId, name: str, arguments: dict[str, Any]) -> Any:
    """Return the only row of one node's reply, or raise ClusterError."""
    result = await node.queries.query([source], name, arguments, rows_max=1)
    if rows := result.rows.get(source):
        return rows[0]
    reason = result.missing.get(source, "it sent an empty reply")
    raise errors.ClusterError(f"node {source.hex()}: {reason}")


def _missing(gathered: GatherResult) -> dict[str, str]:
    """Return the nodes, processes and GCS that did not reply, each with the reason."""
    missing = {
        "gcs" if source == GCS else source.hex(): reason
        for source, reason in gathered.missing.items()
    }
    for source, rows in gathered.rows.items():
        if source != GCS and rows and isinstance(rows[0], dict) and "silent" in rows[0]:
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


async def _state(node: Node, arguments: dict[str, Any]) -> Any:
    query = _parse(arguments)
    table = query.table.name
    node_query = query
    if table == "nodes" or query.table.merge_by:
        # Silent nodes get rows too, and rows must be merged before they are filtered. The filters
        # and the limit are therefore applied here instead of on each node.
        node_query = StateQuery(query.table, [], QUERY_ROWS_MAX, detail=True)
        node_query.at_once = query.at_once
    rows_max = min(QUERY_ROWS_MAX, node_query.limit + 1) + len(all_nodes(node))
    if table == "events":
        rows_max = QUERY_ROWS_MAX
    elif table in gcs_rows.GCS_TABLES:
        rows_max = QUERY_ROWS_MAX + ROWS_MAX
    result = await _query_all(node, "rows", node_query.fields(), rows_max=rows_max, table=table)
    rows = await node.queries.slicer.run(_merged(node, query, result))
    metadata = {
        "missing": _missing(result),
        "is_truncated": result.is_truncated or len(rows) > query.limit,
        "clocks": {
            each.hex(): clock.ahead_s
            for each, clock in node.queries.clocks.items()
            if clock.is_significant
        },
    }
    return await node.queries.slicer.run(_packed(rows[: query.limit], metadata))


def _packed(rows: list[dict[str, Any]], metadata: dict[str, Any]) -> Steps[Raw]:
    """Pack {"rows": rows, **metadata} in steps, so that a long reply does not stall the node."""
    packer = Packer()
    parts = [packer.pack_map_header(1 + len(metadata)), packb("rows")]
    parts.append(packer.pack_array_header(len(rows)))
    for part in in_steps(rows, times=2):
        parts.extend(map(packb, part))
        yield
    for name, value in metadata.items():
        parts += (packb(name), packb(value))
    return Raw(b"".join(parts))


def _merged(node: Node, query: StateQuery, result: GatherResult) -> Steps[list[dict[str, Any]]]:
    """Merge the rows of all sources without duplicates. A node's row overrides the GCS's."""
    table, key = query.table.name, query.table.key
    parts = [rows[1:] for source, rows in result.rows.items() if source != GCS]
    if table == "events":
        # Workers report late, so even the events of one node are out of order.
        return sorted(chain.from_iterable(parts), key=itemgetter("time"), reverse=True)
    if query.table.merge_by:
        merged = merge_rows(query.table, chain.from_iterable(parts))
        return [query.project(row) for row in merged if query.matches(row)]
    rows: dict[Any, dict[str, Any]] = {}
    for part in in_steps(chain.from_iterable(parts), times=8):
        for row in part:
            row_key = (row[key], row.get("node_id")) if table == "objects" else row[key]
            rows.setdefault(row_key, row)
        yield
    if query.largest:
        return sorted(rows.values(), key=lambda row: -row["size_bytes"])
    if table == "nodes":
        _complete_nodes(node, rows, result)
        return [query.project(row) for row in rows.values() if query.matches(row)]
    for row in result.rows.get(GCS, ()):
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
        if source != GCS:
            rows[source.hex()] = state_rows.silent_node_row(node, source, reason)
    for row in result.rows.get(GCS, ()):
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


async def _summary(node: Node, arguments: dict[str, Any]) -> Any:
    query = _parse({**arguments, "limit": 0})
    table = "jobs" if query.table.name == "jobs" else ""
    result = await _query_all(node, "counts", query.fields(), table=table)
    counts: Counter[tuple[str, ...]] = Counter()
    oldest: dict[tuple[str, ...], list[Any]] = {}
    for source, rows in result.rows.items():
        for group, count, since, task_id in rows[1:] if source != GCS else ():
            counts[tuple(group)] += count
            known = oldest.setdefault(tuple(group), [since, task_id])
            if since is not None and (known[0] is None or since < known[0]):
                oldest[tuple(group)] = [since, task_id]
    replied = {source.hex() for source in result.rows}
    for row in filter(query.matches, result.rows.get(GCS, ())):
        if row["is_detached"] or row["node_id"] not in replied:  # No node has counted this job.
            counts[row["status"],] += 1
            oldest.setdefault((row["status"],), [None, None])
    return {
        "by": list(query.table.counted_by),
        "counts": [[list(group), count] for group, count in sorted(counts.items())],
        "oldest": [oldest[group] for group in sorted(counts)],
        "missing": _missing(result),
    }


async def _events_since(node: Node, arguments: dict[str, Any]) -> Any:
    """Return each node's event batches since its cursor. The caller decodes them."""
    cursors = arguments.get("marks")
    if type(cursors) is not dict:
        raise errors.RemoteProtocolError("marks must be a dict that maps node ids to numbers")
    per_node = {each: {"mark": cursors.get(each.hex())} for each in all_nodes(node)}
    result = await _query_all(
        node, "news", {"limit": arguments.get("limit", 1000)}, per_node=per_node
    )
    nodes = {source.hex(): {**rows[0], "batches": rows[1:]} for source, rows in result.rows.items()}
    return {"nodes": nodes, "missing": _missing(result)}


async def _metrics(node: Node, _arguments: dict[str, Any]) -> Any:
    """Return the user-defined metrics of each node."""
    result = await _query_all(node, "metrics", {})
    return {"rows": list(result.rows.values()), "missing": _missing(result)}


async def _actor_activity(node: Node, arguments: dict[str, Any]) -> Any:
    """Return each node's row about one actor. Any process may have calls or timers for it."""
    result = await _query_all(node, "actor_activity", arguments)
    rows = [row for node_rows in result.rows.values() for row in node_rows]
    return {"rows": rows, "missing": _missing(result)}


async def _shards(node: Node, _arguments: dict[str, Any]) -> Any:
    """Return the running shards of all nodes, in the order of their names and numbers."""

    def order(row: dict[str, Any]) -> tuple[Any, ...]:
        name, _slash, number = row["name"].rpartition("/")
        return name, row["namespace"], len(number), number

    result = await _query_all(node, "shards", {})
    rows = [row for node_rows in result.rows.values() for row in node_rows[1:]]
    return {"rows": sorted(rows, key=order), "missing": _missing(result)}


async def _packages(node: Node, arguments: dict[str, Any]) -> Any:
    """Return the other nodes' rows. They serve only a warning, so a late node is left out."""
    members = () if node.cluster is None else node.cluster.members.nodes
    nodes = [each.node for each in members if _is_reachable(node, each.node)]
    try:
        result = await node.queries.query(nodes, "packages", arguments, reply_s=_PACKAGES_S)
    except errors.ClusterError:  # Too many queries are in progress, and init() must not fail.
        return []
    return [row for rows in result.rows.values() for row in rows]


async def _demand(node: Node, arguments: dict[str, Any]) -> Any:
    """Return each node's report for the autoscaler, and the nodes that have sent none."""
    own = {node.node_id: {"with_groups": True}}
    result = await _query_all(node, "demand", arguments, per_node=own)
    reports = [row for rows in result.rows.values() for row in rows]
    return {"reports": reports, "silent": list(result.missing)}


# -- cluster status ------------------------------------------------------------------------------


async def _cluster_status(node: Node, arguments: dict[str, Any]) -> Any:
    # A remote driver may leave or sleep at any time, and the cluster is healthy without it.
    members = () if node.cluster is None else node.cluster.members.values()
    optional = {GCS, *(each.node for each in members if each.role is not Role.NODE)}
    stopped = () if node.cluster is None else node.cluster.draining.stopped
    threshold = {"stall_s": arguments.get("stall_s", 0)}
    result = await _query_all(node, "status", threshold, table="nodes")
    statuses = {source: rows[0] for source, rows in result.rows.items() if rows and source != GCS}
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
    return {
        "devices": device_rows.merge(status.pop("devices") for status in statuses.values()),
        "status_of": {source.hex(): status for source, status in statuses.items()},
        "nodes": list(nodes.values()),
        "missing": _missing(result),
        "problems": problems,
        "stalled_actors": [
            row | {"node_id": source.hex()}
            for source, status in statuses.items()
            for row in status["stalled_actors"]
        ],
    }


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


async def _why(node: Node, arguments: dict[str, Any]) -> dict[str, Any]:
    try:
        targets = [await _identify(node, arguments)]
    except errors.UserError:
        if not (targets := await _busiest_shards(node, arguments["id"].strip())):
            raise
    steps: list[dict[str, Any]] = []
    for target_id in targets:
        if target_id == node_of(target_id):
            raise errors.UserError(f"{arguments['id']} is a node: see `zray-node status`")
        walk = WaitGraphWalk(WaitTarget(node_of(target_id), target_id), steps_max=WHY_STEPS_MAX)
        await _advance(node, walk)
        assert walk.is_complete
        if any(step["state"] == "CUT" for step in walk.result()):
            knobs.reached("WHY_STEPS_MAX")
        steps += walk.result()
    return {"steps": steps}


async def _busiest_shards(node: Node, name: str) -> list[bytes]:
    """Return the shards of named KeyedActors with the oldest running calls, or else an idle one."""
    rows = (await _shards(node, {}))["rows"]
    shards = [row for row in rows if row["name"].rpartition("/")[0] == name]
    busy = sorted((row for row in shards if row["running_s"]), key=lambda row: -row["running_s"])
    if len(busy) > _SHARDS_EXPLAINED_MAX:
        knobs.reached("_SHARDS_EXPLAINED_MAX")
    return [bytes.fromhex(row["actor_id"]) for row in busy[:_SHARDS_EXPLAINED_MAX] or shards[:1]]


async def _identify(node: Node, arguments: dict[str, Any]) -> bytes:
    text = arguments.get("id")
    if type(text) is not str or not text.strip():
        raise errors.RemoteProtocolError("the id must be given in hex")
    return await _resolve_id(node, text.strip())


async def _resolve_id(node: Node, name: str) -> bytes:
    """Resolve a full id, an id prefix, PROCESS:NUMBER or an actor's name to one id.

    Raises:
        UserError: there is no match, or more than one.
    """
    text = name.lower()
    if numbered := _NUMBERED.fullmatch(text):
        process, number = numbered.groups()
        owner = await _resolve_id(node, process)
        return owner[:8] + int(number, 16).to_bytes(8, "big")
    if _HEX.fullmatch(text) and len(text) in (_ID_DIGITS, _PROCESS_DIGITS):
        return bytes.fromhex(text)
    search_text = text if _HEX.fullmatch(text) else name
    result = await _query_all(node, "find", {"text": search_text}, rows_max=4 * MATCHES_MAX)
    rows = {row[0]: row for part in result.rows.values() for row in part}
    # A process id is a prefix of all ids that the process owns, so prefer the process.
    owners = [each for each in rows if len(each) == _PROCESS_DIGITS]
    chosen = owners if len(owners) == 1 else list(rows)
    if len(chosen) != 1:
        raise _no_unique_match(name, list(rows.values()))
    return bytes.fromhex(chosen[0])


def _no_unique_match(text: str, rows: list[list[str]]) -> errors.UserError:
    if not rows:
        return errors.UserError(
            f"no known id begins with {text!r}, and no live actor has that name: give the"
            " whole id (ref.hex()), or PROCESS:NUMBER"
        )
    shown = "\n".join(f"  {hex_id}  {kind} {name}" for hex_id, kind, name in rows[:MATCHES_MAX])
    if len(rows) > MATCHES_MAX:
        knobs.reached("MATCHES_MAX")
    more = "\n  …" if len(rows) > MATCHES_MAX else ""
    return errors.UserError(f"{text!r} is ambiguous: give more of the id\n{shown}{more}")


async def _advance(node: Node, walk: WaitGraphWalk) -> None:
    """Explain the pending steps of a walk concurrently, and then the steps that they lead to."""

    async def visit(step: int, target: WaitTarget) -> None:
        try:
            row, next_steps, _options = await explain_step(node, target)
            walk.explained(step, row, next_steps)
        except errors.ClusterError as error:
            walk.failed(step, str(error))
        await _advance(node, walk)

    commands, walk.commands = walk.commands, []
    await gather(*(visit(command.step, command.target) for command in commands))


async def explain_step(node: Node, target: WaitTarget) -> Explanation:
    """Ask the node of a target for its explanation, or raise ClusterError."""
    cluster = node.cluster
    owner_node = target.node if cluster is None else cluster.membership.owner_node_of(target.node)
    if owner_node not in all_nodes(node):
        raise errors.ClusterError(
            f"node {owner_node.hex()}, which would know, is not in the cluster"
        )
    if not _is_reachable(node, owner_node):
        raise errors.ClusterError(
            f"node {owner_node.hex()} is alive, but node {node.node_id.hex()} has no link to it"
        )
    arguments = {"id": target.target_id, "about": target.about}
    return _parse_explanation(await _query_one(node, owner_node, "explain", arguments))


def _is_reachable(node: Node, other: NodeId) -> bool:
    if node.cluster is None or other == node.node_id:
        return True
    members = node.cluster.members
    return other in members and members.links.is_connected(members[other].link)


def _parse_explanation(row: Any) -> Explanation:
    """Validate a node's explanation, and return it with the targets to visit next."""
    if not isinstance(row, dict) or type(row.get("text")) is not str:
        return Explanation({"state": "UNEXPLAINED", "text": "its node gave no explanation"}, [], [])
    next_steps, options = _targets(row.pop("next", [])), row.pop("options", [])
    options = [*map(_targets, options)] if isinstance(options, list) else []
    return Explanation({"state": "", **row}, next_steps, options)


def _targets(rows: Any) -> list[WaitTarget]:
    return [
        WaitTarget(*each)
        for each in (rows if isinstance(rows, list) else ())
        if isinstance(each, list) and len(each) == 3 and all(type(field) is bytes for field in each)
    ]


# -- logs ------------------------------------------------------------------------------------------


async def _log(node: Node, arguments: dict[str, Any]) -> Any:
    text = arguments.get("node", "")
    if type(text) is not str:
        raise errors.RemoteProtocolError("the node must be given as a prefix of its id")
    matching = [each for each in all_nodes(node) if each.hex().startswith(text.lower())]
    if len(matching) != 1:
        known = ", ".join(each.hex() for each in all_nodes(node))
        raise errors.UserError(
            f"{text!r} does not match exactly one node id; the nodes are {known}"
        )
    return [matching[0].hex(), *await _query_one(node, matching[0], "log", arguments)]


# -- lineage ---------------------------------------------------------------------------------------

_LINEAGE_QUERIES = ("ledgers", "ledger", "runs")


async def _lineage(node: Node, arguments: dict[str, Any]) -> Any:
    """Send a lineage query to some or all nodes, and return the replies by node."""
    part, requested, about = (arguments.get(name) for name in ("part", "nodes", "about"))
    if part not in _LINEAGE_QUERIES or type(requested) is not list or type(about) is not dict:
        raise errors.RemoteProtocolError(
            f"a lineage query must be one of {', '.join(_LINEAGE_QUERIES)}"
        )
    live_nodes = all_nodes(node)
    targets = [each for each in live_nodes if each in requested] if requested else live_nodes
    result = await node.queries.query(targets, part, about)
    rows = {source.hex(): each for source, each in result.rows.items()}
    missing = {source.hex(): reason for source, reason in result.missing.items()}
    return {"rows": rows, "missing": missing}


HANDLERS: dict[str, Callable[[Node, dict[str, Any]], Awaitable[Any]]] = {
    "state": _state,
    "summary": _summary,
    "events_since": _events_since,
    "metrics": _metrics,
    "cluster_status": _cluster_status,
    "demand": _demand,
    "packages": _packages,
    "why": _why,
    "shards": _shards,
    "actor_activity": _actor_activity,
    "log": _log,
    "backup": journal_backup.coordinate,
    "lineage": _lineage,
    "identify": _identify,
}
