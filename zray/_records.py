"""Lightweight dataclasses that are fast to define.

dataclass compiles each method separately, which takes a millisecond per class, and a node defines
more than a hundred classes. define() compiles only __init__ and shares the other methods. Use
dataclass if you need replace(), field() or __post_init__.
"""

from __future__ import annotations

from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform()
def define(cls: type[T]) -> type[T]:
    """Create an unhashable record class, like dataclass(slots=True)."""
    record_class: type[T] = _build_class(cls, {"__hash__": None})
    return record_class


@dataclass_transform(frozen_default=True)
def frozen(cls: type[T]) -> type[T]:
    """Create a hashable record class. Only the type checker enforces that it is immutable."""
    record_class: type[T] = _build_class(cls, {"__hash__": _hash})
    return record_class


def _build_class(cls: Any, methods: dict[str, Any]) -> Any:
    fields = tuple(cls.__annotations__)
    attributes = {
        name: value for name, value in vars(cls).items() if name not in _CLASS_DESCRIPTORS
    }
    defaults = {name: attributes.pop(name) for name in fields if name in attributes}
    generated = {"__repr__": _repr, "__eq__": _equals, **methods}
    generated |= {
        "__slots__": fields,
        "__match_args__": fields,
        "__init__": _compile_init(fields, defaults),
    }
    # Slots cannot be added to an existing class.
    record_class = type(cls)(cls.__name__, cls.__bases__, {**generated, **attributes})
    record_class.__qualname__ = cls.__qualname__
    return record_class


_CLASS_DESCRIPTORS = frozenset(("__dict__", "__weakref__"))


def _compile_init(fields: tuple[str, ...], defaults: dict[str, Any]) -> Any:
    """Compile __init__. Setting the fields in a loop would take three times as long."""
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


def _repr(self: Any) -> str:
    fields = zip(self.__match_args__, _values(self), strict=True)
    return f"{type(self).__qualname__}({', '.join(f'{name}={value!r}' for name, value in fields)})"
