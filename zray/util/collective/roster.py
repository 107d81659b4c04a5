"""Tracks which ranks have arrived at a join or an exchange, and their payloads."""

from collections.abc import Sequence
from typing import Any


class Arrivals:
    """The expected ranks, and the payloads of those that have arrived."""

    def __init__(self, ranks: Sequence[int]) -> None:
        self.ranks = tuple(ranks)
        self._payloads: dict[int, Any] = {}

    def add(self, rank: int, payload: Any) -> None:
        """Record a rank's payload, replacing an earlier one."""
        self._payloads[rank] = payload

    def remove(self, rank: int, payload: Any) -> None:
        """Remove a rank, unless another process has taken its place."""
        if self._payloads.get(rank) == payload:
            del self._payloads[rank]

    def payload_of(self, rank: int) -> Any:
        return self._payloads.get(rank)

    @property
    def received(self) -> list[Any]:
        """The payloads received so far."""
        return list(self._payloads.values())

    @property
    def missing(self) -> list[int]:
        return [rank for rank in self.ranks if rank not in self._payloads]

    @property
    def all_payloads(self) -> list[Any]:
        """The payloads of all ranks, in rank order."""
        return [self._payloads[rank] for rank in self.ranks]
