"""The double buffers that the ranks of one node share. Each rank has two, called lanes.

In each round a rank writes one of its lanes, passes a barrier, and reads the other ranks' lanes.
Rounds alternate between the two lanes, so no rank overwrites data that a slower rank still reads: a
rank cannot get two rounds ahead without passing a barrier with it.
"""

from typing import Any, Protocol

import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]
BYTES = np.dtype(np.uint8)


class PeerReader(Protocol):
    """A reader of other ranks' memory (process_vm.py)."""

    is_allowed: bool | None

    def read(self, local_rank: int, address: int, into: Array) -> bool:
        """Fill an array from an address in another rank, and return whether that succeeded."""
        ...


class Lanes:
    """One rank's view of the lanes of several ranks.

    Args:
        memory: the bytes of all lanes.
        local_rank: this rank's index among the `size` ranks.
    """

    def __init__(
        self, memory: Array, local_rank: int, size: int, peer_reader: PeerReader | None = None
    ) -> None:
        self.local_rank = local_rank
        self.peer_reader = peer_reader
        self.size = size
        self.round = 0
        """The number of rounds that this rank has started."""
        self.lane_bytes = memory.nbytes // (2 * size)
        self._bytes = memory.reshape(2, size, self.lane_bytes)
        self._views: dict[np.dtype[Any], tuple[list[Array], list[Array]]] = {}

    def _typed(self, dtype: np.dtype[Any]) -> tuple[list[Array], list[Array]]:
        views = self._views.get(dtype)
        if views is None:
            even, odd = ([lane.view(dtype) for lane in lanes] for lanes in self._bytes)
            views = self._views[dtype] = (even, odd)
        return views

    def write_lane(self, dtype: np.dtype[Any]) -> Array:
        """Return the lane that this rank may write before the next barrier."""
        return self._typed(dtype)[(self.round + 1) & 1][self.local_rank]

    def read_lanes(self, dtype: np.dtype[Any]) -> list[Array]:
        """Return the lanes written before the last barrier. They are valid until the next one."""
        return self._typed(dtype)[self.round & 1]
