"""Finds out when no retry can submit a finished child task again, so actors may forget its calls.

That needs a receipt for each ancestor, outermost first, and then one for the child. An ancestor may
run for hours, so the worker polls with exponential backoff. A child of a dead attempt never gets
all its receipts, because one of their senders is dead. The child of the retry reports in its place.
"""

import threading
import time
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from zray.client.core_worker import CoreWorker
from zray.net.endpoints import ipc_endpoint
from zray.protocol import knobs, messages
from zray.protocol.ids import ObjectId, ProcessId, number_of, owner_of
from zray.protocol.method_names import ParentId
from zray.protocol.rows import CallingTask

_POLL_S_MIN = 0.05
_POLL_S_MAX = knobs.tunes(10.0)
"""The longest interval at which a worker asks whether the ancestors of its tasks have finished."""
_SILENCE_S = 60.0
"""A submitter that does not answer for this long counts as dead. The actors then keep the calls
until the origin ends."""
_TASKS_MAX = knobs.tunes(1024, tiny=1)
"""The number of tasks in one question to a submitter."""


class _Child(NamedTuple):
    parent_id: ParentId
    actors: list[bytes]
    later: list[ObjectId]
    """The tasks whose receipts it needs after the present one."""


class AncestorReceipts:
    """The finished child tasks of one worker. `finish` takes a parent id and its actors."""

    def __init__(
        self, runtime: CoreWorker, finish: Callable[[ParentId, list[bytes]], None]
    ) -> None:
        self._runtime, self._finish = runtime, finish
        self._lock = threading.Lock()
        self._waiting: dict[ProcessId, dict[ObjectId, list[_Child]]] = {}
        """The children by the submitter and the id of the task whose receipt they need next."""
        self._asked_at: dict[ProcessId, float] = {}
        """The time of the oldest unanswered question to each submitter."""
        self._interval_s = _POLL_S_MIN

    def add(self, parent_id: ParentId, actors: list[bytes], tasks: list[ObjectId]) -> None:
        """Finish a child after the receipts of these tasks have arrived in order (any thread)."""
        if not tasks:
            self._finish(parent_id, actors)
            return
        with self._lock:
            of_submitter = self._waiting.setdefault(owner_of(tasks[0]), {})
            if tasks[0] not in of_submitter:
                self._interval_s = _POLL_S_MIN
            of_submitter.setdefault(tasks[0], []).append(_Child(parent_id, actors, tasks[1:]))
        self._schedule()

    def on_receipt(self, submitter: ProcessId, tasks: list[CallingTask]) -> None:
        """Handle the rows of a RECEIPT that answer this object's questions (any thread)."""
        with self._lock:
            self._asked_at.pop(submitter, None)
            of_submitter = self._waiting.get(submitter, {})
            children = [child for each in tasks for child in of_submitter.pop(each.parent, ())]
            if children:
                self._interval_s = _POLL_S_MIN
            if not of_submitter:
                self._waiting.pop(submitter, None)
        for child in children:
            self.add(*child)
        self._schedule()

    def _schedule(self) -> None:
        timers, at = self._runtime.timers, time.monotonic() + self._interval_s
        with self._runtime.lock:
            if self._waiting and timers.alarms.get(self._ask, at) >= at:
                timers.set_alarm(self._ask, at)

    def _ask(self) -> None:
        """Send ASK_RECEIPT to each submitter that has answered the last one (I/O thread)."""
        runtime, now = self._runtime, time.monotonic()
        questions: dict[ProcessId, list[CallingTask]] = {}
        with self._lock:
            self._interval_s = min(2 * self._interval_s, _POLL_S_MAX)
            for submitter, tasks in [*self._waiting.items()]:
                if submitter not in self._asked_at:
                    self._asked_at[submitter] = now
                    first = islice(tasks, _TASKS_MAX)
                    questions[submitter] = [CallingTask(number_of(x), x, []) for x in first]
                elif now > self._asked_at[submitter] + _SILENCE_S:
                    del self._waiting[submitter], self._asked_at[submitter]
        with runtime.lock:
            for submitter, rows in questions.items():
                endpoint = ipc_endpoint(runtime.connection.directory, submitter.hex())
                runtime.session.outbox.connect(submitter, endpoint)
                runtime.session.outbox.message(submitter, messages.AskReceipt(rows))
        runtime.sender.flush()
        self._schedule()
