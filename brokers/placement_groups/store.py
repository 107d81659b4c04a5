"""The interface to the placement group table, and its in-memory implementation.

A store replies by callback and reports every change in order. gcs_store.py has the implementation
for a cluster.
"""

from collections.abc import Callable
from typing import Any, Protocol

from ..gcs import commands as gcs_commands
from ..gcs.apply import apply
from ..storage.memory_store import MemoryStore
from ..storage.write_batch import WriteBatch
from .transactions import TABLE, Transaction

Done = Callable[[Any, Exception | None], None]
"""Called once with (result, None) or (None, error)."""

OnChange = Callable[[bool, list[tuple[bytes, bytes | None]]], None]
"""Called with whether this is a full snapshot, and with (key, value) pairs. The value of a deleted
key is None."""


class GroupStore(Protocol):
    """The storage of the placement group table."""

    def transact(self, transaction: Transaction, done: Done, *, no_timeout: bool = False) -> None:
        """Apply the writes if all comparisons hold, and call `done` with whether they did."""
        ...

    def get(self, key: bytes, done: Done) -> None:
        """Call `done` with the value of a key, or with None."""
        ...


class LocalStore:
    """The GroupStore of a standalone node. It evaluates transactions with the GCS's own code.

    Args:
        on_change: called with the empty table, and then with each change.
    """

    def __init__(self, on_change: OnChange) -> None:
        self._store = MemoryStore()
        self._on_change = on_change
        on_change(True, [])

    def transact(self, transaction: Transaction, done: Done, *, no_timeout: bool = False) -> None:
        state = WriteBatch(self._store)
        (succeeded, _results), writes = apply(state, gcs_commands.Transact(*transaction, []), 0.0)
        state.write(writes)
        self._store.commit(state.changes)
        if state.changes:
            self._on_change(False, [(change.key, change.value) for change in state.changes])
        done(succeeded, None)

    def get(self, key: bytes, done: Done) -> None:
        entry = self._store.get(TABLE, key)
        done(None if entry is None else entry.value, None)
