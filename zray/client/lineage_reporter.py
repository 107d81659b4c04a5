"""Reports the lineage that the node cannot observe.

The node sees the arguments of the tasks that it queues (protocol/arguments.py), but not those of
actor calls, actor creations or tasks on leased workers, nor which task submitted which. This module
sends records of those in batches: half a second after the first record, or when the node is
queried. It holds no references and never blocks a call. Excess records are dropped and counted.
"""

import threading
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.protocol import knobs, messages
from zray.protocol.arguments import references_in_batch
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_DELAY_S,
    LINEAGE_BATCH_MAX,
    LINEAGE_CALLS_MAX,
    LINEAGE_RECORD_BYTES_MAX,
    LINEAGE_UNSENT_MAX,
)
from zray.protocol.packing import packb

if TYPE_CHECKING:
    from zray.client.task_context import Execution
    from zray.session.batches import TaskBatch
    from zray.session.reference_counter import RefKey

_REF_BYTES = 32
"""The most bytes that a ref or a child task takes in a record."""


class _Parent:
    """A running task that has submitted others. Its list of children grows while it runs."""

    __slots__ = ("children", "execution", "reported", "task")

    def __init__(self, execution: Execution, children: list[int]) -> None:
        self.execution = weakref.ref(execution)
        """A concurrent call has an execution of its own, which ends by being dropped."""
        self.task = execution.submitter, execution.current_number()
        self.children = children
        self.reported = 0

    def new_records(self) -> Iterator[tuple[Any, ...]]:
        """Yield records for the children that have not been reported."""
        client, number = self.task
        count = len(self.children)
        while self.reported < count:
            end = min(count, self.reported + LINEAGE_RECORD_BYTES_MAX // _REF_BYTES)
            part = self.children[self.reported : end]
            self.reported += len(part)
            yield object_id(client, number), part


class LineageReporter:
    """The unsent lineage records of one process. Appending is atomic, so it needs no lock.

    A record is either (number, callee, refs) or (parent task id, child numbers). The callee is the
    number of a task class, the name of an actor class, or (actor, method). A map appears among the
    children as the negative number of its batch.
    """

    def __init__(self, sender: Sender, timers: Timers) -> None:
        self._sender = sender
        self._timers = timers
        self._records: list[tuple[Any, ...]] = []
        self._parents: list[_Parent] = []
        self._is_scheduled = False
        self._dropped = 0
        self._sending = threading.Lock()

    def drop_if_full(self) -> bool:
        """Return whether too many call records are waiting. If so, count one as dropped."""
        if len(self._records) < LINEAGE_CALLS_MAX:
            return False
        self._dropped += 1
        return True

    def record_call(self, number: int, callee: Any, refs: Sequence[RefKey]) -> None:
        """Record that a call or an actor creation depends on these keys."""
        if len(refs) * _REF_BYTES > LINEAGE_RECORD_BYTES_MAX:
            knobs.reached("LINEAGE_RECORD_BYTES_MAX")
            refs = refs[: LINEAGE_RECORD_BYTES_MAX // _REF_BYTES]
            self._dropped += 1
        self._add((number, callee, refs))

    def record_leased_batch(self, batch: TaskBatch) -> None:
        """Record the dependencies of a batch that goes directly to a leased worker."""
        payload, class_number = batch.payload, batch.task_class.number
        if batch.count == 1 and len(payload) <= LINEAGE_RECORD_BYTES_MAX:
            self._add((batch.first, class_number, payload))  # The reader extracts the refs.
        elif batch.count == 1 or not self.drop_if_full():
            for item, refs in references_in_batch(payload, is_map=False):
                self.record_call(batch.first + item, class_number, refs)

    def track_parent(self, execution: Execution, children: list[int]) -> None:
        """Start tracking a parent task, which appends its further submissions to `children`."""
        if len(self._parents) < LINEAGE_CALLS_MAX:
            self._parents.append(_Parent(execution, children))
        else:
            self._dropped += 1
        self._schedule_send()

    def record_map_child(self, execution: Execution, number: int) -> None:
        """Record a child of one map item. The items of a range share one list of children."""
        self._add((execution.task_id, (number,)))

    def _add(self, record: tuple[Any, ...]) -> None:
        if len(self._records) < LINEAGE_UNSENT_MAX:
            self._records.append(record)
        else:
            self._dropped += 1
        self._schedule_send()

    def _schedule_send(self) -> None:
        # Call this after appending: send() clears the flag before it reads the records.
        if not self._is_scheduled:
            self._is_scheduled = True
            self._timers.report_in(EVENTS_DELAY_S)

    def send(self) -> None:
        """Send the buffered records (any thread)."""
        if not (self._records or self._parents or self._dropped):
            return
        with self._sending:
            self._is_scheduled = False
            count = len(self._records)
            records = self._records[:count]
            del self._records[:count]
            for parent in self._parents[:]:
                # Check this before reading the list.
                execution = parent.execution()
                is_finished = execution is None or execution.children is not parent.children
                records.extend(parent.new_records())
                if is_finished:
                    self._parents.remove(parent)
            dropped, self._dropped = self._dropped, 0
            # The paths that drop records are hot, so they leave the marks to this one.
            if dropped and count >= LINEAGE_CALLS_MAX:
                knobs.reached("LINEAGE_CALLS_MAX")
            if dropped and count >= LINEAGE_UNSENT_MAX:
                knobs.reached("LINEAGE_UNSENT_MAX")
            if len(records) > LINEAGE_BATCH_MAX:
                knobs.reached("LINEAGE_BATCH_MAX")
            for start in range(0, len(records), LINEAGE_BATCH_MAX):
                batch = records[start : start + LINEAGE_BATCH_MAX]
                self._sender.notify(messages.LineageRecords(packb(batch), dropped))
                dropped = 0
            if dropped:
                self._sender.notify(messages.LineageRecords(packb([]), dropped))
