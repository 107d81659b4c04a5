"""Keeps `x is SENTINEL` true for a value that returns to the process that defined its class.

That process keeps its own class (class_state.py), whose methods compare with the original sentinel
and not with an unpickled copy. So a sentinel of a by-value class is pickled with the path by which
the class refers to it, and the defining process gets its original back if that has the same state.

A sentinel here is an object() or a plain instance whose attributes are strings. If the class's code
compares an instance with `is`, as it does the NIL node of a tree, its attributes may also be other
atoms or the instance itself. Anything else may carry a task's writes, and arrives as a copy.

A stored state has each object() by the name under which one of its classes knows it.
"""

import copyreg
import dis
import inspect
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, cast

from zray.host import interpreter
from zray.protocol import knobs

from . import class_state
from .lazy_imports import resolve_globals, resolve_imports
from .snapshots import is_by_reference

_ATOMS = (str, bytes, int, float, bool, type(None))
_PICKLE_HOOKS = frozenset(
    ("__new__", "__reduce_ex__", "__reduce__", "__getstate__", "__setstate__", "__slots__")
)


def reductions(cls: type[Any]) -> dict[int, tuple[Any, ...]]:
    """Return the reductions of the sentinels that a class refers to, by their ids."""
    variables, compared = _variables(cls)
    return {
        id(value): (load_sentinel, (cls, path, type(value), _state(value)))
        for path, value in variables
        if _is_sentinel(value, _ATOMS if path[-1] in compared else (str,))
    }


def load_sentinel(cls: type[Any], path: Any, kind: Any, state: dict[str, Any]) -> Any:
    """Return the original sentinel if this process has it. Stored pickles name this function."""
    if class_state.is_local(cls):
        original = dict(_variables(cls)[0]).get(path)
        if type(original) is kind and _is_sentinel(original, _ATOMS) and _state(original) == state:
            return original
    sentinel = object.__new__(kind)
    for name, each in state.items():
        vars(sentinel)[name] = sentinel if each is ... else each
    return sentinel


def named_objects(cls: type[Any]) -> dict[str, object]:
    """Return each object() among the attributes of a class and the globals of its methods."""
    named: dict[str, object] = {}
    namespaces: dict[int, dict[str, Any]] = {}
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items():
            if type(member) is object:
                named[f".{name}"] = member
            function = member.fget if type(member) is property else member
            if type(function) in (FunctionType, classmethod, staticmethod):
                namespace = getattr(inspect.unwrap(cast("Any", function)), "__globals__", {})
                namespaces[id(namespace)] = namespace
    for namespace in namespaces.values():
        resolve_globals(namespace, [*namespace])
        module = namespace.get("__name__")
        named |= {f"{module}.{k}": v for k, v in namespace.copy().items() if type(v) is object}
    return named


def load_stored(cls: type[Any], path: Any, kind: Any, state: dict[str, Any]) -> Any:
    """Stand in for load_sentinel() in a stored state, whose path may be a name."""
    return named_objects(cls).get(path) or load_sentinel(cls, path, kind, state)


def _state(value: Any) -> dict[str, Any]:
    """Return the attributes of a sentinel, with Ellipsis for the sentinel itself."""
    attributes = getattr(value, "__dict__", {})
    return {name: ... if each is value else each for name, each in attributes.items()}


def _variables(cls: type[Any]) -> tuple[list[tuple[tuple[str, ...], Any]], set[Any]]:
    """Return a class's (path, value) references, and the names that it compares with `is`."""
    variables: list[Any] = [((name,), value) for name, value in sorted(vars(cls).items())]
    seen: set[FunctionType] = set()
    compared: set[Any] = set()
    for path, value in variables:  # Both lists grow during their loops.
        function: Any = value.fget if type(value) is property else value
        if type(function) in (classmethod, staticmethod):
            function = function.__func__
        if type(function) is not FunctionType or function in seen or is_by_reference(function):
            continue
        seen.add(function)
        resolve_imports(function)
        codes, namespace = [function.__code__], function.__globals__
        for code in codes:
            codes += [each for each in code.co_consts if type(each) is CodeType]
            names = [name for name in code.co_names if name in namespace]
            variables += [((*path, name), namespace[name]) for name in names]
            compared |= _compared_names(code) if interpreter.is_known else set()
    return variables, compared


@lru_cache(maxsize=knobs.memoized(4096))
def _compared_names(code: CodeType) -> set[Any]:
    instructions = list(dis.get_instructions(code))
    near = (
        instructions[max(0, at - 3) : at]
        for at, instruction in enumerate(instructions)
        if instruction.opname == "IS_OP"
    )
    return {
        instruction.argval
        for operands in near
        for instruction in operands
        if instruction.opcode in dis.hasname
    }


def _is_sentinel(value: Any, atoms: tuple[type[Any], ...]) -> bool:
    kind = type(value)
    return kind is object or (
        kind.__bases__ == (object,)
        and kind.__module__ == "__main__"
        and kind not in copyreg.dispatch_table
        and _PICKLE_HOOKS.isdisjoint(vars(kind))
        and all(type(each) in atoms or each is value for each in vars(value).values())
    )
