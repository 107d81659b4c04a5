"""Remote calls of an actor's special methods, such as ``buffer.__len__.remote()``.

Python looks operators up on the type, so a handle's __getattr__ can offer most special methods
without changing len(handle) or bool(handle). A name that the handle's own class defines never
reaches __getattr__. For those names, ``handle.__repr__()`` stays local and
``handle.__repr__.remote()`` calls the actor.
"""

import inspect
from functools import partial
from typing import Any

from zray.protocol.method_names import DISCONNECT_HOOK

_NOT_REMOTE = frozenset(
    (
        *("__init__", "__new__", "__init_subclass__", "__class_getitem__", "__subclasshook__"),
        *("__annotate__", "__annotate_func__", "__getattribute__", "__wrapped__"),
        # pickle, copy and numpy look these up on the handle itself, and call what they find.
        *("__reduce__", "__reduce_ex__", "__copy__", "__deepcopy__", "__array__"),
    )
)
SHADOWED = frozenset(
    f"__{name}__"
    for name in (
        *("repr", "str", "format", "hash", "eq", "ne", "lt", "le", "gt", "ge"),
        *("sizeof", "dir", "getstate", "getattr", "setattr", "delattr"),
    )
)
"""The special methods that both a handle and its actor may have."""


def is_remote(name: str, member: Any) -> bool:
    """Return whether handles offer a callable member of a class whose name begins with "__"."""
    if name == DISCONNECT_HOOK:
        return True
    if name in _NOT_REMOTE or name.startswith("__zray_") or inspect.isclass(member):
        return False
    return member is not getattr(object, name, None)


class _LocalOrRemote(partial[Any]):
    """A handle's own bound method, with the attributes of the actor's method of the same name."""

    def __getattr__(self, attribute: str) -> Any:
        (handle,) = self.args
        return getattr(type(handle).__getattr__(handle, self.func.__name__), attribute)


class _Shadowed:
    """The descriptor that binds a handle's own special method as a _LocalOrRemote."""

    def __init__(self, function: Any) -> None:
        self._function = function

    def __get__(self, handle: Any, _cls: type | None = None) -> Any:
        return self._function if handle is None else _LocalOrRemote(self._function, handle)


def with_special_methods[C: type](cls: C) -> C:
    """Decorate a handle class whose __getattr__ returns remote methods and caches no SHADOWED."""
    for name in SHADOWED:
        setattr(cls, name, _Shadowed(getattr(cls, name)))
    return cls
