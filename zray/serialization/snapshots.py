"""Proves that the objects a class refers to have not changed.

A Snapshot walks an object graph and accepts only what is on an allow-list: immutable values,
references by name, functions, descriptors, the metadata of dataclasses, named tuples and enums,
and small lists, dicts, sets and arrays. Anything else, such as an instance, raises
NotCacheableError.

Many accepted objects are mutable: even a function has defaults, cells and globals. The
snapshot records every reference that those objects hold, as the garbage collector reports them, so
it needs no list of their fields. is_unchanged() reads the references again and compares them by
identity, all in C.
"""

import dis
import sys
from collections.abc import Callable, Iterable
from enum import Enum
from functools import cached_property, lru_cache
from gc import get_referents
from itertools import chain, repeat
from operator import is_
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    GenericAlias,
    MemberDescriptorType,
    MethodDescriptorType,
    ModuleType,
    UnionType,
    WrapperDescriptorType,
)
from typing import Any, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple

from zray.host import interpreter
from zray.protocol import knobs

from . import snapshots
from .annotations import annotations_of
from .containers import IMMUTABLE, MUTABLE, members_in
from .lazy_imports import resolve_imports

# The allow-list of immutable values that a cached class may refer to.
#
# This module imports no library: a program that has not imported one has none of its values.

_IMMUTABLE_TYPES = {
    "builtins": ("str", "bytes", "complex", "range"),
    "datetime": ("date", "timedelta"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "logging": ("Logger",),  # A logger is pickled by its name.
    "numpy": ("number", "bool_", "dtype", "ufunc"),
    "pathlib": ("PurePath",),
    "re": ("Pattern",),
    "uuid": ("UUID",),
}

wrappers: dict[type[Any], Callable[[Any], Any]] = {}
"""Functions by exact type that return the wrapped function, or None if more may change."""


def immutable_base(kind: type[Any]) -> type[Any] | None:
    """Return the class of the allow-list that a type is or extends."""
    # The type's own module selects the entry, so that a user's subclass never matches.
    package = str(kind.__module__).partition(".")[0]
    for name in _IMMUTABLE_TYPES.get(package, ()):
        base: type[Any] | None = getattr(sys.modules.get(package), name, None)
        if base is not None and issubclass(kind, base):
            return base
    return None


def is_immutable(value: Any) -> bool:
    """Return whether the pickle of a value can never change."""
    if (base := immutable_base(type(value))) is None:
        return False
    if base.__name__ == "dtype":  # The fields of a structured dtype can be renamed.
        return value.base.names is None and not value.metadata
    return base.__name__ != "date" or getattr(value, "tzinfo", None) is None


_ATOMS = frozenset((int, float, bool, type(None), type(Ellipsis), type(NotImplemented)))
"""Types that are singletons, or whose identity pickle does not preserve."""
_C_DESCRIPTORS = (MemberDescriptorType, MethodDescriptorType, WrapperDescriptorType)
TYPE_PARAMETERS = (TypeVar, ParamSpec, TypeVarTuple)
_TYPING_FIELDS = ("__origin__", "__args__", "__metadata__", "__bound__", "__supertype__")
_METADATA = frozenset(
    (
        *("__annotations__", "__annotations_cache__", "__dataclass_fields__", "__slots__"),
        *("_field_defaults", "_fields", "_abc_impl", "__protocol_attrs__"),
        *("_hashable_values_", "_unhashable_values_", "_unhashable_values_map_"),
    )
)
"""Class attributes that are containers by Python's design. Their contents are checked."""
_METHOD_FACTORIES = frozenset(("collections", "dataclasses", "reprlib"))
"""Modules that generate methods whose closures are private to those methods."""
_STORES = frozenset(("STORE_GLOBAL", "DELETE_GLOBAL"))
_DYNAMIC_ACCESS = frozenset(("globals", "exec", "eval"))
_CONTAINERS = frozenset(MUTABLE)
_ITEMS_MAX = knobs.tunes(2048, tiny=8)
"""Both sides compare all items for each value, so a class with more is pickled with each value."""
_ARRAY_BYTES_MAX = knobs.tunes(64 * 1024, tiny=64)
"""The same limit for the bytes of its arrays."""
_TYPE_IS_HEAP = 1 << 9
_LRU_CACHE = type(lru_cache(len))
_MISSING = object()
_ALL_MISSING = repeat(_MISSING)


class NotCacheableError(Exception):
    """A value is not on the allow-list, and needs plain cloudpickle."""


def modules_by_value() -> set[str]:
    """Return the names given to register_pickle_by_value(), without importing cloudpickle."""
    listed = getattr(sys.modules.get("cloudpickle"), "list_registry_pickle_by_value", None)
    return set() if listed is None else listed()


def is_by_reference(value: Any) -> bool:
    """Return whether cloudpickle pickles this class, function or module by its name."""
    if isinstance(value, ModuleType):
        name, resolved = value.__name__, sys.modules.get(value.__name__)
    elif isinstance(value, type) and not value.__flags__ & _TYPE_IS_HEAP:
        return True
    else:
        name = value.__module__
        if name == "__main__":
            return False
        resolved = sys.modules.get(name)
        for part in value.__qualname__.split("."):
            resolved = getattr(resolved, part, None)
    if resolved is not value:
        return False
    registered = modules_by_value()
    return not (registered and any(f"{name}.".startswith(f"{each}.") for each in registered))


@lru_cache(maxsize=knobs.memoized(4096))
def global_names(code: CodeType) -> tuple[str, ...] | None:
    """Return the globals that code reads, or None if it may write one.

    Functions in one pickle share their globals, so a writer cannot be pickled apart from the rest.
    """
    if not interpreter.is_known:
        return None
    names: list[str] = []
    for instruction in dis.get_instructions(code):
        if instruction.opname in _STORES:
            return None
        if instruction.opname == "LOAD_GLOBAL":
            names.append(instruction.argval)
    for constant in code.co_consts:
        nested = global_names(constant) if isinstance(constant, CodeType) else ()
        if nested is None:
            return None
        names += nested
    return tuple(dict.fromkeys(names)) if _DYNAMIC_ACCESS.isdisjoint(names) else None


def lazy_parts(value: Any) -> dict[str, Any]:
    """Return the function that evaluates each part of an alias or a type parameter, by its name."""
    names = ["value", "bound", "constraints"]
    names += ["default"] * (type(value) is not TypeAliasType and value.has_default())
    found = {name: getattr(value, f"evaluate_{name}", None) for name in names}
    return {name: each for name, each in found.items() if each is not None}


def _array_state(array: Any) -> tuple[Any, ...]:
    return array.dtype, array.shape, array.strides, array.flags.writeable, array.tobytes()


class Snapshot:
    """The references that a set of objects held at one moment."""

    def __init__(self) -> None:
        self.classes: list[type[Any]] = []
        """The by-value classes that the walk has met. It does not enter them."""
        self.function_ids: set[int] = set()
        self.data_ids: set[int] = set()
        """Mutable data, and named strings and tuples, which a program may compare with `is`."""
        self.mutables: list[Any] = []
        """The program's own containers and arrays."""
        self._type_ids: set[int] = set()
        """The aliases and type parameters so far, which may refer to themselves."""
        self._arrays: list[Any] = []
        self._array_states: list[Any] = []
        self._objects: list[Any] = []
        self._referents: list[Any] = []
        self._containers: list[Any] = []
        self._items: list[Any] = []
        self._lengths: list[int] = []
        self._namespaces: list[dict[str, Any]] = []
        self._names: list[str] = []
        self._values: list[Any] = []
        self._empty: list[Any] = []
        self._recorded: tuple[Any, ...] = ()

    def seal(self) -> None:
        """Join the recorded references for is_unchanged(). Nothing may be added afterwards."""
        self._recorded = (*self._referents, *self._items, *self._values)

    def is_unchanged(self) -> bool:
        """Return whether every watched object still holds the same references."""
        if not self._recorded:
            self.seal()
        now = (
            *get_referents(*self._objects),
            *chain(*self._containers),
            *(self._names and map(dict.get, self._namespaces, self._names, _ALL_MISSING)),
        )
        return (
            len(now) == len(self._recorded)
            and all(map(is_, now, self._recorded))  # == would take 1 for True.
            and list(map(len, self._containers)) == self._lengths
            and not any(self._empty)
            and (not self._arrays or list(map(_array_state, self._arrays)) == self._array_states)
        )

    def watch(self, value: Any) -> None:
        """Record the direct references of an object."""
        if type(value) in _CONTAINERS and not value:
            self._empty.append(value)
            return
        self._objects.append(value)
        self._referents += get_referents(value)
        if type(value) in _CONTAINERS:
            # The garbage collector reports neither string keys nor where a container ends.
            self._containers.append(value)
            self._lengths.append(len(value))
            self._items += value
            if len(self._items) > _ITEMS_MAX:
                raise NotCacheableError

    def add_attributes(self, attributes: dict[str, Any]) -> None:
        """Add the attributes of a class."""
        fields = attributes.get("__dataclass_fields__", ())
        for name, value in attributes.items():
            if name in _METADATA:
                self._add_contents(value)
            else:
                # Most instances share a field's default, which is a value and not a sentinel.
                self.add(value, named=not name.startswith("__") and name not in fields)

    def add(self, value: Any, *, named: bool = False) -> None:
        """Add a value and all that it refers to; `named` says that code can read it by a name."""
        kind = type(value)
        if kind in _ATOMS:
            return
        if kind in IMMUTABLE or snapshots.is_immutable(value):
            is_singleton = (kind is str and len(value) <= 1) or (
                kind in (tuple, frozendict) and not value
            )
            if named and not is_singleton:
                self.data_ids.add(id(value))
            for item in members_in(value) if kind in IMMUTABLE else ():
                self.add(item, named=named)
        elif issubclass(kind, (type, FunctionType, ModuleType, _LRU_CACHE)):
            self._add_definition(value)
        elif kind in _CONTAINERS or kind is getattr(sys.modules.get("numpy"), "ndarray", None):
            self._add_mutable(value)
        else:
            for part in self._parts(value):
                self.add(part)

    def _add_mutable(self, value: Any) -> None:
        if id(value) in self.data_ids:
            return
        self.data_ids.add(id(value))
        self.mutables.append(value)
        if type(value) in _CONTAINERS:
            self._add_contents(value, named=True)
            return
        self._arrays.append(value)
        nbytes = sum(array.nbytes for array in self._arrays)
        if nbytes > _ARRAY_BYTES_MAX or value.dtype.kind not in "biufcSU" or value.dtype.metadata:
            raise NotCacheableError
        self._array_states.append(_array_state(value))
        if type(value.base) is type(value):
            self.mutables.append(value.base)  # A view of the array refers to this one.

    def _add_definition(self, value: Any) -> None:
        if is_by_reference(value):
            return
        if isinstance(value, type):
            if all(value is not each for each in self.classes):
                self.classes.append(value)
        elif not isinstance(value, FunctionType):
            raise NotCacheableError
        elif id(value) not in self.function_ids:
            self.function_ids.add(id(value))
            self._add_function(value)

    def _add_function(self, function: FunctionType) -> None:
        # Python creates these two on first access, which watch() would take for a change.
        attributes, annotations = vars(function), annotations_of(function)
        self.watch(function)
        resolve_imports(function)
        names = global_names(function.__code__)
        if names is None or not all(name.startswith("__") for name in attributes):
            raise NotCacheableError
        for table in (attributes, annotations, function.__kwdefaults__):
            self._add_contents(table)
        self.add((function.__defaults__, function.__doc__, function.__type_params__))
        namespace = function.__globals__
        for cell in function.__closure__ or ():
            self.watch(cell)
            for value in get_referents(cell):
                if namespace.get("__name__") in _METHOD_FACTORIES and type(value) is set:
                    self._add_contents(value)  # The recursion guard of a generated __repr__.
                else:
                    self.add(value, named=namespace.get("__name__") not in _METHOD_FACTORIES)
        for name in names:
            value = dict.get(namespace, name, _MISSING)
            self._namespaces.append(namespace)
            self._names.append(name)
            self._values.append(value)
            if value is not _MISSING:
                self.add(value, named=True)

    def _add_contents(self, table: Any, *, named: bool = False) -> None:
        """Watch a container and add its items."""
        if type(table) in _CONTAINERS:
            self.watch(table)
        if type(table) is dict:
            self.add(tuple(table))  # Values often share keys, which programs compare with ==.
            table = table.values()
        elif type(table) not in _CONTAINERS:
            table = (table,)
        for item in tuple(table):
            self.add(item, named=named)

    def _parts_of_type(self, value: Any) -> Iterable[Any]:
        """Return the parts of an alias or a type parameter, unless the walk has had them."""
        if id(value) in self._type_ids:
            return ()
        self._type_ids.add(id(value))
        parts = [getattr(value, "__type_params__", ())]
        for name in lazy_parts(value):
            try:
                parts.append(getattr(value, f"__{name}__"))
            except Exception:  # The pickle has the text of this part.
                parts.append(name)
        return parts

    def _parts(self, value: Any) -> Iterable[Any]:
        """Return the parts of a wrapper, descriptor or annotation."""
        kind = type(value)
        if kind in (staticmethod, classmethod):
            return (value.__func__,)
        if kind is property:
            return value.fget, value.fset, value.fdel
        if kind is cached_property:
            self.watch(vars(value))
            return (value.func,)
        if kind is BuiltinFunctionType:
            return (value.__self__,)  # A method such as TABLE.get exposes its owner.
        if kind in _C_DESCRIPTORS:
            return (value.__objclass__,)
        if kind is sentinel:
            return ()  # It is pickled by its name.
        if kind is TypeAliasType or kind in TYPE_PARAMETERS:
            return self._parts_of_type(value)
        if issubclass(kind, Enum):
            return (kind,)  # A member is pickled as a lookup in its class.
        if kind in (GenericAlias, UnionType) or kind.__module__ == "typing":
            return [getattr(value, name, None) for name in _TYPING_FIELDS]
        if kind.__module__ == "dataclasses" or kind.__name__ == "_tuplegetter":
            self.watch(value)
            parts = {name: getattr(value, name, None) for name in getattr(kind, "__slots__", ())}
            if metadata := parts.pop("metadata", None):
                self._add_contents(get_referents(metadata)[0])  # The dict behind the proxy.
            return parts.values()
        if kind in snapshots.wrappers and (wrapped := snapshots.wrappers[kind](value)) is not None:
            return (wrapped,)
        raise NotCacheableError
