"""Generates the methods of a stored dataclass, named tuple or Protocol again, for this Python.

The standard library builds them from texts that it does not keep, so they can't be compiled from
their source (code_objects.py). A twin class with the same fields supplies new ones.
"""

import collections
import re
import types
import typing
from collections.abc import Iterator
from types import FunctionType
from typing import Any

from .foreign_code import Placeholder, placeholder_of

GENERATORS = ("__create_fn__.", "namedtuple.")
"""The start of the qualified name of a generated method's code."""
_OPTIONS = ("init", "repr", "eq", "order", "unsafe_hash", "frozen")
_FIELD_OPTIONS = ("default", "default_factory", "init", "repr", "hash", "compare", "kw_only")


def replace_placeholders(cls: type, attributes: dict[str, Any]) -> None:
    """Replace the generated methods among the attributes that a class is about to get."""
    stale = {name: found for name, each in attributes.items() if (found := _generated(name, each))}
    if stale and "__dataclass_fields__" in attributes:
        twin = _twin_of_dataclass(cls, attributes, stale.get("__init__"))
    elif stale and "_fields" in attributes:
        defaults = attributes["_field_defaults"].values()
        make: Any = collections.namedtuple
        twin = make("_", attributes["_fields"], rename=True, defaults=defaults)
    else:
        return
    for name in stale.keys() & vars(twin).keys():
        attributes[name] = method = vars(twin)[name]
        for function in _functions_in(method):
            function.__qualname__ = f"{cls.__qualname__}.{function.__name__}"
            for cell in function.__closure__ or ():
                if cell.cell_contents is twin:
                    cell.cell_contents = cls


def complete_protocol(cls: type, attributes: dict[str, Any]) -> None:
    """Give a Protocol of Python 3.11 the attributes with which isinstance() checks it now."""
    hook = attributes.get("__subclasshook__")
    if type(hook) is not FunctionType or not hook.__code__.co_qualname.startswith("Protocol."):
        return
    del attributes["__subclasshook__"]  # The class already has that of this Python.
    if typing.is_protocol(cls):
        twin: Any = types.new_class("_", cls.__bases__, None, lambda own: own.update(attributes))
        members = vars(typing.runtime_checkable(twin)).items()
        attributes |= {name: each for name, each in members if re.fullmatch("__.*proto.*__", name)}


def _functions_in(method: Any) -> Iterator[FunctionType]:
    """Yield the function of a method, and those that this function wraps."""
    function = method.__func__ if type(method) in (staticmethod, classmethod) else method
    if type(function) is FunctionType:
        yield function
        yield from _functions_in(vars(function).get("__wrapped__"))


def _generated(name: str, method: Any) -> Placeholder | None:
    for placeholder in filter(None, map(placeholder_of, _functions_in(method))):
        code = placeholder.stored
        is_tuple_constructor = name == "__new__" and code.co_names == ("_tuple_new",)
        if is_tuple_constructor or code.co_qualname.startswith(GENERATORS):
            return placeholder
    return None


def _twin_of_dataclass(cls: type, attributes: dict[str, Any], init: Placeholder | None) -> type:
    import dataclasses

    fields = attributes["__dataclass_fields__"]
    holder: Any = type("Holder", (), {"__dataclass_fields__": fields})
    kinds: dict[str, Any] = dict.fromkeys(
        init.stored.co_varnames if init else (), dataclasses.InitVar
    )
    kinds |= {each.name: Any for each in dataclasses.fields(holder)}
    specs = [
        (name, kinds[name], dataclasses.field(**{x: getattr(each, x) for x in _FIELD_OPTIONS}))
        for name, each in fields.items()
        if name in kinds
    ]
    calls_hook = init is not None and "__post_init__" in init.stored.co_names
    return dataclasses.make_dataclass(
        cls.__name__,
        specs,
        namespace={"__post_init__": None} if calls_hook else {},
        module=cls.__module__,
        slots="__slots__" in attributes,
        **{name: getattr(attributes["__dataclass_params__"], name) for name in _OPTIONS},
    )
