"""`zray-node drain`, which asks a node to leave its cluster and follows its progress."""

import json
import math
import time
from typing import Any

from zray import errors
from zray.cli.journal_copies import wait_after_drain
from zray.launch.admin_client import AdminClient

_POLL_S = 0.1
_NAME_CALLS_S = 2.0
"""A drain names the calls that still run after this time."""
_CALLS_NAMED = 5
_GRACE_S = 5.0
"""The draining node enforces the timeout. This allows extra time for its report to arrive."""
_FAILOVER_S = 10.0
"""The wait for new copies is at least this long, because a failover precedes them."""
_COPIES_TEXT = {
    "too_few_nodes": 'too few nodes remain: actors with survives="node" have one copy of their'
    " journal until another node joins",
    "timeout": "some journals still have fewer than two copies: see `zray-node status`",
    "unknown": "no node on this machine can confirm that the journals have two copies again: run"
    " `zray-node status` on another node before you remove the next one",
}


def drain(directory: str, target: str, *, timeout_s: float, force: bool, as_json: bool) -> int:
    """Drain a node. Return 0 if it has left, and 1 if it stays or re-replication times out.

    Args:
        directory: the directory of the local node, which forwards the request.
        target: a prefix of the node's id, or "self" for the local node.
        force: whether to stop the node after the timeout, even if work is lost.

    Raises OptionError unless exactly one node matches.
    """
    with AdminClient(directory) as client:
        rows = client.query("nodes")
        node = _find(rows, target, directory)
        status = client.query("cluster_status")["status_of"].get(node)
        client.drain(bytes.fromhex(node), timeout_s, force=force)
        blockers = _follow(client, node, timeout_s, quiet=as_json)
    copies, actors = "unchanged", list[str]()
    if blockers is None and (status is None or status["replicated_journals"]):
        peers = [row for row in rows if row["NodeID"] != node]
        if not as_json:
            print("waiting for: a second copy of each journal", flush=True)
        copies, actors = wait_after_drain(node, peers, max(timeout_s, _FAILOVER_S))
    if as_json:
        report = {"node": node, "gone": blockers is None, "waited_for": blockers or []}
        print(json.dumps({**report, "journal_copies": copies, "under_replicated": actors}))
    elif blockers is None:
        print(f"node {node} has left")
        if copies in _COPIES_TEXT:
            print(_COPIES_TEXT[copies])
    else:
        print(f"node {node} stays: {'; '.join(blockers) or 'it did not say why'}")
    return 0 if blockers is None and (force or copies != "timeout") else 1


def _running_calls(client: AdminClient, node: str) -> str:
    filters = [["state", "=", "RUNNING"], ["type", "=", "ACTOR_TASK"], ["node_id", "=", node]]
    try:
        reply = client.query("state", of="tasks", filters=filters, limit=_CALLS_NAMED, detail=True)
    except errors.ZrayError:  # The node may have just left, and a hint must not fail the command.
        return ""
    return ", ".join(f"{row['name']}() of actor {row['actor_id']}" for row in reply["rows"])


def _find(nodes: list[dict[str, Any]], target: str, directory: str) -> str:
    if target == "self":
        matches = [row["NodeID"] for row in nodes if row["Directory"] == directory][:1]
    else:
        matches = [row["NodeID"] for row in nodes if row["NodeID"].startswith(target.lower())]
    if len(matches) != 1:
        known = ", ".join(row["NodeID"] for row in nodes)
        raise errors.OptionError(
            f"{'no node has' if not matches else 'several nodes have'} an id that begins with"
            f" {target!r}; there are {known}",
            option="node",
        )
    return str(matches[0])


def _follow(client: AdminClient, node: str, timeout_s: float, *, quiet: bool) -> list[str] | None:
    """Wait for a drain. Return None if the node has left, or else what blocked it."""
    blockers: list[str] = []
    begun = False
    deadline = time.monotonic() + timeout_s + _GRACE_S
    name_at = time.monotonic() + _NAME_CALLS_S
    while time.monotonic() < deadline:
        if time.monotonic() > name_at and not quiet:
            name_at = math.inf
            if calls := _running_calls(client, node):
                print(
                    f"waiting for: {calls}. A restartable actor moves anyway shortly before the"
                    f" --timeout of {timeout_s:g} s, so use a shorter one for an endless call",
                    flush=True,
                )
        try:
            rows = {row["NodeID"]: row for row in client.query("nodes")}
        except errors.NodeDiedError:
            return None  # The local node was the one to leave.
        if node not in rows:
            return None
        leaving = rows[node]["Leaving"]
        if leaving is not None:
            if leaving != blockers and leaving and not quiet:
                print(f"waiting for: {'; '.join(leaving)}", flush=True)
            begun, blockers = True, leaving or blockers
        elif begun:
            return blockers
        time.sleep(_POLL_S)
    return blockers
