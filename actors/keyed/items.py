"""The rows of the items of stored collections (zray/stored_collections.py).

The state of a key has only the id and the bounds of each collection. At the end of a turn, the
cached cells are pickled, and those that differ from their rows are written with the state. An
undone turn loses its cache with its activation. A collection that has left the state is deleted in
the background (deletions.py).

Separate pickles would part what Python shares. So an item stays *inline*, in the state's own
pickle, for as long as it shares a mutable object or an array's memory with the state or with
another item. The same holds if it has a collection or a counted reference, for which only the state
has the bookkeeping. An item that something outside the state still refers to, such as a thread,
stays in the cache.

A read-only method may wait while its key commits. It reads a snapshot (undo_log.py).
"""

import os
import sys
from collections.abc import Iterator
from copy import copy
from functools import lru_cache, partial
from itertools import islice
from types import FunctionType
from typing import Any, NamedTuple

from zray import errors
from zray.protocol import knobs
from zray.serialization.aliasing import Layout, layout_of, overlapping
from zray.serialization.blob import PLAIN
from zray.serialization.instance_state import EncodedState, Memo
from zray.serialization.module_sources import is_users_class
from zray.serialization.sentinels import named_objects
from zray.stored_collections import Cell, StoredCollection, saving

from ..method_warnings import warn_once
from ..recovery.step_parts import Held, held_elsewhere
from ..recovery.value_types import is_value
from .database import ITEM
from .deletions import Deletions
from .item_reader import ItemReader, bytes_of
from .shard_store import ShardStore
from .turn import ActiveKey
from .undo_log import UndoLog

_ID_BYTES = 8
_KEPT_WARNING = knobs.counts(100)
"""A key warns if more items than this stay in memory between its calls."""
_SCALARS = frozenset((str, bytes, tuple))
_NOT_HELD = Held({}, {})
(_UNSHARED,) = map(sys.getrefcount, {0: object()}.values())
"""The reference count of a value that only its dict has."""


class _Item(NamedTuple):
    """A cached cell at the end of a turn."""

    collection: StoredCollection
    cell: Cell
    value: Any
    data: bytes
    is_held: bool
    """Whether something else refers to a mutable object in it."""


class Items:
    """The collections of one shard."""

    def __init__(self, store: ShardStore, deletions: Deletions) -> None:
        self.store, self.deletions = store, deletions
        self.is_used = store.has_rows(ITEM)
        """False spares the shards of all other classes some work."""
        self.undo_logs: dict[bytes, UndoLog] = {}
        """Those of the running read-only methods, by the prefix of a collection."""
        deletions.delete_item = self.write

    def write(self, prefix: bytes, cell: bytes, data: bytes | None = None) -> None:
        if (log := self.undo_logs.get(prefix)) is not None:
            log.before_write(cell, self.store.read(prefix + cell))
        self.store.put(prefix + cell, data)

    def decode(self, key: ActiveKey, state: bytes) -> Any:
        """Return the instance of a key, whose collections read its rows."""
        key.items = items = KeyItems(self, key)
        try:
            return items.load(state)
        finally:
            if not items.ids:
                key.items = None

    def encode(self, key: ActiveKey) -> EncodedState:
        """Pickle the state of a key, and prepare the rows that KeyItems.save() writes."""
        found: dict[int, StoredCollection] = {}
        token = saving.set(partial(_on_pickled, found, {}))
        try:
            encoded = self.store.codec.encode(key.value, key.transient)
            if not found and key.items is None:
                return encoded
            self.is_used, key.items = True, key.items or KeyItems(self, key)
            if inline := key.items.prepare(found):
                saving.set(partial(_on_pickled, found, inline))
                encoded = self.store.codec.encode(key.value, key.transient)
            return encoded
        finally:
            saving.reset(token)

    def delete_all(self, key: ActiveKey) -> None:
        """Delete the collections of a key, which need not be in memory (a skip scan)."""
        prefix, start = ITEM + key.slot, b""
        while self.is_used and (first := next(self.store.scan(prefix, start), None)):
            self.deletions.add_collection(prefix + (collection := first[0][:_ID_BYTES]))
            start = collection + b"\xff"


def _on_pickled(
    found: dict[int, StoredCollection],
    inline: dict[int, dict[Cell, Any]],
    collection: StoredCollection,
) -> dict[Cell, Any]:
    found[id(collection)] = collection
    # The id is random, so that no collection finds the rows of an earlier one.
    collection._id = collection._id or os.urandom(_ID_BYTES)
    return inline.get(id(collection), {})


class KeyItems(ItemReader):
    """The collections of one activation, or of the copy for one read-only call."""

    def __init__(self, shard: Items, key: ActiveKey) -> None:
        super().__init__(shard.store, key.packed)
        self._shard, self._key = shard, key
        self._items: list[_Item] = []
        self._next_ids: set[bytes] = set()
        """Those in the encoded state. A shutdown hook may clear() a collection before save()."""
        self._inline: dict[int, dict[Cell, Any]] = {}
        self._writes: list[tuple[bytes, Cell, bytes | None]] = []

    def on_loaded(self, collection: StoredCollection, /) -> None:
        super().on_loaded(collection)
        self._shard.is_used = True
        if self._key.is_copy:
            log = self._shard.undo_logs.setdefault(self.prefix + collection._id, UndoLog())
            self.snapshots[collection._id] = log, log.open()

    # -- At the end of a turn --------------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        return bool(self._writes)

    def prepare(self, found: dict[int, StoredCollection]) -> dict[int, dict[Cell, Any]]:
        """Pickle the cached cells, and return the inline ones by the id() of their collection.

        Args:
            found: the collections in the state. Those in its items are added.
        """
        instance, store = self._key.value, self._shard.store
        items = self._items = []
        inline = self._inline = {}
        owners: dict[int, _Item] = {}
        memos = []  # They keep the ids and the memory of temporary objects in use.
        state: Memo | None = None
        for collection in self._each_of(found):
            cached = collection._cache
            # Reference counts prove most items unshared, which saves a search of the state.
            held = _NOT_HELD
            if not _are_flat_and_unshared(cached):
                held = held_elsewhere([*cached.values()], (cached,), instance)
            if held.parts and state is None:
                store.codec.encode(instance, self._key.transient, state := Memo())
            for cell, value in [*cached.items()]:
                encoded = store.codec.dump_item(value, instance, memo := Memo())
                parts = _mutable_parts(memo) if memo else {}
                is_held = held.has_holder and not held.parts.keys().isdisjoint(parts)
                item = _Item(collection, cell, value, b"".join(encoded.parts), is_held)
                is_inline = id(instance) in memo or (
                    bool(encoded.kinds)
                    and (
                        any(issubclass(each, StoredCollection) for each in encoded.kinds)
                        or any(map(store.refs.needs, encoded.refs))
                        or (object in encoded.kinds and _has_unnamed_sentinel(memo, type(instance)))
                    )
                )
                for part in parts:
                    if (first := owners.setdefault(part, item)) is not item:
                        inline.setdefault(id(first.collection), {})[first.cell] = first.value
                    is_inline |= first is not item or part in (state or ())
                if is_inline:
                    inline.setdefault(id(collection), {})[cell] = value
                items.append(item)
                memos.append(parts)
        for item in _sharing_memory(items, memos, state):
            inline.setdefault(id(item.collection), {})[item.cell] = item.value
        self.collections = [*found.values()]
        self._next_ids = {each._id for each in self.collections}
        self._writes = [
            (each._id, cell, None) for each in self.collections for cell in each._deleted
        ]
        self._writes += (
            (collection._id, cell, data)
            for collection, cell, _value, data, _is_held in items
            if collection._loaded.get(cell) != data and cell not in inline.get(id(collection), ())
        )
        return inline

    def _each_of(self, found: dict[int, StoredCollection]) -> Iterator[StoredCollection]:
        """Yield the collections of a growing table, and check that this key may save them."""
        count = 0
        while count < len(found):
            for collection in [*islice(found.values(), count, None)]:
                count += 1
                rows = collection._rows
                if rows is not None and rows is not self:
                    text = f"a stored collection belongs to {rows.label}: assign a copy() of it"
                    raise errors.SerializationError(text)
                if rows is self and collection._id not in self.ids:
                    raise errors.SerializationError(self.why_ended())
                yield collection

    def save(self) -> None:
        """Write the prepared rows, and empty the caches."""
        shard = self._shard
        for collection_id, cell, data in self._writes:
            shard.write(self.prefix + collection_id, bytes_of(cell), data)
        for dropped in self.ids - self._next_ids:
            shard.deletions.add_collection(self.prefix + dropped)
        shard.deletions.keep_pace(len(self._writes))
        self.ids = self._next_ids
        for collection in self.collections:
            collection._rows, collection._cache = self, {**self._inline.get(id(collection), {})}
            collection._loaded, collection._deleted = {}, set()
        for collection, cell, value, data, is_held in self._items:
            if is_held and cell not in collection._cache:
                collection._cache[cell], collection._loaded[cell] = value, data
        if sum(len(each._cache) for each in self.collections) > _KEPT_WARNING:
            self._warn_of_kept()
        self.collections, self._items, self._inline, self._writes = [], [], {}, []

    def _warn_of_kept(self) -> None:
        knobs.reached("_KEPT_WARNING")
        warn_once(
            f"over {_KEPT_WARNING} items of a stored collection of"
            f" {self._shard.store.instance_class.__name__} are pickled after each call, as those of"
            " a plain list are. Each shares a mutable object or an array's memory with something"
            " else, or has an ObjectRef, a timer or another stored collection. Store copies and"
            " plain values"
        )

    def close(self) -> None:
        """End the collections, because the instance leaves memory."""
        for collection_id, (log, number) in self.snapshots.items():
            log.close(number)
            if not log.is_open:
                del self._shard.undo_logs[self.prefix + collection_id]
        self.ids, self.collections, self._items, self._inline, self._writes = set(), [], [], {}, []


def _are_flat_and_unshared(cells: dict[Cell, Any]) -> bool:
    """Return True if held_elsewhere() would find nothing. That search is a tenth of an append."""
    for count, value in zip([*map(sys.getrefcount, cells.values())], cells.values(), strict=True):
        if (kind := type(value)) not in PLAIN and not (
            (kind is tuple or (kind in (dict, list) and count == _UNSHARED))
            and PLAIN.issuperset(map(type, (*value, *value.values()) if kind is dict else value))
        ):
            return False
    return True


def _mutable_parts(memo: Memo) -> dict[int, Any]:
    parts = {key: each for key, (_index, each) in memo.items() if type(each) not in _SCALARS}
    for key, each in [*parts.items()]:
        if is_value(each) or _is_singleton(each):
            parts.pop(key, None)
            parts.pop(id(getattr(each, "__dict__", None)), None)
    return parts


def _sharing_memory(
    items: list[_Item], parts: list[dict[int, Any]], state: Memo | None
) -> Iterator[_Item]:
    """Yield the items with an array or a tensor that overlaps one of another item or the state."""
    layouts: list[Layout] = []
    owners: list[_Item] = []
    for item, values in zip(items, parts, strict=True):
        for layout in filter(None, map(layout_of, values.values())):
            layouts.append(layout)
            owners.append(item)
    if not layouts:
        return
    layouts += filter(None, (layout_of(each) for _index, each in (state or {}).values()))
    for group in overlapping(layouts):
        members = {id(owners[at]): owners[at] for at in group if at < len(owners)}
        if len(members) > 1 or max(group) >= len(owners):
            yield from members.values()


def _has_unnamed_sentinel(memo: Memo, cls: type) -> bool:
    """Return whether an item has an object() that a load would replace with a new one."""
    named = {*map(id, named_objects(cls).values())}
    return any(type(each) is object and key not in named for key, (_index, each) in memo.items())


def _is_singleton(value: Any) -> bool:
    """Return whether a pickle finds a library's object again, as it does a logger."""
    kind: Any = type(value)
    try:
        return _may_be_singleton(kind) and copy(value) is value
    except TypeError:  # Only the reducers of cloudpickle can handle it.
        return False


@lru_cache(maxsize=knobs.memoized(256))
def _may_be_singleton(kind: Any) -> bool:
    is_tensor = issubclass(kind, getattr(sys.modules.get("torch"), "Tensor", ()))
    return not (kind.__hash__ is None or kind is FunctionType or is_tensor or is_users_class(kind))
