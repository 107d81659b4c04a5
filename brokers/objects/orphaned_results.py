"""What workers have made for others, and may have died before they could say so.

What    A worker tells its node of a result first, and then the caller. Where it dies in between, a
        caller that has the outcome of another execution would never give this one up. So each
        owner is told what a dead worker has made for it, and gives up what it has no word of.
Never   gives anything up itself: the worker's word may be on its way.
"""

from __future__ import annotations

from collections.abc import Mapping

from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of, owner_of

from .types import Entry, LeftBehind


def left_behind(entries: Mapping[ObjectId, Entry], maker: ProcessId | NodeId) -> list[LeftBehind]:
    """Return what to tell the owners of all that a dead process, or a lost node, has made."""
    by_owner: dict[ProcessId, list[ObjectId]] = {}
    for identity, entry in entries.items():
        if entry.maker == maker:
            entry.maker = None
            if entry.registered is not None or node_of(identity) in entry.holders:
                by_owner.setdefault(owner_of(identity), []).append(identity)
    return [LeftBehind(owner, identities) for owner, identities in by_owner.items()]
