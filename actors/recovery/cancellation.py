"""Keeps the cancellation and the deadline of a journaled actor's call from its outgoing calls.

The state of such a call commits, so the calls that it has made must stand too, and so must the
tasks that compute their arguments. The method may go on after a cancellation, and pass on any
result that it holds. Its other work is therefore *spared* until it waits for it, or ends.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain
from math import inf

from zray.client.core_worker import CoreWorker
from zray.client.deadlines import SPARED_S
from zray.protocol.ids import task_number_of
from zray.session.reference_counter import RefKey

from .. import current_task


class Cancellations:
    """The children of the cancelled calls of one process's journaled actors."""

    def __init__(self, runtime: CoreWorker, first_numbers: Callable[[], Iterable[int]]) -> None:
        self._first_numbers = first_numbers
        """Returns the lowest number that each running call may have submitted."""
        self._runtime, self._session = runtime, runtime.session
        self._spared: list[int] = []

    def cancel_children(self, children: Iterable[int]) -> None:
        """Do as current_task.cancel_children() does, now or later (I/O thread)."""
        with self._runtime.lock:
            self._session.references.collect()
            self._spared += [each for each in children if not self._is_one_way(each)]
        self._cancel_unneeded()

    def _is_one_way(self, number: int) -> bool:
        if (route := self._session.actors.by_number.get(number)) is None:
            return number in self._session.timers  # It is a part of the state.
        call = route.pending[number]
        is_dropped = self._session.references.is_dropped(number, call.returns)
        return call.returns >= 0 and (route.is_journaled or call.is_held or is_dropped)

    def _cancel_unneeded(self) -> None:
        with self._runtime.lock:
            self._session.references.collect()
            is_spared, due, spared = self.spared(), list[int](), list[int]()
            for each in self._spared:
                if each < 0 or self._session.name_of(each):
                    (spared if each > 0 and is_spared(each) else due).append(each)
            self._spared = spared
            if spared:
                self._runtime.timers.set_alarm(self._cancel_unneeded, time.monotonic() + SPARED_S)
        current_task.cancel_children(self._runtime, due)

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
            needed, awaited, first_of_running = survey()
            is_held = number >= first_of_running and not session.references.is_dropped(number, 1)
            return number in needed or (is_held and number not in awaited)

        return is_spared


def _numbers_of(ref_keys: Iterable[RefKey]) -> set[int]:
    return {task_number_of(each) for each in ref_keys if type(each) is int}
