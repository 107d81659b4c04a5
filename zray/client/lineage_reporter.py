"""Reports the lineage that the node cannot observe.

The node sees the arguments of the tasks that it queues (protocol/arguments.py), but not those of
actor calls, actor creations or tasks on leased workers, nor which task submitted which. This module
sends records of those in batches: half a second after the first record, or when the node is
queried. It holds no references and never blocks a call. Excess records are dropped and counted.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.protocol import messages
from zray.protocol.arguments import references_in_batch
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_LINGER_S,
    ORIGINS_BATCH_MAX,
    ORIGINS_CALLS_MAX,
    ORIGINS_NOTE_BYTES_MAX,
    ORIGINS_UNSENT_MAX,
)
from zray.protocol.packing import packb

if TYPE_CHECKING:
    from zray.client.task_context import Execution
    from zray.session.batches import TaskBatch
    from zray.session.reference_counter import Key

_REFS_MAX = ORIGINS_NOTE_BYTES_MAX // 32
"""The maximum number of refs or child tasks in one record."""


class _Run:
    """A running task that has submitted others. Its list of children grows while it runs."""

    __slots__ = ("children", "execution", "identity", "told")

    def __init__(self, execution: Execution, children: list[int]) -> None:
        self.execution = execution
        self.identity = execution.client, execution.at()
        self.children = children
        self.told = 0

    def news(self) -> Iterator[tuple[Any, ...]]:
        """Yield records for the children that have not been reported."""
        client, number = self.identity
        count = len(self.children)
        while self.told < count:
            part = self.children[self.told : min(count, self.told + _REFS_MAX)]
            self.told += len(part)
            yield object_id(client, number), part


class Origins:
    """The unsent lineage records of one process. Appending is atomic, so it needs no lock.

    A record is either (number, callee, refs) or (parent task id, child numbers). The callee is the
    number of a task class, the name of an actor class, or (actor, method). A map appears among the
    children as the negative number of its batch.
    """

    def __init__(self, sender: Sender, timers: Timers) -> None:
        self._sender = sender
        self._timers = timers
        self._notes: list[tuple[Any, ...]] = []
        self._runs: list[_Run] = []
        self._reminded = False
        self._dropped = 0
        self._sending = threading.Lock()

    def is_crowded(self) -> bool:
        """Return whether too many call records are waiting. If so, count one as dropped."""
        if len(self._notes) < ORIGINS_CALLS_MAX:
            return False
        self._dropped += 1
        return True

    def called(self, number: int, callee: Any, refs: Sequence[Key]) -> None:
        """Record that a call or an actor creation depends on these keys."""
        self._add((number, callee, refs if len(refs) <= _REFS_MAX else refs[:_REFS_MAX]))

    def leased(self, batch: TaskBatch) -> None:
        """Record the dependencies of a batch that goes directly to a leased worker."""
        payload, class_number = batch.payload, batch.task_class.number
        if batch.count == 1 and len(payload) <= ORIGINS_NOTE_BYTES_MAX:
            self._add((batch.first, class_number, payload))  # The reader extracts the refs.
        elif batch.count == 1 or not self.is_crowded():
            for item, refs in references_in_batch(payload, is_map=False):
                self.called(batch.first + item, class_number, refs)

    def submits(self, execution: Execution, children: list[int]) -> None:
        """Start tracking a parent task, which appends its further submissions to `children`."""
        if len(self._runs) < ORIGINS_CALLS_MAX:
            self._runs.append(_Run(execution, children))
        else:
            self._dropped += 1
        self._remind()

    def submitted(self, execution: Execution, number: int) -> None:
        """Record a child of one map item. The items of a range share one list of children."""
        self._add((execution.task_id, (number,)))

    def _add(self, record: tuple[Any, ...]) -> None:
        if len(self._notes) < ORIGINS_UNSENT_MAX:
            self._notes.append(record)
        else:
            self._dropped += 1
        self._remind()

    def _remind(self) -> None:
        # Call this after appending: send() clears the flag before it reads the records.
        if not self._reminded:
            self._reminded = True
            self._timers.report_in(EVENTS_LINGER_S)

    def send(self) -> None:
        """Send the buffered records (any thread)."""
        if not (self._notes or self._runs or self._dropped):
            return
        with self._sending:
            self._reminded = False
            count = len(self._notes)
            records = self._notes[:count]
            del self._notes[:count]
            for parent in self._runs[:]:
                # Check this before reading the list.
                is_finished = parent.execution.children is not parent.children
                records.extend(parent.news())
                if is_finished:
                    self._runs.remove(parent)
            dropped, self._dropped = self._dropped, 0
            for start in range(0, len(records), ORIGINS_BATCH_MAX):
                batch = records[start : start + ORIGINS_BATCH_MAX]
                self._sender.notify(messages.ORIGINS, packb(batch), dropped)
                dropped = 0
            if dropped:
                self._sender.notify(messages.ORIGINS, packb([]), dropped)
