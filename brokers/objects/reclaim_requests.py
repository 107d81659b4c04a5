"""Tracks the store's requests to clients to free memory.

In each round, the store asks clients for their idle extents, and asks them to unpin the objects
that they no longer use. Once all have replied, an allocation gains nothing by waiting longer.
"""

from collections.abc import Iterable

from zray.protocol.ids import ObjectId, ProcessId

_ROUND_S = 0.1
"""The minimum time between two rounds."""


class ReclaimRequests:
    """The requests of the current round, and the clients that have not replied."""

    def __init__(self) -> None:
        self._round_started_at = -1.0
        self._objects: set[ObjectId] = set()
        """The objects that clients were asked to unpin in this round."""
        self._previous_objects: set[ObjectId] = set()
        """The same for the previous round."""
        self._awaiting_free: set[ProcessId] = set()
        self._awaiting_unpin: set[ProcessId] = set()
        """The clients that owe a FREE, and those that owe an UNPINNED."""

    def start_round_if_due(self, now: float, holders: Iterable[ProcessId]) -> bool:
        """Start a round if one is due, and return whether it was. ``holders`` must reply."""
        if now - self._round_started_at <= _ROUND_S:
            return False
        self._round_started_at = now
        self._previous_objects, self._objects = self._objects, set()
        self._awaiting_free = set(holders)
        return True

    def new_unpin_requests(
        self, pinned: dict[ProcessId, list[ObjectId]], *, is_awaited: bool = True
    ) -> dict[ProcessId, list[ObjectId]]:
        """Return the pins that were not queried in this round yet, and mark them as queried.

        Args:
            pinned: the pinned objects of each process.
            is_awaited: whether an allocation waits for the replies.
        """
        unqueried = {
            process: new
            for process, object_ids in pinned.items()
            if (new := [each for each in object_ids if each not in self._objects])
        }
        self._objects.update(*unqueried.values())
        if is_awaited:
            self._awaiting_unpin.update(unqueried)
        return unqueried

    def was_in_use(self, object_id: ObjectId) -> bool:
        """Return whether a pinned object was already queried in the previous round."""
        return object_id in self._previous_objects

    def freed(self, process: ProcessId) -> None:
        """Record that a process has returned its idle extents."""
        self._awaiting_free.discard(process)

    def unpinned(self, process: ProcessId) -> None:
        """Record that a process has unpinned the objects that it does not use."""
        self._awaiting_unpin.discard(process)

    def process_died(self, process: ProcessId) -> None:
        self.freed(process)
        self.unpinned(process)

    @property
    def all_replied(self) -> bool:
        """Return whether no reply is outstanding."""
        return not self._awaiting_free and not self._awaiting_unpin
