"""Where objects are, as Ray's programs ask for it.

What    get_object_locations(): the nodes that have the values of refs, and how large these are.
Never   waits for a value, or has it fetched.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray import _global_state
from zray.client.core_worker import Runtime
from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.util.state import list_objects

_HERE = ("IN_MEMORY", "ON_DISK")


def get_object_locations(
    obj_refs: Sequence[ObjectRef[Any]], timeout_ms: int = -1
) -> dict[ObjectRef[Any], dict[str, Any]]:
    """Return where the values of refs are.

    Args:
        obj_refs: the refs.
        timeout_ms: how long the nodes may take to answer, 2000 or more; below 0: as long as that.

    Returns:
        For each ref its ``node_ids``, a list of ids in hex, and its ``object_size`` in bytes: []
        and None while it is not made.

    Raises:
        StateMissingError: a node did not answer in time.
    """
    runtime = _global_state.runtime()
    timeout = None if timeout_ms < 0 else timeout_ms / 1000
    return {ref: _location(runtime, ref, timeout) for ref in obj_refs}


def get_local_object_locations(
    obj_refs: Sequence[ObjectRef[Any]],
) -> dict[ObjectRef[Any], dict[str, Any]]:
    """Return what get_object_locations() does."""
    return get_object_locations(obj_refs)


def _location(runtime: Runtime, ref: ObjectRef[Any], timeout: float | None) -> dict[str, Any]:
    with runtime.lock:
        found = runtime.session.results.get(ref.key, outcome.ELSEWHERE_OUTCOME)
    if found[0] == outcome.HOLDING:
        found = outcome.held(found)[1]
    here = [runtime.connection.node.hex()]
    if found[0] not in (outcome.STORED, outcome.ELSEWHERE):
        return {"node_ids": here, "object_size": len(found)}  # It came along with a message.
    rows = list_objects(filters=[("object_id", "=", ref.hex())], timeout=timeout)
    nodes = [row.node_id for row in rows if row.state in _HERE]
    size = max((row.size_bytes for row in rows), default=0)
    if found[0] == outcome.STORED and not nodes:  # This process alone knows of it.
        nodes, size = here, outcome.stored_location(found)[1]
    return {"node_ids": nodes, "object_size": size or None}


__all__ = ["get_local_object_locations", "get_object_locations"]
