"""Hashes the content of a value, alike in every process.

A pickle does not serve for that. It records which equal parts are one object, it has the order of
sets, and it has the ids of by-value code. The hash therefore walks the value itself, and
contents.py reduces its objects to containers and atoms.

A small value is walked recursively. A larger one is walked breadth-first, with all members of one
type at a time, so that the loops run in C. Both walks unfold the value into a tree. If that tree is
infinite or far larger than the value, the walk starts again with back references, as pickle has
them. Only then does the hash depend on which parts are shared.

Journals store these hashes, so the constants here are part of their format.
"""

import marshal
import struct
from array import array
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, compress, count, repeat
from operator import eq, getitem, is_, itemgetter
from types import FunctionType
from typing import Any

from xxhash import xxh3_64, xxh3_64_intdigest, xxh3_128_digest

from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import knobs

from .containers import SETS
from .contents import ATOMS, Coverage, Form, form_of, is_client, pickled_content
from .reducers import reducers_of_refs
from .start_hook import attributes_of

_GROWTH_MAX = knobs.tunes(32)
"""A value that unfolds to this many times its members is hashed with back references."""
_DEPTH_MAX = knobs.tunes(200)
"""The same holds for a value that is nested more deeply."""
_ORDERS_MAX = knobs.tunes(8)
"""The number of long dicts whose sorted order the process remembers."""
_LAZY_DEPTH = 5
"""A walk looks for shared containers above this depth only if its budget is spent."""
_ENDLESS_DEPTH = 100_000
_SMALL, _FEW, _LONG_COLUMN, _LONG_TEXT, _SLACK = 128, 16, 256, 1024, 1 << 16
_LONG_SET = 4096
_SORT_DEPTHS = (2, 4, 8, 32)
_CONTAINERS = frozenset((list, tuple, dict))
"""The types to which contents.py reduces every other container and object."""
_SETS = frozenset(SETS)
_BUILTINS = ATOMS | _CONTAINERS | _SETS
_STR, _INT = {str}, {int}
_MARSHAL = 2
"""This version of marshal has no back references, and it sorts sets."""
_dumps, _digest, _flatten = marshal.dumps, xxh3_64_intdigest, chain.from_iterable
_are_atoms = ATOMS.issuperset
_orders: dict[bytes, Sequence[int]] = {}
"""By the hash of a dict's keys, their positions in the canonical order."""


class Hole:
    """A part that the hash leaves out, because the caller compares it separately."""

    def __init__(self, value: Any, rank: int) -> None:
        self.value, self.rank = value, rank
        """The rank orders the holes of a set."""
        self.is_in_set = False


class _UnfoldsError(Exception):
    """The tree of the value is too large for this walk."""


def hash_of_atoms(value: Any) -> int | None:
    """Return the hash of an atom or of a short tuple of atoms, or None for any other value."""
    kind = type(value)
    if kind is tuple:
        is_flat = len(value) <= _FEW and _are_atoms(map(type, value))
        return _digest(_dumps(value, _MARSHAL)) if is_flat else None
    if kind is bytes:
        return _digest(value, 1)
    return _digest(_dumps(value, _MARSHAL)) if kind in ATOMS else None


class ContentHasher:
    """Hashes one value. A part that cannot be pickled counts by its class.

    Args:
        of_handle: returns what stands for an ObjectRef, or for the handle or a method of an actor.
        opaque: the id() of each object that counts only by its class. Atoms always count. With
            any, the clients of libraries are opaque too.
        is_strict: the order of dicts and the memory layout of arrays and frames count, which saves
            sorting and copying. So does by-value code.
        coverage: the parts of objects that count, unless the hash is strict.
        restores: give an object back the attributes that its reducer has removed or set to None.
            A caller needs that if it hashes an object that nothing has pickled.
    """

    def __init__(
        self,
        of_handle: Form,
        opaque: Collection[int] = (),
        *,
        is_strict: bool = False,
        coverage: Coverage = Coverage.COMPLETE,
        restores: bool = False,
    ) -> None:
        self._of_handle, self.opaque, self.is_strict = of_handle, opaque, is_strict
        self.coverage = Coverage.STRICT if is_strict else coverage
        self._restores = restores
        self.holes: list[Hole] = []
        """The holes that of_handle() has returned, in the same order for equal values."""
        self._contents: dict[int, Any] = {}
        self._reduced: list[Any] = []
        """Keeps the ids in `_contents` in use."""
        self._sort_keys: dict[tuple[int, int], int] = {}
        self._members_left = _SMALL

    def hash(self, value: Any) -> int:
        """Return a hash of 64 bits."""
        try:
            return _digest(_dumps(self._unfold(value), _MARSHAL))
        except _UnfoldsError:
            pass
        with suppress(_UnfoldsError):
            return _TreeWalk(self).hash(value)
        with suppress(_UnfoldsError):  # The compiler decides which constants are shared.
            return _GraphWalk(self, unfolded=(tuple, frozenset)).hash(value)
        return _GraphWalk(self).hash(value)

    def _unfold(self, value: Any) -> Any:
        """Return a small value as plain data."""
        kind = type(value)
        if kind in ATOMS:
            return value
        if self.opaque and id(value) in self.opaque:
            return {kind.__name__: None}
        self._members_left -= len(value) if kind in _CONTAINERS else 1
        if self._members_left < 0:
            raise _UnfoldsError
        if kind is dict:
            keys = [*value] if self.is_strict else self.sorted(value)
            value = [*keys, *map(value.__getitem__, keys)]
        elif kind is Hole:
            self.holes.append(value)
            return None
        elif kind not in _CONTAINERS:
            return {kind.__name__: self._unfold(self.content(value))}
        if not _are_atoms(map(type, value)):
            value = [each if type(each) in ATOMS else self._unfold(each) for each in value]
        return kind.__name__, value

    # -- Objects ---------------------------------------------------------------------------------

    def _form_of(self, kind: type) -> Form:
        if kind in _SETS:
            return self._of_set
        if self.opaque and is_client(kind):
            return lambda _value: None
        return self._of_handle if kind in reducers_of_refs else form_of(kind, self.coverage)

    def content(self, value: Any) -> Any:
        """Reduce an object once, so that each walk finds the same parts in it."""
        if (address := id(value)) not in self._contents:
            self._reduced.append(value)
            form = self._form_of(type(value))
            is_own = form is self._of_handle or type(value) in _SETS
            reduce = _try_and_restore if self._restores else _try_forms
            self._contents[address] = form(value) if is_own else reduce(value, form)
        return self._contents[address]

    def contents(self, kind: type, group: list[Any]) -> list[Any]:
        form = self._form_of(kind)
        return [*map(form if form in (vars, str) else self.content, group)]

    # -- Canonical order -------------------------------------------------------------------------

    def _of_set(self, members: Collection[Any]) -> Any:
        """Return a multiset hash of plain members, and any others in their canonical order."""
        if len(members) > _LONG_SET:
            with suppress(struct.error, TypeError):
                return _of_integers(members)
        kinds = {*map(type, members)}
        if kinds == _INT:
            return _digest(_dumps(sorted(members), _MARSHAL))
        try:
            if kinds == _STR:
                return sum(map(_digest, map(str.encode, members), repeat(1)))
            return sum(map(_digest, map(_dumps, members, repeat(_MARSHAL))))
        except ValueError:
            return self.sorted(members)

    def sorted(self, members: Collection[Any]) -> list[Any]:
        """Order a set or the keys of a dict. Iterative deepening tells similar objects apart."""
        kinds = {*map(type, members)}
        if kinds in (_STR, _INT) or len(members) < 2:
            return sorted(members)
        keys: list[Any] = []
        if kinds <= _BUILTINS:
            with suppress(ValueError):
                keys = [*map(_dumps, members, repeat(_MARSHAL))]
        elif len(kinds) == 1 and not self.opaque:
            keys = self._keys_of_records(kinds.pop(), [*members])
        for depth in () if keys else _SORT_DEPTHS:
            keys = [*map(self._sort_key, members, repeat(depth))]
            if len({*keys}) == len(keys):
                break
        return [*map([*members].__getitem__, _argsort(keys))]

    def _keys_of_records(self, kind: type, members: list[Any]) -> list[bytes]:
        """Return the sort keys of objects whose contents are flat, or else none."""
        contents = parts = self.contents(kind, members)
        if (kinds := {*map(type, contents)}) == {dict}:
            parts = [*_flatten(map(dict.values, contents))]
            contents = [*map(sorted, map(dict.items, contents))]
        elif kinds == {tuple}:
            parts = [*_flatten(contents)]
        return [*map(_dumps, contents, repeat(_MARSHAL))] if _are_atoms(map(type, parts)) else []

    def _sort_key(self, value: Any, depth: int) -> int:
        """Return the Merkle hash of a value's first levels."""
        kind = type(value)
        if kind in ATOMS:
            return _digest(_dumps(value, _MARSHAL))
        if kind is Hole:
            value.is_in_set = True
            return int(value.rank)
        if not depth or id(value) in self.opaque:
            return 0
        if (key := self._sort_keys.get((id(value), depth))) is None:
            of_part, below = self._sort_key, repeat(depth - 1)
            parts: Any
            if kind is dict:
                parts = sorted(
                    zip(
                        map(of_part, value, below), map(of_part, value.values(), below), strict=True
                    )
                )
            elif kind in _BUILTINS:
                parts = (sorted if kind in _SETS else list)(map(of_part, value, below))
            else:
                parts = of_part(self.content(value), depth - 1)
            key = _digest(_dumps((kind.__name__, parts), _MARSHAL))
            self._sort_keys[id(value), depth] = key
        return key


def _argsort(keys: list[Any]) -> list[int]:
    return sorted(range(len(keys)), key=keys.__getitem__)


def _sorted_columns(table: dict[Any, Any]) -> list[list[Any]] | None:
    """Return the keys and the values of a long dict, or None unless the keys are plain data.

    A program usually sends a table again with new values, so the order of its keys is memoized.
    """
    keys = [*table]
    if not (kinds := {*map(type, keys)}) <= _BUILTINS:
        return None
    try:
        name = xxh3_128_digest(_dumps(keys, _MARSHAL))
    except ValueError:
        return None
    if (order := _orders.get(name)) is None:
        sort_keys = keys if kinds in (_STR, _INT) else [*map(_dumps, keys, repeat(_MARSHAL))]
        if len(_orders) >= _ORDERS_MAX:
            _orders.clear()
        order = _orders[name] = array("I", _argsort(sort_keys))
    select = itemgetter(*order)
    return [[*select(keys)], [*select([*table.values()])]]


def _columns_of_shared(group: list[dict[str, Any]], names: list[str]) -> list[list[Any] | bytes]:
    """Return the fields of records that repeat a few objects, and marshal each atom only once."""
    ids = [*map(id, group)]
    records = dict(zip(ids, group, strict=True))
    header, select = b"[" + len(group).to_bytes(4, "little"), itemgetter(*ids)
    columns: list[list[Any] | bytes] = []
    for name in names:
        values = [*map(itemgetter(name), records.values())]
        parts = [*map(_dumps, values, repeat(_MARSHAL))] if _are_atoms(map(type, values)) else []
        if not parts or max(map(len, parts)) > _LONG_TEXT:
            columns.append([*map(itemgetter(name), group)])
        elif len({*parts}) == 1:
            columns.append(header + parts[0] * len(group))
        else:
            columns.append(header + b"".join(select(dict(zip(records, parts, strict=True)))))
    return columns


def _of_integers(members: Collection[int]) -> int:
    """Return the sum of their SplitMix64 hashes. Raises struct.error for other members."""
    packed = struct.Struct(f"<{len(members)}q").pack(*members)
    import numpy as np

    mixed = np.frombuffer(packed, "<u8") + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        mixed ^= mixed >> np.uint64(shift)
        mixed *= np.uint64(factor)
    return int(mixed.sum())


def _try_forms(value: Any, form: Form) -> Any:
    for each in (form, pickled_content):
        try:
            return each(value)
        except MemoryError:
            raise
        except Exception:
            if succeeds_on_retry(partial(each, value)):
                raise  # An asynchronous exception, such as the program's own timeout.
    return None


def _try_and_restore(value: Any, form: Form) -> Any:
    """Reduce an object whose __getstate__ may take a lock out of the object's own __dict__."""
    kind: Any = type(value)
    if not _has_reducer(kind):
        return _try_forms(value, form)
    before = attributes_of(value)
    try:
        return _try_forms(value, form)
    finally:
        after = attributes_of(value)
        for name, each in before.items():
            # Any other change must stay, because a reducer may move data between attributes.
            if each is not None and after.get(name) is None:
                object.__setattr__(value, name, each)


@lru_cache(maxsize=knobs.memoized(256))
def _has_reducer(kind: Any) -> bool:
    hooks = kind.__getstate__, kind.__reduce__, kind.__reduce_ex__
    return not issubclass(kind, type) and FunctionType in map(type, hooks)


class _Walk:
    """A breadth-first walk. A *group* is a list of objects of one type, and a *column* any list."""

    def __init__(self, hasher: ContentHasher) -> None:
        self._hasher, self._hashed, self._depth = hasher, xxh3_64(), 0
        self._holes: list[Hole] = []
        self._next_level: dict[Any, list[Any]] = {}
        self._unfolded_ids: set[int] = set()
        self._budget = _SLACK
        self._uncredited: deque[tuple[list[Any], int]] = deque()
        """The groups, each with its number of members, that `_unfolded_ids` does not have yet."""

    def hash(self, value: Any) -> int:
        self._add_column([value])
        while self._next_level:
            level, self._next_level = self._next_level, {}
            self._depth += 1
            if self._depth > _ENDLESS_DEPTH:
                raise RecursionError("the reducers of a value create new objects without end")
            for group in level.values():
                kind = type(group[0])
                if kind in _CONTAINERS and not any(group):
                    self._add(())
                elif entered := self._enter(kind, group):
                    for column in self._columns_of(kind, entered):
                        if isinstance(column, bytes):  # It is marshalled already.
                            self._hashed.update(column)
                        else:
                            self._add_column(column)
        self._hasher.holes = self._holes
        return self._hashed.intdigest()

    def _enter(self, kind: type, group: list[Any]) -> list[Any]:
        """Return the objects whose members the walk must visit."""
        members = sum(map(len, group)) if kind in _CONTAINERS else len(group)
        self._budget -= members
        self._uncredited.append((group, members))
        is_lazy = kind in _CONTAINERS and self._depth < _LAZY_DEPTH
        while self._uncredited and (self._budget < 0 or not is_lazy):
            (earlier, members), known = self._uncredited.popleft(), len(self._unfolded_ids)
            self._unfolded_ids.update(map(id, earlier))
            new_members = members * (len(self._unfolded_ids) - known) // len(earlier)
            self._budget += _GROWTH_MAX * new_members
        if self._budget < 0:
            raise _UnfoldsError
        return group

    def _add(self, data: Any) -> None:
        self._hashed.update(_dumps(data, _MARSHAL))

    def _add_column(self, column: list[Any]) -> None:
        """Hash the atoms of a column, and queue its other members for the next level."""
        distinct, opaque = {*map(type, column)}, self._hasher.opaque
        if distinct <= ATOMS:
            is_text = distinct in (_STR, {bytes})
            # Marshal would copy each repetition of a long text.
            if is_text and sum(map(len, column)) > _LONG_TEXT * len(column):
                column = [*map({x: (hash_of_atoms(x),) for x in {*column}}.__getitem__, column)]
            self._add(column)
            return
        if opaque:
            column = [
                type(x).__name__ if id(x) in opaque and type(x) not in ATOMS else x for x in column
            ]
        groups = [column]
        if len(distinct) > 1 or opaque:
            kinds = [*map(type, column)]
            numbers = dict(zip(dict.fromkeys(kinds), count()))
            groups = [[*compress(column, map(is_, kinds, repeat(each)))] for each in numbers]
            if len(groups) > 1:
                self._add([*map(numbers.__getitem__, kinds)])
        for group in groups:
            kind = type(group[0])
            self._add(kind.__name__)
            if kind in ATOMS:
                self._add_column(group)
            else:  # Short groups are merged, or a binary tree would have one for each node.
                name = kind if len(group) < _LONG_COLUMN else len(self._next_level)
                self._next_level.setdefault(name, []).extend(group)

    def _columns_of(self, kind: type, group: list[Any]) -> Iterable[list[Any] | bytes]:
        """Return the members of a group. Each field of records probably has one type."""
        if kind is Hole:
            self._holes += group
            return ()
        if kind not in _CONTAINERS:
            return [self._hasher.contents(kind, group)]
        lengths = [*map(len, group)]
        width = lengths[0]
        are_records = width < len(group) == lengths.count(width)
        self._add(width if are_records else lengths)
        if kind is dict:
            return self._columns_of_dicts(group, lengths, are_records=are_records)
        members = [*_flatten(group)]
        return [members[at::width] for at in range(width)] if are_records else [members]

    def _columns_of_dicts(
        self, group: list[Any], lengths: list[int], *, are_records: bool
    ) -> Iterable[list[Any] | bytes]:
        is_strict = self._hasher.is_strict
        if are_records and _STR.issuperset(map(type, group[0])):
            names = [*group[0]] if is_strict else sorted(group[0])
            if not is_strict or [*_flatten(group)] == names * len(group):
                with suppress(KeyError):
                    if len(group) >= _LONG_COLUMN and len({*map(id, group[:_SMALL])}) <= _FEW:
                        return [names, *_columns_of_shared(group, names)]
                    return [names, *([*map(itemgetter(each), group)] for each in names)]
        if is_strict:
            return [[*_flatten(group)], [*_flatten(map(dict.values, group))]]
        if len(group) == 1 and lengths[0] >= _LONG_COLUMN and (found := _sorted_columns(group[0])):
            return found
        is_sortable = {*map(type, _flatten(group))} in (_STR, _INT)
        order: Callable[[Any], list[Any]] = sorted if is_sortable else self._hasher.sorted
        keys = [*_flatten(map(order, group))]
        return [keys, [*map(getitem, _flatten(map(repeat, group, lengths)), keys)]]


class _TreeWalk(_Walk):
    """Visits a shared part once for each of its uses, and gives up early at a cycle."""

    _repeats, _search_at = 0, _FEW

    def _enter(self, kind: type, group: list[Any]) -> list[Any]:
        if self._depth > _DEPTH_MAX:
            raise _UnfoldsError
        if id(sample := group[len(group) // 2]) in self._unfolded_ids:
            self._repeats += len(group)
            if self._repeats > self._search_at:  # The searches back off exponentially.
                self._search_at = self._repeats * 3 // 2
                _CycleSearch(self._hasher).hash(sample)
        return super()._enter(kind, group)


class _GraphWalk(_Walk):
    """Replaces the later uses of an object with back references, except for `unfolded` types."""

    def __init__(self, hasher: ContentHasher, unfolded: tuple[type, ...] = ()) -> None:
        super().__init__(hasher)
        self._unfolded, self._uses = unfolded, 0
        self._first_uses: dict[int, int] = {}

    def _enter(self, kind: type, group: list[Any]) -> list[Any]:
        if kind in self._unfolded:
            return super()._enter(kind, group)
        start, known = self._uses, len(self._first_uses)
        self._uses += len(group)
        self._budget += _GROWTH_MAX * len(group)
        firsts = [*map(self._first_uses.setdefault, map(id, group), count(start))]
        are_new = len(self._first_uses) - known == len(group)
        self._add(None if are_new else firsts)
        return group if are_new else [*compress(group, map(eq, firsts, count(start)))]


class _CycleSearch(_GraphWalk):
    """Raises _UnfoldsError if a value contains itself, or is too deep for a tree."""

    def _enter(self, kind: type, group: list[Any]) -> list[Any]:
        if self._depth > _DEPTH_MAX or 0 in map(self._first_uses.get, map(id, group)):
            raise _UnfoldsError
        return super()._enter(kind, group)
