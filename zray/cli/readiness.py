"""`zray-node status --ready`, which tells a rollout that it may stop the next node.

A restarted node answers long before the cluster has its redundancy back. Its GCS replica must catch
up, and the journals that lost a copy with it must get another, which may be on any node. Other
problems do not count, because a rollout may be what repairs them.
"""

import json
import time
from collections.abc import Iterator
from typing import Any

from zray import errors
from zray.cli.journal_copies import under_replicated
from zray.cli.status import PROBLEMS_CODE
from zray.launch.admin_client import AdminClient

_CATCH_UP_S = 1.0
_POLL_S = 0.05


def check(directory: str, *, as_json: bool) -> int:
    """Print what the node in ``directory`` still waits for, and return the exit code."""
    with AdminClient(directory) as client:
        reasons = list(_reasons(client))
    if as_json:
        print(json.dumps({"is_ready": not reasons, "waits_for": reasons}))
    else:
        print("\n".join(f"not ready: {reason}" for reason in reasons) or "ready")
    return PROBLEMS_CODE if reasons else 0


def _reasons(client: AdminClient) -> Iterator[str]:
    cluster = client.query("cluster")
    if cluster is None:
        return
    if cluster["waiting"]:
        yield cluster["waiting"]
        return
    try:
        yield from _gcs_reasons(client, cluster["address"].removeprefix("tcp://"))
    except errors.GcsError as error:
        yield str(error)
    else:
        yield from _journal_reasons(client)


def _gcs_reasons(client: AdminClient, address: str) -> Iterator[str]:
    """Yield what this node's own replica lacks. A voter that is down for good does not count."""
    members = client.voters()
    # Under load a follower always trails the leader, so it must only reach this earlier index.
    index = max(row["index"] for row in members)
    deadline = time.monotonic() + _CATCH_UP_S
    # After the loss of a disk, the address also has the former voter until the leader removes it.
    while any(row["address"] == address and row["index"] < index for row in members):
        if time.monotonic() > deadline:
            yield "this node's replica of the GCS is behind the leader: see `zray-node gcs`"
            return
        time.sleep(_POLL_S)
        members = client.voters()
    own = [row["role"] for row in members if row["address"] == address]
    # The leader keeps the number of voters odd, so an even one means that a promotion is due.
    lacks_vote = sum(row["role"] != "learner" for row in members) % 2 == 0
    if len(own) > 1 or (own == ["learner"] and lacks_vote) or client.query("awaits_vote"):
        yield "this node's replica of the GCS has no vote yet"


def _journal_reasons(client: AdminClient) -> Iterator[str]:
    status = client.query("cluster_status")
    actors = _under_replicated_ids(status)
    # This may be the node's last incarnation, whose copies the others count until it is dead.
    silent = _nodes(status, "SILENT")
    if actors and not silent:
        # Each new actor lacks a copy for a moment, so a busy cluster may always have such an actor.
        time.sleep(_CATCH_UP_S)
        status = client.query("cluster_status")
        actors &= _under_replicated_ids(status)
        silent = _nodes(status, "SILENT")
    if silent:
        yield f"these nodes have not reported on their journals: {', '.join(silent)}"
    elif actors and len(_nodes(status, "ALIVE", "DRAINING")) > 1:  # One node has only one copy.
        yield (
            f'{len(actors)} actors with survives="node" have fewer than two copies of their'
            " journal: see `zray-node status`"
        )


def _nodes(cluster_status: dict[str, Any], *states: str) -> list[str]:
    return [row["node_id"] for row in cluster_status["nodes"] if row["state"] in states]


def _under_replicated_ids(cluster_status: dict[str, Any]) -> set[str]:
    return {row["actor_id"] for row in under_replicated(cluster_status)}
