"""The memory that some ranks of one node share: two lanes for each.

What    In each round every rank writes into one of its lanes, then all meet, then it reads the
        lanes of the others. The next round has the other lanes, so that nobody writes where a
        slower rank still reads: whoever is two rounds ahead has met that rank in between.
Never   waits, or knows which operation is under way: see shm_algorithms.py, and intra_node.py.
"""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]
BYTES = np.dtype(np.uint8)


class Reads(Protocol):
    """What reads the memory of other ranks: see process_vm.py."""

    is_open: bool | None

    def read(self, place: int, address: int, into: Array) -> bool:
        """Fill an array with what another rank has at an address; False where it can't."""
        ...


class Lanes:
    """The lanes of some ranks, as one of them sees them.

    Args:
        memory: bytes of two lanes for each rank, one array for both.
        place: of this rank among them.
        size: how many ranks there are.
        reach: reads the memory of the others, if anything does.
    """

    def __init__(self, memory: Array, place: int, size: int, reach: Reads | None = None) -> None:
        self.place = place
        self.reach = reach
        self.size = size
        self.round = 0
        """How many rounds this rank has begun."""
        self.lane_bytes = memory.nbytes // (2 * size)
        self._bytes = memory.reshape(2, size, self.lane_bytes)
        self._views: dict[np.dtype[Any], tuple[list[Array], list[Array]]] = {}

    def _of(self, dtype: np.dtype[Any]) -> tuple[list[Array], list[Array]]:
        found = self._views.get(dtype)
        if found is None:
            even, odd = ([lane.view(dtype) for lane in lanes] for lanes in self._bytes)
            found = self._views[dtype] = (even, odd)
        return found

    def own(self, dtype: np.dtype[Any]) -> Array:
        """Return the lane that this rank may write before it meets the others again."""
        return self._of(dtype)[(self.round + 1) & 1][self.place]

    def met(self, dtype: np.dtype[Any]) -> list[Array]:
        """Return the lanes of all, as written before they met; until they meet again."""
        return self._of(dtype)[self.round & 1]
