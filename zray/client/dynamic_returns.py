"""Wrappers that give a generator a single return, for num_returns="dynamic" and 1.

The worker runs a wrapper in place of the generator. Unlike with "streaming", the caller sees no
item before the task has finished.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from zray.client import global_state
from zray.refs import ObjectRef


class DynamicObjectRefGenerator:
    """The refs of a generator's items. If the generator failed, the last ref holds the error."""

    def __init__(self, refs: list[ObjectRef[Any]]) -> None:
        self._refs = refs
        self._taken = 0

    def __iter__(self) -> Iterator[ObjectRef[Any]]:
        return iter(self._refs)

    def __next__(self) -> ObjectRef[Any]:
        if self._taken == len(self._refs):
            raise StopIteration
        self._taken += 1
        return self._refs[self._taken - 1]

    def __len__(self) -> int:
        return len(self._refs)


def collect(
    function: Callable[..., Any],
    failing: Any,
    retried: tuple[type[BaseException], ...],
    *args: Any,
    **kwargs: Any,
) -> DynamicObjectRefGenerator:
    """Run a generator to its end, and return the refs of its items.

    Args:
        failing: fail() as a remote function.
        retried: the exception types that propagate, so that the task can be retried.
    """
    refs: list[ObjectRef[Any]] = []
    runtime = global_state.runtime()
    generator = function(*args, **kwargs)
    if not hasattr(generator, "__next__"):
        raise ValueError(
            'num_returns="dynamic" can only be used with generators, and this returned a'
            f" {type(generator).__name__}"
        )
    try:
        for item in generator:
            refs.append(runtime.objects.put(item, partial(ObjectRef, runtime)))
    except retried:
        raise
    except Exception as error:
        refs.append(failing.remote(error))
    return DynamicObjectRefGenerator(refs)


def only(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Return the first item of a generator that has num_returns=1."""
    generator = function(*args, **kwargs)
    try:
        return next(generator)
    except StopIteration:
        raise ValueError("a generator with num_returns=1 has yielded no value") from None


async def only_of_async(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Return the first item of an async generator that has num_returns=1."""
    async for value in function(*args, **kwargs):
        return value
    raise ValueError("a generator with num_returns=1 has yielded no value")


def fail(error: Exception) -> None:
    """Raise the generator's error in a task, which yields a ref that holds the error."""
    raise error
