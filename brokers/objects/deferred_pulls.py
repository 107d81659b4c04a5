"""Pulls that wait until this node has a link to one of their sources.

Links are established one at a time and are redialled after a break, so an owner node may name a
source that this node cannot reach yet. The pull then waits for a limited time instead of treating
the object as lost.
"""

from collections.abc import Callable

from zray.protocol.ids import NodeId, ObjectId

from .types import Pull

WAIT_S = 5.0
"""A pull fails if none of its sources has connected within this time."""


class DeferredPulls:
    """The deferred pulls of one node."""

    def __init__(self) -> None:
        self._waiting: dict[ObjectId, tuple[float, Pull]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def defer(self, pull: Pull, now: float) -> None:
        """Defer a pull. Deferring it again updates its sources but not its deadline."""
        until = now + WAIT_S
        before = self._waiting.get(pull.object)
        if before is not None:
            until = before[0]
        self._waiting[pull.object] = until, pull

    def node_joined(self, node: NodeId) -> list[Pull]:
        """Remove and return the pulls that can start now that this node is connected."""
        ready = [pull for _until, pull in self._waiting.values() if node in pull.sources]
        for pull in ready:
            del self._waiting[pull.object]
        return ready

    def cancel(self, object_id: ObjectId) -> bool:
        """Cancel a pull. Return False if it was not deferred."""
        return self._waiting.pop(object_id, None) is not None

    def take_failed(self, now: float, is_connecting: Callable[[NodeId], bool]) -> list[ObjectId]:
        """Remove and return the pulls that have timed out or have no source left to wait for."""
        failed = [
            object_id
            for object_id, (until, pull) in self._waiting.items()
            if now >= until or not any(map(is_connecting, pull.sources))
        ]
        for object_id in failed:
            del self._waiting[object_id]
        return failed
