"""Reads the rows of one key's stored collections (zray/stored_collections.py)."""

from contextlib import suppress
from functools import cached_property
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import knobs
from zray.serialization.content_hash import ContentHasher
from zray.serialization.contents import Coverage
from zray.stored_collections import Cell, StoredCollection, StoredDict, loading

from .database import ITEM, slot_of

if TYPE_CHECKING:
    from .shard_store import ShardStore
    from .undo_log import UndoLog

_INDEX_BIAS = 1 << 63
"""Negative indices sort before the others."""
_SAMPLED_ITEMS = knobs.tunes(2)
"""The items at each end of a collection that an upgrade tries to load before it commits."""


class ItemReader:
    """The Rows of one loaded instance (any thread)."""

    def __init__(self, store: ShardStore, packed: bytes) -> None:
        self.store, self.packed = store, packed
        self.ids: set[bytes] = set()
        """The collections in its stored state."""
        self.snapshots: dict[bytes, tuple[UndoLog, int]] = {}
        """For a read-only method, the log of each collection and the number of its snapshot."""
        self.collections: list[StoredCollection] = []

    @property
    def label(self) -> str:
        return self.store.label(self.packed)

    @cached_property
    def prefix(self) -> bytes:
        return ITEM + slot_of(self.packed)

    def load(self, state: bytes) -> Any:
        """Return the instance with a stored state. Its collections read through this object."""
        token = loading.set(self)
        try:
            return self.store.codec.decode(state)
        except errors.SerializationError as error:
            text = f"the stored state of {self.label} can't be loaded: {error}"
            raise errors.SerializationError(text) from error.__cause__
        finally:
            loading.reset(token)

    def on_loaded(self, collection: StoredCollection, /) -> None:
        self.ids.add(collection._id)
        self.collections.append(collection)

    def read(self, collection: bytes, cell: Cell, /) -> bytes | None:
        name = bytes_of(cell)
        with self.store.flush_lock:
            if collection not in self.ids:
                raise errors.UserError(self.why_ended())
            data = self.store.read(self.prefix + collection + name)
        if collection not in self.snapshots:
            return data
        log, number = self.snapshots[collection]
        return log.read(number, name, data)  # A write fills the log first, so none shows between.

    def why_ended(self) -> str:
        return (
            f"a stored collection of {self.label} has ended, because it has left the key's state,"
            " or the key has left memory. Keep a copy() of it instead"
        )

    def decode(self, data: bytes, /) -> Any:
        try:
            return self.store.codec.load_item(data)
        except Exception as error:  # A KeyError or an IndexError would pass for a missing item.
            reason = error if isinstance(error, errors.SerializationError) else repr(error)
            text = f"an item of a stored collection of {self.label} can't be loaded: {reason}"
            raise errors.SerializationError(text) from error

    def changed_items(self, collection: StoredCollection, /) -> dict[Cell, int]:
        """Return a hash of each cached cell that differs from its row."""
        changed = dict[Cell, int]()
        for cell, item in [*collection._cache.items()]:
            row = collection._loaded.get(cell)
            if row is None or not self.store.codec.is_pickle_of(row, item):
                changed[cell] = _hash_of(item)
                if row is not None and _hash_of(self.decode(row)) == changed[cell]:
                    del changed[cell]
        return changed

    def load_samples(self) -> None:
        """Raise if the running code cannot load the oldest or the newest items."""
        for each in self.collections:
            items: Any = each.items() if isinstance(each, StoredDict) else each
            ends = islice(items, _SAMPLED_ITEMS), islice(reversed(items), _SAMPLED_ITEMS)
            with suppress(errors.DurabilityError):  # The old code has lost that item too.
                list(chain(*ends))


def bytes_of(cell: Cell) -> bytes:
    return cell if isinstance(cell, bytes) else (cell + _INDEX_BIAS).to_bytes(8, "big")


def _hash_of(item: Any) -> int:
    return ContentHasher(lambda _handle: None, coverage=Coverage.UNCACHED, restores=True).hash(item)
