"""Basic validators for message fields, and combinators that build others from them.

A validator takes a value as msgpack decoded it and returns whether it is valid. It never raises and
never changes the value.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.protocol.ids import OBJECT_ID_BYTES, PROCESS_ID_BYTES

Check = Callable[[Any], bool]

COUNT_MAX = 1 << 62
"""Integers stay below this, so that sums of them fit a header."""


def anything(_value: Any) -> bool:
    """Accept any value: the handler validates it, or stores it without decoding."""
    return True


def is_bytes(value: Any) -> bool:
    return type(value) is bytes


def is_text(value: Any) -> bool:
    return type(value) is str


def is_flag(value: Any) -> bool:
    return type(value) is bool


def is_count(value: Any) -> bool:
    """Check a non-negative integer."""
    return type(value) is int and 0 <= value < COUNT_MAX


def is_seconds(value: Any) -> bool:
    """Check a duration, or a time on the sender's clock."""
    return type(value) in (int, float) and 0 <= value < COUNT_MAX


def is_process(value: Any) -> bool:
    """Check the id of a process or node."""
    return type(value) is bytes and len(value) == PROCESS_ID_BYTES


def is_object(value: Any) -> bool:
    """Check the id of an object or actor."""
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES


def or_none(check: Check) -> Check:
    return lambda value: value is None or check(value)


def list_of(check: Check) -> Check:
    return lambda value: type(value) is list and all(map(check, value))


def row_of(*checks: Check) -> Check:
    """Return a validator for a list with exactly one field for each of these validators."""

    def check(value: Any) -> bool:
        return (
            type(value) is list
            and len(value) == len(checks)
            and all(is_valid(field) for is_valid, field in zip(checks, value, strict=True))
        )

    return check


def dict_of(key: Check, value: Check) -> Check:
    return lambda mapping: (
        type(mapping) is dict and all(key(name) and value(entry) for name, entry in mapping.items())
    )
