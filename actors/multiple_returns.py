"""The values of a task or call with several returns.

What    What was returned, or a generator has yielded: where one raises, the values before it count,
        and the error stands for the others.
"""

from __future__ import annotations

import sys
from typing import Any

from zray.serialization.blob import PLAIN, Snapshot

from .generators import each_of, iterator_of
from .tasks.cancellation import END, advance, gather


def is_generator(value: Any) -> bool:
    """Whether values come one by one, and may end in an error."""
    return hasattr(value, "__next__") or hasattr(value, "__anext__")


def parts_of(value: Any, returns: int, what: str, *, yielded: list[Any]) -> list[Any]:
    """Return the values of so many returns.

    Args:
        value: what user code has returned.
        returns: how many there are to be.
        what: the task or method, for people.
        yielded: gets those of a generator, as they come.

    Raises what a generator raises, and ValueError for another number of values; but of a generator
    that yields more the first ones count.
    """
    try:
        iterator = iterator_of(value)
    except TypeError as error:
        raise ValueError(
            f"{what} has num_returns={returns} and returned one {type(value).__name__}: return a"
            f" tuple of {returns}"
        ) from error
    if is_generator(value):
        while len(yielded) <= returns and (each := advance(iterator)) is not END:
            yielded.append(_snapshot(each))
        _leave_out(yielded, returns, what)
        return yielded
    values: list[Any] = []
    gather(iterator, values)
    _check_count(values, returns, what)
    return values


async def parts_of_async(value: Any, returns: int, what: str, *, yielded: list[Any]) -> list[Any]:
    """Do the same for an async generator, on the running loop."""
    async for each in each_of(value):
        yielded.append(_snapshot(each))
        if len(yielded) > returns:
            break
    _leave_out(yielded, returns, what)
    return yielded


def _snapshot(value: Any) -> Any:
    """Encode a yielded value before the generator resumes and can change it."""
    return value if type(value) in PLAIN else Snapshot(value)


def _leave_out(yielded: list[Any], returns: int, what: str) -> None:
    """Say so where a generator goes on after its last return: it may have no end."""
    if len(yielded) > returns:
        yielded.pop()
        print(
            f"{what} has num_returns={returns} and yields more: nobody gets the rest",
            file=sys.stderr,
        )
    _check_count(yielded, returns, what)


def _check_count(values: list[Any], returns: int, what: str) -> None:
    """Raise ValueError where there are fewer or more values."""
    count = len(values)
    if count != returns:
        raise ValueError(f"{what} has num_returns={returns} and returned {count} values")
