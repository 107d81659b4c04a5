"""Keeps the cancellation and the deadline of a journaled actor's call from its outgoing calls.

The state of such a call commits, so the calls that it has made must stand too, and so must the
tasks that compute their arguments. The method may go on after a cancellation, and pass on any
result that it holds. Its other work is therefore *spared* until it waits for it, or ends.

A method that has called a journaled actor or begun a step *outlives its caller*. An implicit
cancellation, which is a deadline or the caller's departure, then stops neither it nor its work.
"""

import time
from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain
from math import inf

from zray.client.deadlines import SPARED_S
from zray.protocol.deadlines import without_inherited
from zray.protocol.ids import task_number_of
from zray.session.reference_counter import RefKey

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.instance import Instance


class Cancellations:
    """The children of the cancelled calls of one process's journaled actors."""

    def __init__(
        self, context: ExecutionContext, first_numbers: Callable[[], Iterable[int]]
    ) -> None:
        self._first_numbers = first_numbers
        """Returns the lowest number that each running call may have submitted."""
        self._runtime, self._session = context.runtime, context.runtime.session
        self._started_calls = context.started_calls
        self._spared: dict[int, bool] = {}
        """Whether the cancellation of each child is implicit."""
        self._lasting: set[int] = set()
        """The work that calls had started before they came to outlive their callers."""

    def outlive_caller(self, instance: Instance, call: ActorCall) -> None:
        """Let a running call finish, whatever happens to its caller (any thread)."""
        current_task.raise_if_stop_due()
        if call.outlives_caller or (running := call.execution) is None:
            return
        with instance.lock:
            call.outlives_caller = True
            self._started_calls.mark_open(call, is_open=True)
            if call.is_revocable and running.exit_request is None:
                call.is_cancelled, running.cancelled, running.abandoned_at = False, -1, 0.0
            elif running.deadline is not None:
                running.abandoned_at = running.deadline
            running.deadline = None
        if running.children and running.abandoned_at < inf and not call.is_cancelled:
            self._lift_deadlines(running.children)

    def _lift_deadlines(self, children: list[int]) -> None:
        with self._runtime.lock:
            self._lasting.update(current_task.numbers_of(self._runtime, children))
            for number in children:
                self._spared.pop(number, None)
                route = self._session.actors.by_number.get(number)
                if route is not None and (sent := route.pending[number]).deadline is not None:
                    sent.deadline = without_inherited(sent.deadline)
            self._check_later()

    def cancel_children(self, children: Iterable[int], is_implicit: bool) -> None:
        """Do as current_task.cancel_children() does, now or later (I/O thread)."""
        with self._runtime.lock:
            self._session.references.collect()
            self._spared |= {each: is_implicit for each in children if not self._is_one_way(each)}
            if not is_implicit:
                self._lasting -= self._spared.keys()
        self._cancel_unneeded()

    def _check_later(self) -> None:
        self._runtime.timers.set_alarm(self._cancel_unneeded, time.monotonic() + SPARED_S)

    def _is_one_way(self, number: int) -> bool:
        if (route := self._session.actors.by_number.get(number)) is None:
            return number in self._session.timers  # It is a part of the state.
        call = route.pending[number]
        is_dropped = self._session.references.is_dropped(number, call.returns)
        return call.returns >= 0 and (route.is_journaled or call.is_held or is_dropped)

    def _cancel_unneeded(self) -> None:
        with self._runtime.lock:
            self._session.references.collect()
            self._lasting = {*filter(self._session.name_of, self._lasting)}
            is_spared, due, spared = self.spared(), dict[int, bool](), dict[int, bool]()
            for each, is_implicit in self._spared.items():
                if each < 0 or self._session.name_of(each):
                    (spared if each > 0 and is_spared(each) else due)[each] = is_implicit
            self._spared = spared
            if spared or self._lasting:
                self._check_later()
        for each, is_implicit in due.items():
            current_task.cancel_children(self._runtime, [each], is_implicit)

    def spared(self) -> Callable[[int], bool]:
        """Return a test for pending tasks and calls. It needs the session's lock."""
        session = self._session

        @cache
        def survey() -> tuple[set[int], set[int], float]:
            calls = [each for each in session.actors.by_number if self._is_one_way(each)]
            threads = (keys for keys, _is_strict in [*self._runtime.receiver.awaited.values()])
            awaited = chain(session.callbacks, session.parked, *threads)
            needed = session.resolver.with_dependencies(calls)
            return (
                _numbers_of(needed),
                _numbers_of(awaited),
                min(self._first_numbers(), default=inf),
            )

        def is_spared(number: int) -> bool:
            if number in self._lasting:
                return True
            needed, awaited, first_of_running = survey()
            is_held = number >= first_of_running and not session.references.is_dropped(number, 1)
            return number in needed or (is_held and number not in awaited)

        return is_spared


def _numbers_of(ref_keys: Iterable[RefKey]) -> set[int]:
    return {task_number_of(each) for each in ref_keys if type(each) is int}
