"""Keeps the global state of a worker of a Pool or an Executor from one call to the next.

In the standard library a process has one copy of the script. Here a function of the script travels
by value, so each call brings a new copy of the globals and class attributes that it can reach. Two
rules bridge that:

1. A function whose new copy equals its previous one runs in the previous one.
2. A variable that the worker has changed replaces the one in any other copy.

A cache may derive from any variable beside it. The worker therefore gives a change up, with a
warning, once the driver changes that variable or another one of the same calls.

All other variables are the driver's present ones. A change is a difference between two pickles.
"""

from __future__ import annotations

import builtins
import contextlib
import sys
from collections import ChainMap
from collections.abc import Container, Generator, Mapping
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import xxhash

from zray.serialization import contained_refs, main_module
from zray.serialization.reducers import by_value_pickler, install_tensor_reducer
from zray.serialization.snapshots import global_names, is_by_reference

_ATOMS = frozenset((int, bool, str, bytes, type(None), ModuleType))
_PLAIN = _ATOMS | {float}
_CODE = (FunctionType, classmethod, staticmethod, property)
_UNPICKLABLE = "cannot be pickled"
_SPECIAL = (Enum, MethodType, BuiltinFunctionType)
"""The instances that the by-value pickler reduces in its own way."""
_HOOKS = ("__getstate__", "__reduce__", "__reduce_ex__")
_ByValuePickler: Any = by_value_pickler()
_Name = tuple[str | type, str]
"""The name of a module or a class itself, and the name of a variable in it."""


class _Scope(NamedTuple):
    """The globals of some functions, or the attributes of a class."""

    owner: str | type
    variables: Any

    def update(self, values: Mapping[_Name, Any], new: Container[_Name] = ()) -> None:
        """Assign those of the values that belong to this scope, and add only the `new` globals.

        The globals of a cached class arrive again with later calls. A variable that its code does
        not use would stay there, and pass for the driver's present value.
        """
        for (owner, name), value in values.items():
            if owner != self.owner or self.variables.get(name, self) is value:
                continue
            if isinstance(owner, type):
                type.__setattr__(owner, name, value)
            elif name in self.variables or (owner, name) in new:
                self.variables[name] = value


class _Change(NamedTuple):
    """A variable that the worker has changed."""

    value: Any
    origin: dict[_Name, Any] | None = None
    """The driver's digests in all calls that could reach it. None if the change is final."""
    scopes: tuple[_Scope, ...] = ()
    """The globals of the functions inside the value, which belong to an earlier copy."""


class _Scanner(_ByValuePickler):  # type: ignore[misc]
    """Computes the digests of values, and lists the scopes of the by-value code in them."""

    def __init__(self, *, reads_buffers: bool = True) -> None:
        install_tensor_reducer()  # The pickle of torch itself has the address of each storage.
        # The pickler looks up the class of each instance, and a ChainMap searches in Python.
        self.dispatch_table = _flattened(_ByValuePickler.dispatch_table)
        self._hash = state = xxhash.xxh3_128()
        super().__init__(
            SimpleNamespace(write=state.update),
            protocol=5,
            buffer_callback=lambda each: state.update(each.raw() if reads_buffers else b""),
        )
        self.scopes: dict[int, _Scope] = {}
        self.objects: dict[int, Any] = {}
        """The functions and instances so far."""
        self._definitions: list[Any] = []
        self._has_hooks: dict[type, bool] = {}
        self._attributes: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """The __dict__ of each instance with a pickle hook, and a copy from before that hook."""
        self.ref_count = 0

    def digest(self, value: Any) -> Any:
        """Return a value that is equal for equal copies. It does not cover their scopes."""
        if type(value) in _ATOMS:
            return type(value), value
        self.memo, self._definitions = dict[int, Any](), []
        self._hash.reset()
        refs = contained_refs.start()
        try:
            self.dump(value)
        except Exception:  # Such as an object that has opened a connection since its arrival.
            return _UNPICKLABLE
        finally:
            while self._attributes:  # A __getstate__ may remove a lock from the instance itself.
                attributes, before = self._attributes.pop()
                attributes.update(before)
                for name in attributes.keys() - before.keys():
                    del attributes[name]
            self.ref_count += len(contained_refs.stop(refs))
        return self._hash.digest(), self._definitions

    def reducer_override(self, value: Any) -> Any:
        if (has_hooks := self._has_hooks.get(kind := type(value))) is not None:
            self.objects[id(value)] = value
            if has_hooks:
                self._attributes.append((vars(value), {**vars(value)}))
            return NotImplemented
        if not isinstance(value, (FunctionType, type, *_SPECIAL)):
            hooks = (type(getattr(kind, name)) for name in _HOOKS)
            self._has_hooks[kind] = bool(kind.__dictoffset__) and FunctionType in hooks
            return self.reducer_override(value)
        if isinstance(value, _SPECIAL):
            self.objects[id(value)] = value
        elif not is_by_reference(value):
            return self._reduce_definition(value)
        elif value is tuple or isinstance(value, FunctionType):
            return NotImplemented
        return super().reducer_override(value)

    def _reduce_definition(self, value: FunctionType | type) -> tuple[Any, ...]:
        if isinstance(value, type):
            self._definitions.append(value)
            self.scopes[id(value)] = _Scope(value, vars(value))
            return tuple, ()
        self._definitions.append(value.__code__)
        name = (namespace := value.__globals__).get("__name__", "")
        if getattr(sys.modules.get(name), "__dict__", None) is not namespace:
            self.scopes[id(namespace)] = _Scope(name, namespace)
        state = value.__closure__, value.__defaults__, value.__kwdefaults__, value.__dict__
        return tuple, (), state


class _Copy:
    """A function as one call has brought it, with all variables that the call can reach."""

    def __init__(self, function: Any, arguments: Any, last: _Copy | None) -> None:
        self.function = function
        outer, scanner = _Scanner(reads_buffers=False), _Scanner()
        if main_module.received:  # Otherwise no code of the script is here.
            outer.digest(arguments)
            outer.ref_count = 0
        self.is_top_level = type(function) is FunctionType and "<" not in function.__qualname__
        self.digest = (scanner if self.is_top_level else outer).digest(function)
        reached = scanner.scopes | outer.scopes
        self.scopes: list[_Scope] = []
        self.values: dict[_Name, Any] = {}
        self.digests: dict[_Name, Any] = {}
        self.reaches: dict[_Name, dict[int, _Scope]] = {}
        self.with_refs: list[_Name] = []
        while found := [*reached.values()][len(self.scopes) :]:
            self.scopes += found
            for owner, variables in found:
                for variable, value in _own_variables(variables).items():
                    self.values[name := (owner, variable)] = value
                    # An unchanged class arrives with the same objects (class_cache.py).
                    if last is not None and last.values.get(name, self) is value:
                        self.digests[name], scanner.scopes = last.digests[name], last.reaches[name]
                    else:
                        scanner.scopes, ref_count = {}, scanner.ref_count
                        self.digests[name] = scanner.digest(value)
                        if scanner.ref_count > ref_count:
                            self.with_refs.append(name)
                    self.reaches[name] = scanner.scopes
                    reached |= scanner.scopes
        self.has_refs = bool(outer.ref_count or scanner.ref_count)
        """Whether it would keep actors or objects alive, so that it must not outlast its call."""
        self.is_separate = all(
            isinstance(each.owner, type) for each in outer.scopes.values()
        ) and outer.objects.keys().isdisjoint(map(id, self.values.values()))
        """Whether the arguments share no globals with the function, so any copy may get them."""

    def may_replace(self, later: _Copy) -> bool:
        if _UNPICKLABLE in (self.digest, *self.digests.values()):
            return False  # The driver may have changed such a value.
        return later.is_separate and (self.digest, self.digests) == (later.digest, later.digests)

    def missing_globals(self, names: set[_Name]) -> list[tuple[Any, str]]:
        """Return each namespace of this copy that lacks one of the names, with that name."""
        return [
            (scope.variables, name)
            for owner, name in names
            for scope in self.scopes
            if type(owner) is str and owner == scope.owner and name not in scope.variables
        ]

    def install(self) -> None:
        """Undo the arrival of later copies, which have the same class objects."""
        for scope in self.scopes:
            scope.update(self.values)


class WorkerGlobals:
    """The changes that one worker has made to globals and to the attributes of classes.

    Args:
        assigns_for_good: a global that the worker assigns ignores the driver's later changes.
    """

    def __init__(self, *, assigns_for_good: bool = False) -> None:
        self._assigns_for_good = assigns_for_good
        self._changes: dict[_Name, _Change] = {}
        self._copies: dict[str, _Copy] = {}
        self._last: _Copy | None = None
        """The copy that has run last. Its changes in place are not in `_changes` yet."""
        self._warned: set[_Name] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        return WorkerGlobals, ()

    def initialize(self, initializer: Any, arguments: tuple[Any, ...]) -> None:
        """Call an initializer, all of whose changes are final."""
        with self.calling(initializer, arguments) as function:
            function(*arguments)
        self._switch_to(None)
        self._changes = {name: each._replace(origin=None) for name, each in self._changes.items()}

    @contextlib.contextmanager
    def calling(self, function: Any, arguments: Any) -> Generator[Any]:
        """Yield the function to call with these arguments, in which the changes so far hold."""
        if type(function) is partial:
            bound = function.args, function.keywords
            with self.calling(function.func, (bound, arguments)) as inner:
                yield partial(inner, *function.args, **function.keywords)
            return
        if not main_module.received and _is_imported(function):
            yield function  # A module keeps its own globals, and no code of the script is here.
            return
        if not self._changes and _is_stateless(function) and _is_plain(arguments):
            yield function
            return
        copy = self._select(_Copy(function, arguments, self._last))
        scopes = {id(each.variables): each for each in copy.scopes}
        for scope in (each for change in self._changes.values() for each in change.scopes):
            if id(scope.variables) not in scopes:
                scopes[id(scope.variables)] = scope
                scope.update(copy.values, copy.with_refs)
        changed = {name: each.value for name, each in self._changes.items()}
        final = {name for name, each in self._changes.items() if each.origin is None}
        lent = [] if self._assigns_for_good else copy.missing_globals(final)
        for scope in scopes.values():
            scope.update(changed, final)
        before = [{**each.variables} for each in scopes.values()]
        try:
            yield copy.function
        finally:
            for (owner, variables), earlier in zip(scopes.values(), before, strict=True):
                for name, value in _own_variables(variables).items():
                    if earlier.get(name, self) is not value:
                        self._on_assigned((owner, name), value, copy)
            for variables, name in lent:  # Other executors share this worker's cached classes.
                variables.pop(name, None)
            if copy.has_refs:
                self._release(copy)

    def _release(self, copy: _Copy) -> None:
        """Keep only the changes of a copy, and none of its other handles and references."""
        self._switch_to(None)
        for scope in (each for change in self._changes.values() for each in change.scopes):
            for owner, name in copy.with_refs:
                if owner == scope.owner:
                    scope.variables.pop(name, None)

    def _on_assigned(self, name: _Name, value: Any, copy: _Copy) -> None:
        if name in self._changes:
            origin = self._changes[name].origin
        else:
            origin = {**copy.digests} if name in copy.digests else None
        is_final = self._assigns_for_good and isinstance(name[0], str)
        self._changes[name] = _Change(value, None if is_final else origin)

    def _select(self, copy: _Copy) -> _Copy:
        name = copy.function.__qualname__ if copy.is_top_level else ""
        if (previous := self._copies.get(name)) and previous.may_replace(copy):
            copy = previous
            copy.install()
        if copy is not self._last:
            self._switch_to(copy)
            self._resolve_conflicts(copy)
        if name and not copy.has_refs:
            self._copies[name] = copy
        return copy

    def _switch_to(self, copy: _Copy | None) -> None:
        """Find what the calls in the last copy have changed in place."""
        last, self._last, scanner = self._last, copy, _Scanner()
        if last is None:
            return
        for name, value in last.values.items():
            # A function stays with its copy, because it is tied to that copy's globals.
            if name in self._changes or isinstance(value, _CODE):
                continue
            if scanner.digest(value) != last.digests[name]:
                scopes = tuple(e for e in last.reaches[name].values() if isinstance(e.owner, str))
                self._changes[name] = _Change(value, {**last.digests}, scopes)

    def _resolve_conflicts(self, copy: _Copy) -> None:
        """Give up each change if the driver has changed its variable, or one beside it."""
        sent = {
            name: digest
            for name, digest in copy.digests.items()
            if (change := self._changes.get(name)) is None
            or (change.origin is not None and change.value is not copy.values[name])
        }
        for name in self._changes.keys() & sent.keys():
            origin = self._changes[name].origin or {}
            edited = [each for each in sent if origin.setdefault(each, sent[each]) != sent[each]]
            if not edited:
                continue
            del self._changes[name]
            self._copies.clear()
            if name not in self._warned:
                self._warned.add(name)
                print(_conflict_text(name, edited), file=sys.stderr)


def _flattened(table: Mapping[type, Any]) -> dict[type, Any]:
    if not isinstance(table, ChainMap):
        return dict(table)
    merged: dict[type, Any] = {}
    for each in reversed(table.maps):
        merged |= _flattened(each)
    return merged


def _conflict_text(name: _Name, edited: list[_Name]) -> str:
    if name in edited:
        return (
            f"zray: the driver and a worker have both changed the global {name[1]!r}, and"
            " the worker now continues with the driver's value. Pass that value as an"
            " argument, or give the worker a global of its own"
        )
    return (
        f"zray: the driver has changed the global {edited[0][1]!r}, so a worker drops its changes"
        f" to {name[1]!r}, which may depend on it. To keep them, pass {edited[0][1]!r} as an"
        " argument"
    )


def _is_stateless(function: Any) -> bool:
    """Return whether a function assigns no global, and reads only modules and builtins."""
    if type(function) is not FunctionType or (names := global_names(function.__code__)) is None:
        return False
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__ or vars(function):
        return False
    variables = function.__globals__
    return all(
        type(variables[name]) is ModuleType if name in variables else name in vars(builtins)
        for name in names
    )


def _is_plain(value: Any, depth: int = 3) -> bool:
    """Return whether a value has only atoms, in a few levels of built-in containers."""
    if type(value) is dict:
        value = (*value, *value.values())
    elif type(value) not in (tuple, list):
        return type(value) in _PLAIN
    if _PLAIN.issuperset(map(type, value)):
        return True
    return depth > 0 and all(_is_plain(each, depth - 1) for each in value)


def _is_imported(function: Any) -> bool:
    kind = type(function)
    return kind is BuiltinFunctionType or (kind is FunctionType and is_by_reference(function))


def _own_variables(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the data that Python keeps for a module or a class."""
    return {
        name: value
        for name, value in [*variables.items()]
        if not name.endswith("__") or isinstance(value, _CODE)
    }
