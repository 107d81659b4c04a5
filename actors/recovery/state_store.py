"""The interface to a journaled actor's state, which is its instance or the rows of a shard."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zray.journal.checkpoints import ShardRecord, StoredRef
from zray.journal.journal import Journal
from zray.refs import restore

from .ledger import Ledger


class StateStore:
    """The steps of a commit and of a start that depend on the kind of the state.

    This class serves an actor whose attributes are its whole state. ShardStore overrides it.
    """

    has_changes = False
    """Whether the state outside the instance's attributes has changed since the last checkpoint."""
    loaded_numbers = 0
    """The count of the numbers that objects and timers have taken when that state was loaded."""

    def before_checkpoint(self) -> None:
        """Bring the instance's attributes up to date, because they are about to be pickled."""

    def update_ledger(self, _ledger: Ledger, /) -> None:
        """Put the references that the pickle lacks into the ledger."""

    def write_changes(self, _journal: Journal, /, *, is_complete: bool) -> None:
        """Append the state outside those attributes. The checkpoint that follows commits it."""

    def record(self) -> ShardRecord:
        """Return what the checkpoint must say about the state outside those attributes."""
        return _NO_ROWS

    def after_checkpoint(self, _sync: Callable[[], None], /) -> None:
        """Use a new checkpoint. The function waits until the disk and the replica have it."""

    def has_open_calls(self) -> bool:
        """Return whether the state lists calls that the code which began them must finish."""
        return False

    def keep_texts(self, _code: Mapping[bytes, bytes], /) -> None:
        """Keep those of a journal's CODE records that the state outside it may need."""

    def check_code(self) -> None:
        """Raise if new code cannot load the state outside those attributes."""


class HasStore:
    """The base of an actor class whose __zray_start__ opens a StateStore of its own."""

    store: StateStore
    _rows: Any
    """None in a checkpoint whose rows are in ROWS records."""
    _live: dict[bytes, list[Any]]


def restore_references(value: object, references: Iterable[StoredRef]) -> None:
    """Give a shard that has just been unpickled the references of its checkpoint's header."""
    if isinstance(value, HasStore):
        for each in references:
            value._live[each.name] = [restore(each.id, each.inlined), each.row_count]


def restore_rows(value: object, rows: Mapping[bytes, bytes | None]) -> None:
    """Complete an instance that has just been loaded from a checkpoint."""
    if isinstance(value, HasStore) and value._rows is None:
        value._rows = {**rows}


_INSTANCE_STORE = StateStore()
_NO_ROWS = ShardRecord()


def store_of(value: object) -> StateStore:
    """Return the store of an actor's instance."""
    return value.store if isinstance(value, HasStore) else _INSTANCE_STORE
