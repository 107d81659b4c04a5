"""Makes `zray-node drain` and `stop` wait until journals have a second copy."""

import contextlib
import os
import sys
import time
from collections.abc import Container, Sequence
from typing import Any

from zray import errors
from zray.launch.admin_client import AdminClient

STOP_WAIT_S = 20.0
_POLL_S = 0.1
_NO_REPLY = (errors.NodeStartError, errors.NodeDiedError)


def _local_directory(row: dict[str, Any]) -> str:
    """Return the directory of a node in the "nodes" query, or "" if it is on another host."""
    return str(row["Directory"]) if row["NodeName"] == os.uname().nodename else ""


def wait_before_stop(directory: str, stopping: Container[str]) -> None:
    """Wait until other nodes have this node's journals, and warn if they do not.

    Args:
        stopping: the directories of the nodes that the command stops, which cannot take a copy.
    """
    deadline, is_reported = time.monotonic() + STOP_WAIT_S, False
    with contextlib.suppress(*_NO_REPLY), AdminClient(directory) as client:
        while actors := client.query("sole_journals"):
            others = client.query("nodes")[1:]
            if time.monotonic() > deadline or all(_local_directory(n) in stopping for n in others):
                _warn(
                    "no other node has the journals of these actors, so their state may be lost"
                    f" with this node: {', '.join(actors)}"
                )
                break
            if not is_reported:
                is_reported = True
                _warn(
                    f"waiting up to {STOP_WAIT_S:g} s until another node has the journals of"
                    f" {len(actors)} actors; --force does not wait"
                )
            time.sleep(_POLL_S)


def _warn(message: str) -> None:
    print(f"zray-node: {message}", file=sys.stderr, flush=True)


def wait_after_drain(
    node: str, peers: Sequence[dict[str, Any]], timeout_s: float
) -> tuple[str, list[str]]:
    """Wait until every journal has two copies after a node has left.

    Args:
        peers: the other nodes' rows from before the drain. The first local one is queried.

    Returns:
        "restored", "too_few_nodes", "timeout" or "unknown", and the under-replicated actors.
    """
    deadline = time.monotonic() + timeout_s
    for directory in filter(None, map(_local_directory, peers)):
        with contextlib.suppress(*_NO_REPLY), AdminClient(directory) as client:
            while True:
                status = client.query("cluster_status")
                actors = sorted({row["actor_id"] for row in under_replicated(status)})
                if not actors and not status["missing"] and _is_known_lost(node, peers, status):
                    return "restored", []
                if len(client.query("nodes")) < 2:
                    return "too_few_nodes", actors
                if time.monotonic() > deadline:
                    return "timeout", actors
                time.sleep(_POLL_S)
    return "unknown", []


def _is_known_lost(node: str, peers: Sequence[dict[str, Any]], status: dict[str, Any]) -> bool:
    """Return whether all peers have noticed that a node has left, and stopped counting its copy."""
    replies = filter(None, (status["status_of"].get(peer["NodeID"]) for peer in peers))
    return all(any(loss["node_id"] == node for loss in reply["losses"]) for reply in replies)


def under_replicated(cluster_status: dict[str, Any]) -> list[dict[str, str]]:
    """Return the under-replicated actors of all nodes in a reply to "cluster_status"."""
    statuses = cluster_status["status_of"].values()
    return [row for status in statuses for row in status["under_replicated_actors"]]
