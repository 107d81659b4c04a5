"""Counts a session's unfinished calls, refuses new ones, and fails those that cannot finish.

A refused call does not raise from .remote(), which would end the program's loop. It returns a
reference that holds the error, so the program handles it in its callback or await like any other
failure.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.core_worker import CoreWorker
from zray.client.hooks import is_unmetered
from zray.protocol import outcome
from zray.protocol.ids import return_number, task_number_of
from zray.serialization.exceptions import encode_exception
from zray.session.reference_counter import RefKey

_log = logging.getLogger("zray")
_WARNING_INTERVAL_S = 10.0


class Admission:
    """The admission control of one session.

    Args:
        in_flight_max: the limit on unfinished tasks and actor calls, or None.
    """

    def __init__(self, runtime: CoreWorker, in_flight_max: int | None) -> None:
        self._runtime = runtime
        self._session = runtime.session
        self._in_flight_max = in_flight_max
        self._in_flight_bound = 0
        """An upper bound of in_flight(), which saves counting while the limit is far away."""
        self._is_guarding = False
        self.rejection: Callable[[], errors.ZrayError] | None = None
        """If set, every call is refused with the error that this returns."""
        self.refused = 0
        self._warn_at = 0.0
        runtime.connection.keeps_results = True
        if in_flight_max is not None:
            self._guard()

    def in_flight(self) -> int:
        """Return the number of tasks and actor calls that have no outcome yet."""
        session, tasks = self._session, self._session.tasks
        with self._runtime.lock:
            return (
                session.actors.work_count
                + len(session.resolver.tasks)
                + len(tasks.ready)
                + sum(len(each.open_calls) for each in tasks.open.values())
                + sum(batch.done.count(0) for batch in tasks.batches.values())
                + sum(batch.count for batch in session.resolver.maps.values())
            )

    def has_capacity(self) -> bool:
        limit = self._in_flight_max
        if limit is not None and self._in_flight_bound >= limit:
            libraries = (*self._runtime.libraries.values(),)
            unmetered = sum(library.unmetered_calls() for library in libraries)
            self._in_flight_bound = self.in_flight() - unmetered
        return limit is None or self._in_flight_bound < limit

    def unfinished(self) -> set[int]:
        """Return the numbers of the unfinished tasks and calls, except the items of maps."""
        with self._runtime.lock:
            return {
                number
                for number, _returns in self._unfinished()
                if number not in self._session.watches
            }

    def _unfinished(self) -> Iterator[tuple[int, int]]:
        session, tasks = self._session, self._session.tasks
        for number, route in session.actors.by_number.items():
            yield number, route.pending[number].returns
        for number, waiting in session.resolver.tasks.items():
            yield number, waiting.task_class.returns
        for number, (task_class, *_rest) in tasks.ready.items():
            yield number, task_class.returns
        for task_class in tasks.open.values():
            for item in range(len(task_class.open_calls)):
                yield task_class.open_first + item, task_class.returns
        for batch in tasks.batches.values():
            for low, high in batch.missing() if batch.values is None else ():
                for item in range(low, high):
                    yield batch.first + item, batch.task_class.returns

    # -- refusing calls --------------------------------------------------------------------------

    def _guard(self) -> None:
        """Wrap the functions that submit calls. Sessions without a limit pay nothing."""
        if not self._is_guarding:
            self._is_guarding = True
            tasks, actors = self._runtime.tasks, self._runtime.actors
            vars(tasks)["submit"] = partial(self._admit, tasks.submit)
            vars(tasks)["submit_map"] = partial(self._admit_map, tasks.submit_map)
            vars(actors)["call_encoded"] = partial(self._admit, actors.call_encoded)

    def _admit(self, submit: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.rejection is not None:
            raise self.rejection()
        if is_unmetered.get():
            return submit(*args, **kwargs)
        if not self.has_capacity():
            raise errors.PendingCallsLimitError(
                f"max_in_flight={self._in_flight_max} calls have no result yet, so this one was not"
                " sent. Check embedded.has_capacity or await embedded.wait_for_capacity() directly"
                " before each call, or raise the limit",
                limit=self._in_flight_max or 0,
            )
        self._in_flight_bound += 1
        return submit(*args, **kwargs)

    def _admit_map(self, submit: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        refs = self._admit(submit, *args, **kwargs)
        self._in_flight_bound += len(refs)
        return refs

    def reject_all(self, rejection: Callable[[], errors.ZrayError]) -> None:
        self.rejection = rejection
        self._guard()

    def lift_limits(self) -> None:
        """Admit the calls that zray itself makes at shutdown."""
        self.rejection = self._in_flight_max = None

    def failed_call(self, error: errors.ZrayError, returns: int) -> int:
        """Return the number of a new call whose outcome is `error`."""
        if isinstance(error, errors.PendingCallsLimitError):
            if self._in_flight_max is None:
                raise error  # The actor's max_pending_calls, which raises in every other program.
            self._warn(error)
        runtime, unhandled = self._runtime, self._session.references.unhandled_errors
        # The outcome is unique, so that retrieving one refusal does not excuse the others.
        result = _outcome_of(error, f"refused call {self.refused}")
        with runtime.lock:
            number = self._session.tasks.take_numbers()
            if returns == STREAMING:
                self._session.streams.start(number)
            for key in _keys_of(number, returns):
                runtime.results[key] = result
                unhandled.record(key, result)
        self.refused += 1
        if runtime.connection.closed:
            runtime.sender.flush()  # No timer collects the dropped references of a lost session.
        else:
            runtime.sender.flush_soon()
        return number

    def _warn(self, error: errors.ZrayError) -> None:
        """Log a refusal now and then, because the program may handle it in silence."""
        if (now := time.monotonic()) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_S
            _log.warning("zray: a call was refused: %s", error)

    # -- ending the session ----------------------------------------------------------------------

    def cancel_awaited_calls(self) -> None:
        """Cancel the actor calls that have waiters. Tasks end with the job, but actors may not."""
        with self._runtime.lock:
            awaited = {task_number_of(key) for key in self._session.callbacks if type(key) is int}
            numbers = sorted(awaited & self._session.actors.by_number.keys())
        for number in numbers:
            self._runtime.tasks.cancel_number(number, recursive=True, is_implicit=True)

    def fail_unfinished(self, error: errors.ZrayError) -> None:
        """Make `error` the outcome of all unfinished calls, and notify every waiter."""
        session, result = self._session, _outcome_of(error)
        with self._runtime.lock:
            session.references.collect()  # It finds the one-way calls, which a warning counts.
            for number, returns in self._unfinished():
                for key in _keys_of(number, returns):
                    session.results.setdefault(key, result)
            session.results.update(dict.fromkeys(session.callbacks, result))
            waiters = [waiter for group in session.callbacks.values() for waiter in group]
            session.callbacks.clear()
        for waiter in waiters:
            waiter()

    def fail_stored_results(self, error: errors.ZrayError) -> None:
        """Replace the results that need the node. Errors and small plain values stay readable."""
        references, results, failure = self._session.references, self._session.results, None
        with self._runtime.lock:
            for key, result in results.items():
                if result[0] != outcome.ERROR and (
                    type(key) is not int
                    or key in references.registered
                    or key in references.contained
                    or result[0] in (outcome.STORED, outcome.REMOTE)
                ):
                    results[key] = failure = failure or _outcome_of(error)


def _keys_of(number: int, returns: int) -> Iterable[RefKey]:
    return (return_number(number, index) for index in range(max(1, returns)))


def _outcome_of(error: errors.ZrayError, where: str = "zray.embed") -> bytes:
    return outcome.error(encode_exception(error.with_traceback(None), where=where))
