"""Compact signatures of actor methods, which let a caller check its arguments locally.

An actor handle carries one string per method, such as "/a b= *args -c **rest". "/" marks a
positional-only parameter, "-" a keyword-only one and "=" a default. Types are not checked.
"""

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from math import inf
from types import FunctionType
from typing import Any

from zray.protocol import knobs
from zray.serialization.annotations import signature_of

ANY = "*_ **__"
"""The signature of a method that cannot be inspected."""
_KINDS = (
    ("**", inspect.Parameter.VAR_KEYWORD),
    ("*", inspect.Parameter.VAR_POSITIONAL),
    ("-", inspect.Parameter.KEYWORD_ONLY),
    ("/", inspect.Parameter.POSITIONAL_ONLY),
    ("", inspect.Parameter.POSITIONAL_OR_KEYWORD),
)


def parameters_of(cls: type, name: str) -> str:
    """Return the compact signature of a method, without self.

    For a decorated method this is the wrapper's signature, which may add or remove parameters.
    """
    static = inspect.getattr_static(cls, name)
    function: Callable[..., Any] = getattr(cls, name)
    if not isinstance(static, (FunctionType, staticmethod, classmethod)):
        return ANY
    try:
        declared = signature_of(function, follow_wrapped=False).parameters.values()
    except TypeError, ValueError:
        return ANY
    parameters = list(declared)
    if (
        isinstance(static, FunctionType)
        and parameters
        and parameters[0].kind is not parameters[0].VAR_POSITIONAL
    ):
        del parameters[0]  # self
    return " ".join(map(_encode_parameter, parameters))


def _encode_parameter(parameter: inspect.Parameter) -> str:
    prefix = next(text for text, kind in _KINDS if kind is parameter.kind)
    return prefix + parameter.name + "=" * (parameter.default is not parameter.empty)


@lru_cache(maxsize=knobs.memoized(1024))
def _signature(parameters: str) -> inspect.Signature:
    parsed = []
    for part in parameters.split():
        prefix, kind = next(entry for entry in _KINDS if part.startswith(entry[0]))
        name, default, _ = part[len(prefix) :].partition("=")
        parsed.append(
            inspect.Parameter(name, kind, default=None if default else inspect.Parameter.empty)
        )
    return inspect.Signature(parsed)


def positional_bounds(parameters: Iterable[inspect.Parameter]) -> tuple[float, float]:
    """Return the minimum and maximum number of positional arguments.

    Checking this range takes 50 ns, against 5 us for Signature.bind(). The minimum is infinite if a
    keyword is required, so that the caller falls back to bind(), which names it.
    """
    minimum: float = 0  # Integers compare faster.
    maximum: float = 0
    for parameter in parameters:
        if parameter.kind is parameter.VAR_POSITIONAL:
            maximum = inf
        elif parameter.kind is parameter.KEYWORD_ONLY:
            minimum = inf if parameter.default is parameter.empty else minimum
        elif parameter.kind is not parameter.VAR_KEYWORD:
            minimum += parameter.default is parameter.empty
            maximum += 1
    return minimum, maximum


@lru_cache(maxsize=knobs.memoized(1024))
def positional_range(parameters: str) -> tuple[float, float]:
    """Return the minimum and maximum number of positional arguments of a compact signature."""
    return positional_bounds(_signature(parameters).parameters.values())


@lru_cache(maxsize=knobs.memoized(1024))
def check_arguments(method: str, parameters: str, count: int, *names: str) -> None:
    """Raise TypeError unless the method accepts `count` positional arguments and these keywords."""
    try:
        _signature(parameters).bind(*[None] * count, **dict.fromkeys(names))
    except TypeError as error:
        raise TypeError(f"{method}(): {error}") from None


def check_callback(method: str, parameters: str, *, caller: str, passed: Sequence[str]) -> None:
    """Do as check_arguments() does, for a method to which zray passes these arguments."""
    try:
        check_arguments(method, parameters, len(passed))
    except TypeError as error:
        own = ", ".join(_signature(parameters).parameters)
        raise TypeError(
            f"{error}: {caller} calls {method}({', '.join(passed)}), but it is {method}({own})"
        ) from None
