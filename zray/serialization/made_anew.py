"""Functions that a program makes anew for each call, such as a lambda in a loop.

What    Family is all of one code: the code travels once, and with each call what the function has
        of its own: the values that it captures, its defaults, and global variables such as that of
        the loop. Families finds the family of a function, and call() makes and runs one of it.
        one_by_hash() does the same for functions as arguments, which may capture anything.
Never   takes a function for one of a family that would find something else than if it went alone:
        what all of them share must be what it was, and nobody may write to it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain
from types import CellType, CodeType, FunctionType
from typing import Any

from zray.errors import SerializationError

from . import own_code, sources
from .functions import export

PLAIN = frozenset((int, float, bool, str, bytes, type(None)))
_TEXT_LEN_MAX = 1024
"""A longer string is sent with the function, not with each call."""
_VALUES_MAX = 16
_CHANGES_MAX = 16
"""What all of a family share may change so often; from then on each goes alone."""
_FAMILIES_MAX = 1024
_GENERATES = 0x20 | 0x80 | 0x200
"""Flags of the code of generators and coroutines."""


def call(
    counts: tuple[int, int], names: tuple[str, ...], alike: Any, /, *given: Any, **kwargs: Any
) -> Any:
    """Make a function and call it.

    Args:
        counts: how many values it captures, and how many defaults it has.
        names: global variables with a value of their own.
        alike: a function of the same code.
        given: the values of all these, and then what the function is called with.
        kwargs: of the function.
    """
    cells, defaults = counts[0], sum(counts)
    end = defaults + len(names)
    variables = alike.__globals__
    if names:
        variables = {**variables, **dict(zip(names, given[defaults:end], strict=True))}
    closure = tuple(map(CellType, given[:cells]))
    function = FunctionType(alike.__code__, variables, None, given[cells:defaults], closure)
    return function(*given[end:], **kwargs)


_Parts = tuple[list[Any], tuple[Any, ...], list[Any]]
"""What a function captures, its defaults, and its own values of global variables."""


class Family:
    """Functions of one code in one module.

    Args:
        function: the first one that was met.
        names: global variables whose values differ.
        made_of: what all share.
    """

    __slots__ = (
        "_code",
        "alike",
        "changes",
        "counts",
        "function",
        "made_of",
        "names",
        "qualname",
        "sent",
        "variables",
    )

    def __init__(
        self, function: FunctionType, names: tuple[str, ...], made_of: own_code.Parts
    ) -> None:
        self.counts = len(function.__closure__ or ()), len(function.__defaults__ or ())
        self.names, self.made_of = names, made_of
        is_by_name = own_code.is_by_name(function)
        self.variables = None if is_by_name else function.__globals__
        """None: readers import this one, and no other."""
        self.qualname = function.__qualname__
        self.changes = 0
        self.sent: Any = None
        """For who sends it: what came of that."""
        self.alike = function if is_by_name else _bare(function)
        """One that has no values."""
        self.function: Callable[..., Any] = function
        """What to send: takes the values that belong to one of them before the arguments."""
        if not is_by_name and (any(self.counts) or names):
            self.function = partial(call, self.counts, names, self.alike)
        self._code: tuple[bytes, bytes] | None = None

    def values_of(self, function: FunctionType) -> tuple[Any, ...] | None:
        """Return what belongs to this one alone; None: it can't go as one of this family."""
        if function is self.function:
            return ()
        parts = self.parts_of(function)
        values = None if parts is None else tuple(chain.from_iterable(parts))
        return values if values is not None and all(map(_is_small, values)) else None

    def parts_of(self, function: FunctionType) -> _Parts | None:
        """Return what belongs to this one alone, whatever it is; None: it is none of the family."""
        defaults = function.__defaults__ or ()
        if (
            function.__globals__ is not self.variables
            or function.__qualname__ != self.qualname
            or len(defaults) != self.counts[1]
            or not _is_simple(function)
        ):
            return None
        variables = function.__globals__
        try:
            cells = [cell.cell_contents for cell in function.__closure__ or ()]
            return cells, defaults, [variables[name] for name in self.names]
        except (KeyError, ValueError):
            return None  # A variable that has no value, or none any more.

    def code(self) -> tuple[bytes, bytes]:
        """Return the hash and the bytes of the code; no bytes: it can't be sent by itself."""
        if self._code is None:
            try:
                identity, data, refs = export(self.alike)
                self._code = identity, b"" if refs else data
            except SerializationError:
                self._code = b"", b""
        return self._code


class Families:
    """Those that one session has met."""

    def __init__(self) -> None:
        self._known: dict[CodeType, Family | None] = {}
        """None: its functions go alone."""
        self._met: dict[CodeType, None] = {}
        """Most functions are made once: these are sent as they are."""

    def find(self, function: Any) -> tuple[Family, tuple[Any, ...]] | None:
        """Return the family of a function, and what belongs to this one; None: it goes alone."""
        family = self.family_of(function) if type(function) is FunctionType else None
        values = None if family is None else family.values_of(function)
        return None if family is None or values is None else (family, values)

    def family_of(self, function: FunctionType) -> Family | None:
        """Return the family of a function; None: it has none yet, or never will."""
        code = function.__code__
        if code in self._known:
            family = self._known.get(code)  # Another thread may have made room.
        elif code in self._met:
            _make_room(self._known)
            family = self._known[code] = _described(function)
        else:
            _make_room(self._met)
            self._met[code] = None
            return None
        if family is None:
            return None
        if not own_code.is_unchanged(family.made_of):
            changes = family.changes + 1
            family = self._known[code] = _described(function) if changes < _CHANGES_MAX else None
            if family is None:
                return None
            family.changes = changes
        return family


_passed = Families()
"""Of functions that are arguments, or parts of values."""
sources.forget_with_session(_passed._known)


def one_by_hash(function: FunctionType) -> tuple[Any, ...] | None:
    """Return what stands for a function in a pickle, once its code is on its way; None: by value.

    What it captures is pickled as part of the value, so it may be anything.
    """
    runtime = sources.current_runtime()
    if runtime is None:
        return None
    family = _passed.family_of(function)
    parts = None if family is None else family.parts_of(function)
    if family is None or parts is None or family.variables is None:
        return None
    cells, defaults, variables = parts
    identity, data = family.code()
    if (
        not data
        or not all(map(_is_small, variables))
        or function.__annotations__ != family.alike.__annotations__
        or function.__doc__ != family.alike.__doc__
    ):
        return None
    runtime.put_code(identity, data)
    begun = identity, family.names, variables
    if PLAIN.issuperset(map(type, (*cells, *defaults))):
        return one_of, (*begun, cells, defaults)
    # It is there before its values are read: one of them may be the function itself.
    return one_of, begun, (cells, defaults), None, None, _fill


def one_of(
    identity: bytes,
    names: tuple[str, ...],
    values: list[Any],
    cells: list[Any] | None = None,
    defaults: tuple[Any, ...] = (),
) -> FunctionType:
    """Make a function whose code has this hash.

    Args:
        identity: the hash.
        names: global variables with a value of their own.
        values: of these.
        cells: what it captures; None: that comes later, with the defaults.
        defaults: of its arguments.
    """
    alike = own_code.class_of(identity)
    variables = alike.__globals__
    if names:
        variables = {**variables, **dict(zip(names, values, strict=True))}
    closure = tuple([CellType() for _cell in alike.__closure__ or ()])
    function = FunctionType(alike.__code__, variables, None, None, closure)
    function.__qualname__, function.__module__ = alike.__qualname__, alike.__module__
    function.__annotations__ = alike.__annotations__
    if cells is not None:
        _fill(function, (cells, defaults))
    return function


def _fill(function: FunctionType, state: tuple[list[Any], tuple[Any, ...]]) -> None:
    cells, defaults = state
    for cell, value in zip(function.__closure__ or (), cells, strict=True):
        cell.cell_contents = value
    function.__defaults__ = defaults or None


def _make_room(known: dict[CodeType, Any]) -> None:
    if len(known) >= _FAMILIES_MAX:
        known.clear()


def _bare(function: FunctionType) -> FunctionType:
    """Return a function of the same code that keeps none of the values."""
    closure = tuple(CellType(None) for _cell in function.__closure__ or ())
    bare = FunctionType(function.__code__, function.__globals__, None, None, closure)
    bare.__qualname__, bare.__module__ = function.__qualname__, function.__module__
    bare.__annotations__ = function.__annotations__
    return bare


def _is_simple(function: FunctionType) -> bool:
    """Whether a function is its code, what it captures, and defaults."""
    return (
        not function.__kwdefaults__
        and not function.__dict__
        and function.__name__ == function.__code__.co_name
    )


def _is_small(value: Any) -> bool:
    kind = type(value)
    return kind in PLAIN and not (kind in (str, bytes) and len(value) > _TEXT_LEN_MAX)


def _described(function: FunctionType) -> Family | None:
    """Return the family of a function; None: its functions go alone."""
    if own_code.is_by_name(function):
        return Family(function, (), own_code.Parts([], [], []))
    code = function.__code__
    if not _is_simple(function) or code.co_flags & _GENERATES:
        return None
    bare = _bare(function)
    made_of = own_code.shared_parts(bare)
    if made_of is None:
        return None
    variables = function.__globals__
    own = {name: None for each, name, _value in own_code.variables_of(bare) if each is variables}
    names = tuple(name for name in own if name in variables and _is_small(variables[name]))
    if len(names) + len(code.co_freevars) + len(function.__defaults__ or ()) > _VALUES_MAX:
        return None
    # What functions that this one calls use of the same variables is looked at all the same.
    count = len(list(own_code.variables_of(bare)))
    parts = [part for part in made_of.parts[:count] if part[1] not in names]
    return Family(function, names, made_of._replace(parts=parts + made_of.parts[count:]))
