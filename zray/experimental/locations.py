"""Looks up the nodes that store an object, without waiting for it or fetching it."""

from collections.abc import Sequence
from typing import Any

from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.util.state import list_objects

_STORED_STATES = ("IN_MEMORY", "ON_DISK")


def get_object_locations(
    obj_refs: Sequence[ObjectRef[Any]], timeout_ms: int = -1
) -> dict[ObjectRef[Any], dict[str, Any]]:
    """Return the locations and sizes of objects.

    Args:
        obj_refs: the refs to look up.
        timeout_ms: the time that nodes have to reply. It must be at least 2000, which a negative
            value also selects.

    Returns:
        A dict for each ref, with ``node_ids``, a list of hexadecimal ids, and ``object_size`` in
        bytes. They are [] and None for an object that does not exist yet.

    Raises:
        StateMissingError: a node did not reply in time.
    """
    runtime = global_state.runtime()
    timeout = None if timeout_ms < 0 else timeout_ms / 1000
    return {ref: _location(runtime, ref, timeout) for ref in obj_refs}


def get_local_object_locations(
    obj_refs: Sequence[ObjectRef[Any]],
) -> dict[ObjectRef[Any], dict[str, Any]]:
    """Return the same result as get_object_locations()."""
    return get_object_locations(obj_refs)


def _location(runtime: CoreWorker, ref: ObjectRef[Any], timeout: float | None) -> dict[str, Any]:
    with runtime.lock:
        result = runtime.session.results.get(ref.key, outcome.REMOTE_OUTCOME)
    if result[0] == outcome.WITH_REFS:
        result = outcome.split_refs(result)[1]
    this_node = [runtime.connection.node.hex()]
    if result[0] not in (outcome.STORED, outcome.REMOTE):
        return {"node_ids": this_node, "object_size": len(result)}  # The value is inline.
    rows = list_objects(filters=[("object_id", "=", ref.hex())], timeout=timeout)
    nodes = [row.node_id for row in rows if row.state in _STORED_STATES]
    size = max((row.size_bytes for row in rows), default=0)
    if result[0] == outcome.STORED and not nodes:  # The object is private to this process.
        nodes, size = this_node, outcome.stored_location(result)[1]
    return {"node_ids": nodes, "object_size": size or None}


__all__ = ["get_local_object_locations", "get_object_locations"]
