"""One ref of a generator: num_returns="dynamic", whose value is the refs of all, and 1.

What    What stands in the function's place in the worker, and the refs that its caller gets.
Never   lets an item be seen before the last one is there: "streaming" does that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from zray import _global_state
from zray.refs import ObjectRef


class DynamicObjectRefGenerator:
    """The refs of what a generator has yielded; where it raised, getting the last one does."""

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
    """Call a generator, and return the refs of all that it yields.

    Args:
        function: the generator.
        failing: fail(), as a remote function.
        retried: errors after which the task or call runs again, if it may.
        args: of the generator.
        kwargs: the same.
    """
    refs: list[ObjectRef[Any]] = []
    runtime = _global_state.runtime()
    produced = function(*args, **kwargs)
    if not hasattr(produced, "__next__"):
        raise ValueError(
            'num_returns="dynamic" can only be used with generators, and this returned a'
            f" {type(produced).__name__}"
        )
    try:
        for item in produced:
            refs.append(runtime.objects.put(item, partial(ObjectRef, runtime)))
    except retried:
        raise
    except Exception as error:
        refs.append(failing.remote(error))
    return DynamicObjectRefGenerator(refs)


def only(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a generator that has num_returns=1, and return the first value that it yields."""
    produced = function(*args, **kwargs)
    try:
        return next(produced)
    except StopIteration:
        raise ValueError("a generator with num_returns=1 has yielded no value") from None


async def only_of_async(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Do the same for an async generator."""
    async for value in function(*args, **kwargs):
        return value
    raise ValueError("a generator with num_returns=1 has yielded no value")


def fail(error: Exception) -> None:
    """Raise what a generator has raised: who gets the last ref is told."""
    raise error
