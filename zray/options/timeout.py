"""Validates the timeouts that users pass."""

from __future__ import annotations

from typing import Any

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


def _to_float(timeout: Any, name: str) -> float:
    """Convert another numeric type, such as numpy's, Decimal or Fraction, to a float."""
    import numbers

    if isinstance(timeout, numbers.Number) and not isinstance(timeout, (bool, complex)):
        try:
            return float(timeout)  # type: ignore[arg-type]
        except OverflowError:
            return FOREVER_S if timeout > 0 else -1.0  # type: ignore[operator]
        except (TypeError, ValueError):
            pass  # Other complex types and signalling NaNs are rejected below.
    advice = f": give {name}.total_seconds()" if hasattr(timeout, "total_seconds") else ""
    raise TypeError(f"{name}={timeout!r}: it must be a number of seconds, or None{advice}")
