"""The lineage of a dead node, for who has its books now: what a task was, found by its number.

What    SealedLineage reads a copy once, a piece at a time, and notes where each batch is.
Never   runs anything; keeps arguments in memory: a record is read when it is asked for.
Spec    docs/explanation/cluster.md, "When a node dies".
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from typing import Any, Protocol

from zray.protocol.ids import ObjectId, ProcessId
from zray.protocol.packing import unpackb

from ..storage.lineage_log import unpack_blob


class _Copy(Protocol):
    """What this uses of the ledger that a copy is."""

    def blobs_behind(self, position: int) -> list[tuple[int, bytes]]: ...
    def read_blobs(self, position: int) -> list[tuple[int, bytes]]: ...


class SealedLineage:
    """What one job had submitted at a node that is dead.

    Args:
        copy: its ledger.
    """

    def __init__(self, copy: _Copy) -> None:
        self._copy = copy
        self.classes: dict[tuple[ProcessId, int], list[Any]] = {}
        """What clients called by a number: their functions with the options."""
        self._batches: dict[ProcessId, list[tuple[int, int, int]]] = {}
        """By client, in order: the number of the first task, how many there are, and where."""
        self._values: dict[ObjectId, int] = {}
        """Small values that others had references to, by object: where they are."""
        self._blobs: deque[tuple[int, bytes]] = deque()
        self._next = 0
        self._near: dict[int, bytes] = {}
        """Records that were read together, by position: the next one is mostly among them."""
        self.is_read = False
        """Whether find() knows all that is there."""

    def read_on(self) -> None:
        """Take in one more blob: some milliseconds at the most."""
        if not self._blobs:
            self._blobs.extend(self._copy.blobs_behind(self._next))
        if not self._blobs:
            self.is_read = True
            for batches in self._batches.values():
                batches.sort()
            return
        first, blob = self._blobs.popleft()
        self._next = first + 1
        for position, record in enumerate(unpack_blob(blob) or (), start=first):
            self._note(position, unpackb(record))

    def _note(self, position: int, record: list[Any]) -> None:
        kind, client, *rest = record
        if kind == "class":
            number, spec = rest
            self.classes[client, number] = spec
        elif kind == "tasks":
            _class, first, count, *_more = rest[0]
            self._batches.setdefault(client, []).append((first, count, position))
        elif kind == "value":
            self._values[client] = position

    def find(self, client: ProcessId, number: int) -> tuple[int, bytes] | None:
        """Return the first task of a task's batch, and the record; None: it is not here."""
        batches = self._batches.get(client, [])
        at = bisect_right(batches, (number, 1 << 62, 0)) - 1
        if at < 0:
            return None
        first, count, position = batches[at]
        record = self._record(position) if number < first + count else None
        return None if record is None else (first, record)

    def value(self, identity: ObjectId) -> bytes | None:
        """Return the outcome of an object, if it was small and its reference had left the node."""
        position = self._values.get(identity)
        record = None if position is None else self._record(position)
        if record is None:
            return None
        _kind, _identity, found = unpackb(record)
        return bytes(found)

    def _record(self, position: int) -> bytes | None:
        if position not in self._near:
            blobs = self._copy.read_blobs(position)
            self._near = {
                begin + at: record
                for begin, blob in blobs
                for at, record in enumerate(unpack_blob(blob) or ())
            }
        return self._near.get(position)
