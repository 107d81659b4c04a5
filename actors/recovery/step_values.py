"""The inputs that identify a step, their parts, and the attributes that its code names."""

import gc
import pickle
import random
import sys
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from dataclasses import is_dataclass
from functools import cached_property, partial
from itertools import islice
from operator import attrgetter, itemgetter, methodcaller
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple, cast

from xxhash import xxh3_64_intdigest

from zray.actor.handle import ActorMethod
from zray.remote_function import RemoteFunction
from zray.serialization import stored_code
from zray.serialization.blob import PLAIN
from zray.serialization.containers import CONTAINERS, MAPPINGS, SETS, values_in
from zray.serialization.content_hash import hash_of_atoms
from zray.serialization.instance_state import StateCodec
from zray.serialization.lazy_imports import resolve_imports
from zray.serialization.snapshots import is_by_reference
from zray.serialization.start_hook import attributes_of
from zray.stored_collections import StoredCollection

from ..methods.references import is_users_module, namespace_of, reachable
from .attempts import Attempts
from .value_types import NAMES

_FUNCTIONS = (FunctionType, MethodType, BuiltinFunctionType, partial)
_KEY_MEMBERS = 100
"""Journals store the keys, so this number is part of their format."""
BY_NAME = frozenset(("getattr", "vars", "__dict__", "attrgetter"))
"""Code with one of these names may reach attributes that it does not name."""
Roots = dict[str | int, Any]
"""The saved attributes by name, the inputs by position, and the actor as ""."""


class State(NamedTuple):
    """The instance whose method takes a step. It is None in __init__."""

    value: Any
    transient: Container[str]
    codec: StateCodec


def name_of_step(function: Any) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__qualname__", None) or type(function).__qualname__


def inputs_of(
    function: Any, enclosing: tuple[Any, ...] = (), is_input: Callable[[Any], bool] | None = None
) -> list[Any]:
    """Return what the fingerprint of a step covers: the function's name and its arguments.

    The variables of a closure and the object of a method count only if their class defines ==. Any
    other may be a client, which the skipped steps would have changed (step_objects.py).
    """
    if any(function is each for each in enclosing):
        return []

    def expand(values: Iterable[Any]) -> Iterator[Any]:
        for each in values:
            is_function = isinstance(each, _FUNCTIONS)
            yield from inputs_of(each, (*enclosing, function), is_input) if is_function else (each,)

    if isinstance(function, partial):
        names = sorted(function.keywords)
        arguments = (*function.args, *map(function.keywords.get, names))
        return [*inputs_of(function.func, enclosing, is_input), ",".join(names), *expand(arguments)]
    if isinstance(function, FunctionType):
        captured = _captured_by(function)
    else:
        captured = [getattr(function, "__self__", function)]
    return [name_of_step(function), *expand(filter(is_input or is_compared, captured))]


def _captured_by(function: FunctionType) -> list[Any]:
    """Return the values of a function's closure, and its defaults."""
    cells = [each.cell_contents for each in function.__closure__ or () if each != CellType()]
    return [*cells, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]


def code_of(call: Callable[[], Any]) -> list[Any]:
    """Return what tells the code of a step from other code of the same name.

    The result covers the step's function, and the callables and modules that it takes or captures.
    """
    identities, queue, seen = list[Any](), list[Any]([call]), set[int]()
    for each in queue:
        if (callable(each) or type(each) is ModuleType) and id(each) not in seen:
            seen.add(id(each))
            identity, parts = _identity_of(each)
            identities.append(identity)
            queue += parts
    return identities


def _identity_of(callee: Any) -> tuple[Any, Iterable[Any]]:
    """Return the name or the code that identifies a callable, and the values that it holds."""
    kind = type(callee)
    if issubclass(kind, partial):
        return None, (callee.func, *callee.args, *map(callee.keywords.get, sorted(callee.keywords)))
    if kind is FunctionType:
        code = callee.__code__
        body = () if is_by_reference(callee) else (code, code.co_freevars)
        return (callee.__module__, callee.__qualname__, *body), _captured_by(callee)
    if kind is MethodType:
        if place := _place_of(callee):
            return place, [callee.__self__]
        return inputs_of(callee.__func__), [callee.__self__, callee.__func__]
    if kind in (attrgetter, itemgetter, methodcaller, ModuleType):
        return callee, ()
    named: Any = callee if issubclass(kind, (type, BuiltinFunctionType)) else kind
    return (named.__module__, named.__qualname__), [namespace_of(callee).get("__wrapped__")]


def _place_of(method: MethodType) -> tuple[str, ...]:
    """Return the class that defines a method, and the attribute, or () if no class has it.

    The function's own name does not serve, because a decorator or a factory gives many the same.
    """
    owner: Any = method.__self__
    for base in (owner if issubclass(type(owner), type) else type(owner)).__mro__:
        for name, each in vars(base).items():
            if (each.__func__ if type(each) is classmethod else each) is method.__func__:
                return base.__module__, base.__qualname__, name
    return ()


def is_compared(value: Any) -> bool:
    """Return whether an input counts by its content: it is a function, or its class defines ==."""
    # A step asks for each of its arguments, several times.
    return type(value) in PLAIN or is_compared_type(type(value))


def is_compared_type(kind: type) -> bool:
    is_callee = issubclass(kind, (*_FUNCTIONS, ActorMethod, RemoteFunction))
    return is_callee or any("__eq__" in vars(each) for each in kind.__mro__[:-1])


def key_of(value: Any) -> int:
    """Return a hash of the first texts and integers of a record, which tell it from the others."""
    # A set has no order, and the stored keys of frozendicts cover no entries.
    members_or_fields = _fields_of if isinstance(value, (*SETS, frozendict)) else members_of
    members = islice(members_or_fields(value, True), _KEY_MEMBERS)
    keys = (
        each if type(each) in PLAIN else str(each)
        for each in members
        if type(each) in (str, bytes, int) or issubclass(type(each), NAMES)
    )
    return sum(hash_of_atoms(each) or 0 for each in keys) % (1 << 32)


def roots_of(state: State, call: Callable[[], Any], *, only_likely: bool = False) -> Roots:
    """Return what an outcome may share parts with. The likely ones come first.

    Args:
        only_likely: leave out the clients, and the attributes that the step's code does not name.
    """
    attributes, names = attributes_of(state.value), names_in(call, type(state.value))
    transient = {id(each) for name, each in attributes.items() if name in state.transient}
    saved = {name: each for name, each in attributes.items() if name not in state.transient}
    inputs = dict(enumerate(inputs_of(call, is_input=lambda _value: True)))
    values = {at: x for at, x in inputs.items() if is_compared(x) and id(x) not in transient}
    named = {name: each for name, each in saved.items() if name in names}
    others: list[tuple[str | int, Any]] = [] if only_likely else [*saved.items(), *inputs.items()]
    return dict([("", state.value), *values.items(), *named.items(), *others])


def transients_of(state: State, call: Callable[[], Any]) -> list[Any]:
    """Return the transient attributes that a step names or takes."""
    names = names_in(call, type(state.value))
    inputs = {*map(id, inputs_of(call, is_input=lambda _value: True))}
    return [
        each
        for name, each in attributes_of(state.value).items()
        if name in state.transient and (name in names or id(each) in inputs)
    ]


def globals_of(call: Callable[[], Any], cls: type) -> list[Any]:
    """Return the value of each variable of a module or of the class that a step may name."""
    modules = dict[int, dict[str, Any]]()
    names = names_in(call, cls, modules)
    for value in [each.get(name) for each in modules.values() for name in names]:
        if type(value) is ModuleType and is_users_module(value.__name__):
            modules[id(vars(value))] = vars(value)
    namespaces = (*modules.values(), *map(vars, cls.__mro__))
    return [each[name] for each in namespaces for name in names if name in each]


def keep_code(unfinished: Iterable[Attempts]) -> None:
    """Have later checkpoints keep the classes of recovered outcomes, which are still encoded."""
    ends = [end for each in unfinished for end in each.steps.outcomes()]
    outcomes = [data for end in ends for data in (end.data, end.links, end.fields)]
    stored_code.used.update(stored_code.named_in(outcomes))


def names_in(call: Any, cls: type, modules: dict[int, Any] | None = None) -> set[str]:
    """Return the names in a step's code, and in the methods and functions that this code names.

    Args:
        modules: gets the globals of that code, by id.
    """
    names = set[str]()

    def follow(value: Any) -> Iterator[Any]:
        if type(value) is partial:
            yield from (value.func, *value.args, *value.keywords.values())
        elif type(value) in (MethodType, CellType, property, staticmethod, classmethod):
            yield from gc.get_referents(value)
        elif type(value) is FunctionType:
            yield from value.__closure__ or ()
            if not is_users_module(str(value.__module__)):
                return
            resolve_imports(value)
            if modules is not None:
                modules[id(value.__globals__)] = value.__globals__
            codes = [value.__code__]
            for code in codes:
                codes.extend(each for each in code.co_consts if type(each) is CodeType)
                names.update(code.co_names)
                for namespace in (value.__globals__, *map(vars, cls.__mro__)):
                    yield from map(namespace.get, code.co_names)

    reachable([call], follow=follow)
    return names


def members_of(value: Any, with_objects: bool) -> Collection[Any]:
    """Return the values of a container, or the fields of a record."""
    if type(value) in CONTAINERS or isinstance(value, (*MAPPINGS, tuple)):
        return values_in(value)
    return _fields_of(value, with_objects)


def _fields_of(value: Any, with_objects: bool) -> Collection[Any]:
    kind: Any = type(value)
    if issubclass(kind, StoredCollection):
        return () if value._rows else cast("Collection[Any]", value._cache.values())
    if is_dataclass(kind):
        return [getattr(value, name, None) for name in kind.__dataclass_fields__]
    # An object without == is a client, unless the state has it and saves all its attributes.
    is_saved = with_objects and kind.__getstate__ is object.__getstate__
    is_record = is_users_module(kind.__module__) and (is_saved or is_compared(value))
    attributes = attributes_of(value) if is_record or kind is SimpleNamespace else {}
    return [
        each
        for name, each in attributes.items()
        if type(getattr(kind, name, None)) is not cached_property
    ]


def content_of(value: Any, limit: int | None, with_objects: bool) -> Any:
    """Return a summary of an array, a bytearray, a stored collection or a random generator."""
    if issubclass(type(value), StoredCollection):  # A step may load items, which is no change.
        rows = value._rows if limit is None else None
        return value._changes, rows and rows.changed_items(value)
    if type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
        if value.dtype.hasobject or value.dtype.names:
            return 0
        return xxh3_64_intdigest((value if limit is None else value.flat[:limit]).tobytes())
    if type(value) is bytearray:
        return xxh3_64_intdigest(value[:limit])
    kinds = random.Random, getattr(sys.modules.get("numpy.random"), "Generator", None)
    return with_objects and type(value) in kinds and pickle.dumps(value)
