"""Runs GCS commands on a node's local tables, inside the node's own process.

The handlers are those of the GCS (apply.py). The fields are not validated, because the node builds
them itself.
"""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from zray.errors import GcsError
from zray.protocol.code_ids import code_hash

from ..storage.store import State, Writable
from ..storage.write_batch import WriteBatch
from .apply import apply
from .commands import Command, FunctionGet, Paged


def run(store: Writable, commands: Iterable[Command], now: float = 0.0) -> list[Any]:
    """Run commands in order in one commit, and return their results.

    Args:
        store: the tables, which must have no other writer.
        now: wall-clock time in seconds.

    Raises:
        GcsError: a command is refused, or the store can't be written. No command took effect.
    """
    state = WriteBatch(store)
    results = []
    for command in commands:
        result, writes = apply(state, command, now)
        if writes:
            state.write(writes)
        results.append(result)
    if state.changes:
        store.commit(state.changes)
    return results


def read(state: State, command: Command) -> Any:
    """Return the result of a read-only command.

    Raises:
        GcsError: the command is refused, or the store can't be read.
    """
    return apply(state, command, 0.0)[0]


def read_all(state: State, command: Paged) -> list[Any]:
    """Return all pages of a list command."""
    items: list[Any] = []
    after: bytes | None = b""
    while after is not None:
        page, after = read(state, replace(command, after=after))
        items += page
    return items


def read_function(state: State, function_id: bytes) -> bytes | None:
    """Return the code of a function by its hash, or None.

    Raises:
        GcsError: a chunk is missing or damaged.
    """
    head = read(state, FunctionGet(function_id, 0))
    if head is None:
        return None
    code_bytes, first = head
    code: bytes = first
    if code_bytes > len(first):
        # All chunks but the last are as long as the first.
        count = -(-code_bytes // len(first))
        rest = [read(state, FunctionGet(function_id, index))[1] for index in range(1, count)]
        code = b"".join((first, *rest))
    if code_hash(code) != function_id:
        raise GcsError(f"code {function_id.hex()} is damaged in the tables of this node")
    return code
