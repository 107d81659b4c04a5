"""Notices that a step has changed its actor or its inputs. A repeat would skip that change.

A *deep* watch spans the step's code. It compares a hash of the content of the inputs, and of the
attributes that the code may reach, so it also sees a change inside a library's object. A *bounded*
watch runs at each await and at each item of a generator. It compares the ids of the first parts of
all attributes.
"""

import sys
from asyncio import AbstractEventLoop
from collections.abc import Callable, Collection, Container
from functools import cached_property, partial
from itertools import chain, islice
from pickle import PickleBuffer, PicklingError
from types import BuiltinMethodType, MethodType
from typing import Any

from zray.protocol import knobs
from zray.serialization.aliasing import layout_of
from zray.serialization.blob import PLAIN
from zray.serialization.containers import SETS
from zray.serialization.content_hash import ContentHasher
from zray.serialization.contents import Coverage, Form, form_of, is_client
from zray.serialization.reducers import dump_by_value
from zray.serialization.start_hook import attributes_of
from zray.stored_collections import StoredCollection

from ..methods.references import global_objects
from .step_parts import is_reached, length_of, levels_of
from .step_values import (
    BY_NAME,
    content_of,
    inputs_of,
    is_compared,
    is_compared_type,
    members_of,
    names_in,
)
from .value_types import is_atom, is_handle, is_scalar

_MEMBERS_MAX = knobs.tunes(100)
"""A bounded watch reads this many members of a container, and parts of an attribute."""
_SMALL_PARTS = knobs.tunes(1000)
_SMALL_BYTES = knobs.tunes(1 << 20)
"""The hash of a value with more parts, or with larger arrays, is too slow for a bounded watch, and
for a client."""


class ChangeWatch:
    """Compares the attributes of an actor and the inputs of a step with those at its creation.

    Args:
        is_deep: whether the watch is deep or bounded.
        has_inputs: a bounded watch also reads the first parts of the inputs with ==. It then hashes
            the small objects of libraries in those, and in the attributes that the code names.
    """

    def __init__(
        self,
        actor: Any,
        transient: Container[str],
        call: Callable[[], Any],
        *,
        is_deep: bool,
        has_inputs: bool = False,
    ) -> None:
        self._actor, self._transient, self._call = actor, transient, call
        self._is_deep, self._has_inputs = is_deep, has_inputs
        self._kept: list[Any] = []
        """Keeps the ids in use."""
        self._objects: list[Any] | None = None
        """The objects without == among the inputs and their parts, after the first deep read."""
        self._groups: list[list[Any]] = []
        """Those of them that the watch hashes. Each group has one hash."""
        self._reads_all = is_deep and not BY_NAME.isdisjoint(self._names)
        """Whether the step may reach attributes that its code does not name."""
        self._before = self._read()

    def changed(self) -> str:
        """Return the name of something that has changed, or ""."""
        before, after = self._before, self._read()
        for name in before | after:
            if before.get(name) != after.get(name):
                if isinstance(name, str):
                    return name
                if self._is_saved(self._groups[name]):
                    return "an object of the state"
                if not all(map(self._is_client, self._groups[name])):
                    return "an argument"
        return ""

    @cached_property
    def _names(self) -> set[str]:
        return names_in(self._call, type(self._actor))

    def _read(self) -> dict[str | int, Any]:
        return self._read_deep() if self._is_deep else self._read_first()

    def _attributes(self) -> tuple[dict[str, Any], set[int]]:
        """Return the saved attributes, and the ids of the transient ones."""
        attributes, transient = attributes_of(self._actor), self._transient
        saved = {name: each for name, each in attributes.items() if name not in transient}
        return saved, {id(each) for name, each in attributes.items() if name in transient}

    def _inputs(self) -> list[Any]:
        return inputs_of(self._call, is_input=lambda _value: True)

    def _is_saved(self, objects: list[Any]) -> bool:
        wanted = {id(each): each for each in objects}
        return is_reached(wanted, self._actor, [*self._attributes()[0].values()])

    def _is_client(self, value: Any) -> bool:
        """Return whether a step may change an input that has no == and that the state lacks."""
        kind: Any = type(value)
        is_receiver = id(value) in _receivers_of(self._call)
        if is_client(kind) or (is_receiver and not self._is_model(value)):
            return True
        return id(value) in self._lasting or not _PickleCheck(self._actor, (), []).passes(value)

    def _is_model(self, value: Any) -> bool:
        """Return whether the first parts of an object include an array or a tensor."""
        if type(value).__module__.startswith("numpy.random"):  # Its arrays are only its seed.
            return False
        parts = chain.from_iterable(each.values() for each in levels_of([value], self._actor))
        return any(type(x) is not bytearray and layout_of(x) for x in islice(parts, _SMALL_PARTS))

    @cached_property
    def _lasting(self) -> set[int]:
        """The ids of the global and the transient objects, and of their parts."""
        transient = [x for name, x in attributes_of(self._actor).items() if name in self._transient]
        return {*global_objects(type(self._actor), transient, _SMALL_PARTS)}

    # -- The deep watch --------------------------------------------------------------------------

    def _read_deep(self) -> dict[str | int, Any]:
        """Return the hashes by name. That of a group of inputs without == has a number instead."""
        saved, resources = self._attributes()
        is_first, hashes = self._objects is None, dict[str | int, Any]()
        for name, each in saved.items():
            if self._reads_all or name in self._names:
                hasher = _ChangeHasher(self._actor, resources, self._kept)
                hashes[f"self.{name}"] = hasher.summary_of(each)
                if is_first and hasher.has_met_actor and not self._reads_all:
                    self._reads_all = True
                    return self._read_deep()
        known = {id(each) for name, each in saved.items() if f"self.{name}" in hashes}
        known |= {id(self._actor), *resources}
        inputs = [each for each in self._inputs() if id(each) not in known]
        hasher = _ChangeHasher(self._actor, resources, self._kept, has_objects=False)
        summaries = [*map(hasher.summary_of, inputs)]
        if self._objects is None:
            self._objects = hasher.skipped
            self._groups = self._groups_of(hasher.skipped)
        hashes["an argument"] = summaries, self._are_replaced(hasher.skipped, resources)
        for number, group in enumerate(self._groups):
            hashes[number] = _ChangeHasher(self._actor, resources, self._kept).summary_of(group)
        return hashes

    def _are_replaced(self, objects: list[Any], resources: set[int]) -> bool:
        """Return whether other objects without == have taken the places of the first ones.

        Only their content shows that, because a reducer may create a new object in each call.
        """
        pairs = zip(self._objects or (), objects, strict=False)
        sides = zip(*(each for each in pairs if each[0] is not each[1]), strict=True)
        hashes = {_ChangeHasher(self._actor, resources, self._kept).hash(each) for each in sides}
        return len(hashes) > 1

    def _groups_of(self, objects: list[Any]) -> list[list[Any]]:
        """Group the inputs without ==, and leave out the large clients."""
        groups = [[each] for each in objects] if len(objects) <= _MEMBERS_MAX else [objects]
        return [
            each
            for each in groups
            if self._is_small(each) or not all(map(self._is_client, each)) or self._is_saved(each)
        ]

    def _is_small(self, values: list[Any]) -> bool:
        count = nbytes = 0
        for level in levels_of(values, self._actor):
            count += len(level) + sum(map(length_of, level.values()))
            if count > _SMALL_PARTS:
                return False
            nbytes += sum(len(each.span) for each in map(layout_of, level.values()) if each)
        return nbytes <= _SMALL_BYTES

    # -- The bounded watch -----------------------------------------------------------------------

    def _read_first(self) -> dict[str | int, Any]:
        """Return the summaries by name."""
        saved, resources = self._attributes()
        names = self._names if self._has_inputs else ()
        summaries: dict[str | int, Any] = {
            f"self.{name}": self._walk(each, resources, with_objects=True, is_named=name in names)
            for name, each in saved.items()
        }
        if self._has_inputs:
            summaries["an argument"] = [
                self._walk(each, resources, with_objects=False, is_named=True)
                for each in filter(is_compared, self._inputs())
            ]
        return summaries

    def _walk(self, value: Any, resources: set[int], *, with_objects: bool, is_named: bool) -> Any:
        """Return the ids and the lengths of a value's first parts, breadth-first."""
        if type(value) is str:
            return value
        level, summary, visited = [value], list[Any](), {id(self._actor), *resources}
        closed = list[Any]()  # The walk finds no members in these parts.
        while level:
            self._kept.append(level)
            summary.append([*map(id, level)])
            parts, level = [each for each in level if type(each) not in PLAIN], []
            for part in parts:
                if id(part) not in visited and len(visited) < _MEMBERS_MAX:
                    visited.add(id(part))
                    members = members_of(part, with_objects)
                    content = len(members) or content_of(part, _MEMBERS_MAX, with_objects)
                    if is_named and not (content or is_atom(type(part))):
                        closed.append(part)
                    summary.append(content)
                    level += islice(members, _MEMBERS_MAX)
        if closed and self._is_small(closed):
            hasher = _ChangeHasher(self._actor, resources, self._kept, has_objects=with_objects)
            summary += map(hasher.summary_of, closed)
        return summary


class _ChangeHasher(ContentHasher):
    """Hashes what a state would save, and loads no item of a stored collection.

    The order of dicts counts. The layout of a frame and a cached property do not, because a read
    may change those.

    Args:
        resources: the ids of the transient objects, which count only by their classes.
        kept: gets each object that counts by its id.
        has_objects: if False, an object without == counts by its class, because it may be a client.
    """

    def __init__(
        self, actor: Any, resources: Collection[int], kept: list[Any], *, has_objects: bool = True
    ) -> None:
        super().__init__(id, resources, is_strict=True, restores=True)
        self._actor, self._kept, self._has_objects = actor, kept, has_objects
        self._forms: dict[type, Form] = {}
        self.has_met_actor = False
        self.skipped: list[Any] = []
        """The objects without == whose content the hash has left out."""

    def summary_of(self, value: Any) -> Any:
        if type(value) in PLAIN:
            return value if type(value) is str else self._of_identity(value)
        return self._of_identity(value), self.hash(value)

    def hash(self, value: Any) -> int:
        try:
            return super().hash(value)
        except LookupError, RuntimeError:  # A thread has changed a container during the hash.
            return self._of_identity(object())
        finally:
            # The forms refer to this hasher. Such a cycle would keep the parts of the value, and
            # held_elsewhere() would count those references.
            self._forms.clear()

    def _form_of(self, kind: type) -> Form:
        if kind not in self._forms:
            self._forms[kind] = self._find_form(kind)
        return self._forms[kind]

    def _find_form(self, kind: Any) -> Form:
        if issubclass(kind, StoredCollection):
            return lambda value: (content_of(value, None, True), [*members_of(value, True)])
        if kind is object or is_handle(kind):
            return self._of_identity
        form = super()._form_of(kind) if kind in SETS else form_of(kind, Coverage.UNCACHED)
        if kind is type(self._actor):
            return lambda value: self._of_actor() if value is self._actor else form(value)
        if not (self._has_objects or is_scalar(kind) or is_compared_type(kind)):
            return form if kind is PickleBuffer else self.skipped.append
        if issubclass(kind, getattr(sys.modules.get("torch"), "Tensor", ())):
            return lambda tensor: (form(tensor), tensor.is_leaf and tensor.grad)
        if is_client(kind):
            return lambda client: _can_pickle(client) and form(client)
        return form

    def _of_identity(self, value: Any) -> int:
        self._kept.append(value)
        return id(value)

    def _of_actor(self) -> None:
        self.has_met_actor = True


class _PickleCheck(_ChangeHasher):
    """Pickles only the parts without content, because a reducer may damage any other object."""

    def passes(self, value: Any) -> bool:
        try:
            self.hash(value)
        except PicklingError:
            return False
        return True

    def content(self, value: Any) -> Any:
        content = super().content(value)
        is_empty = (content is None or content is False) and value is not self._actor
        # zray's own event loop has a content, because it counts by its id.
        if isinstance(value, AbstractEventLoop) or (is_empty and not _can_pickle(value)):
            raise PicklingError
        return content


def _receivers_of(call: Any) -> set[int]:
    """Return the ids of the objects whose methods a step gets, unless it gets the objects too."""
    call = partial(call)  # This flattens a partial.
    arguments = *call.args, *call.keywords.values()
    methods = [each for each in arguments if type(each) in (MethodType, BuiltinMethodType)]
    receivers = {id(getattr(each, "__self__", each)) for each in (call.func, *methods)}
    return receivers.difference(map(id, arguments))


def _can_pickle(value: Any) -> bool:
    """Return False for a client with open connections, whose content no state can have."""
    try:
        dump_by_value(value)
    except Exception:  # A reducer may raise anything.
        return False
    return True
