"""A node's copy of the autoscaler's status, for `status`, `why` and the warnings to drivers."""

from collections.abc import Iterable
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol.autoscaling import Shape, TypeStatus
from zray.protocol.codec import matches
from zray.protocol.fields import Amounts, Count

_VALID_S = 10.0
"""An autoscaler that has not polled for this long counts as stopped."""
_Status = list[tuple[str, Amounts, dict[str, str], Count, Count, Count, Count, str, str]]


class AutoscalerStatus:
    """The node types as of the autoscaler's last poll."""

    def __init__(self) -> None:
        self._types: list[TypeStatus] = []
        self._valid_until = 0.0

    def update(self, rows: Any, now: float) -> None:
        if not matches(rows, _Status):
            raise RemoteProtocolError("the autoscaler's status is malformed")
        self._types, self._valid_until = [TypeStatus(*row) for row in rows], now + _VALID_S

    def types(self, now: float) -> list[TypeStatus]:
        """Return the node types, or none if no autoscaler runs."""
        return self._types if now < self._valid_until else []

    def _fitting(self, shapes: Iterable[Shape], now: float) -> list[TypeStatus]:
        wanted = set(shapes)
        types = self.types(now)
        return [each for each in types if any(s.fits(each.resources, each.labels) for s in wanted)]

    def is_adding_node(self, shapes: Iterable[Shape], now: float) -> bool:
        """Return whether a node for one of these shapes is on its way."""
        return any(each.is_growing for each in self._fitting(shapes, now))

    def explain(self, shapes: Iterable[Shape], now: float) -> str:
        """Return a clause to append to the reason why work waits, or "" without an autoscaler."""
        if not self.types(now):
            return ""
        fitting = " and ".join(map(str, self._fitting(shapes, now)))
        return f"; the autoscaler has {fitting or 'no node type for it'}"
