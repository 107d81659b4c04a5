"""RestartPolicy, the value of the actor option restart_policy."""

import math
import numbers
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from zray.errors import OptionError, OptionTypeError

from .timeout import FOREVER_S
from .validators import WrongTypeError


@dataclass(frozen=True, init=False)
class RestartPolicy:
    """When an actor restarts, how often, and after which pause.

    Args:
        max_restarts: the most restarts within `window`. The next crash ends the actor permanently.
            -1 means no limit.
        window: the length of the sliding window, in seconds. None means the actor's whole life.
        backoff: the shortest and the longest pause before a restart, in seconds; one number gives a
            constant pause. The first restart is immediate. The pause then doubles, with jitter,
            until an incarnation has run for 10 seconds or for a whole window.
        on: the exception classes that count as a crash if __init__, __zray_start__ or a method
            raises them. The call that raised fails with its exception, unless it has
            max_task_retries left.

    Raises:
        OptionError: an argument is invalid.
    """

    max_restarts: int
    window: float | None
    backoff: tuple[float, float]
    on: tuple[type[Exception], ...]

    def __init__(
        self,
        max_restarts: int = 5,
        window: float | None = 60.0,
        backoff: Sequence[float] | float = (0.1, 30.0),
        on: Sequence[type[Exception]] | type[Exception] = (),
    ) -> None:
        vars(self).update(
            max_restarts=_checked_count(max_restarts),
            window=_checked_window(window),
            backoff=_checked_backoff(backoff),
            on=_checked_classes(on),
        )


def restart_policy(_name: str, value: Any) -> RestartPolicy:
    """Validate the option."""
    if not isinstance(value, RestartPolicy):
        raise WrongTypeError("it must be a zray.RestartPolicy")
    return value


def _error(kind: type[OptionError], name: str, value: Any, rule: str) -> OptionError:
    return kind(f"RestartPolicy({name}={value!r}): it must be {rule}", option="restart_policy")


def _is_number(value: Any) -> bool:
    return isinstance(value, numbers.Real) and not isinstance(value, bool)


def _checked_count(value: Any) -> int:
    rule = "an integer >= 0, or -1 for no limit"
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise _error(OptionTypeError, "max_restarts", value, rule)
    if int(value) < -1:
        raise _error(OptionError, "max_restarts", value, rule)
    return int(value) if int(value) < 1 << 62 else -1


def _checked_window(value: Any) -> float | None:
    rule = "a number of seconds > 0, or None for the actor's whole life"
    if value is not None and not _is_number(value):
        raise _error(OptionTypeError, "window", value, rule)
    if value is not None and not value > 0:
        raise _error(OptionError, "window", value, rule)
    return None if value is None or value >= FOREVER_S else float(value)


def _checked_backoff(value: Any) -> tuple[float, float]:
    rule = "(shortest, longest) in seconds with 0 < shortest <= longest < 1e9, or one number >= 0"
    pair: Any = (value, value) if _is_number(value) else value
    if not (isinstance(pair, tuple | list) and len(pair) == 2 and all(map(_is_number, pair))):
        raise _error(OptionTypeError, "backoff", value, rule)
    shortest, longest = (math.inf if each >= FOREVER_S else float(max(each, -1)) for each in pair)
    if not (0 < shortest <= longest < math.inf or shortest == longest == 0):
        raise _error(OptionError, "backoff", value, rule)
    return shortest, longest


def _checked_classes(value: Any) -> tuple[type[Exception], ...]:
    classes = tuple(value) if isinstance(value, tuple | list | set | frozenset) else (value,)
    if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
        raise _error(OptionTypeError, "on", value, "a subclass of Exception, or a tuple of them")
    return classes
