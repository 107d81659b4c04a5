"""The inputs that identify a step, its stored outcome, and the attributes that it must not set."""

from __future__ import annotations

import pickle
import random
import sys
from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from dataclasses import fields, is_dataclass
from functools import cached_property, partial
from itertools import islice
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, cast

from zray.actor.handle import ActorMethod
from zray.errors import SerializationError
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb
from zray.remote_function import RemoteFunction
from zray.serialization import bindings, stored_code
from zray.serialization.contents import ATOMS
from zray.serialization.exceptions import decode_chain, encode_chain
from zray.serialization.instance_state import StateCodec
from zray.serialization.module_sources import is_users_class
from zray.serialization.start_hook import attributes_of

from .attempts import Attempts
from .step_table import RAISED, End

_FUNCTIONS = (FunctionType, MethodType, BuiltinFunctionType, partial)
_MEMBERS_MAX = knobs.tunes(100)
"""A ChangeWatch reads this many members of a container, and this many parts of an attribute."""


def name_of_step(function: Any) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__qualname__", None) or type(function).__qualname__


def inputs_of(function: Any, enclosing: tuple[Any, ...] = ()) -> list[Any]:
    """Return what the fingerprint of a step covers: the function's name and its arguments.

    The variables of a closure and the object of a method count only if their class defines ==. Any
    other is a client or a generator, which the steps that a repeat skips would have changed.
    """
    if any(function is each for each in enclosing):
        return []

    def expand(values: Iterable[Any]) -> Iterator[Any]:
        for each in values:
            is_function = isinstance(each, _FUNCTIONS)
            yield from inputs_of(each, (*enclosing, function)) if is_function else (each,)

    if isinstance(function, partial):
        names = sorted(function.keywords)
        arguments = (*function.args, *map(function.keywords.get, names))
        return [*inputs_of(function.func, enclosing), ",".join(names), *expand(arguments)]
    if isinstance(function, FunctionType):
        cells = (each for each in function.__closure__ or () if each != CellType())
        captured = [each.cell_contents for each in cells]
        captured += (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
    else:
        captured = [getattr(function, "__self__", function)]
    return [name_of_step(function), *expand(filter(_is_value, captured))]


def _is_value(value: Any) -> bool:
    is_callee = isinstance(value, (*_FUNCTIONS, ActorMethod, RemoteFunction))
    return (
        is_callee
        or value is None
        or any("__eq__" in vars(each) for each in type(value).__mro__[:-1])
    )


def encode_error(error: BaseException) -> bytes:
    chain, reason = encode_chain(error)
    return packb(chain) if chain else encode_error(SerializationError(f"{error!r}: {reason}"))


def decode_outcome(end: End, codec: StateCodec) -> Callable[[], Any]:
    """Return a function that returns or raises the outcome of a step."""
    if end.kind != RAISED:
        value = codec.loads(end.data)
        return lambda: value
    with bindings.using(codec.table, bindings.STORED):
        error = decode_chain(unpackb(end.data))

    def raise_error() -> None:
        assert error is not None
        raise error

    return raise_error


def keep_code(unfinished: Iterable[Attempts]) -> None:
    """Have later checkpoints keep the classes of recovered outcomes, which are still encoded."""
    outcomes = [end.data for each in unfinished for end in each.steps.ends.values()]
    stored_code.used.update(stored_code.named_in(outcomes))


class ChangeWatch:
    """Notices a step's changes of its actor's attributes and of its inputs, at a bounded cost."""

    def __init__(self, value: Any, transient: Container[str], call: Callable[[], Any]) -> None:
        self._value, self._transient, self._call = value, transient, call
        self._kept: list[Any] = []
        """Keeps the ids in use."""
        self._before = self._read()

    def _read(self) -> dict[str, Any]:
        seen, resources = dict[str, Any](), {id(self._value)}
        for name, each in attributes_of(self._value).items():
            if name in self._transient:
                resources.add(id(each))
            else:
                seen[f"self.{name}"] = self._summary_of(each), _state_of_generator(each)
        inputs = (each for each in inputs_of(self._call) if id(each) not in resources)
        return seen | {"an argument": [*map(self._summary_of, inputs)]}

    def _summary_of(self, value: Any) -> Any:
        """Return the lengths and the members' ids of a value's first parts, breadth-first."""
        if type(value) is str:
            return value
        parts, summary = [value], list[Any]((id(value),))
        self._kept.append(value)
        for part in islice(parts, _MEMBERS_MAX):
            members = _members_of(part)
            self._kept += (first := [*islice(members, _MEMBERS_MAX)])
            summary += len(members), [*map(id, first)], _bytes_of(part)
            if len(parts) < _MEMBERS_MAX:
                parts += (each for each in first if type(each) not in ATOMS)
        return summary

    def changed(self) -> str:
        """Return the name of something that has changed, or ""."""
        before, after = self._before, self._read()
        return next((name for name in before | after if before.get(name) != after.get(name)), "")


def _members_of(value: Any) -> Collection[Any]:
    if isinstance(value, dict):
        return dict.values(value)
    if type(value) in (list, set, deque) or isinstance(value, tuple):
        return cast("Collection[Any]", value)
    if is_dataclass(type(value)):
        return [getattr(value, each.name, None) for each in fields(value)]
    # An object without == is a client, as in inputs_of().
    is_record = type(value) is SimpleNamespace or (is_users_class(type(value)) and _is_value(value))
    attributes = getattr(value, "__dict__", {}) if is_record else {}
    return [
        each
        for name, each in attributes.items()
        if type(getattr(type(value), name, None)) is not cached_property
    ]


def _bytes_of(value: Any) -> Any:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    has_bytes = is_array and not (value.dtype.hasobject or value.dtype.names)
    return has_bytes and value.flat[:_MEMBERS_MAX].tobytes()


def _state_of_generator(value: Any) -> Any:
    kinds = random.Random, getattr(sys.modules.get("numpy.random"), "Generator", None)
    return type(value) in kinds and pickle.dumps(value)
