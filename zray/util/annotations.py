"""Ray's API stability decorators, for libraries that use them.

Each decorator appends a note to the docstring. Only Deprecated can change behavior, by warning.
"""

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any


class RayDeprecationWarning(DeprecationWarning):
    """The warning for the use of an API that is marked with Deprecated(warning=True)."""


def PublicAPI(*args: Any, stability: str = "stable", api_group: str = "Others") -> Any:
    """Mark an API as public: ``@PublicAPI`` or ``@PublicAPI(stability="beta")``."""
    del api_group
    if stability not in ("stable", "beta", "alpha"):
        raise ValueError(f"stability={stability!r}: it must be 'stable', 'beta' or 'alpha'")
    note = "" if stability == "stable" else f"PublicAPI ({stability}): may change."
    return _decorator(args, note)


def DeveloperAPI(*args: Any, **_details: Any) -> Any:
    """Mark an API as intended for library authors. Keywords such as ``stability`` add nothing."""
    return _decorator(args, "DeveloperAPI: may change between minor releases.")


def Deprecated(*args: Any, message: str = "", warning: bool = False) -> Any:
    """Mark an API as deprecated. With ``warning=True``, each call issues a warning."""
    note = f"Deprecated: {message}" if message else "Deprecated."

    def mark[T](target: T) -> T:
        _append_note(target, note)
        return _with_warning(target, message) if warning else target

    return mark(args[0]) if args else mark


def _decorator(args: tuple[Any, ...], note: str) -> Any:
    def mark[T](target: T) -> T:
        return _append_note(target, note)

    return mark(args[0]) if args else mark


def _append_note[T](target: T, note: str) -> T:
    if note:
        target.__doc__ = f"{inspect.cleandoc(target.__doc__ or '')}\n\n{note}".strip()
    return target


def _with_warning(target: Any, message: str) -> Any:
    text = f"{target.__qualname__} will be removed in a later release. {message}".strip()
    function: Callable[..., Any] = target.__init__ if inspect.isclass(target) else target

    @functools.wraps(function)
    def warned(*args: Any, **kwargs: Any) -> Any:
        warnings.warn(text, RayDeprecationWarning, stacklevel=2)
        return function(*args, **kwargs)

    if not inspect.isclass(target):
        return warned
    setattr(target, "__init__", warned)  # noqa: B010 - a checker takes it for a mistake.
    return target


__all__ = ["Deprecated", "DeveloperAPI", "PublicAPI", "RayDeprecationWarning"]
