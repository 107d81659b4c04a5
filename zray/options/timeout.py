"""Validates the timeouts and other times that users pass."""

from collections.abc import Callable
from math import inf
from typing import Any

from .validators import WrongTypeError, WrongValueError

FOREVER_S = 1e9
"""About thirty years. The system's clocks and locks reject much longer times, such as infinity."""


def seconds(timeout: Any, name: str = "timeout", *, allow_negative: bool = False) -> float | None:
    """Return a timeout in seconds, or None for no limit.

    Args:
        timeout: None or any real number. Infinity means no limit.
        name: the parameter's name, for error messages.
        allow_negative: whether a negative value counts as 0, as in concurrent.futures and
            multiprocessing.

    Raises TypeError if the value is not a number, and ValueError if it is NaN or negative.
    """
    if timeout is None:
        return None
    if type(timeout) is not float and type(timeout) is not int:
        timeout = _to_float(timeout, name)
    if timeout >= FOREVER_S:
        return None
    if timeout >= 0:
        return float(timeout)
    if allow_negative and timeout < 0:
        return 0.0
    raise ValueError(f"{name}={timeout!r}: it must be 0 or more seconds, or None to wait forever")


def time_limit(name: str, value: Any) -> float:
    """Accept a number of seconds, or infinity."""
    try:
        checked = seconds(value, name)
    except (TypeError, ValueError) as error:
        kind = WrongTypeError if isinstance(error, TypeError) else WrongValueError
        raise kind("it must be a number of seconds, 0 or more") from None
    return inf if checked is None else checked


def duration(name: str, value: Any) -> float:
    """Accept a finite number of seconds."""
    if (checked := time_limit(name, value)) == inf:
        raise WrongValueError("it must be less than 30 years")
    return checked


def period(name: str, value: Any) -> float:
    return duration(name, positive_limit(name, value))


def positive_limit(name: str, value: Any) -> float:
    """Accept more than 0 seconds, or infinity."""
    if not (checked := time_limit(name, value)):
        raise WrongValueError("it must be more than 0 seconds")
    return checked


def _to_float(timeout: Any, name: str) -> float:
    """Convert another numeric type, such as numpy's, Decimal or Fraction, to a float."""
    import numbers

    if isinstance(timeout, numbers.Number) and not isinstance(timeout, (bool, complex)):
        try:
            return float(timeout)  # type: ignore[arg-type]
        except OverflowError:
            return FOREVER_S if timeout > 0 else -1.0  # type: ignore[operator]
        except TypeError, ValueError:
            pass  # Other complex types and signalling NaNs are rejected below.
    advice = f": give {name}.total_seconds()" if hasattr(timeout, "total_seconds") else ""
    raise TypeError(f"{name}={timeout!r}: it must be a number of seconds, or None{advice}")


def seconds_between(min_s: float, max_s: float) -> Callable[[str, Any], float]:
    """Return a validator for a duration within these bounds."""

    def check(_name: str, value: Any) -> float:
        text = f"it must be a number of seconds from {min_s:g} to {max_s:g}"
        if isinstance(value, bool) or not isinstance(value, (int, float, str)):
            raise WrongTypeError(text)
        try:
            duration = float(value)
        except ValueError:
            raise WrongValueError(text) from None
        if not min_s <= duration <= max_s:
            raise WrongValueError(text)
        return duration

    return check
