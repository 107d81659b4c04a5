"""Keeps the global state of a worker of a Pool or an Executor from one call to the next.

In the standard library a process has one copy of the script. Here a function of the script travels
by value, so each call brings a new copy of the globals and class attributes that it can reach. Two
rules bridge that:

1. A function whose new copy equals its previous one runs in the previous one.
2. A variable that the worker has changed replaces the one in any other copy.

A cache may derive from any variable beside it. The worker therefore gives a change up, with a
warning, once the driver changes that variable, or another variable or a function of the same calls.

All other variables are the driver's present ones. A change is a difference between two pickles.
The worker keeps one copy of each top-level function, and those copies share their large variables.
"""

import builtins
import contextlib
import datetime
import sys
from collections import ChainMap, defaultdict
from collections.abc import Collection, Container, Generator, Iterable, Mapping
from enum import Enum
from functools import cached_property, lru_cache, partial
from operator import attrgetter
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import xxhash

from zray.protocol import knobs
from zray.serialization import contained_refs, main_module
from zray.serialization.containers import CONTAINERS, IMMUTABLE, members_in
from zray.serialization.content_hash import ContentHasher
from zray.serialization.module_sources import is_users_class
from zray.serialization.reducers import by_value_pickler, install_tensor_reducer
from zray.serialization.snapshots import global_names, is_by_reference

_ATOMS = frozenset((int, bool, str, bytes, type(None), ModuleType))
_PLAIN = _ATOMS | {float}
_CODE = (FunctionType, classmethod, staticmethod, property)
_IMMUTABLE = (*IMMUTABLE, sentinel, type, Enum, datetime.date, datetime.tzinfo)
_LARGE_BYTES = knobs.tunes(1024)
"""The copies share a variable whose pickle is larger."""
_code_of = attrgetter("__code__")
_ADDRESSES = "zray_addresses"
_SPECIAL = (Enum, sentinel, MethodType, BuiltinFunctionType)
"""The instances that the by-value pickler reduces in its own way."""
_HOOKS = ("__getstate__", "__reduce__", "__reduce_ex__")
_ByValuePickler: Any = by_value_pickler()
_Name = tuple[str | type, str]
"""The name of a module or a class itself, and the name of a variable in it."""

_Parts = dict[int, tuple[int, Any]]
"""The memo of a pickler: each object of a value with its position, by its id()."""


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


class _Digest(NamedTuple):
    """Equal copies of a value have equal digests. A digest does not cover the value's scopes."""

    content: Any
    nbytes: int = 0
    code: tuple[CodeType, ...] = ()
    classes: tuple[type, ...] = ()
    cached: bytes | None = b""
    """The hash of the results of cached properties, which the other fields leave out."""
    has_hidden_state: bool = False
    """Whether the user's code in the value may keep state that the pickle lacks."""
    has_library_objects: bool = False
    """A library may change the pickle of an object that the program only reads."""

    def without_cache(self) -> _Digest:
        return self._replace(cached=b"")

    def without_lines(self) -> _Digest:
        return self._replace(code=(*map(_without_lines, self.code),)) if self.code else self


_UNPICKLABLE = _Digest("cannot be pickled")


class _Change(NamedTuple):
    """A variable that the worker has changed."""

    value: Any
    origin: dict[_Name, _Digest] | None = None
    """The driver's versions in all calls that could reach it. None if the change is final."""
    scopes: tuple[_Scope, ...] = ()
    """The globals of the functions inside the value, which belong to an earlier copy."""


class _HashingFile:
    def __init__(self) -> None:
        self.hash = xxhash.xxh3_128()
        self.nbytes = 0

    def write(self, data: Any) -> None:
        self.hash.update(data)
        self.nbytes += len(data)


class _Kind(NamedTuple):
    """The properties of a class that decide how the scanner hashes its instances."""

    has_hooks: bool = False
    cached_properties: Collection[str] = ()
    is_users: bool = False
    is_installed: bool = False

    @staticmethod
    def of(owner: type) -> _Kind:
        if not owner.__dictoffset__:
            return _PLAIN_KIND
        return (_Kind.read if is_users_class(owner) else _kind_of_installed)(owner)

    @staticmethod
    def read(owner: type) -> _Kind:
        members = (each for base in owner.__mro__ for each in vars(base).items())
        cached = {name for name, member in members if isinstance(member, cached_property)}
        has_hooks = FunctionType in (type(getattr(owner, name)) for name in _HOOKS)
        is_standard = owner.__module__.partition(".")[0] in sys.stdlib_module_names
        is_users = is_users_class(owner)
        return _Kind(has_hooks, cached, is_users, not (is_users or is_standard))


_PLAIN_KIND = _Kind()
_kind_of_installed = lru_cache(maxsize=knobs.memoized(256))(_Kind.read)


class _Scanner(_ByValuePickler):  # type: ignore[misc]
    """Computes the digests of values, and lists the scopes of the by-value code in them."""

    def __init__(self, *, reads_buffers: bool = True) -> None:
        install_tensor_reducer()  # The pickle of torch itself has the address of each storage.
        # The pickler looks up the class of each instance, and a ChainMap searches in Python.
        self.dispatch_table = _flattened(_ByValuePickler.dispatch_table)
        self._file = file = _HashingFile()
        super().__init__(
            file,
            protocol=5,
            buffer_callback=lambda each: file.write(each.raw() if reads_buffers else b""),
        )
        self.scopes: dict[int, _Scope] = {}
        self.objects: dict[int, Any] = {}
        """The functions and instances so far."""
        self.functions: list[FunctionType] = []
        """The by-value functions in the last value."""
        self._classes: list[type] = []
        self._kinds: dict[type, _Kind] = {}
        self._cached: list[dict[str, Any] | None] = []
        self._attributes: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """The __dict__ of each instance with a pickle hook, and a copy from before that hook."""
        self.ref_count = 0

    def digest(self, value: Any) -> _Digest:
        self.functions, self._classes, self._kinds, self._cached = [], [], {}, []
        if type(value) in _ATOMS:
            return _Digest((type(value), value), len(value) if type(value) in (str, bytes) else 0)
        self.memo = dict[int, Any]()
        if (content := self._hash_of(value)) is None:
            return _UNPICKLABLE
        has_hidden_state, has_library_objects = bool(self.functions), False
        for kind in self._kinds.values():
            has_hidden_state |= kind.has_hooks and kind.is_users
            has_library_objects |= kind.is_installed
        code, classes = (*map(_code_of, self.functions),), tuple(self._classes)
        traits = has_hidden_state, has_library_objects
        digest = _Digest(content, self._file.nbytes, code, classes, b"", *traits)
        while digest.cached is not None and any(self._cached):  # A result may have its own.
            results, self._cached = self._cached, []
            digest = digest._replace(cached=self._hash_of((digest.cached, results)))
        return digest

    def parts(self, value: Any) -> _Parts:
        if type(value) in _ATOMS:
            return {}
        self.digest(value)
        parts: _Parts = self.memo.copy()
        return parts

    def parts_among(self, value: Any, candidates: _Parts) -> _Parts:
        """Return those of the candidates that are parts of a value, without a copy of the memo.

        That copy costs three times as much as the pickle. The memo has a reference to each part, so
        their reference counts fall when it is cleared. Any other fall only prevents some sharing.
        """
        self.digest(value)
        counts = {key: sys.getrefcount(each[1]) for key, each in candidates.items()}
        self.memo = dict[int, Any]()
        return {
            key: each for key, each in candidates.items() if sys.getrefcount(each[1]) != counts[key]
        }

    def _hash_of(self, value: Any) -> bytes | None:
        self._file.hash.reset()
        self._file.nbytes = 0
        refs = contained_refs.start()
        try:
            self.dump(value)
        except Exception:  # Such as an object that has opened a connection since its arrival.
            return None
        finally:
            while self._attributes:  # A __getstate__ may remove a lock from the instance itself.
                attributes, before = self._attributes.pop()
                attributes.update(before)
                for name in attributes.keys() - before.keys():
                    del attributes[name]
            self.ref_count += len(contained_refs.stop(refs))
        return self._file.hash.digest()

    def reducer_override(self, value: Any) -> Any:
        if (kind := self._kinds.get(type(value))) is not None:
            self.objects[id(value)] = value
            if kind.has_hooks:
                self._attributes.append((vars(value), {**vars(value)}))
            if kind.cached_properties and type(value) not in self.dispatch_table:
                return self._reduce_without(kind.cached_properties, value)
            return NotImplemented
        if not isinstance(value, (FunctionType, type, *_SPECIAL)):
            self._kinds[type(value)] = _Kind.of(type(value))
            return self.reducer_override(value)
        if isinstance(value, _SPECIAL):
            self.objects[id(value)] = value
        elif not is_by_reference(value):
            return self._reduce_definition(value)
        elif value is tuple or isinstance(value, FunctionType):
            return NotImplemented
        return super().reducer_override(value)

    def _reduce_without(self, cached_properties: Container[str], value: Any) -> Any:
        """Set the results of cached properties aside, because a read creates them."""
        if type(reduced := value.__reduce_ex__(5)) is not tuple:
            return reduced
        state, cached = reduced[2] if len(reduced) > 2 else None, None
        if type(state) is dict:
            cached = {name: each for name, each in state.items() if name in cached_properties}
            state = {name: each for name, each in state.items() if name not in cached} or None
        self._cached.append(cached or None)
        return *reduced[:2], state, *reduced[3:]

    def _reduce_definition(self, value: FunctionType | type) -> tuple[Any, ...]:
        if isinstance(value, type):
            self._classes.append(value)
            self.scopes[id(value)] = _Scope(value, vars(value))
            return tuple, ()
        self.functions.append(value)
        name = (namespace := value.__globals__).get("__name__", "")
        if getattr(sys.modules.get(name), "__dict__", None) is not namespace:
            self.scopes[id(namespace)] = _Scope(name, namespace)
        cells = value.__closure__ or ()  # cloudpickle restores None, but closures.py a tuple.
        state = cells, value.__defaults__, value.__kwdefaults__, value.__dict__
        return tuple, (), state


class _Copy:
    """A function as one call has brought it, with all variables that the call can reach."""

    def __init__(self, function: Any, arguments: Any, last: _Copy | None) -> None:
        self.function = function
        outer, scanner = _Scanner(reads_buffers=False), _Scanner()
        if main_module.received:  # Otherwise no code of the script is here.
            outer.digest(arguments)
            outer.ref_count = 0
        in_arguments = outer.functions
        self.is_top_level = type(function) is FunctionType and "<" not in function.__qualname__
        root = scanner if self.is_top_level else outer
        self.digest = root.digest(function)
        functions = [*in_arguments, *root.functions]
        reached = scanner.scopes | outer.scopes
        self.scopes: list[_Scope] = []
        self.values: dict[_Name, Any] = {}
        self.digests: dict[_Name, _Digest] = {}
        self.reaches: dict[_Name, dict[int, _Scope]] = {}
        self.with_refs: list[_Name] = []
        self.released: set[_Name] = set()
        """The variables that have a later copy's values. An equal copy brings their own back."""
        self.users = defaultdict[_Name, set[str]](lambda: {function.__qualname__})
        """The functions that have had each variable's object. The copies share these sets too."""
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
        self._functions = {
            (f"{each.__module__} {each.__code__.co_qualname}", each.__qualname__): _Digest(
                None, code=(each.__code__,)
            )
            for each in functions
            if each.__name__ != "<lambda>"
        }
        """The code that the call has brought without a variable, by its name. The cells and the
        defaults of a closure or an argument are values, so another value is no edit."""
        if self.is_top_level and "<" not in function.__code__.co_qualname:
            self._functions[f"{function.__module__} <called>", function.__qualname__] = self.digest

    def versions(self, names: Iterable[_Name] | None = None) -> dict[_Name, _Digest]:
        """Return the digests that reveal an edit: those of the variables and of the functions."""
        found = {name: self.digests[name] for name in (self.digests if names is None else names)}
        for (owner, variable), digest in [*found.items()]:
            # An edited class is another object, so only its name ties it to the earlier one.
            if isinstance(owner, type) and "<" not in owner.__qualname__:
                name = owner.__module__, f"{owner.__qualname__}.{variable}"
                found[name] = digest._replace(classes=())
        found |= {name: each._replace(classes=()) for name, each in self._functions.items()}
        return {name: each.without_lines() for name, each in found.items()}

    def differences(self, other: _Copy) -> set[_Name]:
        """Return the variables to which the other copy gives another value."""
        return {
            name for name, each in self.digests.items() if other.digests.get(name, each) != each
        }

    def _large(self, names: set[_Name]) -> set[_Name]:
        return {name for name in names if self.digests[name].nbytes > _LARGE_BYTES}

    @cached_property
    def groups(self) -> list[set[_Name]]:
        """The sets of variables that have mutable objects in common only among themselves."""
        scanner = _Scanner(reads_buffers=False)
        by_size = sorted(self.values, key=lambda name: self.digests[name].nbytes)
        is_bare = not any(self.digests[name].code for name in by_size) and _is_bare(self.function)
        of_function = scanner.parts(self.function)
        seen: _Parts = {}
        owners: dict[int, _Name] = {}
        groups = {name: {name} for name in by_size}
        tied_to_function: set[_Name] = set()
        for name in by_size:
            if name != by_size[-1]:
                parts = scanner.parts(self.values[name])
            elif is_bare and not any(_mutable(seen, seen)):
                break  # The largest variable has nothing to share with.
            else:
                parts = scanner.parts_among(self.values[name], seen | of_function)
            for other in {owners[each] for each in _mutable(parts, seen)}:
                merged = groups[name] | groups[other]
                groups |= dict.fromkeys(merged, merged)
            if any(_mutable(parts, of_function)):
                tied_to_function.add(name)
            seen |= parts
            owners |= dict.fromkeys(parts, name)
        distinct = {id(each): each for each in groups.values()}
        return [each for each in distinct.values() if each.isdisjoint(tied_to_function)]

    @cached_property
    def _may_assign_globals(self) -> bool:
        digests = self.digest, *self.digests.values()
        return any(global_names(code) is None for each in digests for code in each.code)

    def share(self, other: _Copy) -> None:
        """Replace each large variable that is equal in the other copy with that copy's object."""
        own_name, is_edited = self.function.__qualname__, bool(self.differences(other))
        equal = {
            name
            for name, digest in self.digests.items()
            if other.digests.get(name) == digest != _UNPICKLABLE
            and name not in other.released
            # Hidden state may derive from other variables, or from an earlier copy of the function.
            and not (digest.has_hidden_state and (is_edited or own_name in other.users[name]))
            # The functions in a shared value keep the other copy's globals during a call.
            and not (digest.code and self._may_assign_globals)
        }
        large = self._large(equal)
        if all(self.values[name] is other.values[name] for name in large):
            return
        for group in self.groups:
            if group <= equal and group & large and group in other.groups:
                for name in group:
                    self._take(name, other)

    def release_outdated(self, later: _Copy) -> None:
        """Drop the large values that the driver has replaced, but keep the functions' state.

        The later values take their place, because a kept closure may still read these globals.
        """
        outdated = self._large(self.differences(later)) | self.released
        for group in self.groups if outdated else ():
            is_hidden = any(self.digests[each].has_hidden_state for each in group)
            if group & outdated and group <= later.values.keys() and not is_hidden:
                self.released |= group
                self.values |= (values := {name: later.values[name] for name in group})
                for scope in self.scopes:
                    scope.update(values)

    def restore(self, equal: _Copy) -> None:
        while self.released:
            self._take(self.released.pop(), equal)

    def _take(self, name: _Name, other: _Copy) -> None:
        self.values[name] = other.values[name]
        self.digests[name] = other.digests[name]  # The digest of a string is that string.
        self.reaches[name] = other.reaches[name]
        other.users[name] |= self.users[name]
        self.users[name] = other.users[name]
        known = {id(each.variables) for each in self.scopes}
        for address, scope in other.reaches[name].items():
            if type(scope.owner) is str and address not in known:
                self.scopes.append(scope)  # The functions in the value read these globals.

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
        self._lambdas: dict[_Name, tuple[int, _Digest]] = {}
        """The driver's id() of each global when a lambda last read it, and that lambda."""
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
    def calling(
        self, function: Any, arguments: Any, addresses: Mapping[str, int] | None = None
    ) -> Generator[Any]:
        """Yield the function to call with these arguments, in which the changes so far hold."""
        if type(function) is partial:
            bound = function.args, function.keywords
            addresses = getattr(function, _ADDRESSES, addresses)
            with self.calling(function.func, (bound, arguments), addresses) as inner:
                yield partial(inner, *function.args, **function.keywords)
            return
        if not main_module.received and _is_imported(function):
            yield function  # A module keeps its own globals, and no code of the script is here.
            return
        if not self._changes and _is_stateless(function) and _is_plain(arguments):
            yield function
            return
        copy = self._select(_Copy(function, arguments, self._last), addresses or {})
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
            origin = copy.versions() if name in copy.digests else None
        is_final = self._assigns_for_good and isinstance(name[0], str)
        self._changes[name] = _Change(value, None if is_final else origin)

    def _select(self, copy: _Copy, addresses: Mapping[str, int]) -> _Copy:
        name = copy.function.__qualname__ if copy.is_top_level else ""
        previous = self._copies.get(name)
        if previous is not None and not previous.may_replace(copy):
            previous = None
        if previous is None or previous is not self._last:
            self._switch_to(copy)
            self._resolve_conflicts(copy, self._reassigned(copy, addresses))
        if name not in self._copies:  # A conflict has removed it.
            previous = None
        if name and not copy.has_refs and (previous is None or previous.released):
            self._deduplicate(name, copy)
            self._copies[name] = previous or copy
        if previous is None:
            return copy
        previous.restore(copy)
        previous.install()
        self._last = previous
        return previous

    def _deduplicate(self, name: str, copy: _Copy) -> None:
        """Leave one value of each large variable in a new copy and those of other functions."""
        others = [each for key, each in self._copies.items() if key != name]
        for other in others if copy.is_separate else ():
            copy.share(other)
        for other in others:
            other.release_outdated(copy)
        if others:
            copy.install()

    def _reassigned(self, copy: _Copy, addresses: Mapping[str, int]) -> set[_Name]:
        """Return the globals that the driver has assigned again since another lambda read them.

        No name shows whether a lambda is an edit of an earlier one, so this stands for an edit.
        """
        found, digest = set(), copy.digest
        for variable, address in addresses.items():
            name = copy.function.__module__, variable
            earlier_address, earlier_digest = self._lambdas.get(name, (address, digest))
            if (
                address != earlier_address
                and digest.without_lines() != earlier_digest.without_lines()
            ):
                found.add(name)
            self._lambdas[name] = address, digest
        return found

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
                self._changes[name] = _Change(value, last.versions(), scopes)

    def _resolve_conflicts(self, copy: _Copy, reassigned: Container[_Name]) -> None:
        """Give up each change if the driver has changed its variable, or anything beside it."""
        if self._changes.keys().isdisjoint(copy.digests):
            return
        sent = copy.versions(
            name
            for name, value in copy.values.items()
            if (change := self._changes.get(name)) is None
            or (change.origin is not None and change.value is not value)
        )
        for name in self._changes.keys() & sent.keys():
            origin = self._changes[name].origin or {}
            edited = [each for each in sent if origin.setdefault(each, sent[each]) != sent[each]]
            if name in edited or name in reassigned:
                edited = [name]
            if not edited:
                continue
            value = self._changes.pop(name).value
            self._copies = {k: each for k, each in self._copies.items() if name not in each.values}
            if name in self._warned:
                continue
            changed = _Scanner().digest(value).without_lines()
            is_read = changed.without_cache() == origin[name].without_cache()
            if not is_read and changed.has_library_objects and origin[name] == sent[name]:
                is_read = _is_same_content(value, copy.values[name])
            if not is_read:
                self._warned.add(name)
                print(_conflict_text(name, changed, edited[0], origin, sent), file=sys.stderr)


def with_addresses(function: Any) -> Any:
    """Return a function to send. A lambda gets the driver's id() of each object that it reads."""
    inner = function.func if type(function) is partial else function
    if type(inner) is not FunctionType or inner.__name__ != "<lambda>":
        return function
    values = {name: inner.__globals__.get(name) for name in global_names(inner.__code__) or ()}
    addresses = {k: id(v) for k, v in values.items() if not (type(v) in _PLAIN or callable(v))}
    if addresses:
        function = partial(function)
        vars(function).update({_ADDRESSES: addresses, "__qualname__": inner.__qualname__})
    return function


def _flattened(table: Mapping[type, Any]) -> dict[type, Any]:
    if not isinstance(table, ChainMap):
        return dict(table)
    merged: dict[type, Any] = {}
    for each in reversed(table.maps):
        merged |= _flattened(each)
    return merged


@lru_cache(maxsize=knobs.memoized(256))
def _without_lines(code: CodeType) -> CodeType:
    """Return code that is equal for a function that has only moved in its file or cell."""
    constants = (_without_lines(x) if type(x) is CodeType else x for x in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=tuple(constants))


def _mutable(first: _Parts, second: _Parts) -> Generator[int]:
    """Yield the id() of each object that two values have in common, if its identity may matter."""
    return (each for each in first.keys() & second.keys() if not _is_immutable(first[each][1]))


def _is_immutable(value: Any) -> bool:
    is_dtype = type(value).__module__ == "numpy.dtypes"
    return type(value) in _ATOMS or is_dtype or isinstance(value, _IMMUTABLE) or _is_imported(value)


def _is_same_content(*values: Any) -> bool:
    """Compare values without the caches and the memory layout of frames and arrays."""
    return len({ContentHasher(lambda _handle: None).hash(each) for each in values}) == 1


def _conflict_text(
    name: _Name,
    changed: _Digest,
    edited: _Name,
    origin: Mapping[_Name, _Digest],
    sent: Mapping[_Name, _Digest],
) -> str:
    drops = f"so a worker drops its changes to {name[1]!r}, which may depend on it"
    if name == edited:
        text = (
            f"zray: the driver and a worker have both changed the global {name[1]!r}, and"
            " the worker now continues with the driver's value. Pass that value as an"
            " argument, or give the worker a global of its own"
        )
    elif sent[edited].code:
        text = f"zray: the driver has edited {edited[1]!r}, {drops}"
    else:
        text = (
            f"zray: the driver has changed the global {edited[1]!r}, {drops}. To keep them, pass"
            f" {edited[1]!r} as an argument"
        )
    for each, after in (name, changed), (edited, sent[edited]):
        before = origin[each]
        is_opaque = before.has_library_objects and after.has_library_objects
        if after != before and (is_opaque or after.without_cache() == before.without_cache()):
            return (
                f"{text}. zray cannot tell whether the program has changed {each[1]!r}, or has only"
                " filled a cache in it by reading it"
            )
    return text


def _is_bare(function: Any) -> bool:
    if type(function) is not FunctionType or vars(function):
        return False
    return not (function.__closure__ or function.__defaults__ or function.__kwdefaults__)


def _is_stateless(function: Any) -> bool:
    """Return whether a function assigns no global, and reads only modules and builtins."""
    if type(function) is not FunctionType or (names := global_names(function.__code__)) is None:
        return False
    if not _is_bare(function):
        return False
    variables = function.__globals__
    return all(
        type(variables[name]) is ModuleType if name in variables else name in vars(builtins)
        for name in names
    )


def _is_plain(value: Any, depth: int = 3) -> bool:
    """Return whether a value has only atoms, in a few levels of built-in containers."""
    if type(value) not in CONTAINERS:
        return type(value) in _PLAIN
    value = members_in(value)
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
