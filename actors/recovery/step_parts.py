"""Finds the parts of a step's outcome that the state or the inputs have too, in every attempt.

The first attempt stores such a *shared part* as a persistent id of pickle, with the path that leads
to it. A repeat follows the path, compares the content, and gets its own object.

Most outcomes are new objects. Trial deletion proves that without a look at the state: a part is new
if the outcome itself accounts for its whole reference count. The same holds if a cache or a client
accounts for the rest.
"""

import gc
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import is_dataclass
from functools import cache, cached_property, partial
from itertools import compress, filterfalse, repeat
from operator import is_not, not_, sub
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from zray.protocol.packing import packb, unpackb
from zray.serialization.aliasing import Layout, layout_of, view_of
from zray.serialization.blob import PLAIN
from zray.serialization.containers import CONTAINERS, SEQUENCES, SETS
from zray.serialization.content_hash import ContentHasher
from zray.serialization.contents import Coverage
from zray.serialization.instance_state import EncodedState, StateCodec
from zray.serialization.start_hook import attributes_of
from zray.stored_collections import Cell, StoredCollection

from ..fingerprints import coverage_of
from ..methods.references import data_in, namespace_of, reachable
from .step_table import End, kind_of_format
from .step_values import (
    BY_NAME,
    Roots,
    State,
    globals_of,
    key_of,
    members_of,
    names_in,
    roots_of,
    transients_of,
)
from .value_types import is_atom, is_scalar, is_value

_FIELD, _ITEM, _VALUE, _MEMBER, _CELL = range(5)
"""The ways to a part: as an attribute, by index, as the value of a key, as a key or member, or as a
cell of a stored collection."""
_CONTAINERS = frozenset(CONTAINERS)
_SIZED = _CONTAINERS | {defaultdict, OrderedDict}
_MEMOIZED = type(cache(bool))
_CALLABLES = frozenset((FunctionType, MethodType, partial, _MEMOIZED))
_REQUIRED, _OPTIONAL = range(2)
"""The groups of parts. A client may lack its own in a repeat, if a skipped step has made them."""


class _Hop(NamedTuple):
    kind: int
    label: str | Cell
    """The name of an attribute or cell, the _label_of() an item, or the hash of a key or member."""
    position: int = 0
    length: int = 0


class _Link(NamedTuple):
    root: str | int
    hops: list[_Hop]
    view: tuple[Layout, Layout] | None
    """The layouts of the array at the end of the path, and of the part that views its memory."""
    key: int
    """The key_of() the part."""


class _Group(NamedTuple):
    links: list[_Link]
    checksum: int
    copies: bytes
    """The pickle of the optional parts."""


class Held(NamedTuple):
    """The parts of an outcome that may be shared, by id."""

    parts: dict[int, Any]
    outside: dict[int, int]
    """The number of references to each from outside the outcome, if it has any."""

    @property
    def has_holder(self) -> bool:
        """False if the parts count only for their tensors, which may view other ones."""
        return bool(self.outside)


class UnresolvedError(Exception):
    """A repeat has no object for a shared part."""


def held_elsewhere(
    box: list[Any], holders: Iterable[Any], actor: Any, *, are_raised: bool = False
) -> Held:
    """Return the mutable parts of an outcome that something else may refer to.

    Args:
        box: has the outcome. No variable may have it, because each would count.
        holders: the futures and frames that have carried the outcome.
        are_raised: the box has exceptions, which the interpreter holds while they are handled.
    """
    if PLAIN.issuperset(map(type, box)):
        return Held({}, {})
    parts, inner = _parts_in(box, actor)
    known = inner.copy()
    known.update(map(id, gc.get_referents(*holders)))
    parts[0] = object()  # Its count shows the references that the counting itself adds.
    counts = [*map(sub, map(sys.getrefcount, parts.values()), map(known.get, parts, repeat(0)))]
    raised = {*map(id, box)} if are_raised else ()
    keys = [key for key in compress(parts, map(counts[-1].__lt__, counts)) if key not in raised]
    if keys:  # The outcome may also refer directly to something inside such a part.
        below = _parts_in([*map(parts.get, keys)], actor)[0]
        keys += (key for key in below if inner[key] > 1 and key in parts)
    held = {key: parts[key] for key in keys if not _is_immutable(parts[key])}
    # No reference count shows that two tensors share their memory.
    wanted = held | _instances_in(parts, _class("torch", "Tensor"))
    pairs = zip(parts, counts, strict=True) if held else ()
    outside = {key: n - counts[-1] for key, n in pairs if key in held and n > counts[-1]}
    return Held(wanted and wanted | _instances_in(parts, _array_classes()), outside)


def _instances_in(parts: dict[int, Any], kinds: Any) -> dict[int, Any]:
    wanted = {each for each in {*map(type, parts.values())} if issubclass(each, kinds)}
    return {key: each for key, each in parts.items() if type(each) in wanted} if wanted else {}


def _parts_in(box: list[Any], actor: Any) -> tuple[dict[int, Any], Counter[int]]:
    """Return the parts in a box by id, and the number of their references to each other."""
    parts, inner, level = dict[int, Any](), Counter[int](), [box]
    arrays = _array_classes()
    while level:
        members = _next_level(level, actor, arrays)
        ids = [*map(id, members)]
        new = dict(zip(ids, members, strict=True))
        level = [*map(new.__getitem__, filterfalse(parts.__contains__, new))]
        inner.update(ids)
        parts |= new
    return parts, inner


def _next_level(level: list[Any], actor: Any, arrays: Any) -> list[Any]:
    """Return the members of these values except atoms, with a loop in Python only for objects."""
    is_container = [*map(_CONTAINERS.__contains__, map(type, level))]
    members = gc.get_referents(*compress(level, is_container))
    for each in compress(level, map(not_, is_container)):
        if each is not actor:
            members += _referents(each, arrays)
    kinds = [*map(type, members)]
    others = {*filterfalse(is_atom, {*kinds})}
    return [*compress(members, map(others.__contains__, kinds))] if others else []


def levels_of(level: list[Any], actor: Any) -> Iterator[dict[int, Any]]:
    """Yield the new parts at each depth, by id (breadth-first)."""
    seen, arrays = set[int](), _array_classes()
    while level:
        ids = [*map(id, level)]
        new = dict(compress(zip(ids, level, strict=True), map(not_, map(seen.__contains__, ids))))
        yield new
        seen.update(new)
        level = _next_level([*new.values()], actor, arrays)


def is_reached(parts: dict[int, Any], actor: Any, value: Any) -> bool:
    return not all(map(parts.keys().isdisjoint, levels_of([value], actor)))


def _is_smaller(first: list[Any], second: list[Any], actor: Any) -> bool:
    """Compare the numbers of parts, in a time that only the smaller number decides."""
    walks, totals = (levels_of(first, actor), levels_of(second, actor)), [0, 0]
    while (level := next(walks[at := int(totals[1] <= totals[0])], None)) is not None:
        totals[at] += len(level) + sum(map(length_of, level.values()))
    return at == 0


def length_of(value: Any) -> int:
    if type(value) is _MEMOIZED:
        return int(value.cache_info().currsize)
    return len(value) if type(value) in _SIZED else 0


def _account_for(keepers: list[Any], outside: dict[int, int], actor: Any) -> bool:
    """Return whether only these objects lead to some parts.

    The walk enters an object once it has found all references to that, so it enters no part of the
    state.

    Args:
        keepers: has each object once for each variable with it. The walk empties this list.
        outside: the number of references to each part.
    """
    found, entered, arrays = Counter(map(id, keepers)), set[int](), _array_classes()
    while any(found[key] < count for key, count in outside.items()):
        if not keepers:
            return False
        new = {id(each): each for each in keepers if id(each) not in entered}
        keepers.clear()
        new[0] = object()  # As in held_elsewhere().
        counts = [*map(sys.getrefcount, new.values())]
        level = [
            each
            for (key, each), count in zip(new.items(), counts, strict=True)
            if count - counts[-1] == found[key] or type(each) in _CALLABLES
        ]
        entered.update(map(id, level))
        keepers = _next_level(level, actor, arrays)
        found.update(map(id, keepers))
    return True


def search_for(held: Held, state: State, call: Callable[[], Any]) -> Search:
    """Search the inputs and the state, but all of a large state only if that may have a part."""
    search = Search(held.parts, roots_of(state, call, only_likely=True))
    if search.missing:
        is_whole = _may_be_unnamed(held, search, state, call)
        roots = roots_of(state, call).items()
        search.extend({name: each for name, each in roots if is_whole or type(name) is int})
    return search


def _may_be_unnamed(held: Held, search: Search, state: State, call: Callable[[], Any]) -> bool:
    """Return False if the attributes that a search has left out lack its missing parts."""
    actor = state.value
    names = attributes_of(actor).keys() - search.roots.keys()
    unnamed = [
        x for k, x in attributes_of(actor).items() if k in names and k not in state.transient
    ]
    if outside := {key: count for key, count in held.outside.items() if key in search.missing}:
        keepers = [call, *transients_of(state, call), *globals_of(call, type(actor))]
        if not (_is_smaller(keepers, unnamed, actor) and _account_for(keepers, outside, actor)):
            return True
    missing = {key: held.parts[key] for key in search.missing}
    if not (tensors := _instances_in(missing, _class("torch", "Tensor"))):
        return False
    if not BY_NAME.isdisjoint(names_in(call, type(actor))):
        return True
    transients = transients_of(state, call)
    return bool(transients) and (
        not _is_smaller(transients, unnamed, actor)
        or bool(Search(tensors, {"": actor, 0: transients}).found())
    )


def _referents(value: Any, arrays: Any) -> Iterable[Any]:
    if issubclass(type(value), StoredCollection):
        return [*value._cache.values()]
    if not issubclass(type(value), arrays):
        return data_in(value)
    if value.base is None:  # The garbage collector does not know the references of an array.
        return value.flat if value.dtype == object else ()
    return [value.base] if value.flags.writeable or layout_of(value.base) else ()


def _is_immutable(value: Any) -> bool:
    """Return whether an object and all its parts are values."""

    def members(each: Any) -> Iterable[Any]:
        if is_atom(type(each)) or not is_value(each):
            return ()
        return attributes_of(each).values() if is_dataclass(each) else data_in(each)

    return all(map(is_value, reachable([value], follow=members).values()))


def _class(module: str, name: str) -> Any:
    return getattr(sys.modules.get(module), name, ())


def _array_classes() -> Any:
    return _class("numpy", "ndarray"), _class("numpy", "void")


def _contents(value: Any) -> Iterator[tuple[int, Any]]:
    """Yield each way into a value, with a collection of the parts that it leads to."""
    kind: Any = type(value)
    if issubclass(kind, dict):
        yield from ((_VALUE, value), (_MEMBER, value))
    elif issubclass(kind, SETS):
        yield _MEMBER, value
    elif issubclass(kind, SEQUENCES):
        yield _ITEM, value
    elif issubclass(kind, StoredCollection):
        yield _CELL, value._cache
    elif kind is _class("numpy", "ndarray") and value.dtype == object:
        yield _ITEM, [*value.flat]
    # Journals have the paths into a frozendict by position, as those into an extension type.
    if (kind is frozendict or kind not in _CONTAINERS) and (referents := data_in(value)):
        if kind.__dictoffset__ and namespace_of(value):
            fields = attributes_of(value) | {"__dict__": vars(value)}
        else:
            fields = attributes_of(value) if hasattr(kind, "__slots__") else {}
        yield _FIELD, fields
        if not issubclass(kind, (dict, *SEQUENCES, *SETS)):
            # An extension type, such as a pandas block, has members without names.
            # Python creates an empty __dict__ on demand, so that must shift no position.
            known = {*map(id, fields.values()), id(kind.__dictoffset__ and vars(value))}
            yield _ITEM, [x for x in referents if id(x) not in known and not is_scalar(type(x))]


def _members(kind: int, collection: Any) -> Collection[Any]:
    members: Collection[Any] = collection if kind in (_ITEM, _MEMBER) else dict.values(collection)
    return members


def _hash(value: Any, actor: Any, coverage: Coverage = Coverage.LEGACY) -> int:
    """Hash a shared part, or a key on its path. The fields that == ignores never identify a key."""
    return ContentHasher(lambda _handle: None, {id(actor)}, coverage=coverage).hash(value)


class Search:
    """A breadth-first search of one root after another, until it has found all wanted parts."""

    def __init__(self, wanted: dict[int, Any], roots: Roots) -> None:
        self._wanted, self._actor = wanted, roots[""]
        self.roots: Roots = {}
        self.missing = {*wanted}
        self._parents: dict[int, tuple[Any, Any]] = {}
        """Each visited object with its parent, or with the name of its root."""
        self._views = {key: at for key, each in wanted.items() if (at := layout_of(each))}
        self._spans = {key: each.span for key, each in self._views.items()}
        self._bases: dict[int, tuple[Any, Layout]] = {}
        self._places: dict[int, dict[int, tuple[int, Any, int]]] = {}
        self.extend(roots)

    def extend(self, roots: Roots) -> None:
        new = {name: root for name, root in roots.items() if name not in self.roots}
        self.roots |= new
        for name, root in new.items():
            if not self.missing:
                break
            # That walk keeps no paths, and is several times as quick.
            if name != "" and not (self._views or is_reached(self._wanted, self._actor, root)):
                continue
            level = self._visit([root], name)
            while level and self.missing:
                level = [child for each in level if self.missing for child in self._expand(each)]

    def _expand(self, parent: Any) -> list[Any]:
        if type(parent) in _CONTAINERS:
            return self._visit(gc.get_referents(parent), parent)
        is_actor = parent is self._actor  # Its saved attributes are roots.
        ways = (each for each in _contents(parent) if not (is_actor and each[0] == _FIELD))
        return self._visit([member for each in ways for member in _members(*each)], parent)

    def _visit(self, members: Iterable[Any], parent: Any) -> list[Any]:
        parents, new = self._parents, list[Any]()
        for each in members:
            if type(each) not in PLAIN and id(each) not in parents and not is_atom(type(each)):
                parents[id(each)] = each, parent
                new.append(each)
                self.missing.discard(id(each))
                if self._views and (layout := layout_of(each)):
                    self._find_views(each, layout)
        return new

    def _find_views(self, array: Any, layout: Layout) -> None:
        own = layout.span
        for key, span in self._spans.items():
            if span.start < own.stop and own.start < span.stop and key in self.missing:
                self._bases[key] = array, layout
                if layout.contains(self._views[key]):
                    self.missing.remove(key)

    def found(self) -> dict[int, Any]:
        wanted = self._wanted.items()
        return {key: each for key, each in wanted if key in self._parents or key in self._bases}

    def link_to(self, part: Any) -> tuple[_Link, bool]:
        """Also return whether the path enters an object whose changes no ChangeWatch sees."""
        view, hops, is_unwatched, key = None, list[_Hop](), False, key_of(part)
        if id(part) not in self._parents:
            own, (part, layout) = self._views[id(part)], self._bases[id(part)]
            view = layout.relative_to(layout), own.relative_to(layout)
        while type(parent := self._parents[id(part)][1]) not in (str, int):
            hops.append(self._hop(parent, part))
            is_unwatched |= hops[-1].kind == _FIELD and not members_of(parent, True)
            part = parent
        return _Link(parent, hops[::-1], view, key), is_unwatched

    def _hop(self, parent: Any, part: Any) -> _Hop:
        if (places := self._places.get(id(parent))) is None:
            places = self._places[id(parent)] = {}
            for kind, collection in _contents(parent):
                keys = range(len(collection)) if kind == _ITEM else collection
                for key, each in zip(keys, _members(kind, collection), strict=True):
                    places.setdefault(id(each), (kind, key, len(collection)))
        kind, key, length = places[id(part)]
        if kind == _ITEM:
            return _Hop(kind, _label_of(part), key, length)
        return _Hop(kind, key if kind in (_FIELD, _CELL) else _hash(key, self._actor))


def dump_shared(
    value: Any,
    search: Search,
    codec: StateCodec,
    is_client: Callable[[Any], bool],
    coverage: Coverage,
) -> tuple[EncodedState, bytes, list[list[Any]]]:
    """Return the pickle of a value without its shared parts, the links to those, and the parts."""
    roots, found, ids = search.roots, search.found(), dict[int, tuple[int, int]]()
    links, parts = (list[_Link](), list[_Link]()), (list[Any](), list[Any]())

    def id_of(part: Any) -> tuple[int, int] | None:
        if id(part) in found and id(part) not in ids:
            link, is_unwatched = search.link_to(part)
            group = int(is_unwatched or (type(link.root) is int and is_client(roots[link.root])))
            ids[id(part)] = group, len(links[group])
            links[group].append(link)
            parts[group].append(part)
        return ids.get(id(part))

    def required_id_of(part: Any) -> tuple[int, int] | None:
        own = id_of(part)
        return None if own is None or own[0] == _OPTIONAL else own

    encoded = codec.dumps(value, persistent_id=id_of)
    optional = parts[_OPTIONAL][:]
    copies = b"".join(codec.dumps(optional, persistent_id=required_id_of).parts if optional else ())
    groups = [
        _Group(links[at], _hash(parts[at], roots[""], coverage), data)
        for at, data in ((_REQUIRED, b""), (_OPTIONAL, copies))
    ]
    return encoded, packb(groups) if ids else b"", [*parts]


class Resolver:
    """Finds the objects of a repeat that stand for the shared parts of one outcome."""

    def __init__(self, end: End) -> None:
        self._coverage = coverage_of(kind_of_format(end.format))
        self._groups = [_Group(*each) for each in unpackb(end.links)]
        self.parts: list[list[Any] | None] = [None, None]
        """Those of each group, once a look has found them all."""
        self._ends: list[list[Any]] = [[], []]
        self._is_ambiguous = self._may_copy = False
        self._namesakes: list[Any] | None = None
        """The records with the keys of the required parts, which may have other timestamps."""

    def look(self, roots: Roots) -> None:
        """Follow the paths. Other asyncio tasks change them, so each look may be the right one."""
        tables = dict[Any, Any]()
        for at, group in enumerate(self._groups):
            links = [_Link(*each) for each in group.links]
            ends = [self._follow(each, roots, tables) for each in links]
            parts = [*map(_part_at, ends, links)]
            if _hash(parts, roots[""], self._coverage) == group.checksum:
                self._is_ambiguous |= any(map(is_not, self._ends[at], ends))
                self.parts[at], self._ends[at] = parts, ends
            elif at == _OPTIONAL:  # A part of the state that is there must be the same.
                is_in_state = any(type(each.root) is str for each in links)
                self._may_copy = not is_in_state or any(each is None for each in ends)
            elif all(0 != link.key == key_of(end) for link, end in zip(links, ends, strict=True)):
                unique = [self._follow(each, roots, tables, is_unique=True) for each in links]
                self._namesakes = None if any(map(is_not, unique, ends)) else ends

    def prefer(self, kept: list[list[Any]], roots: Roots) -> None:
        """Use the parts that this process has delivered before, unless new ones replace them."""
        wanted = {id(part): part for group in kept for part in group}
        if self._is_ambiguous or None in self.parts or not Search(wanted, roots).missing:
            self.parts[:] = kept
            self._is_ambiguous = False

    def _follow(
        self, link: _Link, roots: Roots, tables: dict[Any, Any], *, is_unique: bool = False
    ) -> Any:
        value: Any = roots.get(link.root)
        for hop in map(_Hop._make, link.hops):
            if hop.kind == _CELL:  # The repeat may not have loaded the item.
                is_there = issubclass(type(value), StoredCollection) and value._has(hop.label)
                value = value._get(hop.label) if is_there else None
                continue
            if (id(value), hop.kind) not in tables:
                tables[id(value), hop.kind] = value, _table_of(value, hop.kind, roots[""])
            table = tables[id(value), hop.kind][1]
            if hop.kind == _FIELD:
                is_cached = type(getattr(type(value), str(hop.label), None)) is cached_property
                value = getattr(value, str(hop.label)) if is_cached else table.get(hop.label)
                continue
            if is_unique and hop.kind == _ITEM:
                if (id(table), None) not in tables:
                    tables[id(table), None] = Counter(map(_label_of, table))
                if tables[id(table), None][hop.label] > 1:
                    return None
            matches = _items_at(table, hop) if hop.kind == _ITEM else table.get(hop.label, ())
            self._is_ambiguous |= len(matches) > 1 and hop.kind != _ITEM
            value = matches[0] if len(matches) == 1 else None
        return value

    def load(self, data: bytes, codec: StateCodec) -> Any:
        """Return the outcome with the parts that have been found, or raise UnresolvedError."""
        if self.parts[_REQUIRED] is None:
            self.parts[_REQUIRED] = self._namesakes
        required, optional = self.parts
        if required is None or self._is_ambiguous or (optional is None and not self._may_copy):
            how = "cannot tell from an equal one" if self._is_ambiguous else "finds changed or gone"
            raise UnresolvedError(f"with a part of the state or of the arguments that it {how}")
        if optional is None:
            copies = self._groups[_OPTIONAL].copies
            optional = self.parts[_OPTIONAL] = codec.loads(copies, lambda at: required[at[1]])
        return codec.loads(data, lambda at: (required, optional)[at[0]][at[1]])


def _table_of(value: Any, kind: int, actor: Any) -> Any:
    collection: Any = {} if is_atom(type(value)) else dict(_contents(value)).get(kind, {})
    if kind in (_FIELD, _ITEM):
        return collection if kind == _FIELD else [*collection]
    table = dict[int, list[Any]]()
    for key, each in zip(collection, _members(kind, collection), strict=True):
        table.setdefault(_hash(key, actor), []).append(each)
    return table


def _label_of(item: Any) -> str:
    return f"{type(item).__name__} {key_of(item)}"


def _items_at(items: list[Any], hop: _Hop) -> list[Any]:
    """Return the item at an index. After a change of the length, a similar one may be there."""
    if hop.position >= len(items) or _label_of(items[hop.position]) != hop.label:
        return []
    if len(items) == hop.length:
        return [items[hop.position]]
    return [each for each in items if _label_of(each) == hop.label]


def _part_at(end: Any, link: _Link) -> Any:
    if link.view is None:
        return end
    return view_of(end, *map(Layout._make, link.view))
