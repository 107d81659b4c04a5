"""Checksums of tasks' results, which show whether another attempt has produced the same value.

Equal values of a deterministic task have equal pickles, because all workers of a cluster share
their hash seed. The checksum is therefore a hash of the encoded bytes, which costs less than one
copy of them. Some parts are the exception: code that is pickled by value, the references that the
task has created, and torch's storages. Their pickles contain ids that differ between workers, so a
value with such a part is pickled a second time without those ids.

recovery/checksums.py serves journals instead. Its format is stored, and it skips the objects of
libraries, such as a DataFrame, which must count here.
"""

from __future__ import annotations

import pickle
import sys
from functools import cache, partial
from types import CellType, FunctionType
from typing import Any

from xxhash import xxh3_64, xxh3_64_intdigest

from zray.protocol.fields import COUNT_BOUND
from zray.protocol.ids import ProcessId, owner_of
from zray.serialization import blob, reducers
from zray.serialization.snapshots import is_by_reference

_UNSTABLE_NAMES = (b"cloudpickle", b".class_cache", b".closures", b"torch.storage")
"""The modules that a pickle names if it has by-value code or a storage."""


def checksum_of(value: Any, encoded: blob.Encoded, worker: ProcessId) -> int:
    """Return the checksum of a result and its encoding. It is never zero."""
    inband, buffers = encoded.inband, encoded.buffers
    hashed = xxh3_64()
    if encoded.refs or any(map(inband.__contains__, _UNSTABLE_NAMES)):
        if type(value) is blob.EncodedSnapshot:  # Its generator may have changed it since.
            value = blob.decode(blob.to_bytes(encoded))
        pickler = partial(_stable_pickler(), worker)
        inband = reducers.dump_by_value(value, lambda each: hashed.update(each.raw()), pickler)
    else:
        for buffer in buffers:
            hashed.update(buffer)
    hashed.update(inband)
    return hashed.intdigest() % COUNT_BOUND or 1


def extended(prefix: int, item: int) -> int:
    """Return the checksum of a stream's items, given that of the earlier ones and of the last."""
    return xxh3_64_intdigest(item.to_bytes(8), prefix) % COUNT_BOUND or 1


@cache
def _stable_pickler() -> Any:
    base: Any = reducers.by_value_pickler()

    class StablePickler(base):  # type: ignore[misc]
        """Writes a pickle that is only hashed, and that cannot be loaded."""

        def __init__(self, worker: ProcessId, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self._worker = worker

        def reducer_override(self, value: Any) -> Any:
            parts = _stable_parts(value, self._worker)
            if parts is None:
                return super().reducer_override(value)
            return list, (), None, iter(parts)  # Unlike arguments, items may form a cycle.

    return StablePickler


def _stable_parts(value: Any, worker: ProcessId) -> list[Any] | None:
    """Return what counts of an object whose pickle differs between workers, or else None."""
    kind: Any = type(value)
    if kind is FunctionType and not is_by_reference(value):
        cells = [each for each in value.__closure__ or () if each != CellType()]
        captured = [each.cell_contents for each in cells]
        return [value.__qualname__, value.__defaults__, value.__kwdefaults__, *captured]
    if issubclass(kind, type):
        return None if is_by_reference(value) else [value.__qualname__]
    if kind in reducers.reducers_of_refs:
        refs: list[Any] = []
        reducers.reducers_of_refs[kind](value, refs)
        return [each.id for each in refs if owner_of(each.id) != worker]
    if kind.__module__ == "torch.storage":
        torch: Any = sys.modules["torch"]
        flat = torch.empty(0, dtype=torch.uint8).set_(value.untyped().cpu())
        return [pickle.PickleBuffer(flat.clone().numpy())]
    return None
