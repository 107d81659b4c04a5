"""Classes and functions that only this program has travel once, by the hash of their code.

What    A value of a class of __main__ would take the whole class along each time, which costs half
        a millisecond. by_hash() has the code of a class sent ahead and names it by its hash, and
        sends it anew when something has changed that the class is made of: an attribute, a global
        variable that one of its methods uses, what is in a list of it. class_of() makes the class
        where the value is read, once. function_by_hash() does the same for functions as arguments.
Never   names a class or function by its hash that is made of what may change unseen, such as a
        large array, or that changes again and again: the GCS forgets no code.
"""

from __future__ import annotations

import builtins
import datetime
import dis
import logging
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import cached_property
from itertools import chain
from operator import is_
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodDescriptorType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any, NamedTuple
from weakref import WeakSet, WeakValueDictionary

from zray.errors import SerializationError

from . import constants, own_classes, sources
from .functions import export, load


class _Pair(NamedTuple):
    first: Any


_ATOMS = (int, float, complex, bool, str, bytes, type(None), type(Ellipsis), type(NotImplemented))
_FIXED = (
    *(BuiltinFunctionType, GetSetDescriptorType, MemberDescriptorType, MethodDescriptorType),
    *(ModuleType, WrapperDescriptorType, Enum, type(_Pair.first)),
    *(range, re.Pattern, datetime.date, datetime.time, datetime.timedelta),
    logging.Logger,  # It goes by its name.
)
_MADE_ONCE = frozenset(
    (
        *("__annotations__", "__dataclass_fields__", "__dataclass_params__", "_field_defaults"),
        *("__orig_bases__", "__parameters__", "__abstractmethods__", "_abc_impl"),
        *("_member_map_", "_value2member_map_", "_member_names_", "_unhashable_values_"),
        "__slotnames__",
    )
)
"""Attributes that decorators and metaclasses make with a class, and nobody changes."""

_OF_GLOBALS = frozenset(("LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL", "DELETE_GLOBAL"))

_WRITES = frozenset(("STORE_GLOBAL", "DELETE_GLOBAL"))
_WRITES_CAPTURED = frozenset(("STORE_DEREF", "DELETE_DEREF"))

_EMPTY = CellType()

_CONTAINERS = frozenset((list, dict, set))

_HELD_MAX = 1024
"""So many things in lists and other objects are looked at for each value of a class."""

_CHANGES_MAX = 16
"""A class that has changed more often goes by value."""


class _Cell(dict[str, Any]):
    """What a variable of an enclosing function stands for, as a namespace."""

    def __init__(self, cell: CellType) -> None:
        super().__init__()
        self._cell = cell

    def get(self, _name: str, default: Any = None) -> Any:
        """Return what it stands for now."""
        return default if self._cell == _EMPTY else self._cell.cell_contents


Part = tuple[Mapping[str, Any], str, Any]
"""A namespace, a name in it, and what it stood for when the class was sent."""


Namespace = tuple[Mapping[str, Any], tuple[Any, ...]]
"""That of a class, and the values that were in it."""


Contents = tuple[Any, tuple[Any, ...]]
"""A list, a dict or another object, and what was in it."""


class Parts(NamedTuple):
    """All that a class is made of."""

    parts: list[Part]
    classes: list[Namespace]
    contents: list[Contents]
    arrays: Sequence[tuple[Any, constants.Snapshot]] = ()

    @property
    def is_mutable(self) -> bool:
        """Whether who uses it may change it without replacing any of it."""
        return bool(self.contents or self.arrays)


class _Sent(NamedTuple):
    identity: bytes
    data: bytes
    made_of: Parts
    is_plain: bool
    """Whether a value of it is the class and a __dict__, and nothing else."""
    variables: Mapping[str, Any] | None
    """Those of a function: others may have the same code, such as copies that came here."""
    changes: int = 0
    """How often it was sent anew."""


_sent: dict[type[Any] | CodeType, _Sent] = {}
"""Parts of a class refer to it, so one that the program drops is kept until others come."""
sources.forget_with_session(_sent)
_SENT_MAX = 4096
_by_value: set[CodeType] = set()
"""Of functions that are made of what may change, or have."""
_classes_by_value: WeakSet[type[Any]] = WeakSet()
"""Those that are made of what may change unseen."""
_met: WeakSet[type[Any]] = WeakSet()
"""Those that functions of a module have made, and that have gone by value once."""
_made: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
"""Classes by the hash of their code, those of this process too."""
_with_contents: dict[bytes, _Sent] = {}
"""Those that came here with lists or the like, which who uses them may change."""


def by_hash(cls: type[Any]) -> tuple[Any, ...] | None:
    """Return what stands for a class in a pickle, once its code is on its way; None: by value."""
    sent = _on_its_way(cls)
    return None if sent is None else (class_of, (sent.identity,))


def with_code(cls: type[Any]) -> tuple[Any, ...] | None:
    """Return what stands for a class in a pickle that has its code with it; None: by value.

    For what may be read where nobody can be asked for the code.
    """
    sent = _as_it_is(cls)
    return None if sent is None else (class_of, (sent.identity, sent.data))


def function_by_hash(function: FunctionType) -> tuple[Any, ...] | None:
    """Return what stands for a function of the program in a pickle; None: it goes by value.

    It is known by its code: `f.remote(lambda x: x + 1)` makes a new function each time. One that
    has changed may use the variable of a loop, and change each time: it goes by value from then on.
    """
    code = function.__code__
    if (
        function.__closure__
        or function.__defaults__
        or function.__kwdefaults__
        or function.__dict__
        or code in _by_value
    ):
        return None
    sent = _on_its_way(function)
    if sent is None and sources.current_runtime() is not None:
        if len(_by_value) >= _SENT_MAX:
            _by_value.clear()
        _by_value.add(code)
    return None if sent is None else (class_of, (sent.identity,))


Named = tuple[tuple[bytes], bool]
"""What class_of() is called with for a class, and whether value_of() can make its values."""


def named(cls: type[Any]) -> Named | None:
    """Return how a class is named, once its code is on its way; None: it goes by value."""
    if cls.__module__ != "__main__" and cls not in _sent and cls not in _met:
        _met.add(cls)  # A library may make one for each value.
        return None
    sent = _on_its_way(cls)
    return None if sent is None else ((sent.identity,), sent.is_plain)


def value_of(identity: bytes) -> Any:
    """Return a value without attributes, of the class with this code.

    pickle would call four functions for each value. Here it calls one.
    """
    return object.__new__(class_of(identity))


def _on_its_way(cls: type[Any] | FunctionType) -> _Sent | None:
    """See to it that the code of a class is known as it is; None: it has to go by value."""
    runtime = sources.current_runtime()
    if runtime is None:
        return None
    sent = _as_it_is(cls)
    if sent is not None:
        runtime.put_code(sent.identity, sent.data)
    return sent


def _as_it_is(cls: type[Any] | FunctionType) -> _Sent | None:
    """Return the code of a class; None: it has to go by value."""
    key: Any = cls
    variables = None
    if isinstance(cls, FunctionType):
        key, variables = cls.__code__, cls.__globals__
    sent = _sent.get(key)
    if sent is None or sent.variables is not variables or not is_unchanged(sent.made_of):
        if sent is not None and variables is not None:
            _made.pop(sent.identity, None)  # Who reads the former one is to get it as it was.
            return None
        changes = 0 if sent is None else sent.changes + 1
        if changes > _CHANGES_MAX or cls in _classes_by_value:
            return None
        sent = _described(cls)
        if sent is None:
            if isinstance(cls, type):
                _classes_by_value.add(cls)
            return None
        sent = sent._replace(changes=changes)
        _remember(_sent, key, sent)
        _made[sent.identity] = cls
    return sent


def class_of(identity: bytes, data: bytes | None = None) -> Any:
    """Return the class or function with this code, made here once.

    Args:
        identity: the hash of its code.
        data: its code; None: the GCS has it.
    """
    cls = _made.get(identity)
    if identity in _with_contents:
        sent = _with_contents.get(identity)
        if sent is not None and not is_unchanged(sent.made_of):
            # What a task has added to a list of its class is not there for the next one.
            return _arrived(identity, sent.data)
    if cls is None and data is not None:
        return _arrived(identity, data)
    if cls is None:
        runtime = sources.current_runtime()
        if runtime is None:
            raise SerializationError(
                "a value of a class that is defined in a program can't be read without that"
                " program's session: call zray.init() first"
            )
        return _arrived(identity, runtime.fetch_code(identity))
    return cls


def _arrived(identity: bytes, data: bytes) -> Any:
    """Make a class or function from its code."""
    cls = _made[identity] = load(data)
    if isinstance(cls, type) and own_classes.is_at_home(cls):
        return cls  # It was changed elsewhere, and is here what it was.
    made_of = _parts_of(cls)
    if made_of is not None:
        sent = _sent_as(cls, identity, data, made_of)
        _remember(_sent, cls.__code__ if isinstance(cls, FunctionType) else cls, sent)
        if made_of.is_mutable:
            _remember(_with_contents, identity, sent)
    return cls


def _remember(known: dict[Any, _Sent], key: Any, sent: _Sent) -> None:
    while len(known) >= _SENT_MAX:
        known.pop(next(iter(known), key), None)
    known[key] = sent


def _described(cls: type[Any] | FunctionType) -> _Sent | None:
    made_of = _parts_of(cls)
    if made_of is None or (isinstance(cls, FunctionType) and _may_change(cls, made_of)):
        return None
    identity, data, refs = export(cls)
    return None if refs else _sent_as(cls, identity, data, made_of)


def _sent_as(cls: type[Any] | FunctionType, identity: bytes, data: bytes, made_of: Parts) -> _Sent:
    variables = cls.__globals__ if isinstance(cls, FunctionType) else None
    return _Sent(identity, data, made_of, has_plain_values(cls), variables)


def is_unchanged(made_of: Parts) -> bool:
    """Looked at for every value of the class, so mostly in C."""
    parts, classes, contents, arrays = made_of
    for namespace, values in classes:
        if not all(map(is_, namespace.values(), values)):
            return False
        more = len(namespace) - len(values)
        # pickle adds an attribute to classes when it first meets them.
        if more and (more != 1 or [*namespace][-1] != "__slotnames__"):
            return False
    for value, held in contents:
        now = tuple(_held_by(value))
        if len(now) != len(held) or not all(map(is_, now, held)):
            return False
    for array, snapshot in arrays:
        if constants.snapshot_of(array) != snapshot:
            return False
    for namespace, name, value in parts:  # noqa: SIM110 - all() takes twice as long.
        if namespace.get(name) is not value:
            return False
    return True


def has_plain_values(cls: Any) -> bool:
    """Whether pickle takes values of a class apart as it does those of an empty class."""
    by_object = ("__new__", "__reduce_ex__", "__reduce__", "__getstate__")
    return (
        all(getattr(cls, name, None) is getattr(object, name, None) for name in by_object)
        and not hasattr(cls, "__getnewargs__")
        and not hasattr(cls, "__getnewargs_ex__")
        and not any(vars(base).get("__slots__") for base in cls.__mro__)
        and bool(cls.__dictoffset__)
    )


# ------------------------------------------------------------------------- what a class is made of


class _MayChangeError(Exception):
    """Something can change without being replaced."""


def _may_change(function: FunctionType, made_of: Parts) -> bool:
    """Whether one call of a function may change the next one's result, where both are one there."""
    if made_of.is_mutable:
        return True
    functions = [function, *(each for _namespace, _name, each in made_of.parts)]
    codes = [each.__code__ for each in functions if isinstance(each, FunctionType)]
    return any(_writes(code, code.co_freevars) for code in codes)


def _writes(code: CodeType, captured: tuple[str, ...]) -> bool:
    """Whether code changes global variables, or those that its function captures."""
    for each in dis.get_instructions(code):
        if each.opname in _WRITES:
            return True
        if each.opname in _WRITES_CAPTURED and each.argval in captured:
            return True
    return any(_writes(each, captured) for each in code.co_consts if isinstance(each, CodeType))


def _parts_of(cls: type[Any] | FunctionType) -> Parts | None:
    """Return all that a class is made of; None where some of it may change unseen."""
    arrays: list[tuple[Any, constants.Snapshot]] = []
    made_of = Parts([], [], [], arrays)
    parts, classes, contents = made_of[:3]
    modules = {"__main__"}
    seen: set[int] = set()
    left: list[Any] = [cls]
    count = 0
    try:
        while left:
            value = left.pop()
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, type):
                if is_by_name(value):
                    continue
                modules.add(value.__module__)
                classes.append((vars(value), tuple(vars(value).values())))
                left.extend(value.__bases__)
                left.extend(each for name, each in vars(value).items() if name not in _MADE_ONCE)
            elif _holds(value):
                held = tuple(_held_by(value))
                count += len(held)
                if count > _HELD_MAX:
                    return None
                contents.append((value, held))
                left.extend(held)
            elif (snapshot := constants.snapshot_of(value)) is not None:
                arrays.append((value, snapshot))
                if sum(each.nbytes for each, _snapshot in arrays) > constants.ARRAYS_BYTES_MAX:
                    return None
            else:
                new = list(_used_by(value, modules))
                parts += new
                left.extend(each for _namespace, _name, each in new)
    except _MayChangeError:
        return None
    if isinstance(cls, FunctionType):
        parts.append(({"": cls}, "", cls))  # Nobody else may keep it, and its code is looked up.
    return made_of


def shared_parts(function: FunctionType) -> Parts | None:
    """Return what functions of one code share; None where some of it may change unseen."""
    if function.__globals__.get("__name__") == "__main__":
        made_of = _parts_of(function)
        return None if made_of is None or _may_change(function, made_of) else made_of
    made_of = Parts(list(variables_of(function)), [], [])
    is_known = all(_is_fixed(value) for _namespace, _name, value in made_of.parts)
    return None if not is_known or _may_change(function, made_of) else made_of


def _holds(value: Any) -> bool:
    """Whether what may change of a value is what _held_by() returns."""
    kind = type(value)
    return kind in _CONTAINERS or (
        kind.__module__ != "builtins" and not isinstance(value, _FIXED) and has_plain_values(kind)
    )


def _held_by(value: Any) -> Iterator[Any]:
    kind = type(value)
    if kind is dict:
        return chain(value, value.values())
    if kind in _CONTAINERS:
        return iter(value)
    attributes = vars(value)
    return chain((kind,), attributes, attributes.values())


def _used_by(value: Any, modules: Collection[str]) -> Iterator[Part]:
    """Yield the global variables that a function uses, and its attributes.

    Args:
        value: a part of a class.
        modules: those whose classes go by value, and so their methods with what these use.

    Raises _MayChangeError where a value may change unseen.
    """
    if isinstance(value, (staticmethod, classmethod)):
        value = value.__func__
    if isinstance(value, property):
        for function in (value.fget, value.fset, value.fdel):
            yield from _used_by(function, modules)
    elif isinstance(value, cached_property):
        yield from _used_by(value.func, modules)
    elif _is_fixed(value):
        return
    elif (wrapped := constants.wrapped_by(value)) is not None:
        yield from _each_alone((wrapped,))
    elif isinstance(value, (tuple, frozenset)):
        yield from _each_alone(value)
    elif isinstance(value, FunctionType):
        if value.__globals__.get("__name__") in modules:
            yield from variables_of(value)
        # Else it is of a module, such as what dataclasses wraps __repr__ with.
    else:
        raise _MayChangeError


def variables_of(function: FunctionType) -> Iterator[Part]:
    """Yield all that a function uses: variables, defaults, attributes.

    Raises _MayChangeError where a variable has no value yet.
    """
    for cell in function.__closure__ or ():
        if cell == _EMPTY:
            raise _MayChangeError
        yield _Cell(cell), "", cell.cell_contents  # For super(), say.
    yield from _each_alone(function.__defaults__ or ())
    yield from _each_alone((function.__kwdefaults__ or {}).values())
    namespace = function.__globals__
    for name in _names_in(function.__code__):
        if name in namespace:
            yield namespace, name, namespace[name]
        elif not hasattr(builtins, name):
            yield namespace, name, None  # It may come, as an import forgotten in a notebook.
    for name, attribute in vars(function).items():
        yield vars(function), name, attribute


def _each_alone(values: Iterable[Any]) -> Iterator[Part]:
    """Yield those that may have to be looked at, each in a namespace that keeps it."""
    for value in values:
        if not _is_fixed(value):
            yield {"": value}, "", value


def _is_fixed(value: Any) -> bool:
    """Whether a value can't change unseen."""
    return isinstance(value, (*_ATOMS, *_FIXED)) or is_by_name(value) or constants.is_one(value)


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the names of the global variables that code uses."""
    for instruction in dis.get_instructions(code):
        if instruction.opname in _OF_GLOBALS:
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def is_by_name(value: Any) -> bool:
    """Whether this is a class or function that every process finds by its name."""
    module = getattr(value, "__module__", None)
    name = getattr(value, "__qualname__", None)
    if module in (None, "__main__") or type(name) is not str or not isinstance(module, str):
        return False
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return found is value
