"""Iterators over results in order of completion. They drop each ref once it is yielded."""

import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from zray import api, errors
from zray.client import global_state
from zray.client.wait import CompletionQueue
from zray.options.timeout import seconds
from zray.refs import ObjectRef

if TYPE_CHECKING:
    from zray.signatures import RemoteFunction


def as_completed(
    refs: Sequence[ObjectRef[Any]],
    *,
    chunk_size: int = 10,
    yield_obj_refs: bool = False,
    timeout: float | None = None,
) -> Iterator[Any]:
    """Yield the values of refs in order of completion.

    A failed task raises its error when its turn comes.

    Args:
        refs: distinct ObjectRefs.
        chunk_size: the maximum number of ready refs to collect at a time.
        yield_obj_refs: if true, yield the ready refs instead of their values.
        timeout: the time limit for all refs, in seconds from this call. None waits forever.

    Raises:
        GetTimeoutError: the timeout expired.
    """
    _check_positive(chunk_size, "chunk_size")
    timeout_s = seconds(timeout)
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    return _completed(list(refs), chunk_size, yield_obj_refs, deadline)


def _completed(
    refs: list[ObjectRef[Any]], chunk_size: int, yield_obj_refs: bool, deadline: float | None
) -> Iterator[Any]:
    api.check_refs(refs, "util.as_completed")
    pending = CompletionQueue(global_state.runtime())
    count = len(refs)
    try:
        pending.add(refs)
        refs.clear()
        while pending:
            left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            ready = pending.take(chunk_size, left_s)
            if not ready:
                raise errors.GetTimeoutError(
                    f"{len(pending)} of {count} refs are not ready in time"
                )
            yield from _yield_ready(ready, pending, yield_obj_refs)
    finally:
        pending.close()


def _yield_ready(
    ready: list[ObjectRef[Any]], pending: CompletionQueue, yield_obj_refs: bool
) -> Iterator[Any]:
    ready.reverse()
    while ready:
        ref = ready.pop()
        if yield_obj_refs:
            yield ref
            continue
        try:
            value = api.get(ref)
        except BaseException:
            pending.mark_all_retrieved(ready)
            raise
        del ref
        yield value


def map_unordered(
    fn: "RemoteFunction[..., Any]",  # noqa: UP037
    items: Iterable[Any],
    *,
    backpressure_size: int | None = 100,
    chunk_size: int = 10,
    yield_obj_refs: bool = False,
) -> Iterator[Any]:
    """Call a remote function for each item, and yield the results in order of completion.

    Args:
        fn: a remote function that takes an item as its only argument.
        items: an iterable, which is read lazily and may be infinite.
        backpressure_size: the maximum number of tasks in flight. None submits all items at once.
        chunk_size: the maximum number of ready results to collect at a time.
        yield_obj_refs: if true, yield the ready refs instead of their values.
    """
    _check_positive(chunk_size, "chunk_size")
    if backpressure_size is not None:
        _check_positive(backpressure_size, "backpressure_size")
        if backpressure_size < chunk_size:
            raise ValueError(
                f"backpressure_size={backpressure_size} is less than chunk_size={chunk_size}"
            )
    if not callable(getattr(fn, "remote", None)):
        raise TypeError(f"map_unordered() takes a remote function, not {fn!r}")
    return _unordered(fn, iter(items), backpressure_size, chunk_size, yield_obj_refs)


def _unordered(
    fn: RemoteFunction[..., Any],
    items: Iterator[Any],
    limit: int | None,
    chunk_size: int,
    yield_obj_refs: bool,
) -> Iterator[Any]:
    pending = CompletionQueue(global_state.runtime())
    try:
        pending.add([fn.remote(item) for item in islice(items, limit)])
        while pending:
            ready = pending.take(chunk_size)
            pending.add([fn.remote(item) for item in islice(items, len(ready))])
            yield from _yield_ready(ready, pending, yield_obj_refs)
    finally:
        pending.close()


def _check_positive(number: Any, name: str) -> None:
    if isinstance(number, bool) or not isinstance(number, int) or number < 1:
        raise ValueError(f"{name}={number!r}: it must be 1 or more")
