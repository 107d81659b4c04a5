"""The index of the function table, and the commands with which a collector deletes entries.

The table has functions, classes, source texts and archives, of up to 100 MiB each. The index has a
small row for each of them, so that a collector (handlers/code_collector.py) never reads the code.

Every upload, also that of an entry that exists, gives the entry a new stamp. A deletion names the
stamp that the collector has seen, so it spares an entry that a process has uploaded again.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from zray.protocol.code_ids import CODE_ID_BYTES, ids_in_entry
from zray.protocol.packing import unpackb

from ..storage.store import Delete, Put, State, Write
from . import commands
from .apply_deaths import SLICE_BYTES, SLICE_ROWS, Applied, record_of
from .commands import CHUNK_BYTES_MAX, CODE_INDEX
from .records import Record

LAST_STAMP = b"\0"
"""The key of the row that has the latest stamp. It sorts before the rows of the entries."""
_AFTER_CHUNKS = b"\xff\xff"
"""An id with this suffix sorts after the keys of all its chunks."""


class IndexRow(Record, frozen=True):
    """The row of one entry of the function table."""

    stamp: int
    nbytes: int
    names: Sequence[bytes]
    """The other entries that this one needs: the parts of an archive, or the text of a function."""


def _stamped(state: State, code_id: bytes, row: IndexRow) -> list[Write]:
    last = state.get(CODE_INDEX, LAST_STAMP)
    stamp = 1 if last is None else int.from_bytes(last.value) + 1
    return [
        Put(CODE_INDEX, LAST_STAMP, stamp.to_bytes(8)),
        Put(CODE_INDEX, code_id, replace(row, stamp=stamp).pack()),
    ]


def add(state: State, code_id: bytes, code: bytes) -> list[Write]:
    """Return the writes that index a new entry. The entries that it names were uploaded first."""
    names = sorted(each for each in ids_in_entry(code) if state.get("functions", each) is not None)
    return _stamped(state, code_id, IndexRow(0, len(code), names))


def touch(state: State, code_id: bytes) -> list[Write]:
    """Return the writes that record another upload of an entry."""
    row = record_of(state, CODE_INDEX, code_id, IndexRow)
    if row is None:
        return add(state, code_id, _read(state, code_id))
    return _stamped(state, code_id, row)


def _chunk_keys(code_id: bytes, nbytes: int) -> list[bytes]:
    return [code_id + index.to_bytes(2) for index in range(1, -(-nbytes // CHUNK_BYTES_MAX))]


def _read(state: State, code_id: bytes) -> bytes:
    head = state.get("functions", code_id)
    assert head is not None
    _schema, nbytes, first = unpackb(head.value)
    rest = (state.get("functions", key) for key in _chunk_keys(code_id, nbytes))
    return b"".join([first, *(each.value for each in rest if each is not None)])


def index_next(state: State, command: commands.CodeIndex, _now: float) -> Applied:
    """Apply CODE_INDEX: index the next entry that a release without an index has stored."""
    after, nbytes = command.after, 0
    for _ in range(SLICE_ROWS):
        rows = state.scan("functions", b"", 1, after=after).entries
        if not rows:
            return None, []
        key, entry = rows[0]
        after = key[:CODE_ID_BYTES] + _AFTER_CHUNKS
        # Without the first chunk, the upload is unfinished.
        if len(key) == CODE_ID_BYTES and state.get(CODE_INDEX, key) is None:
            return after, touch(state, key)
        nbytes += len(entry.value)
        if nbytes >= SLICE_BYTES:
            break
    return after, []


def delete(state: State, command: commands.CodeDelete, _now: float) -> Applied:
    """Apply CODE_DELETE. An entry goes in one commit, so an upload never finds half of it."""
    row = record_of(state, CODE_INDEX, command.hash, IndexRow)
    if row is None or row.stamp != command.stamp:
        return False, []
    keys = [command.hash, *_chunk_keys(command.hash, row.nbytes)]
    return True, [Delete(CODE_INDEX, command.hash), *(Delete("functions", key) for key in keys)]
