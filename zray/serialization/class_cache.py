"""Sends a by-value class once, and names it by a digest afterwards.

cloudpickle needs about 0.5 ms to pickle a small class, many times the cost of a call. So the sender
stores the class in the GCS as a definition: the pickle of the class and of all by-value classes
that it refers to. A value then holds only the definition's digest. The result must equal
cloudpickle's, which takes three checks. If one fails, plain cloudpickle pickles the whole value.

- The sender uses a definition only while a snapshot (snapshots.py) proves the classes unchanged.
- The value must share no object with the definition, because two pickles would duplicate it.
- The receiver keeps the loaded attributes of each definition, with a snapshot of its own. It loads
  them again if a task has written to them or still refers to a mutable one. It installs them again
  if the class has other attributes by now: all versions of a class share one class object.
"""

import abc
import copyreg
import pickle
import sys
from collections.abc import Collection
from enum import Enum
from functools import lru_cache, partial
from gc import get_referents
from io import BytesIO
from operator import attrgetter, is_
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from zray.errors import SerializationError
from zray.host import interpreter
from zray.protocol import knobs
from zray.protocol.code_ids import CODE_ID_BYTES

from . import bindings, class_state, functions, main_module, sources, stored_code
from .reducers import by_value_pickler
from .snapshots import NotCacheableError, Snapshot, modules_by_value

_ENTRIES_MAX = knobs.rebuilds(256, tiny=1)
"""The size of each cache of classes and functions. An evicted one is pickled or loaded again."""
_VERSIONS_MAX = knobs.tunes(16, tiny=1)
"""The GCS keeps a job's classes until it ends, so further versions are pickled with each value."""
_METACLASS_MODULES = frozenset(("builtins", "abc", "enum", "typing"))
_CREATION_HOOKS = frozenset(("__init_subclass__", "__class_getitem__"))
"""A definition creates all its classes before it sets their attributes, so these would not run."""
_name_and_bases = attrgetter("__name__", "__bases__")
_LOAD_HOOKS = frozenset(("__setstate__", "__reduce__", "__reduce_ex__", "__new__"))


class Definition:
    """One version of a class: its pickle, and the snapshot that shows whether it is current."""

    def __init__(self, digest: bytes, data: bytes, snapshot: Snapshot, states: list[Any]) -> None:
        self.digest, self.data, self.snapshot = digest, data, snapshot
        self.states = states
        """The state of each class in `snapshot.classes`, of which the first is the class itself."""
        self._context = _context(snapshot.classes)
        self._conflicts: WeakKeyDictionary[Definition, bool] = WeakKeyDictionary()

    def is_current(self) -> bool:
        """Return whether pickling the class now would give this definition."""
        return self.snapshot.is_unchanged() and self._context == _context(self.snapshot.classes)

    def conflicts_with(self, later: Definition) -> bool:
        """Return whether loading both in one pickle could differ from pickling them together."""
        if later not in self._conflicts:
            self._conflicts[later] = self._find_conflict(later.snapshot)
        return self._conflicts[later]

    def _find_conflict(self, later: Snapshot) -> bool:
        # The later definition replaces the attributes of the common classes, which undoes what
        # unpickling has written to them. The other classes keep their own copies of all objects.
        exclusive, has_hooks = Snapshot(), False
        for cls, (attributes, *_rest) in zip(self.snapshot.classes, self.states, strict=True):
            is_generated = issubclass(cls, Enum) or "_fields" in attributes
            has_hooks |= not is_generated and not _LOAD_HOOKS.isdisjoint(attributes)
            if cls not in later.classes:
                exclusive.add_attributes(attributes)
        return bool(
            (has_hooks and {*self.snapshot.classes} & {*later.classes})
            or exclusive.function_ids & later.function_ids
            or exclusive.data_ids & later.data_ids
        )


_sent: dict[type[Any], dict[bytes, Definition]] = {}
"""A definition refers to its class, so weak keys would not help. The size is bounded instead."""
_sent_by_digest: dict[bytes, Definition] = {}
_loaded: dict[bytes, _Loaded] = {}
_last_installed: dict[type[Any], _Loaded] = {}
_uncacheable: WeakSet[type[Any]] = WeakSet()
_seen_once: WeakSet[type[Any]] = WeakSet()
# A new session needs the source text, which only pickling the class publishes.
sources.clear_on_new_session(_sent)
sources.clear_on_new_session(_last_installed)


def forget(digests: set[bytes]) -> None:
    """Drop the loaded classes of definitions that the GCS deletes."""
    for key in [key for key in [*_loaded] if key[:CODE_ID_BYTES] in digests]:
        _loaded.pop(key, None)
    for cls, loaded in [*_last_installed.items()]:
        if loaded.definition.digest in digests:
            _last_installed.pop(cls, None)


def cache_put(cache: dict[Any, Any], key: Any, value: Any) -> None:
    """Add an entry to a bounded cache, and evict the oldest entry if the cache is full."""
    if len(cache) >= _ENTRIES_MAX and key not in cache:
        knobs.reached("_ENTRIES_MAX")
        cache.pop(next(iter(cache), None), None)
    cache[key] = value


# -------------------------------------------------------------------------------------- sending


class Definitions(list[Definition]):
    """The definitions that one pickle uses."""

    def reduce(self, cls: type[Any], *, inline: bool = False) -> tuple[Any, ...]:
        """Return the reduction of a by-value class, or raise NotCacheableError.

        Args:
            inline: put the definition into the pickle, for a reader that cannot ask the GCS.
        """
        runtime: Any = None if inline else sources.current_runtime()
        if runtime is None and not inline:
            raise NotCacheableError
        for earlier in self:
            for index, included in enumerate(earlier.snapshot.classes):
                if included is cls:
                    # The reader may have evicted it by then. The pickle's memo has the data.
                    return included_class, (
                        earlier.digest,
                        index,
                        *_unless_stored(earlier, runtime),
                    )
        definition = _definition_of(cls)
        for earlier in self:
            if earlier.conflicts_with(definition):
                raise NotCacheableError
        self.append(definition)
        return load_class, (definition.digest, *_unless_stored(definition, runtime))

    def is_shared_with(self, pickler: pickle.Pickler, function_ids: Collection[int] = ()) -> bool:
        """Return whether the pickler has written an object that a definition contains too."""
        for definition in self:
            snapshot = definition.snapshot
            if function_ids and not snapshot.function_ids.isdisjoint(function_ids):
                return True
            if snapshot.data_ids and snapshot.data_ids & pickler.memo.copy().keys():
                return True
        return False


def _unless_stored(definition: Definition, runtime: Any) -> tuple[bytes, ...]:
    """Store a definition in the GCS and return (), or else return the data for the pickle."""
    if runtime is None or not runtime.functions.put_if_room(definition.digest, definition.data):
        return (definition.data,)
    stored_code.add(definition.digest, definition.data)
    return ()


def _definition_of(cls: type[Any]) -> Definition:
    # A result usually has the class of an argument, whose definition the GCS has already.
    # A journaled actor writes its own, because it marks the labels.
    loaded = _last_installed.get(cls) if bindings.active is None else None
    if loaded and loaded.is_exact and loaded.is_installed() and loaded.definition.is_current():
        return loaded.definition
    versions = _sent.get(cls, {})
    for definition in versions.values():
        if definition.is_current():
            return definition
    if cls in _uncacheable or len(versions) >= _VERSIONS_MAX:
        raise NotCacheableError
    if (cls.__module__ != "__main__" or "<locals>" in cls.__qualname__) and cls not in _seen_once:
        _seen_once.add(cls)  # A function may create a class per value, which would fill the GCS.
        raise NotCacheableError
    try:
        definition = _define(cls)
    except NotCacheableError, SerializationError, RecursionError:
        _uncacheable.add(cls)
        raise NotCacheableError from None
    if not definition.is_current():  # Another thread has changed the class meanwhile.
        raise NotCacheableError
    # The newest version comes first. Other threads may be iterating over the old dict.
    newest = {definition.digest: definition}
    cache_put(_sent, cls, newest | versions | newest)
    cache_put(_sent_by_digest, _cache_key(definition.digest), definition)
    return definition


def _context(classes: list[type[Any]]) -> tuple[Any, ...]:
    """Return the inputs of a definition that no snapshot covers.

    These are the imported submodules, the virtual subclasses, the by-value modules and the names.
    """
    return (
        len(sys.modules),
        abc.get_cache_token(),
        modules_by_value(),
        *map(_name_and_bases, classes),
    )


def _define(root: type[Any]) -> Definition:
    snapshot, states = take_snapshot(root)
    pairs = list(zip(snapshot.classes, states, strict=True))
    digest, data, refs = functions.export(pairs, partial(_skeleton_pickler(), snapshot.classes))
    if refs:
        raise NotCacheableError
    return Definition(digest, data, snapshot, states)


def take_snapshot(root: type[Any]) -> tuple[Snapshot, list[Any]]:
    """Return a snapshot of a class and of those it refers to, and the state of each class."""
    if not interpreter.is_known:  # The collector may not report every reference.
        raise NotCacheableError
    snapshot, states = Snapshot(), []
    reduce = by_value_pickler()(BytesIO()).reducer_override
    snapshot.add(root)
    for cls in snapshot.classes:  # The list grows during the loop.
        snapshot.watch(get_referents(vars(cls))[0])  # The dict behind the proxy.
        reduced = reduce(cls)
        if (
            type(reduced) is not tuple
            or len(reduced) < class_state.REDUCTION_LEN
            or type(cls).__module__ not in _METACLASS_MODULES
            or not _CREATION_HOOKS.isdisjoint(vars(cls))
        ):
            raise NotCacheableError
        snapshot.add(cls.__bases__)
        if issubclass(cls, Enum):
            if any(base in snapshot.classes for base in cls.__bases__):
                raise NotCacheableError  # Creating the members needs the methods of the base.
            snapshot.add(tuple(member.value for member in cls))
        _make, _arguments, state, *_ = reduced
        snapshot.add_attributes(state[0])
        states.append(state)
    return snapshot, states


@lru_cache(maxsize=1)
def _skeleton_pickler() -> Any:
    base: Any = by_value_pickler()

    class SkeletonPickler(base):  # type: ignore[misc]
        """Writes the given classes without their attributes."""

        def __init__(self, classes: list[type[Any]], file: BytesIO, **options: Any) -> None:
            super().__init__(file, **options)
            self.classes = classes

        def reducer_override(self, value: Any) -> Any:
            reduced = super().reducer_override(value)
            if type(reduced) is tuple and reduced[-1] is class_state.set_class_state:
                if value not in self.classes:
                    raise NotCacheableError  # The snapshot has not reached this class.
                return reduced[:2]
            return reduced

    return SkeletonPickler


# ------------------------------------------------------------------------------------ receiving


class _Loaded:
    """One version of a class, as the receiver knows it."""

    def __init__(self, digest: bytes, data: bytes) -> None:
        self.pairs: list[tuple[type[Any], Any]] = functions.load(data)
        self.installed: list[tuple[Any, ...]] = []
        self.is_exact = False
        """Whether the installed classes equal the definition, with no attribute left over."""
        self.is_reusable = True
        self.reference_counts: list[int] = []
        snapshot = Snapshot()
        snapshot.classes += [cls for cls, _state in self.pairs]
        # The snapshot precedes the installation, so no other thread can have written yet.
        try:
            for _cls, state in self.pairs:
                snapshot.add_attributes(state[0])
        except NotCacheableError:
            self.is_reusable = False  # A name resolves differently here.
        self.definition = Definition(digest, data, snapshot, [state for _cls, state in self.pairs])
        self.is_local = class_state.is_local(snapshot.classes[0])
        self.bound = bindings.present_definitions(snapshot.classes)

    def count_references(self) -> list[int]:
        """Return the reference counts of the mutable data, which rise if a task keeps some."""
        return list(map(sys.getrefcount, self.definition.snapshot.mutables))

    def reuse(self) -> bool:
        """Install this version again if that equals a fresh load; return whether it does."""
        if not self.is_reusable or not self.definition.snapshot.is_unchanged():
            return False
        if not self.is_installed():
            self.install()
        return not self.reference_counts or self.count_references() == self.reference_counts

    def install(self) -> None:
        """Give the classes the attributes of this version."""
        installed: list[tuple[Any, ...]] = []
        for cls, state in self.pairs:
            class_state.set_class_state(cls, state)
            if not class_state.is_local(cls):
                # The entry "_abc_impl" lists virtual subclasses, and is no attribute.
                own = {name: value for name, value in state[0].items() if name != "_abc_impl"}
                installed.append((vars(cls), len(vars(cls)), (*own,), (*own.values(),)))
        self.installed = installed
        # A dataclass with slots refers to its earlier class of the same name, which must not win.
        for cls, _state in reversed(self.pairs):
            main_module.register(cls)
        self.is_exact = self.is_reusable and all(
            class_state.has_only(cls, state[0]) for cls, state in self.pairs
        )
        cache_put(_last_installed, self.pairs[0][0], self)

    def is_installed(self) -> bool:
        """Return whether the classes have the attributes of this version, and no new ones."""
        for namespace, length, names, values in self.installed:
            if len(namespace) != length or not all(map(is_, map(namespace.get, names), values)):
                return False
        return True


def _cache_key(digest: bytes) -> bytes:
    """Return the key of a definition, whose classes depend on the running actor's symbol table."""
    table = bindings.active
    return digest if table is None else digest + table.scope + bindings.load.kind


def load_class(digest: bytes, data: bytes | None = None) -> type[Any]:
    """Return a class in the state of one definition. Stored pickles name this function."""
    key = _cache_key(digest)
    if data is None and digest not in stored_code.used:
        stored_code.fetch(digest)  # Journals need it, even if a cache has the class.
    sent = _sent_by_digest.get(key)
    if sent is not None:
        cls, snapshot = sent.snapshot.classes[0], sent.snapshot
        if class_state.is_local(cls) or (not snapshot.mutables and snapshot.is_unchanged()):
            return cls
        data = sent.data
    loaded = _loaded.get(key)
    is_stale = loaded is not None and loaded.bound and bindings.is_any_redefined(loaded.bound)
    if loaded is None or is_stale or not (loaded.is_local or loaded.reuse()):
        loaded = _Loaded(
            digest, loaded.definition.data if loaded else data or stored_code.fetch(digest)
        )
        loaded.install()
        loaded.definition.snapshot.seal()  # This adds references, so it precedes the count.
        loaded.reference_counts = loaded.count_references()
        cache_put(_loaded, key, loaded)
    return loaded.pairs[0][0]


def included_class(digest: bytes, index: int, data: bytes | None = None) -> type[Any]:
    """Return another class of a definition that this pickle has loaded. Stored pickles name it."""
    key = _cache_key(digest)
    sent = _sent_by_digest.get(key)
    if sent is not None:
        return sent.snapshot.classes[index]
    return (_loaded.get(key) or _Loaded(digest, data or stored_code.fetch(digest))).pairs[index][0]


# An extension code spares the reader an import per pickle. Stored pickles contain these codes.
_LOAD_CLASS_CODE = 31240
copyreg.add_extension(__name__, "load_class", _LOAD_CLASS_CODE)
copyreg.add_extension(__name__, "included_class", 31241)


def may_load_class(data: bytes) -> bool:
    """Return False if a pickle certainly does not call load_class()."""
    return pickle.EXT2 + _LOAD_CLASS_CODE.to_bytes(2, "little") in data


def classes_of(digest: bytes) -> list[type[Any]]:
    """Return the classes of a definition, or nothing if load_class() would have to fetch it."""
    key = _cache_key(digest)
    if (known := _sent_by_digest.get(key)) is not None:
        return known.snapshot.classes
    return [cls for cls, _state in _loaded[key].pairs] if key in _loaded else []
