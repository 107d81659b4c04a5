"""Splits the result of a task or call into its `num_returns` values.

If a generator raises, the values that it has already yielded stand, and the rest get the error.
"""

import sys
from typing import Any

from zray.serialization.blob import PLAIN, EncodedSnapshot

from .generators import iterate_async, iterator_of
from .tasks.cancellation import END, advance, gather


def is_generator(value: Any) -> bool:
    return hasattr(value, "__next__") or hasattr(value, "__anext__")


def split_returns(value: Any, returns: int, label: str, *, yielded: list[Any]) -> list[Any]:
    """Return the `returns` separate values of a result.

    Args:
        label: the task or method, for error messages.
        yielded: receives a generator's values as they come, so that they survive an exception.

    Raises the generator's exception, or ValueError for the wrong number of values. If a generator
    yields too many, the surplus is ignored with a warning.
    """
    try:
        iterator = iterator_of(value)
    except TypeError as error:
        raise ValueError(
            f"{label} has num_returns={returns} and returned one {type(value).__name__}: return a"
            f" tuple of {returns}"
        ) from error
    if is_generator(value):
        while len(yielded) <= returns and (each := advance(iterator)) is not END:
            yielded.append(snapshot_of(each))
        _drop_surplus(yielded, returns, label)
        return yielded
    values: list[Any] = []
    gather(iterator, values)
    _check_count(values, returns, label)
    return values


async def split_returns_async(
    value: Any, returns: int, label: str, *, yielded: list[Any]
) -> list[Any]:
    """Do as split_returns() does, but iterate an async generator on the running loop."""
    if not hasattr(value, "__anext__"):
        return split_returns(value, returns, label, yielded=yielded)
    async for each in iterate_async(value):
        yielded.append(snapshot_of(each))
        if len(yielded) > returns:
            break
    _drop_surplus(yielded, returns, label)
    return yielded


def snapshot_of(value: Any) -> Any:
    """Encode a yielded value before the generator resumes and can change it."""
    return (
        value if type(value) in PLAIN or type(value) is EncodedSnapshot else EncodedSnapshot(value)
    )


def _drop_surplus(yielded: list[Any], returns: int, label: str) -> None:
    """Warn if a generator continues after its last return value. It may be infinite."""
    if len(yielded) > returns:
        yielded.pop()
        print(
            f"{label} has num_returns={returns} and yields more: the extra values are dropped",
            file=sys.stderr,
        )
    _check_count(yielded, returns, label)


def _check_count(values: list[Any], returns: int, label: str) -> None:
    count = len(values)
    if count != returns:
        raise ValueError(f"{label} has num_returns={returns} and returned {count} values")
