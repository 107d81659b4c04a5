"""Finds the results that a dead worker stored but may not have reported to their owners.

A worker registers a result with its node first, and then reports it to the caller. If the worker
dies in between, the caller may use the result of a retry and never release the first one. The node
therefore sends each owner the list of those results, and the owner releases the ones that it never
received. The node cannot release them itself, because the worker's report may still be in flight.
"""

from collections.abc import Mapping

from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of, owner_of

from .types import NotifyOrphaned, ObjectEntry


def orphaned_results(
    entries: Mapping[ObjectId, ObjectEntry], producer: ProcessId | NodeId
) -> list[NotifyOrphaned]:
    """Return the notifications for the owners of the results of a dead process or lost node."""
    by_owner: dict[ProcessId, list[ObjectId]] = {}
    for object_id, entry in entries.items():
        if entry.producer == producer:
            entry.producer = None
            if entry.registered_for is not None or node_of(object_id) in entry.holders:
                by_owner.setdefault(owner_of(object_id), []).append(object_id)
    return [NotifyOrphaned(owner, object_ids) for owner, object_ids in by_owner.items()]
