"""StoredList and StoredDict: attributes of a key whose items are rows of their own.

A collection is a table of named *cells*, with a write-back cache in front of its rows. A list names
its cells by consecutive integers. A dict has two cells for each key: the value, and the links of a
doubly linked list, which keeps the order of insertion. So no operation needs a scan of the rows.

A collection has no rows until a shard saves it (actors/keyed/items.py). Outside a key it never gets
any, and the cache has all its cells.
"""

import operator
import sys
from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    MutableSequence,
    ValuesView,
)
from contextvars import ContextVar
from datetime import date
from hashlib import blake2b
from itertools import takewhile
from reprlib import recursive_repr
from typing import Any, Protocol, Self, SupportsIndex, final, overload
from uuid import UUID

from msgpack import ExtType

from zray import errors
from zray.protocol.packing import packb
from zray.serialization.blob import PLAIN

Cell = int | bytes
"""The name of a cell."""
_VALUE, _LINKS = b"v", b"l"
_UUID, _DATE, _LONG_INT, _DIGEST = range(1, 5)
_NAME_BYTES = 64
"""A longer packed key is replaced with its hash, because LMDB limits the key of a row."""
_LOST_ORDER = (
    "the order of the keys",
    "Lookups still work, and a loop from either end runs up to the gap. Copy those items into a new"
    " StoredDict",
)
_ABSENT: Any = object()


class Rows(Protocol):
    """The rows of one key's collections."""

    @property
    def label(self) -> str: ...
    def read(self, collection: bytes, cell: Cell, /) -> bytes | None: ...
    def decode(self, data: bytes, /) -> Any: ...
    def on_loaded(self, collection: StoredCollection, /) -> None: ...
    def changed_items(self, collection: StoredCollection, /) -> object: ...


loading: ContextVar[Rows | None] = ContextVar("zray_loading_key", default=None)
"""Set while a shard unpickles the state of a key."""
saving: ContextVar[Callable[[StoredCollection], dict[Cell, Any]] | None] = ContextVar(
    "zray_saving_key", default=None
)
"""Set while a shard pickles the state of a key. It returns the cells that the pickle must have."""


class StoredCollection:
    """The cells of a collection. The shard uses these private attributes too."""

    __slots__ = ("__weakref__", "_cache", "_changes", "_deleted", "_id", "_loaded", "_rows")

    def __init_subclass__(cls) -> None:
        if cls.__module__ != __name__:
            raise TypeError("a stored collection cannot be subclassed: keep it in an attribute")

    def _reset(self) -> None:
        """Become empty. The shard deletes the rows of the old id when it saves the key."""
        self._id = b""
        self._rows: Rows | None = None
        self._cache: dict[Cell, Any] = {}
        """The assigned cells, and the loaded ones that can change in place."""
        self._loaded: dict[Cell, bytes] = {}
        """The rows of the loaded cells. A cell whose pickle is the same needs no write."""
        self._deleted: set[Cell] = set()
        self._changes: int = getattr(self, "_changes", 0) + 1

    def _row(self, cell: Cell) -> bytes | None:
        rows = self._rows
        return None if rows is None or cell in self._deleted else rows.read(self._id, cell)

    def _has(self, cell: Cell) -> bool:
        return cell in self._cache or self._row(cell) is not None

    def _get(self, cell: Cell, *, is_cached: bool = True) -> Any:
        """Return the content of a cell, or _ABSENT."""
        if (item := self._cache.get(cell, _ABSENT)) is not _ABSENT:
            return item
        if (data := self._row(cell)) is None or self._rows is None:
            return _ABSENT
        item = self._rows.decode(data)
        if not is_cached or type(item) in PLAIN:
            return item
        self._loaded[cell] = data
        return self._cache.setdefault(cell, item)  # Another thread may have loaded it too.

    def _set(self, cell: Cell, item: Any) -> None:
        self._cache[cell] = item
        self._deleted.discard(cell)
        self._changes += 1

    def _delete(self, cell: Cell) -> None:
        self._cache.pop(cell, None)
        if self._rows is not None:
            self._loaded.pop(cell, None)
            self._deleted.add(cell)
        self._changes += 1

    def _lost(
        self, part: str, advice: str = "Assign it again or delete it"
    ) -> errors.DurabilityError:
        owner = "" if self._rows is None else f" of {self._rows.label}"
        reason = f"{part} of a {type(self).__name__}{owner} is lost, as after a salvage"
        text = f"{reason}. {advice}, or else clear() the collection"
        return errors.DurabilityError(text, reason=reason)

    def _reduce_with(self, *header: Any) -> tuple[Any, ...]:
        """Return the form for the state of a key. Any other stored value has all items."""
        if (inline_cells := saving.get()) is None:
            return type(self), *self.__reduce__()[1:]
        cells = inline_cells(self)  # This assigns the id.
        return type(self), (), (self._id, cells, *header)

    def _restore(self, collection_id: bytes, cells: dict[Cell, Any]) -> None:
        if (rows := loading.get()) is None:
            raise errors.SerializationError(f"only its key can load a {type(self).__name__}")
        self._id, self._cache, self._rows = collection_id, cells, rows
        rows.on_loaded(self)


@final
class StoredList[T](StoredCollection, MutableSequence[T]):
    """A list in the state of a key, whose items are loaded on demand.

    An index, a short slice and a change at either end cost the same at any length. A change inside
    an item is saved with the call, as any change of the state is. Slices, copies and pickles are
    plain lists. Outside a key, all items are in memory.

    Raises:
        DurabilityError: an item is lost, as after a salvage.
    """

    __slots__ = ("_first", "_length")

    def __init__(self, items: Iterable[T] = (), /) -> None:
        self.clear()
        self.extend(items)

    def clear(self) -> None:
        """Remove all items, without loading any."""
        self._reset()
        self._first = self._length = 0

    def __len__(self) -> int:
        return self._length

    def _position(self, index: SupportsIndex) -> int:
        if not -self._length <= (position := operator.index(index)) < self._length:
            raise IndexError("list index out of range")
        return position % self._length

    def _at(self, position: int) -> T:
        item: T = self._get(self._first + position)
        if item is _ABSENT:
            raise self._lost(f"item {position}")
        return item

    @overload
    def __getitem__(self, index: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: SupportsIndex | slice) -> T | list[T]:
        if isinstance(index, slice):
            return [*map(self._at, range(self._length)[index])]
        return self._at(self._position(index))

    @overload
    def __setitem__(self, index: SupportsIndex, value: T) -> None: ...
    @overload
    def __setitem__(self, index: slice, value: Iterable[T]) -> None: ...
    def __setitem__(self, index: SupportsIndex | slice, value: Any) -> None:
        if not isinstance(index, slice):
            self._set(self._first + self._position(index), value)
            return
        span, items = range(self._length)[index], [*value]
        if span.step == 1:
            self._splice(span.start, span.start + len(span), items)
            return
        if len(items) != len(span):
            raise ValueError(
                f"attempt to assign sequence of size {len(items)} to extended slice of size"
                f" {len(span)}"
            )
        for position, item in zip(span, items, strict=True):
            self._set(self._first + position, item)

    def __delitem__(self, index: SupportsIndex | slice) -> None:
        if not isinstance(index, slice):
            position = self._position(index)
            self._splice(position, position + 1, [])
        elif span := range(self._length)[index]:
            start, last = sorted((span[0], span[-1]))
            kept = [self._at(each) for each in range(start, last) if each not in span]
            self._splice(start, last + 1, kept)

    def _splice(self, start: int, stop: int, items: list[T]) -> None:
        """Replace a range, and move the shorter side. A failed load changes nothing."""
        if stop - start == self._length > 0:
            self.clear()
            stop = 0
        first, length, growth = self._first, self._length, len(items) - (stop - start)
        if growth and start < length - stop:
            items = self[:start] + items
            self._first = at = first - growth
            freed = range(first, at)
        else:
            items = items + self[stop:] if growth else items
            at, freed = first + start, range(first + length + growth, first + length)
        for cell in freed:
            self._delete(cell)
        for cell, item in enumerate(items, at):
            self._set(cell, item)
        self._length += growth

    def insert(self, index: SupportsIndex, value: T) -> None:
        """Insert an item. The items on the shorter side of it are loaded and written again."""
        self[slice(at := operator.index(index), at)] = [value]

    def append(self, value: T) -> None:
        """Add an item at the end."""
        self._set(self._first + self._length, value)
        self._length += 1

    def extend(self, values: Iterable[T]) -> None:
        """Add items at the end."""
        for each in self[:] if values is self else values:
            self.append(each)

    def sort(self, *, key: Callable[[T], Any] | None = None, reverse: bool = False) -> None:
        """Sort the items in place, which loads and writes all of them."""
        items: list[Any] = self[:]
        items.sort(key=key, reverse=reverse)
        self[:] = items

    def copy(self) -> list[T]:
        """Return a plain list of all items."""
        return self[:]

    def __iter__(self) -> Iterator[T]:
        position = 0
        while position < self._length:
            yield self._at(position)
            position += 1

    def __reversed__(self) -> Iterator[T]:
        positions = reversed(range(self._length))
        return map(self._at, takewhile(lambda each: each < self._length, positions))

    def index(self, value: Any, start: SupportsIndex = 0, stop: SupportsIndex = sys.maxsize) -> int:
        """Return the position of the first equal item, which loads the items before it."""
        for position in range(self._length)[start:stop]:
            if (item := self._at(position)) is value or item == value:
                return position
        raise ValueError(f"{value!r} is not in list")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | StoredList):
            return NotImplemented
        return len(self) == len(other) and self[:] == other[:]

    def __lt__(self, other: Any) -> bool:
        return self[:] < other[:] if isinstance(other, list | StoredList) else NotImplemented

    # Items may have only a partial order, as sets do, so no comparison follows from another.
    def __le__(self, other: Any) -> bool:
        return self[:] <= other[:] if isinstance(other, list | StoredList) else NotImplemented

    def __gt__(self, other: Any) -> bool:
        return self[:] > other[:] if isinstance(other, list | StoredList) else NotImplemented

    def __ge__(self, other: Any) -> bool:
        return self[:] >= other[:] if isinstance(other, list | StoredList) else NotImplemented

    def __add__(self, other: Any) -> list[T]:
        return self[:] + other[:] if isinstance(other, list | StoredList) else NotImplemented

    def __radd__(self, other: Any) -> list[T]:
        return other + self[:] if isinstance(other, list) else NotImplemented

    def __mul__(self, count: SupportsIndex) -> list[T]:
        return self[:] * count

    __rmul__ = __mul__

    def __imul__(self, count: SupportsIndex) -> Self:
        self[:] = self * count
        return self

    @recursive_repr("[...]")
    def __repr__(self) -> str:
        return repr(self[:])

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (), None, iter(self)

    def _reduce_stored(self) -> tuple[Any, ...]:
        return self._reduce_with(self._first, self._length)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        collection_id, cells, self._first, self._length = state
        self._restore(collection_id, cells)


@final
class StoredDict[K, V](StoredCollection, MutableMapping[K, V]):
    """A dict in the state of a key, whose items are loaded on demand.

    A lookup, an assignment and a deletion cost the same at any size. A change inside a value is
    saved with the call, as any change of the state is. Iteration follows the order of insertion.
    Copies and pickles are plain dicts. Outside a key, all items are in memory.

    Raises:
        TypeError: a key is not a str, bytes, a number, None, a UUID, a date or a tuple of those.
        DurabilityError: an item is lost, as after a salvage.
    """

    # The links of a key are (previous name, next name, key). The name b"" ends the list.
    __slots__ = ("_head", "_length", "_resizes", "_tail")

    @overload
    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None: ...
    @overload
    def __init__[T](
        self: StoredDict[str, T],
        items: Mapping[str, T] | Iterable[tuple[str, T]] = (),
        /,
        **named: T,
    ) -> None: ...
    def __init__(self, items: Any = (), /, **named: Any) -> None:
        self._resizes = 0
        self.clear()
        self.update(items, **named)

    @classmethod
    def fromkeys(cls, keys: Iterable[K], value: Any = None, /) -> StoredDict[K, Any]:
        """Return a StoredDict in which all these keys have one value."""
        return StoredDict((key, value) for key in keys)

    def clear(self) -> None:
        """Remove all items, without loading any."""
        self._reset()
        self._head = self._tail = b""
        self._length = 0
        self._resizes += 1

    def __len__(self) -> int:
        return self._length

    def _has_name(self, name: bytes) -> bool:
        return self._has(_LINKS + name) or self._has(_VALUE + name)  # A salvage may lose either.

    def __contains__(self, key: object) -> bool:
        return self._has_name(_name_of(key))

    def __getitem__(self, key: K) -> V:
        value: V = self._get(_VALUE + (name := _name_of(key)))
        if value is _ABSENT:
            raise self._lost(f"the value of {key!r}") if self._has(_LINKS + name) else KeyError(key)
        return value

    def _links(self, name: bytes) -> tuple[bytes, bytes, K]:
        links: tuple[bytes, bytes, K] = self._get(_LINKS + name, is_cached=False)
        if links is _ABSENT:
            raise self._lost(*_LOST_ORDER)
        return links

    def __setitem__(self, key: K, value: V) -> None:
        if not self._has_name(name := _name_of(key)):
            if tail := self._tail:
                previous, _next, tail_key = self._links(tail)
                self._set(_LINKS + tail, (previous, name, tail_key))
            self._set(_LINKS + name, (tail, b"", key))
            self._head, self._tail = self._head or name, name
            self._length += 1
            self._resizes += 1
        self._set(_VALUE + name, value)

    def __delitem__(self, key: K) -> None:
        if not self._has_name(name := _name_of(key)):
            raise KeyError(key)
        previous, following, _key = self._links(name)
        before = self._links(previous) if previous else None
        after = self._links(following) if following else None
        if before is None:
            self._head = following
        else:
            self._set(_LINKS + previous, (before[0], following, before[2]))
        if after is None:
            self._tail = previous
        else:
            self._set(_LINKS + following, (previous, *after[1:]))
        self._delete(_LINKS + name)
        self._delete(_VALUE + name)
        self._length -= 1
        self._resizes += 1

    def _walk(self, resizes: int, *, is_forward: bool) -> Iterator[K]:
        name, last, left = self._head if is_forward else self._tail, b"", self._length
        while resizes == self._resizes:
            if not (name or left):
                return
            previous, following, key = self._links(name)
            if not is_forward:
                previous, following = following, previous
            if previous != last or not left:  # A salvage has brought back older links.
                raise self._lost(*_LOST_ORDER)
            yield key
            name, last, left = following, name, left - 1
        raise RuntimeError("dictionary changed size during iteration")

    def __iter__(self) -> Iterator[K]:
        return self._walk(self._resizes, is_forward=True)

    def __reversed__(self) -> Iterator[K]:
        return self._walk(self._resizes, is_forward=False)

    def keys(self) -> _Keys[K]:
        """Return a view of the keys, which loads no value."""
        return _Keys(self)

    def values(self) -> _Values[V]:
        """Return a view of the values."""
        return _Values(self)

    def items(self) -> _Items[K, V]:
        """Return a view of the pairs."""
        return _Items(self)

    def popitem(self) -> tuple[K, V]:
        """Remove and return the pair that was inserted last."""
        if not self._length:
            raise KeyError("popitem(): dictionary is empty")
        key = next(reversed(self))
        return key, self.pop(key)

    def copy(self) -> dict[K, V]:
        """Return a plain dict of all items."""
        return dict(self.items())

    def __or__(self, other: Any) -> dict[K, V]:
        return {**self, **other} if isinstance(other, Mapping) else NotImplemented

    def __ror__(self, other: Any) -> dict[K, V]:
        return {**other, **self} if isinstance(other, Mapping) else NotImplemented

    def __ior__(self, other: Any) -> Self:
        self.update(other)
        return self

    @recursive_repr("{...}")
    def __repr__(self) -> str:
        return repr(self.copy())

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())

    def _reduce_stored(self) -> tuple[Any, ...]:
        return self._reduce_with(self._head, self._tail, self._length)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        collection_id, cells, self._head, self._tail, self._length = state
        self._restore(collection_id, cells)


class _Keys[K](KeysView[K]):
    _mapping: StoredDict[K, Any]

    # The inherited iterators of the views would miss a change before their first step.
    def __iter__(self) -> Iterator[K]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._mapping)


class _Values[V](ValuesView[V]):
    _mapping: StoredDict[Any, V]

    def __iter__(self) -> Iterator[V]:
        return (self._mapping[key] for key in self._mapping)

    def __reversed__(self) -> Iterator[V]:
        return (self._mapping[key] for key in reversed(self._mapping))


class _Items[K, V](ItemsView[K, V]):
    _mapping: StoredDict[K, V]

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and super().__contains__(item)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in self._mapping)

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


def _name_of(key: object) -> bytes:
    """Return bytes that are the same for equal keys. They are part of the stored format."""
    name: bytes = packb(_plain(key))
    if len(name) > _NAME_BYTES:
        name = packb(ExtType(_DIGEST, blake2b(name, digest_size=32).digest()))
    return name


def _plain(key: Any) -> Any:
    if isinstance(key, str):
        return str.encode(key, errors="surrogatepass") + b"s"
    if isinstance(key, bytes):
        return bytes(key) + b"b"
    if isinstance(key, tuple):
        return [*map(_plain, key)]
    if isinstance(key, float):
        return _plain(int(key)) if key.is_integer() else float(key)
    if isinstance(key, UUID):
        return ExtType(_UUID, key.bytes)
    if type(key) is date:
        return ExtType(_DATE, key.isoformat().encode())
    if key is None:
        return None
    if not hasattr(key, "__index__") or type(key).__hash__ is None:
        raise TypeError(
            f"a {type(key).__name__} can't be a key of a StoredDict: use a str, bytes, an int, a"
            " float, None, a UUID, a date without a time, or a tuple of those"
        )
    number = int(operator.index(key))
    return number if number.bit_length() < 64 else ExtType(_LONG_INT, hex(number).encode())
