"""Queries about the cluster's nodes, resources and GPUs. Results are never cached."""

from typing import Any

from zray.client import global_state
from zray.launch.admin_client import AdminClient
from zray.protocol import messages


def ask(what: str, *, address: str | None = None, **arguments: Any) -> Any:
    """Send an inspection query to a node, and return its reply as plain Python values.

    Args:
        what: the query. For the node itself: status, nodes, resources, actors, workers, tasks,
            objects or jobs. For the whole cluster: state, summary, cluster_status, why or log.
        address: the directory of the node to query, which needs no zray.init(). The default is this
            process's node.
        arguments: the query's parameters, such as limit=1000 for objects.
    """
    if address is None:
        return global_state.runtime_for_query().rpc.request(messages.Inspect(what, arguments))
    with AdminClient(address) as observer:
        return observer.query(what, **arguments)


def nodes() -> list[dict[str, Any]]:
    """Return a dict for each node of the cluster.

    The keys include NodeID, Alive, NodeManagerHostname, Resources and Labels. Dead nodes come last.
    Their ``Alive`` is False, and ``DeathReason`` gives the cause.
    """
    rows: list[dict[str, Any]] = ask("nodes", dead=True)
    return rows


def get_node_ip_address() -> str:
    """Return the IP address at which other nodes reach this one, or 127.0.0.1 outside a cluster."""
    if global_state.runtime_if_ready() is None and _would_start_standalone_node():
        return "127.0.0.1"
    node_id = global_state.runtime_for_query().connection.node.hex()
    addresses: list[str] = [
        row["NodeManagerAddress"] for row in nodes() if row["NodeID"] == node_id
    ]
    return addresses[0] if addresses and addresses[0] else "127.0.0.1"


def _would_start_standalone_node() -> bool:
    from zray.launch import config, discovery

    settings = config.resolve({})
    if settings.values.get("address", "local") != "local":
        return False
    return discovery.choose_node(settings, {}).directory is None


def cluster_resources() -> dict[str, float]:
    """Return the total resources of the cluster, by name. Memory is in bytes."""
    totals: dict[str, float] = ask("resources")["total"]
    return totals


def available_resources() -> dict[str, float]:
    """Return the currently free resources of the cluster, by name, omitting exhausted ones.

    The result is a snapshot and may already be out of date.
    """
    free: dict[str, float] = ask("resources")["available"]
    return {name: amount for name, amount in free.items() if amount > 0}


def get_gpu_ids() -> list[int] | list[str]:
    """Return the ids of the GPUs assigned to the current task or actor, or [] in a driver."""
    if not global_state.in_worker:
        return []
    from zray.context import get_runtime_context

    ids: list[str] = get_runtime_context().get_accelerator_ids().get("GPU", [])
    return [int(gpu) for gpu in ids] if all(gpu.isdigit() for gpu in ids) else ids
