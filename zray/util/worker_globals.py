"""Keeps the global state of a worker of a Pool or an Executor from one call to the next.

In the standard library a process has one copy of the script. Here a function of the script travels
by value, so each call brings a new copy of the globals and class attributes that it can reach. Two
rules bridge that:

1. A function whose new copy equals its previous one runs in the previous one.
2. A variable that the worker has changed replaces the one in any other copy.

All other variables are the driver's present ones. A change is a difference between two pickles.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import xxhash

from zray.serialization import contained_refs, main_module
from zray.serialization.reducers import by_value_pickler
from zray.serialization.snapshots import is_by_reference

_ATOMS = frozenset((int, bool, str, bytes, type(None), ModuleType))
_CODE = (FunctionType, classmethod, staticmethod, property)
_ByValuePickler: Any = by_value_pickler()
_Name = tuple[str | type, str]
"""The name of a module or a class itself, and the name of a variable in it."""


class _Scope(NamedTuple):
    """The globals of some functions, or the attributes of a class."""

    owner: str | type
    variables: Any

    def update(self, values: Mapping[_Name, Any]) -> None:
        """Assign those of the values that belong to this scope."""
        for (owner, name), value in values.items():
            if owner != self.owner or self.variables.get(name, self) is value:
                continue
            if isinstance(owner, type):
                type.__setattr__(owner, name, value)
            else:
                self.variables[name] = value


class _Change(NamedTuple):
    """A variable that the worker has changed."""

    value: Any
    origin: Any = None
    """The driver's digest from before the change. None if the change is final."""
    scopes: tuple[_Scope, ...] = ()
    """The globals of the functions inside the value, which belong to an earlier copy."""


class _Scanner(_ByValuePickler):  # type: ignore[misc]
    """Computes the digests of values, and lists the scopes of the by-value code in them."""

    def __init__(self, *, reads_buffers: bool = True) -> None:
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
            return "cannot be pickled"
        finally:
            self.ref_count += len(contained_refs.stop(refs))
        return self._hash.digest(), self._definitions

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, FunctionType | type):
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
        return later.is_separate and (self.digest, self.digests) == (later.digest, later.digests)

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
        copy = self._select(_Copy(function, arguments, self._last))
        scopes = {id(each.variables): each for each in copy.scopes}
        for scope in (each for change in self._changes.values() for each in change.scopes):
            if id(scope.variables) not in scopes:
                scopes[id(scope.variables)] = scope
                scope.update(copy.values)
        changed = {name: each.value for name, each in self._changes.items()}
        for scope in scopes.values():
            scope.update(changed)
        before = [{**each.variables} for each in scopes.values()]
        try:
            yield copy.function
        finally:
            for (owner, variables), earlier in zip(scopes.values(), before, strict=True):
                for name, value in _own_variables(variables).items():
                    if earlier.get(name, self) is not value:
                        self._on_assigned((owner, name), value, copy)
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
        origin = self._changes[name].origin if name in self._changes else copy.digests.get(name)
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
                self._changes[name] = _Change(value, last.digests[name], scopes)

    def _resolve_conflicts(self, copy: _Copy) -> None:
        """Give up each change to a variable that the driver has changed too."""
        for name in self._changes.keys() & copy.digests.keys():
            value, origin, _scopes = self._changes[name]
            if origin in (None, copy.digests[name]) or value is copy.values[name]:
                continue
            del self._changes[name]
            self._copies.clear()
            if name not in self._warned:
                self._warned.add(name)
                print(
                    f"zray: the driver and a worker have both changed the global {name[1]!r}, and"
                    " the worker now continues with the driver's value. Pass that value as an"
                    " argument, or give the worker a global of its own",
                    file=sys.stderr,
                )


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
