"""Where the table of placement groups is: in this node, or in the GCS of its cluster.

What    Two stores with one interface: transact() and get(), answered by callback, and every change
        told in order. OwnStore is in memory; the other one is in gcs_store.py.
Never   decides: the rules of the GCS do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ..gcs.apply import RULES
from ..storage.memory_store import MemoryStore
from ..storage.write_batch import Overlay
from .transactions import TABLE, Transaction

Done = Callable[[Any, Exception | None], None]
"""Called once with (result, None) or (None, error)."""

OnChange = Callable[[bool, list[tuple[bytes, bytes | None]]], None]
"""Called with whether this is the whole table, and pairs of key and value; None: it is gone."""


class GroupStore(Protocol):
    """The table, wherever it is."""

    def transact(self, transaction: Transaction, done: Done, *, patient: bool = False) -> None:
        """Write if all comparisons hold; `done` gets whether they did."""
        ...

    def get(self, key: bytes, done: Done) -> None:
        """`done` gets the value, or None."""
        ...


class OwnStore:
    """Of a node that shares it with nobody.

    Args:
        on_change: told of the empty table, and then of each change.
    """

    def __init__(self, on_change: OnChange) -> None:
        self._store = MemoryStore()
        self._on_change = on_change
        on_change(True, [])

    def transact(self, transaction: Transaction, done: Done, *, patient: bool = False) -> None:
        """Write if all comparisons hold; `done` gets whether they did."""
        state = Overlay(self._store)
        (holds, _found), writes = RULES["TRANSACT"](state, (*transaction, []), 0.0)
        state.write(writes)
        self._store.commit(state.changes)
        if state.changes:
            self._on_change(False, [(change.key, change.value) for change in state.changes])
        done(holds, None)

    def get(self, key: bytes, done: Done) -> None:
        """`done` gets the value, or None."""
        entry = self._store.get(TABLE, key)
        done(None if entry is None else entry.value, None)
