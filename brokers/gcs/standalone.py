"""The commands of the GCS, done by a node in its own process.

What    run() applies the rules that the GCS applies, in a commit of their own; what only reads
        needs none.
Never   decides; checks fields (commands.py): who calls has made them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zray.errors import GcsError

from ..storage.store import State, Writable
from ..storage.write_batch import Overlay
from .apply import RULES
from .records import code_hash

_PAGE_LEN = 1_000


def run(
    store: Writable, commands: Iterable[tuple[str, tuple[Any, ...]]], now: float = 0.0
) -> list[Any]:
    """Do commands, each after the one before it, in one commit; returns their results.

    Args:
        store: written by nobody else.
        commands: the name and the fields of each, which are what commands.py says.
        now: wall-clock time in seconds.

    Raises:
        GcsError: a command is refused, or the store can't be written; none has happened.
    """
    state = Overlay(store)
    results = []
    for name, fields in commands:
        result, writes = RULES[name](state, fields, now)
        if writes:
            state.write(writes)
        results.append(result)
    if state.changes:
        store.commit(state.changes)
    return results


def read(state: State, name: str, *fields: Any) -> Any:
    """Return the result of a command that changes nothing.

    Raises:
        GcsError: it is refused, or the store can't be read.
    """
    return RULES[name](state, fields, 0.0)[0]


def read_all(state: State, name: str, *fields: Any) -> list[Any]:
    """Return all that a command lists page by page; `fields` are those before a page's."""
    found: list[Any] = []
    after: bytes | None = b""
    while after is not None:
        page, after = read(state, name, *fields, _PAGE_LEN, after)
        found += page
    return found


def function_of(state: State, name: bytes) -> bytes | None:
    """Return the code of a function by its hash, or None.

    Raises:
        GcsError: a part is missing or damaged.
    """
    found = read(state, "FUNCTION_GET", name, 0)
    if found is None:
        return None
    code_bytes, first = found
    code: bytes = first
    if code_bytes > len(first):
        # All chunks but the last are as long as the first.
        count = -(-code_bytes // len(first))
        rest = [read(state, "FUNCTION_GET", name, index)[1] for index in range(1, count)]
        code = b"".join((first, *rest))
    if code_hash(code) != name:
        raise GcsError(f"code {name.hex()} is damaged in the tables of this node")
    return code
