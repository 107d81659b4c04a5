"""Tells apart the objects that the fingerprint of a step leaves out, because they have no ==.

Such an object is a record, such as a subscriber, or a client, which differs in a repeat because the
skipped steps have not changed it. So an attempt describes each object once, before its first step.
An object with another description is the recorded one only if it may be a client, and if no other
instance of its class fits better. Only that case searches the heap.
"""

from __future__ import annotations

import gc
import re
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import date
from functools import cached_property
from io import IOBase
from itertools import islice
from numbers import Number
from socket import socket
from types import FunctionType, ModuleType
from typing import Any

from xxhash import xxh32_intdigest

from zray.protocol import knobs
from zray.serialization.aliasing import layout_of
from zray.serialization.blob import PLAIN
from zray.serialization.content_hash import hash_of_atoms
from zray.serialization.module_sources import is_users_class
from zray.serialization.start_hook import attributes_of, has_start_hook

from ..methods.references import data_in, global_objects, namespace_of
from .step_table import Description
from .step_values import NAMES, State, content_of, inputs_of, is_atom, is_value, key_of

_PARTS_MAX = knobs.tunes(64)
"""A description covers this many parts of an object."""
_sole_clients = weakref.WeakKeyDictionary[type, tuple[int, int]]()
"""The id of a class's only instance, and the reference count of the class at that time."""


class StepObjects:
    """The objects of one call's steps."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._seen: dict[int, tuple[Callable[[], Any], Description]] = {}
        self._inside: set[int] = set()
        """The ids of the parts of those objects, which their steps may have changed too."""
        self._taken: dict[tuple[int, Description], tuple[Callable[[], Any], bool]] = {}
        """The object that has matched each description, and whether it has done so exactly."""
        self._surveys: dict[int, _Survey] = {}

    def of(self, call: Callable[[], Any]) -> list[Any]:
        """Return the objects of a step. The fingerprint covers the user's own inside a value."""
        actor, _transient, codec = self._state
        objects = list[Any]()
        for each in inputs_of(call, is_input=lambda _value: True):
            if not is_value(each):
                objects.append(each)
            elif type(each) in (list, tuple, dict):
                parts = (
                    part
                    for _path, part in _first_parts(each, actor, is_value)
                    if not is_value(part)
                )
                objects += (part for part in parts if not is_users_class(type(part)))
        is_new = actor is None  # In __init__, only its class shows the actor.
        return [x for x in objects if x is not actor and not (is_new and type(x) is codec.cls)]

    def describe(self, value: Any) -> Description:
        if (seen := self._seen.get(id(value))) is None or seen[0]() is not value:
            parts = _first_parts(value, self._state.value)
            self._inside.update(id(each) for _path, each in parts[1:])
            names = (name for name, each in _transient(self._state).items() if each is value)
            own = type(value).__name__, key_of(value), _traits(parts), next(names, "")
            seen = self._seen[id(value)] = _reference(value), Description(*own)
        return seen[1]

    def is_client(self, value: Any) -> bool:
        """Return whether an input may have parts that only a skipped step would have given it."""
        if is_value(value):
            return any(value is each for each in _transient(self._state).values())
        has_changed = _traits(_first_parts(value, self._state.value)) != self.describe(value).traits
        return has_changed or id(value) in self._lasting

    @cached_property
    def _lasting(self) -> set[int]:
        return _lasting_in(self._state)

    # -- Matching --------------------------------------------------------------------------------

    def fit(self, objects: Sequence[Any], recorded: Sequence[Description]) -> bool:
        """Return whether an earlier attempt has taken a step on these same objects."""
        return len(objects) == len(recorded) and all(map(self._fits, objects, recorded))

    def _fits(self, value: Any, recorded: Description) -> bool:
        own = self.describe(value)
        if own == recorded or own.kind != recorded.kind:
            return own == recorded
        if recorded.attribute:
            if attributes_of(self._state.value).get(recorded.attribute) is value:
                return True
            if own.attribute:
                return False
        # Each instance refers to its class, so a replay need not search for a client in each call.
        if _sole_clients.get(type(value)) == (id(value), sys.getrefcount(type(value))):
            return True
        survey = self._survey_of(value)
        if own.key != recorded.key and not (
            id(value) in self._inside or id(value) in survey.lasting
        ):
            return False
        if not survey.all_traits.isdisjoint({*recorded.traits}.difference(own.traits)):
            return False
        if survey.ids == {id(value)} and id(value) in survey.lasting:
            _sole_clients[type(value)] = id(value), sys.getrefcount(type(value))
        common = {*recorded.traits}.intersection(own.traits)
        has_tie = any(common <= each for key, each in survey.traits.items() if key != id(value))
        return not (has_tie and id(value) in survey.unordered)

    def take(
        self, fingerprint: int, objects: Sequence[Any], recorded: Sequence[Description]
    ) -> None:
        for value, description in zip(objects, recorded, strict=True):
            match = _reference(value), self.describe(value) == description
            self._taken.setdefault((fingerprint, description), match)

    def is_displaced(self, fingerprint: int, value: Any) -> bool:
        """Return whether another object may have got the outcome of this one's step."""
        if (match := self._taken.get((fingerprint, self.describe(value)))) is None:
            return False
        other, is_exact = match[0](), match[1]
        is_twin = other is not None and other is not value
        if not is_exact:
            return other is not value
        return is_twin and id(value) in self._survey_of(value).unordered

    def _survey_of(self, value: Any) -> _Survey:
        survey = self._surveys.get(id(type(value)))
        if survey is None or id(value) not in survey.ids:
            survey = self._surveys[id(type(value))] = _Survey(value, self._state)
        return survey


class _Survey:
    """What the heap shows of the instances of one class."""

    def __init__(self, value: Any, state: State) -> None:
        self._state, kind = state, type(value)
        instances = [value, *(each for each in gc.get_objects() if type(each) is kind)]
        self._instances = {id(each): _reference(each) for each in instances}
        self.ids = {*self._instances}

    @cached_property
    def traits(self) -> dict[int, set[int]]:
        actor = self._state.value
        return {key: {*_traits(_first_parts(get(), actor))} for key, get in self._instances.items()}

    @cached_property
    def all_traits(self) -> set[int]:
        return set[int]().union(*self.traits.values())

    @cached_property
    def lasting(self) -> set[int]:
        return _lasting_in(self._state)

    @cached_property
    def unordered(self) -> set[int]:
        """The ids of the members of all sets, and of their attributes."""
        sets = (each for each in gc.get_objects() if type(each) in (set, frozenset))
        members = [x() if type(x) is weakref.ref else x for x in gc.get_referents(*sets)]
        members = [each for each in members if not is_atom(type(each))]
        attributes = (x for each in members for x in namespace_of(each).values() or data_in(each))
        return {*map(id, members), *map(id, attributes)}


def _transient(state: State) -> dict[str, Any]:
    attributes = attributes_of(state.value)
    return {name: each for name, each in attributes.items() if name in state.transient}


def _lasting_in(state: State) -> set[int]:
    """Return the ids of the objects that outlast a call, and that a new process creates anew."""
    replaced = attributes_of(state.value).values() if has_start_hook(state.value) else ()
    return {*global_objects(state.codec.cls, _transient(state).values()), *map(id, replaced)}


def _traits(parts: list[tuple[str, Any]]) -> tuple[int, ...]:
    texts = (f"{path}={_text_of(each)}".encode(errors="replace") for path, each in parts)
    return (*sorted({*map(xxh32_intdigest, texts)}),)


def _reference(value: Any) -> Callable[[], Any]:
    return weakref.ref(value) if type(value).__weakrefoffset__ else lambda: value


def _first_parts(
    value: Any, actor: Any, is_entered: Callable[[Any], bool] = lambda _part: True
) -> list[tuple[str, Any]]:
    """Return a value and its first parts with their paths, breadth-first."""
    parts = [("", value)]
    for path, each in parts:
        kind = type(each)
        if (
            is_atom(kind)
            or issubclass(kind, (set, frozenset))
            or each is actor
            or not is_entered(each)
        ):
            continue
        members: Iterable[tuple[Any, Any]]
        if issubclass(kind, dict):
            members = dict.items(each)
        elif issubclass(kind, (list, tuple, deque)):
            members = enumerate(each)
        else:
            members = namespace_of(each).items() or enumerate(data_in(each))
        first = [*islice(members, _PARTS_MAX - len(parts))]  # A client's thread may change them.
        parts += ((f"{path}.{_text_of(key)}", member) for key, member in first)
    return parts


def _text_of(value: Any) -> Any:
    """Return what shows a part without its members, and has no address."""
    kind: Any = type(value)
    if kind in PLAIN:
        return hash_of_atoms(value)
    if issubclass(kind, (type, ModuleType, FunctionType)):
        return value.__name__
    if issubclass(kind, (*NAMES, date, Number, IOBase, socket)):
        return re.sub("0x[0-9a-f]+", "", repr(value))
    if issubclass(kind, (set, frozenset)):
        return sum(hash_of_atoms(each) or 0 for each in islice(value, _PARTS_MAX))
    if (layout := layout_of(value)) and layout.is_tensor:
        return layout.shape, value.detach()[(0,) * value.ndim].item()
    return content_of(value, _PARTS_MAX, with_objects=True) or kind.__name__
