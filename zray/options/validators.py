"""The validators for option values.

A validator takes an option's name and the user's value, and returns the value in its stored form.
"""

import operator
import re
from collections.abc import Callable, Mapping
from typing import Any, Literal

from zray.protocol.ids import RETURN_INDEX_MAX, TASK_NUMBER_BITS
from zray.protocol.packing import encoding_error
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS, to_units

_UNDECODED = "[\udc80-\udcff]"
"""The bytes of a file name that are not UTF-8."""
_ENDLESS = (1 << TASK_NUMBER_BITS) - 1
NumReturns = int | Literal["streaming", "dynamic"]
Validator = Callable[[str, Any], Any]


class WrongValueError(Exception):
    """An invalid value. The caller adds the option's name and target to the message."""


class WrongTypeError(WrongValueError):
    """A value of the wrong type."""


def amount(name: str, value: Any) -> float:
    """Accept a resource amount. More than one GPU must be a whole number."""
    amount = value if isinstance(value, float) else _integer(name, value, "a number >= 0")
    try:
        units = to_units(amount)
    except ValueError as error:
        raise WrongValueError(str(error)) from None
    if name == "num_gpus" and units > RESOURCE_UNITS and units % RESOURCE_UNITS:
        raise WrongValueError("more than one GPU must be a whole number: a fraction shares one GPU")
    return amount


def _integer(_name: str, value: Any, expected: str = "an integer") -> int:
    """Accept an int or an int-like value such as a numpy integer, but not a bool."""
    if isinstance(value, bool) or not hasattr(type(value), "__index__"):
        raise WrongTypeError(f"it must be {expected}, not {type(value).__name__}")
    return operator.index(value)


def integer_from(least: int, *, but_not: int | None = None) -> Validator:
    """Return a validator for integers from `least` up, except `but_not`.

    Programs write sys.maxsize for "no limit". No process makes more calls than it can number, so a
    larger value is stored as that count, which fits every message.
    """

    def check(name: str, value: Any) -> int:
        number = _integer(name, value)
        if number < least or number == but_not:
            exception = "" if but_not is None else f" and not {but_not}"
            raise WrongValueError(f"it must be {least} or more{exception}")
        return min(number, _ENDLESS)

    return check


def directory_or_true(_name: str, value: Any) -> str | bool | None:
    if isinstance(value, bool):
        return value or None
    path = value.__fspath__() if hasattr(value, "__fspath__") else value
    if not isinstance(path, str):
        raise WrongTypeError(f"it must be a path or True, not {type(value).__name__}")
    if not path or not re.sub(_UNDECODED, "", path).isprintable():
        raise WrongValueError("it must be the path of a directory, in printable characters")
    return path


def boolean(_name: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise WrongTypeError(f"it must be True or False, not {type(value).__name__}")
    return value


def text(_name: str, value: Any) -> str:
    """Accept a non-empty string."""
    if not isinstance(value, str) or not value:
        kind = WrongValueError if value == "" else WrongTypeError
        raise kind("it must be a string that is not empty")
    return utf8(value)


def utf8(value: str) -> str:
    """Accept a string that a message can carry."""
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise WrongValueError(str(encoding_error(error))) from None
    return value


def one_of(*allowed: str, later: Mapping[str, str] | None = None, otherwise: str = "") -> Validator:
    """Return a validator that accepts only the given strings.

    Args:
        later: the error message for each value that belongs to another release.
        otherwise: the error message for a value that is not a string.
    """

    def check(_name: str, value: Any) -> str:
        if isinstance(value, str) and value in allowed:
            return value
        if isinstance(value, str) and later and value in later:
            raise WrongValueError(later[value])
        if not isinstance(value, str) and otherwise:
            raise WrongValueError(otherwise)
        raise WrongValueError("it must be " + " or ".join(repr(choice) for choice in allowed))

    return check


def num_returns(name: str, value: Any) -> NumReturns:
    """Accept a count, "streaming" or "dynamic".

    The type is checked first, because comparing an array yields an array.
    """
    if isinstance(value, str):
        if value == "streaming":
            return "streaming"
        if value == "dynamic":
            return "dynamic"
        raise WrongValueError('it must be 0 or more, or "streaming" for a generator')
    count: int = integer_from(0)(name, value)
    if count > RETURN_INDEX_MAX:
        raise WrongValueError(f'it must be at most {RETURN_INDEX_MAX}: use "streaming" for more')
    return count


def retry_exceptions(_name: str, value: Any) -> bool | tuple[type[BaseException], ...]:
    """Accept a bool or a list of exception classes."""
    if isinstance(value, bool):
        return value
    if isinstance(value, list | tuple) and all(
        isinstance(each, type) and issubclass(each, BaseException) for each in value
    ):
        return tuple(value)
    raise WrongTypeError("it must be True, False or a list of exception classes")


def custom_resources(_name: str, value: Any) -> dict[str, float]:
    """Accept amounts by name, except for CPUs, GPUs and memory, which have their own options."""
    if not isinstance(value, Mapping):
        raise WrongTypeError('it must be a dict of amounts by name, such as {"license": 1}')
    options_of = {CPU: "num_cpus", GPU: "num_gpus", MEMORY: "memory"}
    for resource in value:
        if not isinstance(resource, str) or not resource:
            raise WrongValueError("the name of a resource must be a string that is not empty")
        if utf8(resource) in options_of:
            raise WrongValueError(
                f"{resource!r} must be requested with the option {options_of[resource]}"
            )
    try:
        return {resource: amount(resource, share) for resource, share in value.items()}
    except WrongValueError as wrong:
        raise WrongValueError(f"one of its amounts is wrong: {wrong}") from None


def concurrency_groups(name: str, value: Any) -> dict[str, int]:
    if not isinstance(value, Mapping):
        raise WrongTypeError('it must be a dict of call counts by group, such as {"io": 4}')
    at_least_one = integer_from(1)
    return {text(name, group): at_least_one(name, calls) for group, calls in value.items()}
