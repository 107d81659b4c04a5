"""Runs GCS commands on a node's local tables, inside the node's own process.

The handlers are those of the GCS (apply.py). The fields are not validated, because the node builds
them itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zray.errors import GcsError

from ..storage.store import State, Writable
from ..storage.write_batch import WriteBatch
from .apply import HANDLERS
from .records import code_hash

_PAGE_LEN = 1_000


def run(
    store: Writable, commands: Iterable[tuple[str, tuple[Any, ...]]], now: float = 0.0
) -> list[Any]:
    """Run commands in order in one commit, and return their results.

    Args:
        store: the tables, which must have no other writer.
        commands: the name and the fields of each command, as commands.py defines them.
        now: wall-clock time in seconds.

    Raises:
        GcsError: a command is refused, or the store can't be written. No command took effect.
    """
    state = WriteBatch(store)
    results = []
    for name, fields in commands:
        result, writes = HANDLERS[name](state, fields, now)
        if writes:
            state.write(writes)
        results.append(result)
    if state.changes:
        store.commit(state.changes)
    return results


def read(state: State, name: str, *fields: Any) -> Any:
    """Return the result of a read-only command.

    Raises:
        GcsError: the command is refused, or the store can't be read.
    """
    return HANDLERS[name](state, fields, 0.0)[0]


def read_all(state: State, name: str, *fields: Any) -> list[Any]:
    """Return all pages of a list command. `fields` excludes the limit and the cursor."""
    items: list[Any] = []
    after: bytes | None = b""
    while after is not None:
        page, after = read(state, name, *fields, _PAGE_LEN, after)
        items += page
    return items


def read_function(state: State, function_id: bytes) -> bytes | None:
    """Return the code of a function by its hash, or None.

    Raises:
        GcsError: a chunk is missing or damaged.
    """
    head = read(state, "FUNCTION_GET", function_id, 0)
    if head is None:
        return None
    code_bytes, first = head
    code: bytes = first
    if code_bytes > len(first):
        # All chunks but the last are as long as the first.
        count = -(-code_bytes // len(first))
        rest = [read(state, "FUNCTION_GET", function_id, index)[1] for index in range(1, count)]
        code = b"".join((first, *rest))
    if code_hash(code) != function_id:
        raise GcsError(f"code {function_id.hex()} is damaged in the tables of this node")
    return code
