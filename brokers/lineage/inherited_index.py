"""An index into the replica of a dead node's lineage, with which its successor finds tasks.

The index is built in small steps and holds only positions. A record is read when it is needed, so
task arguments do not stay in memory.
"""

from bisect import bisect_right
from collections import deque
from typing import Any, Protocol

from zray.protocol.ids import ObjectId, ProcessId
from zray.protocol.packing import unpackb

from ..storage.lineage_log import unpack_blob


class _Replica(Protocol):
    """The part of LineageLog that the index reads."""

    def blobs_from(self, position: int) -> list[tuple[int, bytes]]: ...
    def read_blobs(self, position: int) -> list[tuple[int, bytes]]: ...


class LineageIndex:
    """The index of the tasks and values that one job recorded on a dead node."""

    def __init__(self, replica: _Replica) -> None:
        self._replica = replica
        self.classes: dict[tuple[ProcessId, int], list[Any]] = {}
        """The spec of each task class, by (client, class number)."""
        self._batches: dict[ProcessId, list[tuple[int, int, int]]] = {}
        """By client, sorted: the first task number, the task count and the position of each batch.
        """
        self._values: dict[ObjectId, int] = {}
        """The position of each small value whose reference was shared."""
        self._blobs: deque[tuple[int, bytes]] = deque()
        self._next = 0
        self._cache: dict[int, bytes] = {}
        """The records of the last read, by position. The next record is usually among them."""
        self.is_complete = False
        """Whether the whole replica has been indexed."""

    def index_next_blob(self) -> None:
        """Index one more blob, which takes a few milliseconds at most."""
        if not self._blobs:
            self._blobs.extend(self._replica.blobs_from(self._next))
        if not self._blobs:
            self.is_complete = True
            for batches in self._batches.values():
                batches.sort()
            return
        first, blob = self._blobs.popleft()
        self._next = first + 1
        for position, record in enumerate(unpack_blob(blob) or (), start=first):
            self._index_record(position, unpackb(record))

    def _index_record(self, position: int, record: list[Any]) -> None:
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
        """Return the first task number and the record of a task's batch, or None."""
        batches = self._batches.get(client, [])
        index = bisect_right(batches, (number, 1 << 62, 0)) - 1
        if index < 0:
            return None
        first, count, position = batches[index]
        record = self._record(position) if number < first + count else None
        return None if record is None else (first, record)

    def value(self, object_id: ObjectId) -> bytes | None:
        """Return an object's outcome, if its reference had left its owner."""
        position = self._values.get(object_id)
        record = None if position is None else self._record(position)
        if record is None:
            return None
        _kind, _object_id, outcome = unpackb(record)
        return bytes(outcome)

    def _record(self, position: int) -> bytes | None:
        if position not in self._cache:
            blobs = self._replica.read_blobs(position)
            self._cache = {
                begin + offset: record
                for begin, blob in blobs
                for offset, record in enumerate(unpack_blob(blob) or ())
            }
        return self._cache.get(position)
