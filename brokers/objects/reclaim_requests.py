"""Who was asked to give memory back, and has not answered.

What    A client is asked in turn for idle extents, and of each object that it knows the place of
        whether that is in use. When all have answered, nothing more comes of waiting for who waits
        for memory itself.
Never   asks, or reads a clock.
"""

from __future__ import annotations

from collections.abc import Iterable

from zray.protocol.ids import ObjectId, ProcessId

_AGAIN_S = 0.1
"""What is in use now may be asked for again after this."""


class Asked:
    """What the clients of one store were asked."""

    def __init__(self) -> None:
        self._at = -1.0
        self._objects: set[ObjectId] = set()
        """Those that it was asked about since then."""
        self._before: set[ObjectId] = set()
        """Those of the round before."""
        self._extents: set[ProcessId] = set()
        self._places: set[ProcessId] = set()
        """Who has not said which extents are idle, and which places it has forgotten."""

    def is_due(self, now: float, holders: Iterable[ProcessId]) -> bool:
        """Return whether to ask all for idle extents, of which these have some; notes that."""
        if now - self._at <= _AGAIN_S:
            return False
        self._at = now
        self._before, self._objects = self._objects, set()
        self._extents = set(holders)
        return True

    def about(
        self, pinned: dict[ProcessId, list[ObjectId]], *, is_awaited: bool = True
    ) -> dict[ProcessId, list[ObjectId]]:
        """Return what of this was not asked yet, and note that it is.

        Args:
            pinned: of each process, the objects that it knows the place of.
            is_awaited: somebody waits for the answers.
        """
        left = {
            process: new
            for process, identities in pinned.items()
            if (new := [each for each in identities if each not in self._objects])
        }
        self._objects.update(*left.values())
        if is_awaited:
            self._places.update(left)
        return left

    def was_in_use(self, identity: ObjectId) -> bool:
        """Return whether an object that is pinned still was asked about in the round before."""
        return identity in self._before

    def freed(self, process: ProcessId) -> None:
        """It has given back its idle extents."""
        self._extents.discard(process)

    def unpinned(self, process: ProcessId) -> None:
        """It has forgotten the places of what it does not use."""
        self._places.discard(process)

    def process_died(self, process: ProcessId) -> None:
        """It has no more to say."""
        self.freed(process)
        self.unpinned(process)

    @property
    def all_answered(self) -> bool:
        """Whether nobody has more to give, as far as was asked."""
        return not self._extents and not self._places
