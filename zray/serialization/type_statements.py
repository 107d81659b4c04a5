"""Pickles type aliases and type parameters with their values, bounds, constraints and defaults.

Python evaluates those parts lazily (PEP 695), so a part may refer to its own alias or class, or to
a name that only a type checker imports. The constructors in `typing` take only finished values. The
receiver therefore compiles a new statement, whose expressions read the parts from a list. The
pickle fills that list after the object exists. A part that the sender cannot evaluate is in the
statement as its text, and raises NameError in the receiver too. No pickle has bytecode for them.
"""

import sys
import typing
from collections.abc import Callable
from types import FunctionType
from typing import Any, NamedTuple, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple

from zray.protocol import version

from . import bindings
from .definitions import reduce_to_call
from .snapshots import TYPE_PARAMETERS, is_by_reference, lazy_parts

KINDS = frozenset((TypeAliasType, *TYPE_PARAMETERS))
_SINCE = 8
"""The cluster version from which every process has the loaders of this module."""
_STARS: dict[type, str] = {TypeVar: "", TypeVarTuple: "*", ParamSpec: "**"}
_VARIANCES = ("covariant", "contravariant", "infer_variance")
Filter = Callable[[Any], Any]


class _Text(NamedTuple):
    """The source of a part that cannot be evaluated."""

    source: str


def reduce(value: Any, filter_part: Filter, known: dict[int, Any]) -> Any:
    """Return the reduction of an alias or a type parameter, or None if its module has it.

    Args:
        filter_part: removes what cannot be pickled from a part.
        known: the pickler's reductions by id. It gets those of an alias's own parameters.
    """
    if id(value) in known:
        return known[id(value)][1]
    if _is_importable(value, value.__name__):
        return None
    if _is_importable(value, qualname := getattr(value, "__qualname__", "")):
        from pkgutil import resolve_name

        return resolve_name, (f"{value.__module__}:{qualname}",)
    if version.in_use() < _SINCE:
        return _reduce_for_release_0_6(value, filter_part)
    is_alias = type(value) is TypeAliasType
    class_id = None if is_alias else bindings.tracker_id(value)
    if not any(type(each) is FunctionType for each in lazy_parts(value).values()):
        options = _options_of(value, _parts_of(value, filter_part))
        return construct, (type(value), value.__name__, value.__module__, class_id, options)
    parts: list[Any] = []
    if is_alias:
        statement = _alias_statement(value, filter_part, parts)
        for index, each in enumerate(value.__type_params__):
            known[id(each)] = each, (parameter_of, (value, index))
    else:
        statement = f"type _alias[{_declaration(value, filter_part, parts)}] = None"
    empty: list[Any] = []
    arguments = statement, value.__module__, class_id, empty
    return declare, arguments, (empty, parts), None, None, set_parts


def _is_importable(value: Any, name: str) -> bool:
    module = sys.modules.get(value.__module__) if value.__module__ != "__main__" else None
    return bindings.resolve(module, name) is value and is_by_reference(module)


def _parts_of(value: Any, filter_part: Filter) -> dict[str, Any]:
    """Return the value, bound, constraints and default that an object has, each by that name."""
    parts = {}
    for name, evaluate in lazy_parts(value).items():
        try:
            part = getattr(value, f"__{name}__")
        except Exception:  # A part is an arbitrary expression.
            parts[name] = _Text(_source_of(evaluate))
        else:
            parts[name] = filter_part(part)
    return parts


def _source_of(evaluate: Any) -> str:
    """Return an expression for a part that cannot be evaluated."""
    from annotationlib import Format, call_evaluate_function

    try:
        source = call_evaluate_function(evaluate, Format.STRING)
        compile(f"({source},)", "<type statement>", "eval")
    except Exception:  # Python cannot recover the text of every expression.
        return "unknown"
    return source


def _options_of(value: Any, parts: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a constructor in `typing`, apart from the name."""
    if type(value) is TypeAliasType:
        return parts | {"type_params": value.__type_params__}
    if type(value) is not TypeVar and getattr(value, "__bound__", None) not in (None, type(None)):
        parts = parts | {"bound": value.__bound__}
    return parts | {each: True for each in _VARIANCES if getattr(value, f"__{each}__", False)}


# -- Statements ----------------------------------------------------------------------------------


def _alias_statement(alias: Any, filter_part: Filter, parts: list[Any]) -> str:
    parameters = ", ".join(_declaration(each, filter_part, parts) for each in alias.__type_params__)
    value = _expression(_parts_of(alias, filter_part)["value"], parts)
    return f"type {alias.__name__}{parameters and f'[{parameters}]'} = {value}"


def _declaration(parameter: Any, filter_part: Filter, parts: list[Any]) -> str:
    """Return a parameter as it stands between brackets, such as `T: _parts[0] = _parts[1]`."""
    text = f"{_STARS[type(parameter)]}{parameter.__name__}"
    for name, part in _parts_of(parameter, filter_part).items():
        expression = _expression(part, parts)
        if name == "constraints" and type(part) is not _Text:
            expression = f"(*{expression},)"  # Only a literal tuple declares constraints.
        text += f" = {expression}" if name == "default" else f": {expression}"
    return text


def _expression(part: Any, parts: list[Any]) -> str:
    """Return the source of a part, or append the part to `parts` and return its lookup."""
    if type(part) is _Text:
        return part.source
    parts.append(part)
    return f"_parts[{len(parts) - 1}]"


# -- Loaders. Stored pickles name these functions. -----------------------------------------------


def construct(
    kind: Any, name: str, module: str, class_id: str | None, options: dict[str, Any]
) -> Any:
    """Return an alias or a type parameter whose parts are not lazy."""
    named = {key: each for key, each in options.items() if key != "constraints"}
    made = kind(name, *options.get("constraints", ()), **named)
    made.__module__ = module
    return bindings.track(class_id, made)


def declare(statement: str, module: str, class_id: str | None, parts: list[Any]) -> Any:
    """Run a `type` statement. Return its alias, or its only parameter if there is a `class_id`."""
    variables: dict[str, Any] = {}
    exec(statement, {"__name__": module, "_parts": parts}, variables)
    (alias,) = variables.values()
    return bindings.track(class_id, alias.__type_params__[0]) if class_id else alias


def set_parts(_declared: Any, state: tuple[list[Any], list[Any]]) -> None:
    """Fill the list from which a declared alias or type parameter reads its parts."""
    parts, values = state
    parts[:] = values


def parameter_of(alias: TypeAliasType, index: int) -> Any:
    """Return a type parameter that the statement of an alias has created."""
    return alias.__type_params__[index]


# -- Cluster version 7 ---------------------------------------------------------------------------


def _reduce_for_release_0_6(value: Any, filter_part: Filter) -> Any:
    """Reduce an object to a constructor's arguments, with text for a part that must be lazy."""
    from annotationlib import type_repr

    from cloudpickle import cloudpickle

    parts = _parts_of(value, filter_part)
    for name, part in parts.items():
        if type(part) is _Text:
            parts[name] = (part.source, Any) if name == "constraints" else part.source
        elif _leads_to(value, part):
            parts[name] = (*map(type_repr, part),) if name == "constraints" else type_repr(part)
    if type(value) is TypeVar:
        make: Any = vars(cloudpickle)["_make_typevar"]
        limits = parts.get("bound"), parts.get("constraints", ())
        variances = value.__covariant__, value.__contravariant__
        return make, (value.__name__, *limits, *variances, bindings.tracker_id(value))
    return reduce_to_call(type(value), (value.__name__,), _options_of(value, parts))


def _leads_to(goal: Any, start: Any) -> bool:
    """Return whether the constructor of `start` needs `goal`, directly or through other types."""
    pending, seen = [start], dict[int, Any]()
    while pending:
        if id(each := pending.pop()) in seen:
            continue
        seen[id(each)] = each
        if type(each) in KINDS:
            pending += _parts_of(each, lambda part: part).values()
        elif type(each) in (list, tuple):
            pending += each
        elif isinstance(each, type):
            pending += vars(each).get("__orig_bases__", each.__bases__)
        else:
            pending += (typing.get_origin(each), *typing.get_args(each))
    return id(goal) in seen
