"""Runs __zray_start__, and decides which of the attributes that it has set are transient.

- An attribute that `__zray_transient__` lists is transient. So is one that the hook creates and
  that cannot be pickled. Any other attribute that the hook creates may be data, and is refused.
- An attribute that has existed before stays in the state, unless it holds a *resource*: a value
  that cannot be saved, or that belongs to one process. The state then has its earlier value.

Only a resource in place of None is the expected pattern. Any other is refused, because it may
contain data. A container whose data has been saved never becomes a resource.
"""

import gc
import logging
from collections.abc import Callable, Collection, MutableMapping, MutableSequence
from functools import cache
from types import CoroutineType, FunctionType, ModuleType
from typing import Any

from zray.errors import SerializationError
from zray.protocol import knobs
from zray.protocol.method_names import STOP_HOOK

from .blob import PLAIN
from .containers import CONTAINERS
from .module_sources import is_users_class

START_HOOK, DECLARATION = "__zray_start__", "__zray_transient__"
UNSET: Any = object()
"""The value of an attribute that does not exist."""
_WRAPPER_DEPTH = knobs.tunes(3)
"""A value wraps an attribute's earlier value if at most this many references lead to that. Any
other value is saved whole, like other data."""
_log = logging.getLogger("zray")


class _Replaced:
    """A saved attribute to which the hook has assigned another value."""

    def __init__(self, earlier: Any, value: Any) -> None:
        self.earlier = earlier
        self.is_resource = False
        self.is_silent = earlier is None and not isinstance(value, CONTAINERS)
        self._from_hook = _identity(value)
        self._checked: tuple[int, type] | None = None
        self._has_data = False

    def check(self, value: Any, can_save: Callable[[Any], bool], *, has_failed: bool) -> None:
        is_container, identity = isinstance(value, CONTAINERS), _identity(value)
        if type(value) in PLAIN:
            self.is_resource = False
        elif self._has_data:
            return
        elif is_container:
            self.is_resource = (has_failed or self.is_resource) and not can_save(value)
        elif identity != self._checked or has_failed:
            self.is_resource = self._is_local(value) or not can_save(value)
        self._checked = identity

    def _is_local(self, value: Any) -> bool:
        kind, is_from_hook = type(value), _identity(value) == self._from_hook
        if self.earlier is not None:  # A saved wrapper would get another one at each start.
            return is_from_hook and _wraps(value, self.earlier)
        if kind.__module__.startswith("zray."):  # The hook's timers and actors end with it.
            return is_from_hook and not isinstance(value, (MutableSequence, MutableMapping))
        is_client = hasattr(kind, "close") and not is_users_class(kind)
        return is_client and kind.__module__ != "_io"

    def on_saved(self, value: Any) -> None:
        if self.is_resource or type(value) in PLAIN:
            return
        self.is_silent = False
        # A client in place of None may become unpicklable only when it connects.
        self._has_data |= bool(value) if isinstance(value, CONTAINERS) else self.earlier is not None


class Transient:
    """The attributes of one instance that its state leaves out."""

    def __init__(self) -> None:
        self.substitutes: dict[str, Any] = {}
        """The value that the state has in place of each such attribute, or UNSET."""
        self.replaced: dict[str, _Replaced] = {}
        self.undeclared: list[str] = []
        """The attributes that the hook has created, and that the class does not list."""
        self.may_refuse = False
        """False for stored code, which no edit can repair, so it only gets a warning."""

    def update(self, value: Any, can_save: Callable[[Any], bool], *, has_failed: bool) -> None:
        """Find the resources before a state is encoded, and again if that has failed."""
        for name, each in self.replaced.items():
            each.check(getattr(value, name, None), can_save, has_failed=has_failed)
            if each.is_resource:
                self.substitutes[name] = each.earlier
            else:
                self.substitutes.pop(name, None)

    def on_saved(self, value: Any) -> None:
        """Raise SerializationError if the state lacks a value that may contain data."""
        for name, each in self.replaced.items():
            each.on_saved(getattr(value, name, None))
        self._check_replaced(value)

    def _check_replaced(self, value: Any) -> None:
        if names := [
            n for n, each in self.replaced.items() if each.is_resource and not each.is_silent
        ]:
            text = (
                f"the state of {type(value).__name__} would have {', '.join(names)} from before"
                f" {START_HOOK}, because the new value wraps that one or can't be pickled. Keep"
                f" data in another attribute, and {_line_for(value, names)}"
            )
            if self.may_refuse:
                raise SerializationError(text)
            _warn(text)

    def refuse_undeclared(self, value: Any, can_save: Callable[[Any], bool]) -> None:
        """Raise SerializationError if the state would lack data that the hook has set."""
        names = [each for each in self.undeclared if can_save(getattr(value, each))]
        if names and (names := [*filter(saved_names(value).__contains__, names)]):
            raise SerializationError(
                f"{type(value).__name__}.{START_HOOK} has created {', '.join(names)}, which zray"
                " would not save. If that is data, set it in __init__, and for stored instances in"
                f" __setstate__. Otherwise {_line_for(value, names)}"
            )


def _line_for(value: Any, names: list[str]) -> str:
    return f"put this line into the class: {DECLARATION} = {[*declared_transient(value), *names]}"


@cache
def _warn(text: str) -> None:
    _log.warning("zray: %s", text)


def _identity(value: Any) -> tuple[int, type]:
    """Identify a value without keeping it alive."""
    return id(value), type(value)


def _wraps(value: Any, inner: Any) -> bool:
    if type(inner) in PLAIN or isinstance(inner, CONTAINERS) or type(value) is type(inner):
        return False
    level = [value]
    for _depth in range(_WRAPPER_DEPTH):
        level = gc.get_referents(*level)
        if any(each is inner for each in level):
            return True
        level = [each for each in level if not isinstance(each, type | ModuleType | FunctionType)]
    return False


def has_start_hook(value: Any) -> bool:
    return hasattr(type(value), START_HOOK)


def has_stop_hook(value: Any) -> bool:
    return hasattr(type(value), STOP_HOOK)


def run_start_hook(value: Any, wait: Callable[[Any], object] | None = None) -> Transient:
    """Run __zray_start__ if the class has it, and return the argument for StateCodec.encode().

    Args:
        wait: runs the coroutine of an async hook to its end.
    """
    if not (has_start_hook(value) or hasattr(type(value), DECLARATION)):
        return Transient()
    before = attributes_of(value)
    if has_start_hook(value):
        result = getattr(value, START_HOOK)()
        if wait is not None and isinstance(result, CoroutineType):
            wait(result)
    return transient_since(before, value)


def declared_transient(value: Any) -> Collection[str]:
    """Return the names in the __zray_transient__ of an instance's class."""
    declared: Collection[str] = getattr(type(value), DECLARATION, ())
    return [declared] if isinstance(declared, str) else declared


def transient_since(before: dict[str, Any], value: Any) -> Transient:
    """Return the transient attributes of an instance, given those from before __zray_start__."""
    transient = Transient()
    declared = declared_transient(value)
    for name in declared:
        earlier = before.get(name, UNSET)
        transient.substitutes[name] = earlier if type(earlier) in PLAIN else UNSET
    for name, new in attributes_of(value).items():
        earlier = before.get(name, UNSET)
        if earlier is new:
            continue
        if earlier is UNSET or name in declared:
            transient.substitutes[name] = earlier
            if name not in declared:
                transient.undeclared.append(name)
        else:
            transient.replaced[name] = _Replaced(earlier, new)
    return transient


def attributes_of(value: Any) -> dict[str, Any]:
    state: Any = object.__getstate__(value)
    slots = state[1] if type(state) is tuple else {}
    return {**getattr(value, "__dict__", {}), **slots}


def saved_names(value: Any) -> set[str]:
    """Return the names of the attributes that an instance's __getstate__ keeps."""
    state = value.__getstate__()
    parts = state if type(state) is tuple else (state,)
    return {name for part in parts if type(part) is dict for name in [*part]}


def set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    """Set attributes without the class's __setattr__. UNSET deletes one."""
    for name, each in attributes.items():
        if each is not UNSET:
            object.__setattr__(value, name, each)
        elif name in attributes_of(value):
            object.__delattr__(value, name)
