"""Reducers for new types, weak dictionaries and parsed URLs.

cloudpickle rejects these or pickles them by name, and a worker cannot look up a name in the
program's __main__. functools.singledispatch needs the weak dictionaries.

A few objects of libraries are the reverse case: pickle copies them, but each process has its own.
"""

import builtins
import copyreg
import dis
import itertools
import os
import sys
import typing
import weakref
from collections.abc import Callable, Mapping
from functools import cached_property
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any

from zray.errors import SerializationError
from zray.host import interpreter

from . import builtin_sentinels
from .lazy_imports import LazyImport, reduce_lazy_import


def reduce_singleton(value: Any) -> Any:
    """Return the reduction of an object that must not be copied, or None.

    After `from random import choice`, a copy would ignore random.seed(), and would draw the same
    numbers in each worker.
    """
    if (kind := type(value)) is MethodType or kind is BuiltinFunctionType:
        name, modules = getattr(value, "__name__", ""), ["random", "numpy.random"]
        modules += ["os"] * (name == "urandom")  # A journal records only os.urandom, not posix's.
    else:
        return builtin_sentinels.reduce(value) if kind is sentinel else None
    for module in modules:
        if getattr(sys.modules.get(module), name, None) is value:
            from pkgutil import resolve_name

            return resolve_name, (f"{module}:{name}",)
    return None


def check_globals(function: FunctionType, code: CodeType | None = None) -> None:
    """Refuse a by-value function with os.environ as a global, which may mean either process's."""
    code = code or function.__code__
    for name in code.co_names:
        if function.__globals__.get(name) is os.environ and any(
            each.opname == "LOAD_GLOBAL" and each.argval == name for each in dis.Bytecode(code)
        ):
            raise SerializationError(
                f"{function.__qualname__} reads os.environ through the global {name!r}, so a worker"
                " would get a copy of this process's variables in place of its own. Write"
                f" os.environ in the function, or `{name} = dict(os.environ)` for the copy"
            )
    for nested in code.co_consts:
        if type(nested) is CodeType:
            check_globals(function, nested)


def reduce_url(value: Any) -> Any:
    """Reduce a result of urllib.parse that has only its fields, or return None for another tuple.

    The __getstate__ of such a result raises TypeError in Python 3.15.1.
    """
    kind: Any = type(value)
    is_url = getattr(kind.__getstate__, "__module__", None) == "urllib.parse"
    if is_url and object.__getstate__(value) is None and kind.__reduce__ is object.__reduce__:
        return vars(copyreg)["__newobj__"], (kind, *value)
    return None


def _reduce_property(descriptor: cached_property[Any]) -> Any:
    return cached_property, (descriptor.func,), {**vars(descriptor)}


def _reduce_count(counter: Any) -> Any:
    """Reduce a counter of ints or floats, which Python itself has pickled before 3.14."""
    import ast

    try:
        return itertools.count, ast.literal_eval(repr(counter).removeprefix("count")[:-1] + ",)")
    except ValueError:
        raise TypeError(f"cannot pickle {counter!r}") from None


def _reduce_weak_table(table: Any) -> Any:
    """Reduce a weak dictionary with its current items. Unreferenced items vanish on arrival."""
    return type(table), (), None, None, iter(list(table.items()))


def _by_value_in_main(*arguments: str, **named: str) -> Callable[[Any], Any]:
    """Return a reducer that recreates an object of __main__ from these attributes."""

    def reduce(value: Any) -> Any:
        if value.__module__ != "__main__":
            return value.__reduce__()
        values = tuple(getattr(value, name) for name in arguments)
        options = {option: getattr(value, name) for option, name in named.items()}
        return reduce_to_call(type(value), values, options)

    return reduce


def reduce_to_call(kind: Any, arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    """Return the reduction that instantiates a class as if __main__ had called it."""
    return _made_in_main, (kind, arguments, named)


def _made_in_main(kind: Any, arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    """Instantiate, as if from __main__, a class that records its caller's module."""
    namespace = {"__name__": "__main__", "__builtins__": builtins}
    return FunctionType(_call.__code__, namespace)(kind, arguments, named)


def _call(kind: Any, arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    return kind(*arguments, **named)


REDUCERS: dict[type[Any], Callable[[Any], Any]] = {
    cached_property: _reduce_property,
    itertools.count: _reduce_count,
    weakref.WeakKeyDictionary: _reduce_weak_table,
    weakref.WeakValueDictionary: _reduce_weak_table,
    typing.NewType: _by_value_in_main("__name__", "__supertype__"),
    # The picklers use type_statements.py for these three. Stored hashes depend on these forms.
    typing.ParamSpec: _by_value_in_main(
        "__name__",
        bound="__bound__",
        covariant="__covariant__",
        contravariant="__contravariant__",
    ),
    typing.TypeVarTuple: _by_value_in_main("__name__"),
    typing.TypeAliasType: _by_value_in_main("__name__", "__value__", type_params="__type_params__"),
}
if interpreter.is_known:
    REDUCERS[LazyImport] = reduce_lazy_import
