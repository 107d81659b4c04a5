"""ActorPool: distributes calls over a set of actors, one call per actor at a time."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zray import api, errors
from zray.actor import ActorHandle
from zray.client import global_state
from zray.refs import ObjectRef

Call = Callable[[Any, Any], Any]
"""Takes an actor and a value, and returns a ref, or a list of refs for several returns."""


class _Queue(deque[Any]):
    """A deque with the pop(index) of a list, which subclasses written for Ray's pool call."""

    def pop(self, index: int = -1) -> Any:
        item = self[index]
        del self[index]
        return item


class ActorPool:
    """A pool that runs each call on the next idle actor.

    An actor leaves the pool when a call to it fails with ActorDiedError. That call is not repeated,
    because it may have run. When the last actor has died, each waiting call fails with
    ActorDiedError until push() adds an actor.

    Args:
        actors: handles to existing actors. They may be of different classes.
    """

    _last_death: errors.ActorDiedError | None = None
    """The error of the actor whose death emptied the pool."""

    def __init__(self, actors: Iterable[Any]) -> None:
        # Subclasses in libraries use these fields, so they have Ray's names and layout.
        self._idle_actors: list[Any] = list(actors)
        self._pending_submits = _Queue()
        """The function and value of each call that waits for an actor."""
        self._future_to_actor: dict[ObjectRef[Any], tuple[int, Any]] = {}
        """The index and actor of each running call, by its first ref."""
        self._index_to_future: dict[int, Any] = {}
        """The ref, or list of refs, of each running call."""
        self._next_task_index = 0
        self._next_return_index = 0

    # -- single calls ----------------------------------------------------------------------------

    def submit(self, fn: Call, value: Any) -> None:
        """Call ``fn(actor, value)`` with an idle actor, or queue the call until one is idle.

        Args:
            fn: a function that returns a ref, such as ``lambda actor, value:
                actor.double.remote(value)``.
            value: the second argument of ``fn``.
        """
        if not self._idle_actors:
            self._pending_submits.append((fn, value))
            return
        actor = self._idle_actors.pop(0)
        try:
            returned = fn(actor, value)
            ref = _first_ref(returned)
            if not isinstance(ref, ObjectRef):
                raise TypeError(
                    f"the function given to an ActorPool returned {returned!r}, not an"
                    " ObjectRef: let it return actor.method.remote(value)"
                )
        except BaseException:
            self._idle_actors.append(actor)
            raise
        self._future_to_actor[ref] = (self._next_task_index, actor)
        self._index_to_future[self._next_task_index] = returned
        self._next_task_index += 1

    def has_next(self) -> bool:
        """Return whether any submitted call has a result that has not been retrieved."""
        return bool(self._future_to_actor or self._pending_submits)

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
        self._next_return_index += 1
        returned = self._finish(ref)
        if timed_out:
            raise errors.GetTimeoutError(
                f"no result within {timeout} s; it is left out", timeout_s=timeout or 0
            )
        return api.get(returned)

    def _next_in_order(self) -> ObjectRef[Any]:
        if not self.has_next():
            raise StopIteration("no more results to get")
        while self._next_return_index not in self._index_to_future:
            if self._next_return_index >= self._next_task_index:
                raise self._empty_pool_error()
            self._next_return_index += 1  # get_next_unordered() has returned this one.
        ref: ObjectRef[Any] = _first_ref(self._index_to_future[self._next_return_index])
        return ref

    def _empty_pool_error(self) -> errors.ZrayError:
        """Return the error for the next waiting call of an empty pool."""
        death = self._last_death
        if death is None:
            return errors.OptionError(
                "every actor was taken out of this pool and calls wait: push() one", option="actors"
            )
        self._pending_submits.pop(0)  # Consume the call, so that a loop over has_next() ends.
        return errors.ActorDiedError(
            f"this call did not run, because the last actor of its pool has died: push() a new one"
            f" and submit the call again. {death}",
            actor_id=death.actor_id,
            reason=death.reason,
        )

    def _next_or_error(self) -> Any:
        ref = global_state.runtime().getter.await_next(
            self._next_in_order(), list(self._future_to_actor)
        )
        return api.get(self._finish(ref))

    def _mark_errors_retrieved(self) -> None:
        """Mark the errors of the running calls as retrieved, because another error ends the map."""
        global_state.runtime().getter.mark_all_retrieved(self._future_to_actor)

    def get_next_unordered(
        self, timeout: float | None = None, ignore_if_timedout: bool = False
    ) -> Any:
        """Return the first result that becomes available.

        The arguments and errors are those of get_next(). With ``ignore_if_timedout``, a timeout
        discards the oldest call.
        """
        if not self.has_next():
            raise StopIteration("no more results to get")
        if not self._future_to_actor:
            raise self._empty_pool_error()
        ready, waiting = api.wait(list(self._future_to_actor), num_returns=1, timeout=timeout)
        if not ready:
            if ignore_if_timedout:
                self._finish(waiting[0])
            raise errors.GetTimeoutError(f"no result within {timeout} s", timeout_s=timeout or 0)
        return api.get(self._finish(ready[0]))

    def _finish(self, ref: ObjectRef[Any]) -> Any:
        """Give a finished call's actor its next call, and return the finished call's refs."""
        index, actor = self._future_to_actor.pop(ref)
        returned = self._index_to_future.pop(index)
        death = _death_of(actor, ref)
        if death is None:
            self._return_actor(actor)
        elif not self._idle_actors and not self._future_to_actor:
            self._last_death = death
        return returned

    def _return_actor(self, actor: Any) -> None:
        self._idle_actors.append(actor)
        if self._pending_submits:
            self.submit(*self._pending_submits.pop(0))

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
        while self._future_to_actor:
            self._finish(next(iter(self._future_to_actor)))
        if self._last_death is not None:
            self._pending_submits.clear()

    # -- membership ------------------------------------------------------------------------------

    def has_free(self) -> bool:
        """Return whether an actor is idle and no call is queued."""
        return bool(self._idle_actors) and not self._pending_submits

    def pop_idle(self) -> Any:
        """Remove an idle actor from the pool and return it, or return None if all are busy."""
        return self._idle_actors.pop(0) if self.has_free() else None

    def push(self, actor: Any) -> None:
        """Add an actor to the pool. Raise ValueError if it is already a member."""
        if actor in self._idle_actors or any(
            actor == busy for _index, busy in self._future_to_actor.values()
        ):
            raise ValueError("this actor is in the pool already")
        self._last_death = None
        self._return_actor(actor)


def _first_ref(returned: Any) -> Any:
    """Return the ref to wait for. All returns of a call arrive together, so the first is enough."""
    return returned[0] if isinstance(returned, list) and returned else returned


def _death_of(actor: Any, ref: ObjectRef[Any]) -> errors.ActorDiedError | None:
    """Return the error of a call if it shows that this actor is permanently dead."""
    error = ref.exception() if ref.client.waiter.has_error(ref.key) else None
    if not isinstance(error, errors.ActorDiedError):
        return None
    # A call also fails with the error of an argument, which another actor may have computed.
    is_of_another = isinstance(actor, ActorHandle) and error.actor_id != actor._actor_id.hex()
    return None if is_of_another and error.actor_id else error
