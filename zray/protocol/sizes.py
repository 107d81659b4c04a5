"""Checks the size of a user's value before any of it is sent, and truncates diagnostic texts.

The receiver of an oversized message treats the sender as broken and disconnects it. This check
raises an error that names the value instead.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zray.errors import OptionError

from . import knobs
from .limits import OPTION_BYTES_MAX


def size_of(value: Any) -> int:
    """Estimate the packed size of a value that consists of strings, bytes, lists and dicts."""
    if isinstance(value, str | bytes | bytearray | memoryview):
        return len(value)
    if isinstance(value, Mapping):
        return sum(size_of(key) + size_of(each) for key, each in value.items())
    if isinstance(value, list | tuple):
        return sum(map(size_of, value))
    return 1


def check_size(
    name: str,
    value: Any,
    bytes_max: int,
    *,
    instead: str = "put() the data, and pass its reference",
    error_type: Callable[[str], Exception] = OptionError,
    on_exceeded: Callable[[], None] = lambda: None,
) -> None:
    """Raise an error if a value is larger than ``bytes_max``.

    Args:
        name: the name under which the user knows the value.
        value: strings, bytes, lists and dicts, or a size in bytes.
        instead: the advice at the end of the error message.
        error_type: the exception to raise.
    """
    nbytes = value if type(value) is int else size_of(value)
    if nbytes > bytes_max:
        on_exceeded()
        raise error_type(f"{name} has {nbytes} bytes, but the limit is {bytes_max}: {instead}")


def check_option_size(name: str, value: Any, **options: Any) -> None:
    """Do as check_size() does, with the limit of options, names and keys."""
    check_size(
        name,
        value,
        OPTION_BYTES_MAX,
        on_exceeded=lambda: knobs.reached("OPTION_BYTES_MAX"),
        **options,
    )


def truncated(
    text: str, length_max: int, on_truncated: Callable[[], None], *, keeps_end: bool = False
) -> str:
    """Return at most ``length_max`` characters, with an ellipsis for the omitted ones."""
    if len(text) <= length_max:
        return text
    on_truncated()
    return "…" + text[len(text) - length_max + 1 :] if keeps_end else text[: length_max - 1] + "…"


def first_items[T](items: Sequence[T], count_max: int, on_cut: Callable[[], None]) -> list[T]:
    """Return at most ``count_max`` items of a list that is shown to a user."""
    if len(items) > count_max:
        on_cut()
    return list(items[:count_max])


def listed(names: list[str], count_max: int, on_truncated: Callable[[], None]) -> str:
    """Join at most ``count_max`` names with commas, and count the others."""
    if len(names) <= count_max:
        return ", ".join(names)
    on_truncated()
    return f"{', '.join(names[:count_max])} and {len(names) - count_max} more"
