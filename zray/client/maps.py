"""Encodes the items of f.map() so that each task gets what f.remote(item) would give it.

Immutable items are pickled together as a tuple, which the worker unpickles once. Any other item is
encoded as an ordinary call at the moment when the iterable yields it. Items of a list that share a
large part would each copy it, so they are pickled together as a list, which the worker unpickles
afresh for each item.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.client.arguments import Arguments, encode_arguments
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX, MAP_CHUNK_TASKS
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.serialization.blob import PLAIN
from zray.session.batches import MODE_CALLS, MODE_MAP

if TYPE_CHECKING:
    from zray.client.runtime import Runtime
    from zray.session.dependency_resolver import RefArgs

_SHARED_BYTES_PER_ITEM = 1024
"""A group has one item for so many shared bytes: unpickling an item costs about as much."""
_GROUP_MIN = 4


class Chunk(NamedTuple):
    """The encoded items of one batch."""

    mode: int
    items: int
    """With MODE_MAP, the number of items."""
    calls: list[tuple[ArgumentRecord, RefArgs]]
    """With MODE_CALLS a record for each item; with MODE_MAP one record for all of them."""
    keep: list[Any]


class MapEncoder:
    """Encodes the items of one map.

    Args:
        runtime: of the submitting process.
        spread: each item is a tuple of arguments, as for itertools.starmap().
    """

    def __init__(self, runtime: Runtime, *, spread: bool) -> None:
        self._runtime = runtime
        self._spread = spread
        self.chunks: list[Chunk] = []
        self._room_bytes = 0
        """The bytes that the last chunk can still take, if it has MODE_CALLS."""

    def add_sequence(self, items: Sequence[Any]) -> None:
        """Encode items that all exist already, so that none changes while the next is read."""
        iterator = iter(items)
        while chunk := tuple(islice(iterator, MAP_CHUNK_TASKS)):
            if _are_immutable(chunk):
                self._add_together(len(chunk), blob.encode(chunk))
                continue
            index = next_try = 0
            while index < len(chunk):
                arguments = self._encode(chunk[index])
                nbytes = arguments.encoded.nbytes
                if index >= next_try and nbytes >= _GROUP_MIN * _SHARED_BYTES_PER_ITEM:
                    group = chunk[index : index + nbytes // _SHARED_BYTES_PER_ITEM]
                    next_try = index + len(group)
                    if self._add_if_shared(group, nbytes):
                        index = next_try
                        continue
                self._add_call(arguments)
                index += 1

    def add_iterable(self, items: Iterable[Any]) -> None:
        """Encode each item before the iterable can change it for the next one."""
        immutable: list[Any] = []
        for item in items:
            if type(item) in PLAIN or _are_immutable((item,)):
                immutable.append(item)
                continue
            arguments = self._encode(item)
            if len(immutable) >= _GROUP_MIN:
                self.add_sequence(immutable)
            else:
                for each in immutable:
                    self._add_call(self._encode(each))
            immutable.clear()
            self._add_call(arguments)
        self.add_sequence(immutable)

    def _encode(self, item: Any) -> Arguments:
        return encode_arguments(self._runtime, item if self._spread else (item,), {})

    def _add_call(self, arguments: Arguments) -> None:
        record = arguments.place(self._runtime, self._runtime.slab, is_task=True)
        if self._room_bytes <= 0 or len(self.chunks[-1].calls) >= BATCH_TASKS_MAX:
            self.chunks.append(Chunk(MODE_CALLS, 0, [], []))
            self._room_bytes = BATCH_BYTES_MAX
        self.chunks[-1].calls.append((record, arguments.ref_args))
        self.chunks[-1].keep.extend(arguments.keep)
        self._room_bytes -= len(record.values) + sum(
            len(data) for _, data in record.entries.values()
        )

    def _add_if_shared(self, group: Sequence[Any], first_bytes: int) -> bool:
        """Encode items together if all of them take at most twice the bytes of the first."""
        given = (each for item in group for each in item) if self._spread else group
        if len(group) < _GROUP_MIN or any(isinstance(each, ObjectRef) for each in given):
            return False
        encoded = blob.encode(list(group))
        if encoded.nbytes > 2 * first_bytes:
            return False
        self._add_together(len(group), encoded)
        return True

    def _add_together(self, count: int, encoded: blob.Encoded) -> None:
        arguments = Arguments.of(encoded)
        record = arguments.place(self._runtime, is_task=True)
        self.chunks.append(Chunk(MODE_MAP, count, [(record, {})], arguments.keep))
        self._room_bytes = 0


def _are_immutable(items: Sequence[Any]) -> bool:
    """Return whether all items are numbers, strings, or tuples of those."""
    kinds = set(map(type, items)) - PLAIN
    if tuple in kinds:
        kinds.remove(tuple)
        if not _are_immutable([each for item in items if type(item) is tuple for each in item]):
            return False
    return kinds <= {complex, range, *arrays.reducers} - {arrays.array_type}


class MapResults:
    """Splits the lists in which plain results of a map arrive. Plain values run no user code."""

    def __init__(self) -> None:
        self._last: tuple[bytes, list[Any]] = (b"", [])

    def item(self, values: bytes, index: int) -> bytes:
        """Return the outcome of one item. Callers mostly ask for the next one afterwards."""
        if self._last[0] is not values:
            self._last = (values, blob.decode(values))
        return blob.pickled(self._last[1][index]).inband
