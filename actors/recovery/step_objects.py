"""Tells apart the objects that the fingerprint of a step leaves out, because they have no ==.

Such an object is a record, such as a subscriber, or a client, which differs in a repeat because the
skipped steps have not changed it. So an attempt describes each object once, before its first step,
as a set of *traits*. An equal description matches. Any other object may stand for the recorded one
unless it has a *rival*: an instance of its class with a recorded trait that it lacks. The rivals
are the instances that the actor or a global leads to, and those of the attempt's other steps.
"""

import marshal
import re
import weakref
from collections.abc import Callable, Iterable, Sequence
from datetime import date
from functools import cached_property, partial
from io import BytesIO, IOBase, StringIO
from itertools import chain, islice
from math import inf
from numbers import Number
from socket import socket
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from xxhash import xxh32_intdigest

from zray.protocol import knobs
from zray.serialization.aliasing import layout_of
from zray.serialization.blob import PLAIN
from zray.serialization.containers import SEQUENCES, SETS
from zray.serialization.content_hash import hash_of_atoms
from zray.serialization.module_sources import is_users_class
from zray.serialization.start_hook import attributes_of, has_start_hook

from ..methods.references import data_in, global_objects, namespace_of, reachable
from .step_table import Description
from .step_values import State, content_of, inputs_of, is_compared, key_of
from .value_types import NAMES, is_scalar

_PARTS, _MEMBERS, _ATOMS = 64, 8, 4096
"""A description covers this many parts, members of one part, and atoms of a long part. Journals
store descriptions, so these numbers are part of their format."""
_CLIENTS_MAX = knobs.tunes(100)
"""A longer global collection is taken for a table of records."""


class _Survey(NamedTuple):
    """The instances of one class that the actor or a global leads to, by id."""

    ids: set[int]
    holders: dict[int, set[int]]
    """Those that have each trait."""
    lasting: set[int]
    """The global and transient instances, which a restart creates again."""
    unordered: set[int]
    """The members of sets, and the attributes of those."""


_Surveys = weakref.WeakKeyDictionary[type, _Survey]
_of_replay = _Surveys()
"""A client differs in each replayed call, so those share their surveys."""


class StepObjects:
    """The objects of one call's steps."""

    def __init__(self, state: State, *, is_replaying: bool) -> None:
        self._state, self._is_replaying = state, is_replaying
        self._seen: dict[int, tuple[Callable[[], Any], Description]] = {}
        self._inside: set[int] = set()
        """The ids of the parts of those objects, which their steps may have changed too."""
        self._matched: dict[tuple[int, Description], Callable[[], Any]] = {}
        """The first object of this attempt with each fingerprint and description."""
        self._traits: set[int] = set()
        """The traits of all objects of this attempt."""
        self._lacked: set[int] = set()
        """The recorded traits that their substitutes lack."""
        self._surveys = _of_replay if is_replaying else _Surveys()
        self._surveyed: set[type] = set()

    def of(self, call: Callable[[], Any]) -> list[Any]:
        """Return the objects of a step. The fingerprint covers the user's own inside a value."""
        actor, _transient, codec = self._state
        objects = list[Any]()
        for each in inputs_of(call, is_input=lambda _value: True):
            if not is_compared(each):
                objects.append(each)
            elif type(each) in (list, tuple, dict):  # Stored fingerprints depend on these types.
                parts = (part for _path, part in _first_parts(each, actor, is_compared))
                objects += (x for x in parts if not (is_compared(x) or is_users_class(type(x))))
        is_new = actor is None  # In __init__, only its class shows the actor.
        return [x for x in objects if x is not actor and not (is_new and type(x) is codec.cls)]

    def describe(self, value: Any) -> Description:
        if (seen := self._seen.get(id(value))) is None or seen[0]() is not value:
            parts = _first_parts(value, self._state.value)
            self._inside.update(id(each) for _path, each in parts[1:])
            traits = _traits(parts, self._places)
            description = Description(type(value).__name__, key_of(value), traits)
            seen = self._seen[id(value)] = _reference(value), description
        return seen[1]

    def is_client(self, value: Any) -> bool:
        """Return whether an input may have parts that only a skipped step would have given it."""
        if is_compared(value):
            return any(value is each for each in _transient(self._state).values())
        traits = _traits(_first_parts(value, self._state.value), self._places)
        return traits != self.describe(value).traits or id(value) in self._clients

    @cached_property
    def _places(self) -> dict[int, str]:
        """The names of the transient objects. They tell apart those whose content is hidden."""
        places = dict[int, str]()
        for name, each in _transient(self._state).items():
            places.setdefault(id(each), name)
            for key, member in islice(each.items(), _PARTS) if type(each) is dict else ():
                if type(key) is str:
                    places.setdefault(id(member), f"{name}.{key}")
        return places

    @cached_property
    def _lasting(self) -> dict[int, Any]:
        return _lasting_in(self._state)

    @cached_property
    def _clients(self) -> set[int]:
        """Their ids, without the members of long collections, because a first attempt pays too."""
        return {*_lasting_in(self._state, _CLIENTS_MAX)}

    # -- Matching --------------------------------------------------------------------------------

    def begin_retry(self) -> None:
        """Forget the matches of the last attempt, which has run in this process."""
        self._matched, self._traits, self._lacked = {}, set(), set()

    def may_stand_for(
        self, objects: Sequence[Any], is_strict: bool, recorded: Sequence[Description]
    ) -> bool:
        """Return whether objects with other descriptions may be those of an earlier attempt.

        Args:
            is_strict: False in a retry, whose new objects may have other ids or tokens.
        """
        if [type(each).__name__ for each in objects] != [each.kind for each in recorded]:
            return False
        return all(map(partial(self._fits, is_strict), objects, recorded))

    def _fits(self, is_strict: bool, value: Any, recorded: Description) -> bool:
        if (own := self.describe(value)) == recorded:
            return True
        survey = self._survey_of(value)
        is_client = id(value) in self._inside or id(value) in survey.lasting
        # A refusal would end a replayed actor, whose calls have finished with their own objects.
        if is_strict and own.key != recorded.key and not (is_client or self._is_replaying):
            return False
        lacked = {*recorded.traits}.difference(own.traits)
        if not lacked.isdisjoint(self._traits):
            return False
        return all(survey.holders.get(each, set()) <= {id(value)} for each in lacked)

    def on_matched(self, fingerprint: int, value: Any, recorded: Description | None) -> bool:
        """Note a step's object. Return False if it shows that an earlier match may be wrong.

        Args:
            recorded: the description in the step's entry, if an earlier attempt has made that.
        """
        own = self.describe(value)
        if not self._lacked.isdisjoint(own.traits):
            return False
        self._traits.update(own.traits)
        if recorded is not None:
            self._lacked.update({*recorded.traits}.difference(own.traits))
        elif (fingerprint, own) not in self._matched:
            return True
        twin = self._matched.setdefault((fingerprint, own), _reference(value))()
        if twin is None or twin is value:
            return True
        if recorded is not None and not (is_users_class(type(value)) or self._is_replaying):
            # A library may hide what tells them apart, so only a list shows their order.
            lists = (each for each in _transient(self._state).values() if type(each) is list)
            return id(value) in map(id, chain.from_iterable(lists))
        return id(value) not in self._survey_of(value).unordered

    def _survey_of(self, value: Any) -> _Survey:
        survey = self._surveys.get(kind := type(value))
        # An earlier call of the replay may have made the survey, before this object existed.
        is_doubtful = survey is not None and survey.ids and id(value) not in survey.ids
        if survey is None or (is_doubtful and kind not in self._surveyed):
            survey = self._surveys[kind] = _survey(
                kind, self._state.value, self._lasting, self._places
            )
            self._surveyed.add(kind)
        return survey


def _survey(kind: type, actor: Any, lasting: dict[int, Any], places: dict[int, str]) -> _Survey:
    found = lasting | reachable(attributes_of(actor).values(), type(actor))
    own = {key: each for key, each in found.items() if type(each) is kind}
    holders = dict[int, set[int]]()
    for key, each in own.items():
        for trait in _traits(_first_parts(each, actor), places):
            holders.setdefault(trait, set()).add(key)
    sets = (each for each in found.values() if issubclass(type(each), SETS))
    members = [x() if type(x) is weakref.ref else x for x in chain.from_iterable(sets)]
    attributes = (x for each in members for x in namespace_of(each).values())
    unordered = own.keys() & map(id, chain(members, attributes))
    return _Survey({*own}, holders, own.keys() & lasting.keys(), unordered)


def _transient(state: State) -> dict[str, Any]:
    attributes = attributes_of(state.value)
    return {name: each for name, each in attributes.items() if name in state.transient}


def _lasting_in(state: State, len_max: float = inf) -> dict[int, Any]:
    """Return the global and transient objects by id. A restart creates these again."""
    replaced = attributes_of(state.value).values() if has_start_hook(state.value) else ()
    found = global_objects(state.codec.cls, _transient(state).values(), len_max)
    return found | {id(each): each for each in replaced}


def _traits(parts: list[tuple[str, Any]], places: dict[int, str]) -> tuple[int, ...]:
    _path, value = parts[0]
    texts = [f"{path}={_text_of(each)}" for path, each in parts]
    texts.append(f" in {places.get(id(value))}")
    named = (f"{type(value).__name__}{each}".encode(errors="replace") for each in texts)
    return (*sorted({*map(xxh32_intdigest, named)}),)


def _reference(value: Any) -> Callable[[], Any]:
    return weakref.ref(value) if type(value).__weakrefoffset__ else lambda: value


def _first_parts(
    value: Any, actor: Any, is_entered: Callable[[Any], bool] = lambda _part: True
) -> list[tuple[str, Any]]:
    """Return a value and its first parts with their paths, breadth-first."""
    parts = [("", value)]
    for path, each in parts:
        kind = type(each)
        if is_scalar(kind) or issubclass(kind, SETS) or each is actor or not is_entered(each):
            continue
        members: Iterable[tuple[Any, Any]]
        if issubclass(kind, dict):
            members = dict.items(each)
        elif issubclass(kind, SEQUENCES):
            members = enumerate(each)
        else:
            members = namespace_of(each).items() or enumerate(data_in(each))
        # A long member must leave room for the others. A client's thread may change them.
        first = [*islice(members, min(_PARTS - len(parts), _MEMBERS if path else _PARTS // 2))]
        parts += ((f"{path}.{_text_of(key)}", member) for key, member in first)
    return parts


def _text_of(value: Any) -> Any:
    """Return what shows a part without its members, and has no address."""
    kind: Any = type(value)
    if kind in PLAIN:
        return hash_of_atoms(value)
    if issubclass(kind, (type, ModuleType, FunctionType)):
        return value.__name__
    if issubclass(kind, (*NAMES, date, Number, IOBase, socket)) and kind not in (StringIO, BytesIO):
        return re.sub("0x[0-9a-f]+", "", repr(value))
    if issubclass(kind, SETS):
        return sum(hash_of_atoms(each) or 0 for each in islice(value, _ATOMS))
    if kind is StringIO or kind is BytesIO:
        return None if value.closed else hash_of_atoms(value.getvalue())
    members = (namespace_of(value) or value) if kind.__dictoffset__ else value
    if type(members) in (list, tuple, dict) and len(members) > _MEMBERS:
        first = [*islice(members.values() if type(members) is dict else members, _ATOMS)]
        return hash_of_atoms(marshal.dumps([x for x in first if type(x) in PLAIN], 2))
    if (layout := layout_of(value)) and layout.is_tensor:
        return layout.shape, value.detach()[(0,) * value.ndim].item()
    return content_of(value, _PARTS, with_objects=True) or kind.__name__
