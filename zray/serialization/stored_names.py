"""Stores classes, functions and methods by name, and binds them when they load.

A by-value class or function is also stored by its digest (stored_code.py). That definition stands
in if the reader lacks the name, unless the writer's own code has used it: the reader has then
probably renamed it, and its comparisons would silently fail. That is an error, except for a class
that migrates its state in __setstate__.

Lambdas, closures and the classes of a factory have no name, and keep their stored code.
"""

import inspect
import operator
import pickle
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from . import aliasing, bindings, class_state, functions, stored_code
from .bindings import Bindings, Name
from .reducers import dump_by_value


class _Stored(NamedTuple):
    """The cached reduction of one version of a definition."""

    version: str | None
    reduction: Any
    refs: list[Any]
    digest: bytes = b""
    data: bytes = b""


class StoredNames:
    """Writes and reads the names of one symbol table.

    Args:
        is_migrating: whether the reader accepts the stored definitions of names that are gone.
    """

    def __init__(self, table: Bindings, *, is_migrating: bool) -> None:
        self._table, self._is_migrating = table, is_migrating
        self._program = table.catalog.digest if table.catalog else b""
        self._written: WeakKeyDictionary[Any, _Stored] = WeakKeyDictionary()
        self._read: dict[bytes, Any] = {}

    def __contains__(self, definition: Any) -> bool:
        """Return whether this table has already written a class or function."""
        return definition in self._written

    def reduce(self, definition: Any, refs: list[Any]) -> Any:
        """Return the reduction of a by-value class or function, or None if it has no name."""
        stored, version = self._written.get(definition), class_state.version_of(definition)
        if stored is None or stored.version != version:
            stored = self._written[definition] = self._reduce(definition, version)
        if stored.digest:
            stored_code.add_definition(stored.digest, stored.data, definition)
        refs += stored.refs
        return stored.reduction

    def _reduce(self, definition: Any, version: str | None) -> _Stored:
        table, name = self._table, bindings.short_name(definition)
        label = bindings.labels.get(definition) if isinstance(definition, type) else None
        if label is not None:
            table.add(name := table.name_of(label), definition)
            has_name = table.known(name) is definition
        elif isinstance(definition, type):
            if (subscript := _subscript_of(definition)) is not None:
                return _Stored(version, (operator.getitem, subscript), [])
            found = table.find_unlabelled(name)
            has_name = found is definition or (found is None and "<" not in name.qualname)
        elif not (has_name := self._has_name(definition, name)):
            return _Stored(version, None, [])
        digest, data, refs = functions.export(definition)
        if has_name and (label is not None or type(definition) is FunctionType):
            fields = (*name,), digest, self._program, name in table.pinned
            return _Stored(version, (named, fields), refs, digest, data)
        short = (name.module, name.qualname) if has_name else None
        reduction = unlabelled, (short, digest, label is not None)
        return _Stored(version, reduction, refs, digest, data)

    def _has_name(self, function: FunctionType, name: Name) -> bool:
        """Return whether a function is the one of its name. Each argument brings a new copy."""
        if "<" in name.qualname:
            return False
        found = self._table.find(name)
        if found is None:  # Only an upgrade brings a catalog to an actor that is not durable.
            return self._table.catalog is None and not (
                function.__closure__ or function.__defaults__ or name in self._table.ambiguous
            )
        return _is_copy(function, found, set())

    def load(self, fields: tuple[str, ...], digest: bytes, program: bytes, is_used: bool) -> Any:
        """Stand in for named()."""
        table, name = self._table, Name(*fields)
        # The same program may have sent a later state of the definition than its catalog has.
        is_same_program = program == self._program and name.module == "__main__"
        found = table.known(name) if is_same_program else table.find(name)
        if found is not None:
            return found
        if not is_same_program:
            table.check_missing(name, is_required=is_used and not self._is_migrating)
        return self._definition(digest, bindings.EXACT if is_same_program else bindings.STORED)

    def load_unlabelled(
        self, name: tuple[str, str] | None, digest: bytes, has_label: bool = False
    ) -> Any:
        """Stand in for unlabelled(). A class `has_label` if another one has taken its name."""
        found = None if name is None else self._table.find_unlabelled(Name(*name))
        if found is not None:
            return found
        return self._definition(digest, bindings.STORED if name or has_label else bindings.EXACT)

    def _definition(self, digest: bytes, kind: bytes) -> Any:
        if digest not in self._read:
            with bindings.using(self._table, kind):
                self._read[digest] = functions.load(stored_code.fetch(digest))
        return self._read[digest]


def _subscript_of(cls: type) -> tuple[Any, Any] | None:
    """Return `Box` and its arguments if `Box[int]` evaluates to this class, and so is its name."""
    generic = vars(cls).get("__pydantic_generic_metadata__", {})
    origin, arguments = generic.get("origin"), generic.get("args")
    return (origin, arguments) if origin is not None and origin[arguments] is cls else None


def _is_copy(one: Any, other: Any, seen: set[int]) -> bool:
    one, other = bindings.unwrap(one), bindings.unwrap(other)
    if one is other or id(one) in seen:
        return True
    if type(one) is not type(other) or isinstance(one, type | ModuleType):
        return False
    if type(one) is not FunctionType:
        is_plain = type(one) in (str, int, float, set, frozenset)
        return bool(one == other) if is_plain else dump_by_value(one) == dump_by_value(other)
    seen.add(id(one))
    own, others = bindings.variables_of(one), bindings.variables_of(other)
    return (
        one.__code__ == other.__code__
        and len(own) == len(others)
        and all(_is_copy(*pair, seen) for pair in zip(own, others, strict=True))
    )


def reduce_method(method: MethodType) -> Any:
    """Return the reduction of a bound method that its class has under some name, or None."""
    owner, function = method.__self__, method.__func__
    cls = owner if isinstance(owner, type) else type(owner)
    members = (name for base in cls.__mro__ for name in vars(base))
    for names in ((getattr(function, "__name__", ""),), members):
        for name in names:
            member = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
            if type(member) is classmethod and owner is cls:
                member = member.__func__
            elif owner is cls:
                continue
            if type(member) is FunctionType and _is_copy(function, member, set()):
                return bound_method, (owner, name)
    return None


# Stored values name the following functions. StateCodec replaces the first two.


def named(*_fields: Any) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def unlabelled(*_fields: Any) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def bound_method(owner: Any, name: str) -> Any:
    cls = owner if isinstance(owner, type) else type(owner)
    member = inspect.getattr_static(cls, name, None)
    if member is None:
        raise bindings.missing_name(name, f"class {cls.__name__}")
    return member.__get__(None if owner is cls else owner, cls)
