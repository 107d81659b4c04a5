"""The inputs that identify a step, its stored outcome, and the attributes that it must not set."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from dataclasses import fields, is_dataclass
from functools import partial
from itertools import islice
from operator import is_
from types import BuiltinFunctionType, CellType, FunctionType, MethodType
from typing import Any

from zray.actor.handle import ActorMethod
from zray.errors import SerializationError
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb
from zray.remote_function import RemoteFunction
from zray.serialization import bindings, stored_code
from zray.serialization.exceptions import decode_chain, encode_chain
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import attributes_of

from .attempts import Attempts
from .step_table import RAISED, End

_FUNCTIONS = (FunctionType, MethodType, BuiltinFunctionType, partial)
_MEMBERS_MAX = knobs.tunes(100)
"""The members of each container in which zray notices that a step has replaced one."""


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
        names = tuple(sorted(function.keywords))
        arguments = (*function.args, *map(function.keywords.get, names))
        return [*inputs_of(function.func, enclosing), names, *expand(arguments)]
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
    """Notices a step's changes of its actor's attributes and of its inputs, one level deep."""

    def __init__(self, value: Any, transient: Container[str], inputs: list[Any]) -> None:
        self._value, self._transient, self._inputs = value, transient, inputs
        self._before = self._read()

    def _read(self) -> dict[str, list[Any]]:
        seen, resources = dict[str, list[Any]](), {id(self._value)}
        for name, each in attributes_of(self._value).items():
            if name in self._transient:
                resources.add(id(each))
            else:
                seen[f"self.{name}"] = [_contents_of(each)]
        seen["an argument"] = [
            _contents_of(each) for each in self._inputs if id(each) not in resources
        ]
        return seen

    def changed(self) -> str:
        """Return the name of something that has changed, or ""."""
        before, after = self._before, self._read()
        for name, contents in before.items():
            for (old_len, old), (new_len, new) in zip(contents, after.get(name, ()), strict=False):
                if old_len != new_len or not all(map(is_, old, new)):
                    return name
        return min(before.keys() ^ after.keys(), default="")


def _contents_of(value: Any) -> tuple[int, list[Any]]:
    members: Collection[Any] = ()
    if isinstance(value, dict):
        members = dict.values(value)
    elif type(value) in (list, set, deque):
        members = value
    elif is_dataclass(type(value)):
        members = [getattr(value, each.name, None) for each in fields(value)]
    return len(members), [value, *islice(members, _MEMBERS_MAX)]
