"""Searches the objects of one node for the code that their values name.

Only a pickle can name code, so the search skips the buffers of arrays. It reads in short steps,
between which the node does other work and an object may be spilled, restored or freed.
"""

import struct
from collections.abc import AsyncIterator

from zray.protocol import knobs
from zray.protocol.code_ids import MATCH_BYTES, ids_in_pickle
from zray.protocol.outcome import BLOB, BLOB_ALIGNMENT_BYTES, BLOB_HEADER

from ..objects.store import Store
from ..objects.types import ObjectEntry
from ..processes.loop import Loop

_STEP_BYTES = knobs.tunes(1 << 20, tiny=64)
_OBJECT_BYTES = 2048
"""The search of an object takes as long as that of this many more bytes."""
_LENGTH = struct.Struct("<Q")


async def named_by_objects(store: Store, loop: Loop) -> set[bytes]:
    """Return the ids in the values that this node has, in memory or on disk."""
    named: set[bytes] = set()
    step_bytes = 0
    for entry in [*store.directory.entries.values()]:
        async for part in _parts(store, entry):
            named.update(ids_in_pickle(part))
            step_bytes += _OBJECT_BYTES + len(part)
            if step_bytes >= _STEP_BYTES:
                step_bytes = 0
                await loop.sleep(0)
    return named


async def _parts(store: Store, entry: ObjectEntry) -> AsyncIterator[bytes]:
    yield entry.outcome or b""
    for start in range(0, await _pickle_end(store, entry), _STEP_BYTES):
        yield await store.read_part(entry, start, _STEP_BYTES + MATCH_BYTES)


async def _pickle_end(store: Store, entry: ObjectEntry) -> int:
    """Return the number of an object's leading bytes that may belong to a pickle."""
    header = await store.read_part(entry, 0, BLOB_HEADER.size)
    if len(header) < BLOB_HEADER.size or header[0] != BLOB:
        return entry.nbytes if header else 0
    _tag, _version, _codec, count, inband_bytes = BLOB_HEADER.unpack(header)
    end: int = BLOB_HEADER.size + inband_bytes
    lengths = await store.read_part(entry, end, count * _LENGTH.size)
    if len(lengths) != count * _LENGTH.size:
        return entry.nbytes
    padding = _LENGTH.size + BLOB_ALIGNMENT_BYTES
    buffer_bytes = sum(length + padding for (length,) in _LENGTH.iter_unpack(lengths))
    # In a slab, more blobs follow the first.
    return end if end + buffer_bytes >= entry.nbytes else entry.nbytes
