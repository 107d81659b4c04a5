"""ActorPool: distributes calls over a set of actors, one call per actor at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zray import _global_state, api, errors
from zray.actor import ActorHandle
from zray.refs import ObjectRef

Call = Callable[[Any, Any], Any]
"""Takes an actor and a value, and returns a ref, or a list of refs for several returns."""


class ActorPool:
    """A pool that runs each call on the next idle actor.

    An actor leaves the pool when a call to it fails with ActorDiedError. That call is not repeated,
    because it may have run. When the last actor has died, each waiting call fails with
    ActorDiedError until push() adds an actor.

    Args:
        actors: handles to existing actors. They may be of different classes.
    """

    def __init__(self, actors: Iterable[Any]) -> None:
        self._idle: deque[Any] = deque(actors)
        self._waiting: deque[tuple[Call, Any]] = deque()
        self._busy: dict[ObjectRef[Any], tuple[int, Any, Any]] = {}
        """The index, actor and returned refs of each running call, by its first ref."""
        self._by_index: dict[int, ObjectRef[Any]] = {}
        self._next_submitted = 0
        self._next_returned = 0
        self._last_death: errors.ActorDiedError | None = None
        """The error of the actor whose death emptied the pool."""

    # -- single calls ----------------------------------------------------------------------------

    def submit(self, fn: Call, value: Any) -> None:
        """Call ``fn(actor, value)`` with an idle actor, or queue the call until one is idle.

        Args:
            fn: a function that returns a ref, such as ``lambda actor, value:
                actor.double.remote(value)``.
            value: the second argument of ``fn``.
        """
        if not self._idle:
            self._waiting.append((fn, value))
            return
        actor = self._idle.popleft()
        try:
            returned = fn(actor, value)
            # All returns of a call arrive together, so it is enough to wait for the first.
            ref = returned[0] if isinstance(returned, list) and returned else returned
            if not isinstance(ref, ObjectRef):
                raise TypeError(
                    f"the function given to an ActorPool returned {returned!r}, not an"
                    " ObjectRef: let it return actor.method.remote(value)"
                )
        except BaseException:
            self._idle.append(actor)
            raise
        self._busy[ref] = (self._next_submitted, actor, returned)
        self._by_index[self._next_submitted] = ref
        self._next_submitted += 1

    def has_next(self) -> bool:
        """Return whether any submitted call has a result that has not been retrieved."""
        return bool(self._busy or self._waiting)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Return the next result in order of submission.

        If the call failed, its error is raised, and its actor is still available for other calls.

        Args:
            timeout: the maximum time to wait, in seconds. None waits forever.
            ignore_if_timedout: if true, a timeout also discards the result and frees its actor.

        Raises:
            StopIteration: no call is pending.
            GetTimeoutError: the timeout expired. It is also a TimeoutError.
        """
        ref = self._next_in_order()
        timed_out = not api.wait([ref], timeout=timeout)[0]
        if timed_out and not ignore_if_timedout:
            raise errors.GetTimeoutError(f"no result within {timeout} s", timeout_s=timeout or 0)
        self._next_returned += 1
        returned = self._finish(ref)
        if timed_out:
            raise errors.GetTimeoutError(
                f"no result within {timeout} s; it is left out", timeout_s=timeout or 0
            )
        return api.get(returned)

    def _next_in_order(self) -> ObjectRef[Any]:
        if not self.has_next():
            raise StopIteration("no more results to get")
        while self._next_returned not in self._by_index:
            if self._next_returned >= self._next_submitted:
                raise self._empty_pool_error()
            self._next_returned += 1  # get_next_unordered() has returned this one.
        return self._by_index[self._next_returned]

    def _empty_pool_error(self) -> errors.ZrayError:
        """Return the error for the next waiting call of an empty pool."""
        death = self._last_death
        if death is None:
            return errors.OptionError(
                "every actor was taken out of this pool and calls wait: push() one", option="actors"
            )
        self._waiting.popleft()  # Consume the call, so that a loop over has_next() ends.
        return errors.ActorDiedError(
            f"this call did not run, because the last actor of its pool has died: push() a new one"
            f" and submit the call again. {death}",
            actor_id=death.actor_id,
            reason=death.reason,
        )

    def _next_or_error(self) -> Any:
        ref = _global_state.runtime().getter.await_next(self._next_in_order(), list(self._busy))
        return api.get(self._finish(ref))

    def _mark_errors_retrieved(self) -> None:
        """Mark the errors of the running calls as retrieved, because another error ends the map."""
        _global_state.runtime().getter.mark_all_retrieved(self._busy)

    def get_next_unordered(
        self, timeout: float | None = None, ignore_if_timedout: bool = False
    ) -> Any:
        """Return the first result that becomes available.

        The arguments and errors are those of get_next(). With ``ignore_if_timedout``, a timeout
        discards the oldest call.
        """
        if not self.has_next():
            raise StopIteration("no more results to get")
        if not self._busy:
            raise self._empty_pool_error()
        ready, waiting = api.wait(list(self._busy), num_returns=1, timeout=timeout)
        if not ready:
            if ignore_if_timedout:
                self._finish(waiting[0])
            raise errors.GetTimeoutError(f"no result within {timeout} s", timeout_s=timeout or 0)
        return api.get(self._finish(ready[0]))

    def _finish(self, ref: ObjectRef[Any]) -> Any:
        """Give a finished call's actor its next call, and return the finished call's refs."""
        index, actor, returned = self._busy.pop(ref)
        del self._by_index[index]
        death = _death_of(actor, ref)
        if death is None:
            self._release_actor(actor)
        elif not self._idle and not self._busy:
            self._last_death = death
        return returned

    def _release_actor(self, actor: Any) -> None:
        self._idle.append(actor)
        if self._waiting:
            self.submit(*self._waiting.popleft())

    # -- maps ------------------------------------------------------------------------------------

    def map(self, fn: Call, values: Iterable[Any]) -> Iterator[Any]:
        """Return an iterator over the results of ``fn(actor, value)`` for each value, in order.

        All calls are submitted immediately, and pending results of earlier calls are discarded. The
        iterator raises as soon as any call fails, even while it waits for an earlier one.
        """
        self._drain()
        for value in values:
            self.submit(fn, value)
        return self._results(self._next_or_error)

    def map_unordered(self, fn: Call, values: Iterable[Any]) -> Iterator[Any]:
        """Like map(), but yield the results in order of completion."""
        self._drain()
        for value in values:
            self.submit(fn, value)
        return self._results(self.get_next_unordered)

    def _results(self, take: Callable[[], Any]) -> Iterator[Any]:
        while self.has_next():
            try:
                value = take()
            except BaseException:
                self._mark_errors_retrieved()
                raise
            yield value

    def _drain(self) -> None:
        """Discard earlier calls without waiting for them, which could take a long time."""
        while self._busy:
            self._finish(next(iter(self._busy)))
        if self._last_death is not None:
            self._waiting.clear()

    # -- membership ------------------------------------------------------------------------------

    def has_free(self) -> bool:
        """Return whether an actor is idle and no call is queued."""
        return bool(self._idle) and not self._waiting

    def pop_idle(self) -> Any:
        """Remove an idle actor from the pool and return it, or return None if all are busy."""
        return self._idle.popleft() if self.has_free() else None

    def push(self, actor: Any) -> None:
        """Add an actor to the pool. Raise ValueError if it is already a member."""
        if actor in self._idle or any(
            actor == busy for _index, busy, _returned in self._busy.values()
        ):
            raise ValueError("this actor is in the pool already")
        self._last_death = None
        self._release_actor(actor)


def _death_of(actor: Any, ref: ObjectRef[Any]) -> errors.ActorDiedError | None:
    """Return the error of a call if it shows that this actor is permanently dead."""
    error = ref.exception() if ref.client.waiter.has_error(ref.key) else None
    if not isinstance(error, errors.ActorDiedError):
        return None
    # A call also fails with the error of an argument, which another actor may have computed.
    is_of_another = isinstance(actor, ActorHandle) and error.actor_id != actor._actor_id.hex()
    return None if is_of_another and error.actor_id else error
