"""Classes for plain data, made quickly.

What    define() is dataclass(slots=True) for classes that need no more: fields, some with defaults.
        dataclass compiles each of its methods by itself, a millisecond a class, and a node defines
        over a hundred. Here __init__ is compiled and the others are the same functions for all.
Never   replaces dataclass where replace(), field() or __post_init__ are wanted.
"""

from __future__ import annotations

from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform()
def define(cls: type[T]) -> type[T]:
    """Make a class with these fields: equal where all are, shown with all, without a hash."""
    made: type[T] = _made(cls, {"__hash__": None})
    return made


@dataclass_transform(frozen_default=True)
def frozen(cls: type[T]) -> type[T]:
    """Make a record that nobody changes, as the type checker sees to: it has a hash."""
    made: type[T] = _made(cls, {"__hash__": _hash})
    return made


def _made(cls: Any, methods: dict[str, Any]) -> Any:
    fields = tuple(cls.__annotations__)
    attributes = {name: value for name, value in vars(cls).items() if name not in _OF_CLASSES}
    defaults = {name: attributes.pop(name) for name in fields if name in attributes}
    given = {"__repr__": _show, "__eq__": _equals, **methods}
    given |= {"__slots__": fields, "__match_args__": fields, "__init__": _setter(fields, defaults)}
    # Slots can't be added to a class that exists.
    made = type(cls)(cls.__name__, cls.__bases__, {**given, **attributes})
    made.__qualname__ = cls.__qualname__
    return made


_OF_CLASSES = frozenset(("__dict__", "__weakref__"))


def _setter(fields: tuple[str, ...], defaults: dict[str, Any]) -> Any:
    """Compile __init__: setting the fields in a loop would take three times as long a record."""
    names = [f"{name}=_{name}" if name in defaults else name for name in fields]
    steps = [f" self.{name} = {name}" for name in fields] or [" pass"]
    source = "\n".join([f"def __init__(self, {', '.join(names)}):", *steps])
    namespace = {f"_{name}": value for name, value in defaults.items()}
    exec(source, namespace)
    return namespace["__init__"]


def _values(self: Any) -> tuple[Any, ...]:
    return tuple([getattr(self, name) for name in self.__match_args__])


def _equals(self: Any, other: object) -> Any:
    if type(other) is not type(self):
        return NotImplemented
    return _values(self) == _values(other)


def _hash(self: Any) -> int:
    return hash(_values(self))


def _show(self: Any) -> str:
    fields = zip(self.__match_args__, _values(self), strict=True)
    return f"{type(self).__qualname__}({', '.join(f'{name}={value!r}' for name, value in fields)})"
