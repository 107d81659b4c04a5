"""The content hash of release 0.4, for the results of tasks that are compared with its own."""

from __future__ import annotations

import marshal
import pickle
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from itertools import chain, compress, repeat
from operator import attrgetter, is_, methodcaller
from types import CellType, CodeType, FunctionType
from typing import Any

from xxhash import xxh3_64, xxh3_64_intdigest

from zray.protocol import knobs
from zray.serialization import arrays, reducers
from zray.serialization.snapshots import is_by_reference

_GROWTH_MAX = knobs.tunes(4)
"""A value that unfolds to this many times the size of its pickle has a cycle or many shared parts.
Its hash then visits each object once, and so depends on which parts are shared."""
_DEPTH_MAX = knobs.tunes(100)
"""The same holds for a value that is nested more deeply."""
_NUMBERS = frozenset((int, float, complex, bool, type(None)))
_TEXTS = frozenset((str, bytes, bytearray))
_ATOMS = _NUMBERS | _TEXTS
_FEW, _FLAT_DEPTH = 8, 2
_SHORT_TEXT = 1024
_DENSE = frozenset("?bhilqnpBHILQNPefdFDSU")
"""The codes of the dtypes that export a buffer, and have no padding."""
_flatten = chain.from_iterable
_reduce = methodcaller("__reduce_ex__", 5)
_layout_of = attrgetter("dtype.num", "shape")

OfHandle = Callable[[Any], Any]
"""Returns the value that stands for an ObjectRef, or for the handle or a method of an actor."""


class _UnfoldsError(Exception):
    """The value is much larger as a tree than as a graph."""


def content_hash(value: Any, of_handle: OfHandle, inband_bytes: int, nbytes: int) -> int:
    """Return a hash of 64 bits. Raises what the value's reducers raise.

    Args:
        inband_bytes: the size of the value's pickle, or an estimate.
        nbytes: the same with its buffers.
    """
    if (flat := _flat(value, _FLAT_DEPTH)) is not None:
        return xxh3_64_intdigest(_dumps(flat))
    slack = 1 << 14
    tree = _Walk(of_handle, _GROWTH_MAX * inband_bytes + slack, _GROWTH_MAX * nbytes + 64 * slack)
    with suppress(_UnfoldsError, RecursionError):
        return tree.hash(value)
    return _GraphWalk(of_handle, sys.maxsize, sys.maxsize).hash(value)


def _dumps(value: Any) -> bytes:
    return marshal.dumps(value, 2)  # This version has no back references, and it sorts sets.


def _flat(value: Any, depth: int) -> Any:
    """Return plain data for a few atoms and arrays, or None for any other value.

    This fast path makes a stream of small records a third faster. Equal values take the same path.
    """
    kind = type(value)
    if kind is arrays.array_type:
        is_dense = value.dtype.char in _DENSE and value.flags.c_contiguous
        return (
            ("array", value.dtype.num, value.shape, xxh3_64_intdigest(value)) if is_dense else None
        )
    if not (kind is tuple or kind is dict or kind is list) or len(value) > _FEW or not depth:
        return None
    parts = [kind.__name__, *value, *(value.values() if kind is dict else ())]
    for at, part in enumerate(parts):
        if type(part) not in _ATOMS:
            parts[at] = _flat(part, depth - 1)
            if parts[at] is None:
                return None
    return parts


class _Walk:
    """Visits a shared part once for each of its uses."""

    def __init__(self, of_handle: OfHandle, members_max: int, bytes_max: int) -> None:
        self._of_handle, self._members_left, self._bytes_left = of_handle, members_max, bytes_max

    def hash(self, value: Any) -> int:
        hashed, queue = xxh3_64(), deque([([value], 0)])
        while queue:
            members, depth = queue.popleft()
            distinct = dict.fromkeys(map(type, self._entering(members, depth)))
            if _ATOMS.issuperset(distinct) and (len(members) <= _FEW or {*distinct} <= _NUMBERS):
                hashed.update(_dumps(members))
                continue
            groups = [members]
            if len(distinct) > 1:
                kinds = [*map(type, members)]
                hashed.update(_dumps(_positions(kinds, distinct)))
                groups = [[*compress(members, map(is_, kinds, repeat(each)))] for each in distinct]
            for kind, group in zip(distinct, groups, strict=True):
                hashed.update(kind.__name__.encode())
                if kind is list or kind is tuple or kind is dict:
                    columns = self._add_containers(group, hashed.update)
                else:
                    columns = [[*self._add(kind, group, hashed.update)]]
                queue.extend((each, depth + 1) for each in columns if each)
        return hashed.intdigest()

    def _entering(self, level: list[Any], depth: int, /) -> list[Any]:
        if depth > _DEPTH_MAX:
            raise _UnfoldsError
        return level

    def _spend(self, members: int = 0, nbytes: int = 0) -> None:
        self._members_left -= members
        self._bytes_left -= nbytes
        if self._members_left < 0 or self._bytes_left < 0:
            raise _UnfoldsError

    def _add_containers(self, group: list[Any], add: Callable[[Any], None]) -> list[list[Any]]:
        """Hash the lengths of containers of one type, and return their members in columns."""
        lengths = [*map(len, group)]
        self._spend(sum(lengths))
        add(_dumps(lengths))
        columns = [[*_flatten(group)]]
        if type(group[0]) is dict:
            columns.append([*_flatten(map(dict.values, group))])
        width = lengths[0]
        if 1 < width < len(group) and lengths.count(width) == len(group):
            # They are records, and each field probably has one type.
            return [each[at::width] for each in columns for at in range(width)]
        return columns

    def _add(self, kind: Any, group: list[Any], add: Callable[[Any], None]) -> Iterable[Any]:
        """Hash other objects of one type without their members, and return those members."""
        if kind in _NUMBERS or kind in _TEXTS:
            self._spend(nbytes=sum(map(len, group)) if kind in _TEXTS else 0)
            add(_dumps(group))
            return ()
        if kind is arrays.array_type:
            return self._add_arrays(group, add)
        if kind is pickle.PickleBuffer:
            for buffer in map(pickle.PickleBuffer.raw, group):
                self._spend(nbytes=len(buffer))
                add(buffer)
            return ()
        if kind is set or kind is frozenset:
            self._spend(sum(map(len, group)))
            return map(self._of_set, group)
        if kind is FunctionType or issubclass(kind, type):
            distinct = dict.fromkeys(group)
            add(_dumps(_positions(group, distinct)))
            return map(_of_definition, distinct)
        return self._of_objects(kind, group)

    def _add_arrays(self, group: list[Any], add: Callable[[Any], None]) -> list[Any]:
        self._spend(nbytes=sum(map(attrgetter("nbytes"), group)))
        add(_dumps([*map(_layout_of, group)]))
        others = []
        for array in group:
            if array.dtype.char in _DENSE and array.flags.c_contiguous:
                add(array)
            else:
                others.append(_of_array(array))
        return others

    def _of_set(self, members: set[Any]) -> Any:
        with suppress(ValueError):
            return _dumps(members)
        return sorted(map(self.hash, members))

    def _of_objects(self, kind: Any, group: list[Any]) -> Iterable[Any]:
        if kind in reducers.reducers_of_refs:
            return map(self._of_handle, group)
        if kind not in reducers.custom_reducers:
            if kind is CodeType:
                return map(attrgetter("co_code", "co_names", "co_consts"), group)
            if issubclass(kind, Enum):
                return map(attrgetter("_name_", "_value_"), group)
            if kind.__module__ == "torch.storage":
                return map(_of_storage, group)
            if kind.__module__ == "numpy" and kind in arrays.reducers:
                return [sys.modules["numpy"].array(group)]  # They are scalars.
        reduce = reducers.by_value_pickler().dispatch_table.get(kind, _reduce)
        return map(_with_items, map(reduce, group))


class _GraphWalk(_Walk):
    """Visits each object once, and replaces its later uses with its number."""

    def __init__(self, of_handle: OfHandle, members_max: int, bytes_max: int) -> None:
        super().__init__(of_handle, members_max, bytes_max)
        self._seen: dict[int, tuple[int, Any]] = {}

    def _entering(self, level: list[Any], _depth: int, /) -> list[Any]:
        for at, each in enumerate(level):
            kind = type(each)
            if kind in _NUMBERS or (kind in _TEXTS and len(each) < _SHORT_TEXT):
                continue
            if id(each) in self._seen:
                level[at] = self._seen[id(each)][0]
            else:
                self._seen[id(each)] = len(self._seen), each  # This also keeps its id in use.
        return level

    def _of_set(self, members: set[Any]) -> Any:
        with suppress(ValueError):
            return _dumps(members)
        return [*members]


def _positions(members: list[Any], distinct: dict[Any, None]) -> list[int]:
    return [*map({each: at for at, each in enumerate(distinct)}.__getitem__, members)]


def _with_items(reduced: Any) -> Any:
    """Return the result of a reducer with lists in place of its iterators."""
    if type(reduced) is str or not any(reduced[3:5]):
        return reduced if type(reduced) is str else reduced[:3]
    return *reduced[:3], *(None if each is None else [*each] for each in reduced[3:5])


def _of_definition(value: Any) -> Any:
    """Return the name of a class or function, and its content if a task may have created it."""
    name = f"{value.__module__}.{value.__qualname__}"
    if isinstance(value, type):
        attributes = vars(value).items() if "<locals>" in name else ()
        return name, [each for each in attributes if type(each[1]) in (FunctionType, *_ATOMS)]
    if is_by_reference(value):
        return name
    cells = [each.cell_contents for each in value.__closure__ or () if each != CellType()]
    used = (value.__globals__.get(each) for each in value.__code__.co_names)
    constants = [each for each in used if type(each) in _ATOMS or type(each) is arrays.array_type]
    return value.__code__, value.__defaults__, value.__kwdefaults__, vars(value), cells, constants


def _of_array(array: Any) -> Any:
    """Return the content of an array whose memory is not just its elements in order."""
    if array.dtype.names:
        return [(name, array[name]) for name in array.dtype.names]
    if array.dtype.char in "gG":  # A long double has padding.
        rounded = array.astype(complex)
        return rounded, (array - rounded).astype(complex)
    if array.dtype.char in "mM":
        return array.dtype.str, array.view("i8")
    if array.dtype.char in _DENSE:
        return array.T if array.flags.f_contiguous else array.copy()
    return array.ravel().tolist()


def _of_storage(storage: Any) -> Any:
    torch: Any = sys.modules["torch"]
    untyped = getattr(storage, "_untyped_storage", storage).cpu()
    return torch.empty(0, dtype=torch.uint8).set_(untyped).clone().numpy()
