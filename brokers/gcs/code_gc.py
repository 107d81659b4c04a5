"""Garbage collection of the code table: functions, classes, source texts and uploaded files.

Values refer to code by its hash, and pass from job to job through named actors, so the code of an
ended job may still be in use. zray does not count those references. It deletes all code at a
quiescent moment instead, when no job runs and no actor outlives one. Each process uploads the code
that it uses, so a later job does not miss any.
"""

from __future__ import annotations

from typing import Any

from zray.protocol import knobs
from zray.protocol.detached_jobs import RETRY_ROWS
from zray.protocol.journal_records import RECORD_PREFIX

from ..storage.store import Delete, State, Write
from . import commands
from .apply_deaths import SLICE_BYTES, SLICE_ROWS, job_key

COLLECT_AFTER = 500
"""A collection is due when the table has gained this many rows."""

_SCAN_ROWS = knobs.tunes(8, tiny=1)
"""A scan loads the values, and one chunk may have a megabyte."""


def detached_key(actor: bytes) -> bytes:
    """Return the key, in the table "cluster", that marks a living detached actor without a name."""
    return b"detached\0" + actor


def is_quiescent(state: State) -> bool:
    """Return whether the cluster has no job and no actor that runs or may be started again."""
    roots = [("cluster", prefix) for prefix in (job_key(b""), detached_key(b""), RECORD_PREFIX)]
    roots += [("names", b""), ("kv", RETRY_ROWS)]
    return not any(state.scan(table, prefix, 1).entries for table, prefix in roots)


def next_slice(state: State) -> list[Write]:
    """Return the deletions of the first rows of the code table.

    The head row of a function sorts before its other chunks, so a collection that stops halfway
    leaves no function visible without its chunks.
    """
    writes: list[Write] = []
    nbytes, after = 0, b""
    while len(writes) < SLICE_ROWS and nbytes < SLICE_BYTES:
        page = state.scan("functions", b"", _SCAN_ROWS, after=after)
        writes += [Delete("functions", key) for key, _entry in page.entries]
        if not page.more:
            break
        nbytes += sum(len(entry.value) for _key, entry in page.entries)
        after = page.entries[-1][0]
    return writes


def collect(state: State, command: commands.CodeCollect, _now: float) -> tuple[Any, list[Write]]:
    """Apply CODE_COLLECT."""
    writes = next_slice(state) if is_quiescent(state) else []
    return (command if writes else None), writes
