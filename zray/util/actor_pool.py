"""ActorPool: calls spread over a few actors, each busy with one at a time.

What    submit and get_next[_unordered], map and map_unordered, push and pop_idle, as in Ray.
Never   makes or ends an actor: the pool is given its actors.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zray import _global_state, api, errors
from zray.actor import ActorHandle
from zray.refs import ObjectRef

Call = Callable[[Any, Any], Any]
"""Returns a ref, or of a method with several returns the list of its refs."""


class ActorPool:
    """A pool of actors.

    An actor leaves the pool when a call to it fails with ActorDiedError. That call is not repeated,
    because it may have run. When the last actor has died, each waiting call fails with
    ActorDiedError until push() adds an actor.

    Args:
        actors: handles, of any classes that have the methods called.
    """

    def __init__(self, actors: Iterable[Any]) -> None:
        self._idle: deque[Any] = deque(actors)
        self._waiting: deque[tuple[Call, Any]] = deque()
        self._busy: dict[ObjectRef[Any], tuple[int, Any, Any]] = {}
        """Number, actor, and what its call returned, by the first ref of that."""
        self._by_index: dict[int, ObjectRef[Any]] = {}
        self._next_submitted = 0
        self._next_returned = 0
        self._last_death: errors.ActorDiedError | None = None
        """The death that has emptied the pool."""

    # -- one by one ----------------------------------------------------------------------------

    def submit(self, fn: Call, value: Any) -> None:
        """Call fn(actor, value) on an idle actor, or as soon as one is idle.

        Args:
            fn: returns a ref, such as ``lambda actor, value: actor.double.remote(value)``.
            value: its second argument.
        """
        if not self._idle:
            self._waiting.append((fn, value))
            return
        actor = self._idle.popleft()
        try:
            made = fn(actor, value)
            # All returns of a call come together: the first one stands for them.
            ref = made[0] if isinstance(made, list) and made else made
            if not isinstance(ref, ObjectRef):
                raise TypeError(
                    f"the function given to an ActorPool returned {made!r}, not an"
                    " ObjectRef: let it return actor.method.remote(value)"
                )
        except BaseException:
            self._idle.append(actor)
            raise
        self._busy[ref] = (self._next_submitted, actor, made)
        self._by_index[self._next_submitted] = ref
        self._next_submitted += 1

    def has_next(self) -> bool:
        """Return whether a result has not been taken yet."""
        return bool(self._busy or self._waiting)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Return the next result in the order of submit().

        Args:
            timeout: seconds to wait at most; None waits for ever.
            ignore_if_timedout: leave out a result that is late, and free its actor.

        Raises:
            StopIteration: nothing is under way.
            GetTimeoutError: (a TimeoutError) the result is not there in time.
            The error of the call; its actor is free for the next one all the same.
        """
        ref = self._next_in_order()
        late = not api.wait([ref], timeout=timeout)[0]
        if late and not ignore_if_timedout:
            raise errors.GetTimeoutError(f"no result within {timeout} s", timeout_s=timeout or 0)
        self._next_returned += 1
        made = self._done(ref)
        if late:
            raise errors.GetTimeoutError(
                f"no result within {timeout} s; it is left out", timeout_s=timeout or 0
            )
        return api.get(made)

    def _next_in_order(self) -> ObjectRef[Any]:
        if not self.has_next():
            raise StopIteration("no more results to get")
        while self._next_returned not in self._by_index:
            if self._next_returned >= self._next_submitted:
                raise self._without_actors()
            self._next_returned += 1  # Taken by get_next_unordered.
        return self._by_index[self._next_returned]

    def _without_actors(self) -> errors.ZrayError:
        """Return the error for the next waiting call of an empty pool."""
        death = self._last_death
        if death is None:
            return errors.OptionError(
                "every actor was taken out of this pool and calls wait: push() one", option="actors"
            )
        self._waiting.popleft()  # A loop over has_next() has to end.
        return errors.ActorDiedError(
            f"this call did not run, because the last actor of its pool has died: push() a new one"
            f" and submit the call again. {death}",
            actor_id=death.actor_id,
            reason=death.reason,
        )

    def _next_or_error(self) -> Any:
        ref = _global_state.runtime().getter.await_next(self._next_in_order(), list(self._busy))
        return api.get(self._done(ref))

    def _raised(self) -> None:
        """An error ends a map, and stands for those of the calls that are under way."""
        _global_state.runtime().getter.heard_for(self._busy)

    def get_next_unordered(
        self, timeout: float | None = None, ignore_if_timedout: bool = False
    ) -> Any:
        """Return whichever result comes first. Arguments and errors as get_next().

        With ``ignore_if_timedout`` a late result is that of the oldest call.
        """
        if not self.has_next():
            raise StopIteration("no more results to get")
        if not self._busy:
            raise self._without_actors()
        ready, waiting = api.wait(list(self._busy), num_returns=1, timeout=timeout)
        if not ready:
            if ignore_if_timedout:
                self._done(waiting[0])
            raise errors.GetTimeoutError(f"no result within {timeout} s", timeout_s=timeout or 0)
        return api.get(self._done(ready[0]))

    def _done(self, ref: ObjectRef[Any]) -> Any:
        """Give its actor the next call; returns what the call had returned, to get."""
        index, actor, made = self._busy.pop(ref)
        del self._by_index[index]
        death = _death_of(actor, ref)
        if death is None:
            self._return(actor)
        elif not self._idle and not self._busy:
            self._last_death = death
        return made

    def _return(self, actor: Any) -> None:
        self._idle.append(actor)
        if self._waiting:
            self.submit(*self._waiting.popleft())

    # -- many ----------------------------------------------------------------------------------

    def map(self, fn: Call, values: Iterable[Any]) -> Iterator[Any]:
        """Yield the results of fn(actor, value) for each value, in order.

        All calls are submitted at once; results of earlier submits are dropped. Raises as soon as
        a call has failed, also while an earlier one is waited for.
        """
        self._drain()
        for value in values:
            self.submit(fn, value)
        return self._results(self._next_or_error)

    def map_unordered(self, fn: Call, values: Iterable[Any]) -> Iterator[Any]:
        """Yield the results of fn(actor, value) for each value, as they come."""
        self._drain()
        for value in values:
            self.submit(fn, value)
        return self._results(self.get_next_unordered)

    def _results(self, take: Callable[[], Any]) -> Iterator[Any]:
        while self.has_next():
            try:
                value = take()
            except BaseException:
                self._raised()
                raise
            yield value

    def _drain(self) -> None:
        """Leave out what was submitted before, and wait for none of it: it may take long."""
        while self._busy:
            self._done(next(iter(self._busy)))
        if self._last_death is not None:
            self._waiting.clear()

    # -- members -------------------------------------------------------------------------------

    def has_free(self) -> bool:
        """Return whether an actor is idle and nothing waits for one."""
        return bool(self._idle) and not self._waiting

    def pop_idle(self) -> Any:
        """Take an idle actor out of the pool and return it; None where all are busy."""
        return self._idle.popleft() if self.has_free() else None

    def push(self, actor: Any) -> None:
        """Add an actor.

        Raises ValueError where it is in the pool already.
        """
        if actor in self._idle or any(actor == busy for _index, busy, _made in self._busy.values()):
            raise ValueError("this actor is in the pool already")
        self._last_death = None
        self._return(actor)


def _death_of(actor: Any, ref: ObjectRef[Any]) -> errors.ActorDiedError | None:
    """Return the error of a call if it shows that this actor is dead for good."""
    error = ref.exception() if ref.client.waiter.has_error(ref.key) else None
    if not isinstance(error, errors.ActorDiedError):
        return None
    # A call also fails with the error of an argument, which another actor may have computed.
    is_of_another = isinstance(actor, ActorHandle) and error.actor_id != actor._actor_id.hex()
    return None if is_of_another and error.actor_id else error
