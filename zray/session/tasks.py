"""Submitted tasks, and what to do when a worker dies.

What    Tasks of one class (function + options) gather in an open batch; a batch is one message
        and one queue entry at the node. A batch of one goes straight to a worker where the caller
        works synchronously (leases.py). Outcomes come from workers directly, so
        when one dies the session asks the node which tasks it no longer has, and sends those again.
Never   reads a clock: the shell says when to flush and when to reconcile.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import msgpack

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.ids import ObjectId, ProcessId, return_number
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX, WORTH_A_WORKER_US
from zray.protocol.packing import pack_bytes, packb
from zray.protocol.specs import TaskSpec

from .batches import MODE_CALLS, MODE_MAP, TaskBatch, TaskClass
from .leases import Leases
from .outbox import Outbox
from .ready_tasks import HeldNumbers, ReadyTasks
from .references import Key, References
from .rounds import Rounds


class Tasks:
    """The tasks that this process submitted. Methods need the session's lock."""

    def __init__(
        self, node: ProcessId, results: dict[Key, bytes], references: References, outbox: Outbox
    ) -> None:
        self.node = node
        self.results = results
        self.references = references
        self.outbox = outbox
        self.next_number = 1
        self.classes: list[TaskClass] = []
        self.open: dict[int, TaskClass] = {}
        self.ready = ReadyTasks()
        self.held_numbers = HeldNumbers(self.take_numbers)
        self.batches: dict[int, TaskBatch] = {}
        self.cancelled: dict[int, bytes] = {}
        """What becomes of tasks that are cancelled at a leased worker, should it give them back."""
        self.leases = Leases(
            outbox,
            references,
            self.batches,
            enqueue=self.enqueue,
            failed=self.failed,
        )
        self.rounds = Rounds(self.leases)
        self.split_values: Callable[[bytes, int], bytes] = lambda values, _item: values
        """Set by the shell: pick one item out of a pickled list, as an outcome."""

    # -- submitting --------------------------------------------------------------------------

    def declare(self, spec: TaskSpec) -> TaskClass:
        """Give a function with its options a number and tell the node."""
        task_class = TaskClass(len(self.classes), spec)
        made = (partial(self.classes.append, task_class),)
        self.outbox.call(messages.DECLARE_CLASS, task_class.number, spec, then=made)
        return task_class

    def take_numbers(self, count: int = 1) -> int:
        """Return the first of ``count`` fresh numbers."""
        first = self.next_number
        self.next_number = first + count
        return first

    def submit(
        self,
        task_class: TaskClass,
        arguments: bytes,
        keep: object,
        inputs: Sequence[ObjectId] = (),
    ) -> int:
        """Add one task to its class's open batch, whose inputs it shares; returns its number."""
        calls = task_class.open_calls
        if inputs != task_class.open_inputs:
            if calls:
                self._close(task_class)
                calls = task_class.open_calls
            task_class.open_inputs = inputs
        if not calls:
            # The block is given back when the batch closes, unless somebody numbered on.
            task_class.open_first = self.next_number
            self.next_number += BATCH_TASKS_MAX
            self.open[task_class.number] = task_class
        number = task_class.open_first + len(calls)
        task_class.open_bytes += len(arguments)
        if keep is not None:
            kept = task_class.open_keep
            if not kept or kept[-1] is not keep:
                kept.append(keep)
        calls.append(arguments)  # Last: from here on it is submitted, whoever is cut off.
        if len(calls) >= task_class.together or task_class.open_bytes >= BATCH_BYTES_MAX:
            self._close(task_class)
        return number

    def submit_numbered(
        self,
        task_class: TaskClass,
        number: int,
        arguments: bytes,
        keep: object,
        inputs: Sequence[ObjectId],
    ) -> None:
        """Submit a task whose number was taken earlier, while it waited for its arguments.

        It leaves with close_ready(), together with those that became ready with it.
        """
        if number not in self.batches:  # Else whoever submitted it was cut off, and comes again.
            self.ready[number] = task_class, arguments, keep, inputs

    def close_ready(self) -> None:
        """Make batches of the tasks that have become ready."""
        for first, tasks in self.ready.batches():
            batch = self.batches.get(first)
            if batch is None:  # Else whoever made it was cut off.
                classes, calls, keeps, inputs = zip(*tasks, strict=True)
                parts = self._parts_of_round(classes[0], len(tasks), inputs[0])
                if parts:
                    self._ready_round(classes[0], first, parts, calls, keeps)
                    continue
                payload = pack_bytes(calls)
                batch = TaskBatch(classes[0], first, len(tasks), MODE_CALLS, payload, [*keeps])
                batch.inputs = inputs[0]
                self._add(batch)
            self.ready.left(first, batch.count)

    def _ready_round(
        self,
        task_class: TaskClass,
        first: int,
        parts: list[slice],
        calls: Sequence[bytes],
        keeps: Sequence[object],
    ) -> None:
        """Divide tasks among leased workers whose arguments have come: new weights, mostly."""
        self.rounds.submitted(task_class, len(calls))
        for part in parts:
            number, count = first + part.start, part.stop - part.start
            payload, keep = pack_bytes(calls[part]), [*keeps[part]]
            batch = TaskBatch(task_class, number, count, MODE_CALLS, payload, keep)
            self.batches[number] = batch
            self.leases.takes_part(batch)
            self.ready.left(number, count)

    def map_batch(
        self, task_class: TaskClass, items: bytes, count: int, keep: list[object]
    ) -> TaskBatch:
        """Return a batch of ``count`` tasks whose arguments lie in one pickled list, unsent."""
        return TaskBatch(task_class, self.take_numbers(count), count, MODE_MAP, items, keep)

    def submit_batch(self, batch: TaskBatch) -> None:
        """Send a batch made by map_batch()."""
        if not batch.sent:
            self._add(batch)

    def watch_item(self, batch: TaskBatch, item: int) -> int:
        """Make one item of a map an object of its own, now or when it arrives."""
        number = batch.first + item
        if item not in batch.watched:
            batch.watched.add(item)
            for low, count, values in batch.values or ():
                if low <= item < low + count:
                    self.references.arrived(number, self.split_values(values, item - low))
        return number

    def abandon(self, batches: list[TaskBatch], made: frozenset[int], chunk: int) -> None:
        """A map's sequence is gone: outcomes that nobody else refers to go with it."""
        for position, batch in enumerate(batches):
            batch.abandoned = True
            batch.values = []
            numbers = range(batch.first, batch.first + batch.count)
            # C code looks at each of a million items. Few have outcomes outside the batch's values.
            for number in filter(self.results.__contains__, numbers):
                if position * chunk + number - batch.first not in made:
                    self.references.garbage.append(number)

    def close_open(self) -> None:
        """Turn every open batch into a message, but for those that wait for a leased worker."""
        self.leases.is_free = False
        classes = list(self.open.values())
        if self.rounds.expected and len(classes) == 1 and self._close_round(classes[0]):
            return
        by_itself = len(classes) == 1 or self._are_of_threads(classes)
        for task_class in classes:
            if self.leases.is_quick and self.leases.gathers(task_class):
                continue
            if by_itself and len(task_class.open_calls) == 1:
                self._close_single(task_class)
            else:
                self._close(task_class, by_itself=by_itself)

    def _close_round(self, task_class: TaskClass) -> bool:
        """Divide the open tasks among leased workers; False: they are no round after all."""
        calls = task_class.open_calls
        parts = self._parts_of_round(task_class, len(calls), task_class.open_inputs)
        if parts:
            for batch in self._batches_of(task_class, [calls[part] for part in parts]):
                self.leases.takes_part(batch)
        return bool(parts)

    def _parts_of_round(
        self, task_class: TaskClass, count: int, inputs: Sequence[ObjectId]
    ) -> list[slice]:
        is_round = self.rounds.expected and not (self.batches or inputs)
        return self.rounds.parts(task_class, count) if is_round else []

    def are_open_and_quick(self) -> bool:
        """Whether tasks wait to be sent that take less than their message does (any thread)."""
        return any(each.each_us < WORTH_A_WORKER_US for each in list(self.open.values()))

    def _are_of_threads(self, classes: list[TaskClass]) -> bool:
        """Whether open tasks may each be that of a thread that waits for it."""
        return sum(len(each.open_calls) for each in classes) <= len(self.leases.threads) + 1

    def _close_apart(self, number: int) -> None:
        """Make batches of one where this task is among the open ones."""
        for task_class in list(self.open.values()):
            if 0 <= number - task_class.open_first < len(task_class.open_calls):
                self._close(task_class, by_itself=True, apart=True)

    def cancel(self, number: int, found: bytes) -> bool:
        """End a task that waits for a leased worker; False: it does not.

        Args:
            number: of the task.
            found: its outcome.
        """
        self._close_apart(number)
        if self.leases.cancel(number, found):
            return True
        batch = self.batch_of(number)
        if batch is not None and batch.target is not None:
            self.cancelled[number] = found
        return False

    def _close_single(self, task_class: TaskClass) -> None:
        """Do as _close() does, for the one task of somebody who waits for it."""
        calls, keep, first = task_class.open_calls, task_class.open_keep, task_class.open_first
        batch = TaskBatch(task_class, first, 1, MODE_CALLS, packb(calls), keep)
        batch.inputs = task_class.open_inputs
        alone = not self.batches
        self.batches[first] = batch
        self._closed(task_class)
        self.rounds.submitted(task_class, 1)
        if self.next_number == first + BATCH_TASKS_MAX:
            self.next_number = first + 1
        if not self._may_lease(batch) or not self.leases.takes(batch, alone=alone):
            self.enqueue(batch, 0, 1)

    def _close(
        self, task_class: TaskClass, *, by_itself: bool = False, apart: bool = False
    ) -> None:
        calls = task_class.open_calls
        parts = [calls]
        if apart:
            parts = [[call] for call in calls]
        elif by_itself and not task_class.open_inputs:
            parts = self.leases.parts(task_class, calls)
        alone = not self.batches
        for batch in self._batches_of(task_class, parts):
            self._send(batch, alone=alone, by_itself=alone or by_itself)

    def _batches_of(self, task_class: TaskClass, parts: list[list[bytes]]) -> Iterable[TaskBatch]:
        """Make a batch of each part of the open tasks; none of them is sent yet."""
        keep, first = task_class.open_keep, task_class.open_first
        made: dict[int, TaskBatch] = {}
        number = first
        for part in parts:
            batch = TaskBatch(task_class, number, len(part), MODE_CALLS, pack_bytes(part), keep)
            batch.inputs = task_class.open_inputs
            made[number] = batch
            number += len(part)
        self.batches.update(made)
        self._closed(task_class)
        self.rounds.submitted(task_class, number - first)
        if self.next_number == first + BATCH_TASKS_MAX:
            self.next_number = number
        return made.values()

    def _closed(self, task_class: TaskClass) -> None:
        """What was open of a class is a batch now."""
        task_class.open_calls, task_class.open_keep, task_class.open_bytes = [], [], 0
        self.open.pop(task_class.number, None)

    def _add(self, batch: TaskBatch) -> None:
        alone = not self.batches
        self.batches[batch.first] = batch
        count = batch.count if batch.mode == MODE_CALLS else BATCH_TASKS_MAX  # A map is no round.
        self.rounds.submitted(batch.task_class, count)
        self._send(batch, alone=alone, by_itself=alone)

    def _send(self, batch: TaskBatch, *, alone: bool, by_itself: bool) -> None:
        if by_itself and self._may_lease(batch) and self.leases.takes(batch, alone=alone):
            return
        self.leases.for_the_node(batch)
        self.enqueue(batch, 0, batch.count)

    @staticmethod
    def _may_lease(batch: TaskBatch) -> bool:
        # One whose inputs are elsewhere is better off there than with a worker that is lent to us.
        return batch.mode == MODE_CALLS and batch.task_class.may_lease and not batch.inputs

    def enqueue(
        self,
        batch: TaskBatch,
        low: int,
        high: int,
        *,
        times: int = 0,
        then: Sequence[Callable[[], object]] = (),
    ) -> None:
        """Send items to the node, for the time that says how often they were sent before."""
        retries = batch.task_class.max_retries
        left = retries if retries < 0 else max(0, retries - times)
        row: list[Any] = [batch.task_class.number, batch.first, batch.count, low, high, batch.mode]
        row += [left, list(batch.inputs)] if batch.inputs else [left]
        noted: list[Callable[[], object]] = [*then, partial(setattr, batch, "sent", True)]
        noted.append(partial(setattr, batch, "target", None))
        if times:
            noted.append(partial(batch.resent.update, dict.fromkeys(range(low, high), times)))
        payloads = (batch.payload,)
        self.outbox.message(self.node, messages.SUBMIT, [row], payloads=payloads, then=noted)

    # -- outcomes ----------------------------------------------------------------------------

    def replied(self, numbers: list[int], outcomes: list[bytes], special: bool) -> None:
        """REPLIES: outcomes of single tasks that went to a leased worker."""
        for number, found in zip(numbers, outcomes, strict=True):
            self.results_arrived(number, 0, 1, [found], special)

    def results_arrived(
        self, first: int, low: int, count: int, outcomes: list[bytes], special: bool
    ) -> None:
        """RESULTS: outcomes of consecutive tasks of a batch, ``returns`` for each."""
        batch = self.batches.get(first)
        if batch is None:
            self._results_again(first + low, count, outcomes)
            return
        references, returns = self.references, max(1, batch.task_class.returns)
        if (
            batch.count == count == len(outcomes) == returns == 1
            and low == 0
            and not (special or references.dropped or references.publish or references.doubtful)
            and not (batch.done[0] or batch.abandoned)
        ):
            # One task whose caller waits for it: all below, for less.
            self.results[first] = outcomes[0]
            if any(references.waiting):
                references.news.append(first)
            batch.done[0] = 1
            self._finish(batch)
            return
        if not 0 <= low < low + count <= batch.count or len(outcomes) != count * returns:
            raise RemoteProtocolError(
                f"{len(outcomes)} RESULTS of items {low} to {low + count} of {batch.count}"
            )
        if batch.done.find(1, low, low + count) >= 0:
            if count == 1:
                self._results_again(first + low, count, outcomes)
                return
            # After a crash the steps of two executions need not begin at the same items.
            for item in range(count):
                self.results_arrived(
                    first, low + item, 1, outcomes[item * returns : (item + 1) * returns], special
                )
            return
        number = first + low
        numbers: Sequence[int] = range(number, number + count)
        if returns > 1:
            indices = range(returns)
            numbers = [return_number(task, index) for task in numbers for index in indices]
        if special or references.dropped or references.publish or references.doubtful:
            for each, found in zip(numbers, outcomes, strict=True):
                references.arrived(each, found)
        else:
            self.results.update(zip(numbers, outcomes, strict=True))
            references.heard(numbers)
        if batch.abandoned:
            self.references.garbage.extend(
                number + item for item in range(count) if low + item not in batch.watched
            )
        self._mark(batch, low, count)

    def timed(self, first: int, count: int, busy_us: int) -> None:
        """So many tasks of a batch have taken so long."""
        batch = self.batches.get(first)
        if batch is not None and count > 0:
            batch.task_class.took(busy_us / count, count)

    def _results_again(self, number: int, count: int, outcomes: list[bytes]) -> None:
        """A second execution after a crash: the first outcome stands."""
        returns = len(outcomes) // count if count > 0 else 1
        for position, found in enumerate(outcomes):
            index, task = position % returns, position // returns
            self.references.arrived_again(return_number(number + task, index), found)

    def map_arrived(self, first: int, low: int, count: int, values: bytes) -> None:
        """MAP_RESULTS: one pickled list with the values of consecutive items."""
        batch = self.batches.get(first)
        if batch is None:
            return  # A second execution after a crash: the first outcome stands.
        if self.references.doubtful:
            self.references.over(range(first + low, first + low + count))
        if not 0 <= low < low + count <= batch.count:
            raise RemoteProtocolError(
                f"MAP_RESULTS of items {low} to {low + count} of {batch.count}"
            )
        if batch.done.find(1, low, low + count) >= 0:
            for item in range(count):
                if not batch.done[low + item]:
                    if not batch.abandoned or low + item in batch.watched:
                        self.references.arrived(first + low + item, self.split_values(values, item))
                    self._mark(batch, low + item, 1)
            return
        if batch.values is not None and not batch.abandoned:
            batch.values.append((low, count, values))
        for item in batch.watched:
            if low <= item < low + count:
                self.references.arrived(batch.first + item, self.split_values(values, item - low))
        self._mark(batch, low, count)

    def _mark(self, batch: TaskBatch, low: int, count: int) -> None:
        batch.done[low : low + count] = b"\1" * count
        if batch.done.find(0) < 0:
            self._finish(batch)

    def _finish(self, batch: TaskBatch) -> None:
        """Every item has its outcome."""
        if batch.target is not None:
            self.leases.done(batch)
        elif self.leases.line:
            self.leases.line.pop(batch.first, None)
        if self.cancelled:
            for number in range(batch.first, batch.first + batch.count):
                self.cancelled.pop(number, None)
        batch.keep = []
        batch.payload = b""
        del self.batches[batch.first]
        if not self.batches:
            self.rounds.ended()

    def failed(self, batch: TaskBatch, item: int, outcome_bytes: bytes) -> None:
        """End one item with an error outcome."""
        if batch.done[item]:
            return
        number = batch.first + item
        for index in range(max(1, batch.task_class.returns)):
            self.references.arrived(return_number(number, index), outcome_bytes)
        if batch.abandoned and item not in batch.watched:
            self.references.garbage.append(number)
        self._mark(batch, item, 1)

    def batch_of(self, number: int) -> TaskBatch | None:
        """Return the outstanding batch that holds this task number."""
        batch = self.batches.get(number)
        if batch is not None:
            return batch
        for batch in self.batches.values():
            if batch.first <= number < batch.first + batch.count:
                return batch
        return None

    def name_of(self, number: int) -> str:
        """Return the name of a task that was submitted and has no outcome yet, else ""."""
        for task_class in self.open.values():
            if 0 <= number - task_class.open_first < len(task_class.open_calls):
                return task_class.name_in(task_class.open_calls[number - task_class.open_first])
        batch = self.batch_of(number)
        return "" if batch is None else batch.name_of(number)

    def is_queued(self, number: int) -> bool:
        """Return whether this batch is the node's and none of it has an outcome yet."""
        batch = self.batches.get(number)
        return batch is not None and batch.target is None and batch.done.find(1) < 0

    def is_outstanding(self, number: int) -> bool:
        """Return whether task ``number`` has been submitted and has no outcome yet."""
        batch = self.batch_of(number)
        return batch is not None and not batch.done[number - batch.first]

    # -- deaths --------------------------------------------------------------------------------

    def worker_died(self, worker: ProcessId, reason: str) -> list[TaskBatch]:
        """A worker is gone: returns leased batches that may not run again (max_retries 0)."""
        self.leases.worker_died(worker)
        ran = [batch for batch in self.batches.values() if batch.target == worker]
        lost = [(batch, low, high) for batch in ran for low, high in batch.missing()]
        return [batch for batch, low, high in lost if self.again(batch, low, high)]

    def again(self, batch: TaskBatch, low: int, high: int) -> list[tuple[int, int]]:
        """Submit items once more; returns the ranges whose retries are used up."""
        retries, resent = batch.task_class.max_retries, batch.resent
        spent = []
        while low < high:
            times, end = resent.get(low, 0), low + 1
            while end < high and resent.get(end, 0) == times:
                end += 1
            if 0 <= retries <= times:
                spent.append((low, end))
            else:
                self.enqueue(batch, low, end, times=times + 1)
            low = end
        return spent

    def given_back(self, worker: ProcessId, first: int, low: int, high: int) -> None:
        """GIVEN_BACK: a leased worker will not run these, which wait behind a long one.

        Each becomes a batch of its own, for another worker or the node.
        """
        batch = self.batches.get(first)
        if batch is None or batch.target != worker or not low < high <= batch.count:
            return  # The worker has died since.
        if low < 1 and (low < 0 or batch.count > 1):
            raise RemoteProtocolError("GIVEN_BACK of the first of several tasks")
        if batch.count == 1:
            batch.sent = False  # Who is cut off from here on has it sent to the node.
            batch.target = None
            self.leases.given_back(worker, first)
            self._send_elsewhere(batch, self.cancelled.pop(first, None))
            return
        self.leases.given_back(worker, None)
        calls = msgpack.unpackb(batch.payload)
        for item in range(low, high):
            number = first + item
            found = self.cancelled.pop(number, None)
            if not batch.done[item] and number not in self.batches:
                single = TaskBatch(
                    batch.task_class, number, 1, MODE_CALLS, packb([calls[item]]), batch.keep
                )
                self.batches[number] = single
                self._send_elsewhere(single, found)
        batch.count, batch.payload = low, packb(calls[:low])
        del batch.done[low:]
        if batch.done.find(0) < 0:
            self._finish(batch)

    def _send_elsewhere(self, single: TaskBatch, cancelled: bytes | None) -> None:
        if cancelled is not None:
            self.failed(single, 0, cancelled)
        elif not self.leases.takes(single, alone=False):
            self.enqueue(single, 0, 1)

    def unfinished(self) -> list[list[int]]:
        """Return [first, low, high] of everything the node should have: for RECONCILE."""
        return [
            [batch.first, low, high]
            for batch in self.batches.values()
            if batch.target is None and batch.first not in self.leases.line
            for low, high in batch.missing()
        ]

    def mend(self) -> None:
        """Complete what an exception has left half done."""
        self.close_ready()
        for task_class in self.classes:
            made = self.batches.get(task_class.open_first) if task_class.open_calls else None
            if made is not None and made.task_class is task_class:
                self._closed(task_class)
            if task_class.open_calls:
                self.open[task_class.number] = task_class
            else:
                self.open.pop(task_class.number, None)
        for batch in list(self.batches.values()):
            if batch.done.find(0) < 0:
                self._finish(batch)
            elif not batch.sent and batch.first not in self.leases.line:
                self.enqueue(batch, 0, batch.count)
        self.leases.mend()

    # -- for people and tests ----------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return counts for status and tests."""
        return {
            "outstanding_tasks": sum(batch.done.count(0) for batch in self.batches.values()),
            "open_tasks": sum(len(each.open_calls) for each in self.open.values()),
            "leases": len(self.leases.held),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        for first, batch in self.batches.items():
            assert batch.first == first
            assert batch.done.find(0) >= 0, f"batch {first:x} is over and not forgotten"
            assert first + batch.count <= self.next_number, "a number given out twice"
        for number, task_class in self.open.items():
            assert task_class.number == number
            assert 0 < len(task_class.open_calls) < BATCH_TASKS_MAX, "an open batch, empty or full"
            assert task_class.open_first + len(task_class.open_calls) <= self.next_number
        for task_class in self.classes:
            assert bool(task_class.open_calls) == (task_class.number in self.open)
        self.leases.check()
