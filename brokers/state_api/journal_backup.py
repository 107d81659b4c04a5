"""The query "backup", with which a backup takes a cut of the durable actors and reads it.

The node of the backup command coordinates the cut (brokers/journals/backup_cut.py), so the pause
does not depend on that command. It passes each step on to the nodes under the same query name.
"""

import time
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
from msgspec.structs import astuple, replace

from zray import errors
from zray.journal.journal import DamagedFileError
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import RECORD_PREFIX, JournalRecord
from zray.protocol.limits import QUERY_REPLY_S
from zray.protocol.roles import Role

from ..gcs import commands as gcs_commands
from ..gcs.records import NodeRecord
from ..journals.backup_cut import CutPlan, HeldNode

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node


class _Request(msgspec.Struct):
    step: Literal["prepare", "cut", "hold", "mark", "release", "read", "renew", "discard"]
    token: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    node: NodeId = b""
    actor: ActorId = b""
    actors: list[ActorId] = []


def _parse(arguments: dict[str, Any]) -> _Request:
    try:
        return msgspec.convert(arguments, _Request)
    except msgspec.ValidationError as error:
        raise errors.RemoteProtocolError(f"a malformed step of a backup: {error}") from None


# -- on the node of the backup command -------------------------------------------------------------


async def coordinate(node: Node, arguments: dict[str, Any]) -> Any:
    """Run one request of the backup command."""
    request, cluster = _parse(arguments), node.cluster
    if cluster is None:
        raise errors.RemoteProtocolError(
            "this node is alone, and in no cluster: `zray-node start --head` begins one"
        )
    if node.node_id not in cluster.membership.living:
        raise errors.GcsUnavailableError("this node has not joined its cluster yet")
    if request.step == "read":
        return (await _ask(node, [request.node], arguments))[request.node]
    nodes = [each for each, row in cluster.membership.living.items() if row.role is Role.NODE]
    if request.step == "cut":
        return await _cut(cluster, nodes, request.token)
    await _ask(node, nodes, arguments)
    return None


async def _cut(cluster: Cluster, nodes: list[NodeId], token: bytes) -> list[Any]:
    """Return the pause in seconds, and [packed record, source node] for each actor of the cut."""
    node, began_at = cluster.node, time.monotonic()
    try:
        replies = await _ask(node, nodes, {"step": "hold", "token": token})
        held = {each: HeldNode(reply[0], set(reply[1])) for each, reply in replies.items()}
        records = await _read_range(cluster, "cluster", RECORD_PREFIX)
        plan = CutPlan(map(JournalRecord.unpack, records), held)
        actors = {each: {"actors": own} for each, own in plan.to_mark().items()}
        marked = await _ask(node, nodes, {"step": "mark", "token": token}, actors)
        await _ask(node, nodes, {"step": "release", "token": token})
        paused_s = time.monotonic() - began_at
        rows = map(NodeRecord.unpack, await _read_range(cluster, "nodes", b""))
        living = [row.node_id for row in rows if row.state != "dead" and row.role == Role.NODE]
        sources = plan.sources({each: set(own) for each, own in marked.items()}, living)
    except errors.ClusterError:
        await node.queries.query(nodes, "backup", {"step": "discard", "token": token})
        raise
    return [paused_s, [[record.pack(), source] for record, source in sources]]


async def _ask(
    node: Node,
    nodes: list[NodeId],
    arguments: dict[str, Any],
    per_node: dict[NodeId, dict[str, Any]] | None = None,
) -> dict[NodeId, Any]:
    """Return the reply of each node, or raise ClusterError if any has failed."""
    result = await node.queries.query(nodes, "backup", arguments, per_node=per_node)
    for each in nodes:
        if not result.rows.get(each):
            reason = result.missing.get(each, "it sent an empty reply")
            raise errors.ClusterError(f"node {each.hex()}: {reason}")
    return {each: result.rows[each][0] for each in nodes}


async def _read_range(cluster: Cluster, table: str, prefix: bytes) -> list[bytes]:
    """Read values from the GCS, because this node's cache of them may lag."""
    values: list[bytes] = []
    after, has_more = b"", True
    while has_more:
        command = gcs_commands.Range(table, prefix, gcs_commands.PAGE_LEN_MAX, after)
        _revision, rows, has_more = await cluster.gcs.session.call(command, timeout_s=QUERY_REPLY_S)
        values += [row[1] for row in rows]
        after = rows[-1][0] if rows else after
    return values


# -- on each node ----------------------------------------------------------------------------------


async def run_local_step(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return one row, with the result of a step on this node."""
    try:
        return [await _run(node, _parse(arguments))]
    except (OSError, DamagedFileError) as error:
        raise errors.ClusterError(f"its journals can't be backed up: {error}") from None


async def _run(node: Node, request: _Request) -> Any:
    marks, token = node.backup_marks, request.token
    match request.step:
        case "prepare":
            if (claims := node.revival.claims) is not None:
                await claims.repair_unopened()
        case "hold":
            return [*marks.hold(token)]
        case "mark":
            return await marks.mark(token, request.actors)
        case "release":
            marks.release(token)
        case "read":
            part = await marks.read(token, request.actor)
            return None if part is None else [*astuple(replace(part, change=int(part.change)))]
        case "renew":
            marks.renew(token)
        case "discard":
            marks.discard(token)
        case "cut":
            raise errors.RemoteProtocolError("only the backup command may ask for a cut")
    return None
