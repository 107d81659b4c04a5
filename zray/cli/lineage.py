"""`zray-node lineage`, which queries an object's lineage and prints it as a tree, JSON or SVG."""

import json
import sys
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.launch.admin_client import AdminClient
from zray.protocol import knobs
from zray.protocol.ids import PROCESS_ID_BYTES, node_of, owner_of

from .lineage_graph import LineageGraph, LineageRecords
from .lineage_svg import svg
from .lineage_text import details, missing_notes, title, tree

Query = Callable[..., Any]

_ACTORS_MAX = knobs.counts(10_000)
"""The number of actors that are read. A note says if there are more."""
_ROUNDS_MAX = knobs.counts(8)
"""The rounds of queries for runs. A note says if the graph needs more."""
_ROWS_MAX = knobs.counts(1_000_000)
"""The limit on the rows read from one owner node's lineage logs. The rest is reported as missing.
"""


def lineage(directory: str, ref: str, *, svg_path: str | None, as_json: bool) -> int:
    """Print an object's lineage, and return the exit code.

    Args:
        directory: the directory of the node to query.
        ref: the object's id, or a prefix of it.
        svg_path: the file for an SVG drawing, or None.

    Raises UserError if the object is unknown.
    """
    with AdminClient(directory) as client:
        graph = lineage_of(client.query, ref)
    if svg_path is not None:
        with open(svg_path, "w", encoding="utf-8") as file:
            file.write(svg(graph))
    if as_json:
        print(json.dumps(_to_json(graph)))
    elif svg_path is None:
        print(tree(graph))
    else:
        print(f"{len(graph.steps)} steps are drawn in {svg_path}", file=sys.stderr)
    return 0


def lineage_of(query: Query, text: str) -> LineageGraph:
    """Return an object's lineage.

    Args:
        query: runs an INSPECT query on a node.
        text: the object's id in hex, a prefix of it, or PROCESS:NUMBER.

    Raises UserError if the text does not identify one object, or its lineage is unknown.
    """
    root = query("identify", id=text)
    if len(root) == PROCESS_ID_BYTES:
        raise errors.UserError(f"{text} is a process or a node: give the id of a ref (ref.hex())")
    graph = _read(query, root)
    if graph.steps[graph.root].kind:
        return graph
    explanation = query("why", id=root.hex())["steps"][0]
    # The task's record may have reached its node only after the first read.
    graph = _read(query, root)
    step = graph.steps[graph.root]
    if not step.kind and explanation["state"] == "READY":
        step.kind = "put"
    if step.kind:
        return graph
    owner_node = node_of(owner_of(root)).hex()
    raise errors.UserError(
        f"the lineage of {root.hex()} is unknown: {explanation['text']}. Lineage is dropped"
        " when its program ends; that of a dead node is available only while other nodes"
        f" hold a replica (its node is {owner_node})"
    )


def _read(query: Query, root: bytes) -> LineageGraph:
    """Build the lineage graph by querying all nodes involved."""
    graph = LineageGraph(root)
    actors = query("state", of="actors", limit=_ACTORS_MAX, detail=True)
    graph.add_actors(actors["rows"])
    if actors["is_truncated"]:
        knobs.reached("_ACTORS_MAX")
        graph.notes.append(f"only {_ACTORS_MAX} actors were read: calls may lack their actors")
    for _round in range(_ROUNDS_MAX):
        while (owner_node := graph.next_owner_node()) is not None:
            graph.records_by_node[owner_node] = _read_records(query, owner_node, graph.missing)
        task_ids = graph.unqueried_runs()
        if not task_ids:
            break
        reply = query("lineage", part="runs", nodes=[], about={"ids": task_ids})
        graph.missing.update(reply["missing"])
        for rows in reply["rows"].values():
            graph.add_runs(rows)
    else:
        if graph.unqueried_runs():
            knobs.reached("_ROUNDS_MAX")
            graph.notes.append("the oldest steps are not followed: ask for their lineage")
    return graph


def _read_records(query: Query, owner_node: bytes, missing: dict[str, str]) -> LineageRecords:
    """Read an owner node's lineage logs, or their replicas if the node is dead."""
    records = LineageRecords()
    reply = query("lineage", part="ledgers", nodes=[owner_node], about={"home": owner_node})
    missing.update(reply["missing"])
    if not reply["rows"]:
        reply = query("lineage", part="ledgers", nodes=[], about={"home": owner_node})
    longest: dict[tuple[int, str], tuple[int, int, bytes]] = {}
    for holder, rows in reply["rows"].items():
        for incarnation, job, first, end in rows:
            candidate = (end, first, bytes.fromhex(holder))
            longest[incarnation, job] = max(candidate, longest.get((incarnation, job), candidate))
    rows_left = _ROWS_MAX
    for (incarnation, job), (_end, position, holder) in longest.items():
        about = {"home": owner_node, "incarnation": incarnation, "job": job}
        while position >= 0 and rows_left > 0:
            part = query(
                "lineage", part="ledger", nodes=[holder], about={**about, "position": position}
            )
            missing.update(part["missing"])
            ((position, *rows),) = part["rows"].values() or ([-1],)
            records.read(rows)
            rows_left -= len(rows)
    if rows_left <= 0:
        knobs.reached("_ROWS_MAX")
        missing[owner_node.hex()] = (
            f"its lineage logs are longer than the {_ROWS_MAX} rows that are read"
        )
    records.sort()
    return records


def _to_json(graph: LineageGraph) -> dict[str, Any]:
    return {
        "root": graph.root.hex(),
        "steps": [
            {
                "id": step.id.hex(),
                "kind": step.kind,
                "name": step.name,
                "text": title(step) + details(step),
                "links": [{"how": label, "to": other.hex()} for label, other in step.links],
                "refs_left_out": step.omitted_refs,
                "earlier_calls": step.earlier_calls,
                "run": None
                if step.run is None
                else {
                    name: step.run[name]
                    for name in ("worker", "started_at", "duration_s", "failed", "together")
                },
            }
            for step in graph.steps.values()
        ],
        "left_out": graph.left_out,
        "missing": missing_notes(graph),
    }
