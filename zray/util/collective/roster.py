"""Tracks which ranks have arrived at a join or an exchange, and their payloads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class Roll:
    """The expected ranks, and the payloads of those that have arrived."""

    def __init__(self, ranks: Sequence[int]) -> None:
        self.ranks = tuple(ranks)
        self._brought: dict[int, Any] = {}

    def came(self, rank: int, payload: Any) -> None:
        """Record a rank's payload, replacing an earlier one."""
        self._brought[rank] = payload

    def went(self, rank: int, payload: Any) -> None:
        """Remove a rank, unless another process has taken its place."""
        if self._brought.get(rank) == payload:
            del self._brought[rank]

    def brought_by(self, rank: int) -> Any:
        return self._brought.get(rank)

    @property
    def here(self) -> list[Any]:
        """The payloads received so far."""
        return list(self._brought.values())

    @property
    def missing(self) -> list[int]:
        return [rank for rank in self.ranks if rank not in self._brought]

    @property
    def everything(self) -> list[Any]:
        """The payloads of all ranks, in rank order."""
        return [self._brought[rank] for rank in self.ranks]
