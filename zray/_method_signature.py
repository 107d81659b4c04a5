"""Which arguments an actor's method takes, as its handles carry it to every process.

What    A text for each method: "a b= *args c -d **rest"; and the check of one call against it.
Never   knows the values: a wrong type is found where the method runs.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from functools import lru_cache
from math import inf
from types import FunctionType
from typing import Any

from zray.serialization.annotations import signature_of

ANY = "*_ **__"
"""Takes anything, as far as one can tell."""
_KINDS = (
    ("**", inspect.Parameter.VAR_KEYWORD),
    ("*", inspect.Parameter.VAR_POSITIONAL),
    ("-", inspect.Parameter.KEYWORD_ONLY),
    ("/", inspect.Parameter.POSITIONAL_ONLY),
    ("", inspect.Parameter.POSITIONAL_OR_KEYWORD),
)


def parameters_of(cls: type, name: str) -> str:
    """Return the parameters of a method, without self.

    A decorator's own are read, not those of the method below it: it may add some or take some away.
    """
    static = inspect.getattr_static(cls, name)
    function: Callable[..., Any] = getattr(cls, name)
    if not isinstance(static, (FunctionType, staticmethod, classmethod)):
        return ANY
    try:
        found = signature_of(function, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError):
        return ANY
    own = list(found)
    if isinstance(static, FunctionType) and own and own[0].kind is not own[0].VAR_POSITIONAL:
        del own[0]  # self
    return " ".join(map(_text_of, own))


def _text_of(parameter: inspect.Parameter) -> str:
    prefix = next(text for text, kind in _KINDS if kind is parameter.kind)
    return prefix + parameter.name + "=" * (parameter.default is not parameter.empty)


@lru_cache(maxsize=1024)
def _signature(parameters: str) -> inspect.Signature:
    made = []
    for part in parameters.split():
        prefix, kind = next(each for each in _KINDS if part.startswith(each[0]))
        name, default, _ = part[len(prefix) :].partition("=")
        made.append(inspect.Parameter(name, kind, default=None if default else inspect._empty))
    return inspect.Signature(made)


def fitting(parameters: Iterable[inspect.Parameter]) -> tuple[float, float]:
    """Return how many positional arguments fit: a check of 50 ns, before bind() of 5 us.

    The least is infinite where keywords are required, so that bind() says which is missing.
    """
    least: float = 0  # Integers compare faster.
    most: float = 0
    for each in parameters:
        if each.kind is each.VAR_POSITIONAL:
            most = inf
        elif each.kind is each.KEYWORD_ONLY:
            least = inf if each.default is each.empty else least
        elif each.kind is not each.VAR_KEYWORD:
            least += each.default is each.empty
            most += 1
    return least, most


@lru_cache(maxsize=1024)
def positional_range(parameters: str) -> tuple[float, float]:
    """Return the same of a method whose parameters have travelled."""
    return fitting(_signature(parameters).parameters.values())


@lru_cache(maxsize=1024)
def check_arguments(method: str, parameters: str, count: int, *names: str) -> None:
    """See that a method takes so many positional arguments and those names.

    Raises TypeError, which says what is missing or too much.
    """
    try:
        _signature(parameters).bind(*[None] * count, **dict.fromkeys(names))
    except TypeError as error:
        raise TypeError(f"{method}(): {error}") from None
