"""Who has come to what: the ranks of a group that is being made, or of one exchange.

What    A machine. Each rank brings something, and all get everything when the last one has come.
Never   waits, or knows whether somebody lives.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class Roll:
    """What some ranks come to.

    Args:
        ranks: who is to come.
    """

    def __init__(self, ranks: Sequence[int]) -> None:
        self.ranks = tuple(ranks)
        self._brought: dict[int, Any] = {}

    def came(self, rank: int, brought: Any) -> None:
        """A rank is here; one that comes again brings something new."""
        self._brought[rank] = brought

    def went(self, rank: int, brought: Any) -> None:
        """A rank has given up, unless another one has taken its place."""
        if self._brought.get(rank) == brought:
            del self._brought[rank]

    def brought_by(self, rank: int) -> Any:
        """Return what a rank has brought; None where it has not come."""
        return self._brought.get(rank)

    @property
    def here(self) -> list[Any]:
        """What those have brought who have come."""
        return list(self._brought.values())

    @property
    def missing(self) -> list[int]:
        """Who has not come."""
        return [rank for rank in self.ranks if rank not in self._brought]

    @property
    def everything(self) -> list[Any]:
        """What they have brought, in the order of the ranks."""
        return [self._brought[rank] for rank in self.ranks]
