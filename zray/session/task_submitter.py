"""The tasks that one process has submitted: batching, routing, outcomes and retries.

Tasks of one class (a function with its options) gather in an open batch, which is one message and
one queue entry. A batch goes to a leased worker (worker_leases.py) or to the node. Workers send
outcomes straight to the submitter. So after a worker has died, the session asks the node which
tasks it no longer has, and submits those again. The I/O layer decides when to flush and to ask.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from weakref import KeyedRef

import msgpack

from zray.errors import RemoteProtocolError, UserError
from zray.interrupts.atomic import atomically
from zray.protocol import knobs, messages
from zray.protocol.ids import TASK_NUMBER_MAX, ProcessId, return_number, task_number_of
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX, WORKER_WAKEUP_US
from zray.protocol.packing import pack_bytes, packb
from zray.protocol.rows import Batch
from zray.protocol.specs import TaskSpec

from .batches import MODE_CALLS, NO_INPUTS, Inputs, TaskBatch, TaskClass
from .outbox import Outbox
from .ready_tasks import ReadyTasks, TaskNumberBlocks
from .reference_counter import ReferenceCounter, RefKey
from .worker_leases import WorkerLeases


class TaskSubmitter:
    """The tasks that this process submitted. Methods need the session's lock."""

    def __init__(
        self,
        node: ProcessId,
        results: dict[RefKey, bytes],
        references: ReferenceCounter,
        outbox: Outbox,
    ) -> None:
        self.node = node
        self.results = results
        self.references = references
        self.outbox = outbox
        self.next_number = 1
        self.classes: dict[int, KeyedRef[int, TaskClass]] = {}
        self._class_count = 0
        self._dropped_classes: list[KeyedRef[int, TaskClass]] = []
        self.open: dict[int, TaskClass] = {}
        self.ready = ReadyTasks()
        self.number_blocks = TaskNumberBlocks(self.take_numbers)
        self.batches: dict[int, TaskBatch] = {}
        self.cancelled: dict[int, bytes] = {}
        """The errors of tasks cancelled at a leased worker, used if the worker returns them."""
        self.leases = WorkerLeases(outbox, references, self.batches, self.enqueue)
        self.split_values: Callable[[bytes, int], bytes] = lambda values, _item: values
        """Set by the I/O layer. Extracts one item of a pickled list as an outcome."""

    # -- submitting --------------------------------------------------------------------------

    def register_class(self, spec: TaskSpec) -> TaskClass:
        """Register a task class with the node under a new number, and release the dropped ones."""
        if dropped := [each.key for each in self._dropped_classes]:
            for number in dropped:
                self.number_blocks.release(number)
            steps = [partial(self.classes.pop, number) for number in dropped]
            taken = partial(self._dropped_classes.__delitem__, slice(len(dropped)))
            # The message follows the last SUBMIT of these classes.
            self.outbox.message(self.node, messages.ReleaseTaskSpecs(dropped), then=[*steps, taken])
        self._class_count += 1
        task_class = TaskClass(self._class_count - 1, spec)
        ref = KeyedRef(task_class, self._dropped_classes.append, task_class.number)
        register = (partial(self.classes.__setitem__, task_class.number, ref),)
        self.outbox.call(messages.RegisterTaskSpec(task_class.number, spec), then=register)
        return task_class

    def living_classes(self) -> list[TaskClass]:
        return [each for ref in self.classes.values() if (each := ref()) is not None]

    def take_numbers(self, count: int = 1) -> int:
        """Reserve `count` task numbers and return the first."""
        first = self.next_number
        if first + count > TASK_NUMBER_MAX:
            knobs.reached("TASK_NUMBER_MAX")
            raise UserError(
                f"this process has used all its {TASK_NUMBER_MAX} ids for tasks, calls and objects:"
                " restart it"
            )
        self.next_number = first + count
        return first

    def submit(
        self,
        task_class: TaskClass,
        arguments: bytes,
        keepalive: object,
        inputs: Inputs = NO_INPUTS,
    ) -> int:
        """Add a task to the open batch of its class and return its number."""
        calls = task_class.open_calls
        if inputs is not task_class.open_inputs and inputs != task_class.open_inputs:
            if calls:
                self._close(task_class)
                calls = task_class.open_calls
            task_class.open_inputs = inputs
        if not calls:
            # Reserve a block of numbers. The rest is returned on close, unless later ones are
            # taken.
            task_class.open_first = self.take_numbers(BATCH_TASKS_MAX)
            self.open[task_class.number] = task_class
        number = task_class.open_first + len(calls)
        task_class.open_bytes += len(arguments)
        if keepalive is not None:
            task_class.open_keepalive.append(keepalive)
        calls.append(arguments)  # This step commits the submission, so it comes last.
        if len(calls) >= task_class.batch_size or task_class.open_bytes >= BATCH_BYTES_MAX:
            if task_class.open_bytes >= BATCH_BYTES_MAX:
                knobs.reached("BATCH_BYTES_MAX")
            self._close(task_class)
        return number

    def close_ready(self) -> None:
        """Make batches of the tasks that have become ready."""
        for first, tasks in self.ready.batches():
            batch = self.batches.get(first)  # It exists if an exception has interrupted this loop.
            if batch is not None:
                self.ready.remove(first, batch.count)
                continue
            classes, calls, keepalives, inputs = zip(*tasks, strict=True)
            closed = partial(self.ready.remove, first, len(tasks))
            self._route(
                classes[0], first, calls, [each for each in keepalives if each], inputs[0], closed
            )

    def map_batch(
        self, task_class: TaskClass, mode: int, count: int, keepalive: list[object]
    ) -> TaskBatch:
        """Return a batch for `count` items of a map, without a payload yet."""
        batch = TaskBatch(task_class, self.take_numbers(count), count, mode, b"", keepalive)
        batch.values = []
        return batch

    def submit_batch(self, batch: TaskBatch) -> None:
        """Send a batch made by map_batch()."""
        if not batch.sent:
            self.leases.bypassed(batch.task_class, batch.count)
            self.batches[batch.first] = batch
            self.enqueue(batch, 0, batch.count)

    def materialize_item(self, batch: TaskBatch, item: int) -> int:
        """Make an item of a map a separate object, now or when it arrives; return its number."""
        number = batch.first + item
        if item not in batch.materialized:
            batch.materialized.add(item)
            for low, count, values in batch.values or ():
                if low <= item < low + count:
                    self.references.arrived(number, self.split_values(values, item - low))
        return number

    def abandon(self, batches: list[TaskBatch], with_refs: frozenset[int]) -> None:
        """Drop the results of a discarded map, except the items that have their own references."""
        start = 0
        for batch in batches:
            batch.abandoned = True
            batch.values = []
            numbers = range(batch.first, batch.first + batch.count)
            # filter() keeps a million items in C code. Few of them have separate outcomes.
            for number in filter(self.results.__contains__, numbers):
                if start + number - batch.first not in with_refs:
                    self.references.garbage.append(number)
            start += batch.count

    def close_open(self) -> None:
        """Turn every open batch into messages."""
        for task_class in list(self.open.values()):
            self._close(task_class)

    def has_short_open_tasks(self) -> bool:
        """Return whether an open batch has tasks shorter than a worker's wakeup (any thread)."""
        return any(each.estimate_us < WORKER_WAKEUP_US for each in list(self.open.values()))

    def cancel(self, number: int, error: bytes) -> bool:
        """Fail a task that waits for a lease with `error`; return False if it has been sent."""
        self.close_open()
        batch = self.batch_of(number)
        if batch is None:
            return False
        if batch.count == 1 and batch.first in self.leases.waiting:
            self.fail_item(batch, 0, error)
            return True
        self.leases.withdraw(batch)
        if batch.target is not None:
            self.cancelled[number] = error
        return False

    def _close(self, task_class: TaskClass) -> None:
        first, calls = task_class.open_first, task_class.open_calls
        keepalive, inputs = task_class.open_keepalive, task_class.open_inputs
        self._route(
            task_class, first, calls, keepalive, inputs, partial(self._reset_open, task_class)
        )
        if self.next_number == first + BATCH_TASKS_MAX:
            self.next_number = first + len(calls)

    def _reset_open(self, task_class: TaskClass) -> None:
        task_class.open_calls, task_class.open_keepalive, task_class.open_bytes = [], [], 0
        self.open.pop(task_class.number, None)

    def _route(
        self,
        task_class: TaskClass,
        first: int,
        calls: Sequence[bytes],
        keepalive: list[object],
        inputs: Inputs,
        closed: Callable[[], None],
    ) -> None:
        """Split tasks into batches for leased workers, or send them to the node as one.

        `closed` is called after the batches exist and before they are sent.
        repair_after_interrupt() relies on that order.
        """
        sizes: list[int] = []
        # A task with remote inputs should run near them, which the node decides.
        if task_class.may_lease and not inputs.remote:
            sizes = self.leases.plan(task_class, len(calls))
        else:
            self.leases.bypassed(task_class, len(calls))
        if len(sizes) <= 1:
            batch = TaskBatch(
                task_class, first, len(calls), MODE_CALLS, pack_bytes(calls), keepalive
            )
            batch.inputs, self.batches[first] = inputs, batch
            closed()
            return self.leases.submit(batch) if sizes else self.enqueue(batch, 0, batch.count)
        batches: dict[int, TaskBatch] = {}
        for size, end in zip(sizes, accumulate(sizes), strict=True):
            number, payload = first + end - size, pack_bytes(calls[end - size : end])
            batches[number] = TaskBatch(task_class, number, size, MODE_CALLS, payload, keepalive)
            batches[number].inputs = inputs
        self.batches.update(batches)
        closed()
        for batch in batches.values():
            self.leases.submit(batch)

    def enqueue(
        self,
        batch: TaskBatch,
        low: int,
        high: int,
        *,
        times: int = 0,
        then: Sequence[Callable[[], object]] = (),
    ) -> None:
        """Send the unfinished items of a range to the node; `times` counts earlier attempts."""
        retries = batch.task_class.max_retries
        retries_left = retries if retries < 0 else max(0, retries - times)
        steps: list[Callable[[], object]] = [*then, partial(setattr, batch, "sent", True)]
        steps.append(partial(setattr, batch, "target", None))
        if times:
            steps.append(partial(batch.resent.update, dict.fromkeys(range(low, high), times)))
        spans = [(low, high)]
        if batch.done.find(1, low, high) >= 0:  # One message, so that no exception splits them.
            spans = [(max(start, low), min(end, high)) for start, end in batch.missing()]
        rows = [
            _row(batch, start, end, retries_left, times > 0) for start, end in spans if start < end
        ]
        payloads = (batch.payload,) * len(rows)
        self.outbox.message(self.node, messages.Submit(rows), payloads=payloads, then=steps)

    def send_barrier(self) -> None:
        """Give the node all the lineage of the pending results that were shared."""
        shared, leases = self.references.shared_pending, self.leases
        numbers = {*map(task_number_of, shared)}
        leased = [
            batch
            for batch in (self.batches.values() if leases.held or leases.waiting else ())
            if batch.target is not None or batch.first in leases.waiting
            if not numbers.isdisjoint(range(batch.first, batch.first + batch.count))
        ]
        rows = [_row(batch, 0, batch.count, batch.task_class.max_retries) for batch in leased]
        barrier = messages.SubmitBarrier(len(shared), rows)
        payloads = tuple(batch.payload for batch in leased)
        self.outbox.message(self.node, barrier, payloads=payloads, then=(shared.clear,))

    # -- outcomes ----------------------------------------------------------------------------

    def on_replies(self, numbers: list[int], outcomes: list[bytes], special: bool) -> None:
        """Handle REPLIES, the outcomes of single tasks that ran on a leased worker."""
        references = self.references  # The first case below saves 5 % of a synchronous task.
        is_plain = not (
            special or references.dropped_pending or references.unpublished or references.orphaned
        )
        for number, result in zip(numbers, outcomes, strict=True):
            batch = self.batches.get(number)
            if is_plain and batch is not None and batch.done == b"\0" and not batch.abandoned:
                self.results[number] = result
                references.record_arrivals((number,))
                batch.done[0] = 1
                self._finish(batch)
            else:
                self.results_arrived(number, 0, 1, [result], special)

    def results_arrived(
        self, first: int, low: int, count: int, outcomes: list[bytes], special: bool
    ) -> None:
        """Handle RESULTS, the outcomes of consecutive tasks of a batch, `returns` for each task."""
        batch = self.batches.get(first)
        if batch is None:
            self._discard_duplicates(first + low, count, outcomes)
            return
        references, returns = self.references, max(1, batch.task_class.returns)
        if not 0 <= low < low + count <= batch.count or len(outcomes) != count * returns:
            raise RemoteProtocolError(
                f"{len(outcomes)} RESULTS of items {low} to {low + count} of {batch.count}"
            )
        if batch.done.find(1, low, low + count) >= 0:
            if count == 1:
                self._discard_duplicates(first + low, count, outcomes)
                return
            # After a crash, the ranges that two executions report may overlap only in part.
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
        if special or references.dropped_pending or references.unpublished or references.orphaned:
            for each, result in zip(numbers, outcomes, strict=True):
                references.arrived(each, result)
        else:
            self.results.update(zip(numbers, outcomes, strict=True))
            references.record_arrivals(numbers)
        if batch.abandoned:
            self.references.garbage.extend(
                number + item for item in range(count) if low + item not in batch.materialized
            )
        self._mark_done(batch, low, count)

    def record_duration(self, first: int, count: int, busy_us: int) -> None:
        batch = self.batches.get(first)
        if batch is not None and count > 0:
            batch.task_class.record_duration(busy_us / count, count)

    def _discard_duplicates(self, number: int, count: int, outcomes: list[bytes]) -> None:
        """Discard the results of a repeated execution, because the first outcome stands."""
        returns = len(outcomes) // count if count > 0 else 1
        for position, result in enumerate(outcomes):
            index, task = position % returns, position // returns
            self.references.duplicate_arrived(return_number(number + task, index), result)

    def map_arrived(self, first: int, low: int, count: int, values: bytes) -> None:
        """Handle MAP_RESULTS, one pickled list with the values of consecutive items."""
        batch = self.batches.get(first)
        if batch is None:
            return  # A second execution after a crash: the first outcome stands.
        if self.references.orphaned:
            self.references.release_orphans(range(first + low, first + low + count))
        if not 0 <= low < low + count <= batch.count:
            raise RemoteProtocolError(
                f"MAP_RESULTS of items {low} to {low + count} of {batch.count}"
            )
        if batch.done.find(1, low, low + count) >= 0:
            for item in range(count):
                if not batch.done[low + item]:
                    if not batch.abandoned or low + item in batch.materialized:
                        self.references.arrived(first + low + item, self.split_values(values, item))
                    self._mark_done(batch, low + item, 1)
            return
        if batch.values is not None and not batch.abandoned:
            batch.values.append((low, count, values))
        for item in batch.materialized:
            if low <= item < low + count:
                self.references.arrived(batch.first + item, self.split_values(values, item - low))
        self._mark_done(batch, low, count)

    def _mark_done(self, batch: TaskBatch, low: int, count: int) -> None:
        batch.done[low : low + count] = b"\1" * count
        if batch.done.find(0) < 0:
            self._finish(batch)

    def _finish(self, batch: TaskBatch) -> None:
        """Forget a batch whose items all have outcomes."""
        self.leases.finished(batch)
        if self.cancelled:
            for number in range(batch.first, batch.first + batch.count):
                self.cancelled.pop(number, None)
        batch.keepalive = []
        batch.payload = b""
        del self.batches[batch.first]

    def fail_item(self, batch: TaskBatch, item: int, outcome_bytes: bytes) -> None:
        if batch.done[item]:
            return
        number = batch.first + item
        for index in range(max(1, batch.task_class.returns)):
            self.references.arrived(return_number(number, index), outcome_bytes)
        if batch.abandoned and item not in batch.materialized:
            self.references.garbage.append(number)
        self._mark_done(batch, item, 1)

    def batch_of(self, number: int) -> TaskBatch | None:
        """Return the pending batch that contains this task number."""
        batch = self.batches.get(number)
        if batch is not None:
            return batch
        for batch in self.batches.values():
            if batch.first <= number < batch.first + batch.count:
                return batch
        return None

    def name_of(self, number: int) -> str:
        """Return the name of a pending task, or "" if there is none with this number."""
        for task_class in self.open.values():
            if 0 <= number - task_class.open_first < len(task_class.open_calls):
                return task_class.task_name_in(
                    task_class.open_calls[number - task_class.open_first]
                )
        batch = self.batch_of(number)
        return "" if batch is None else batch.name_of(number)

    def is_queued(self, number: int) -> bool:
        """Return whether this batch went to the node and has no outcomes yet."""
        batch = self.batches.get(number)
        return batch is not None and batch.target is None and batch.done.find(1) < 0

    def is_outstanding(self, number: int) -> bool:
        batch = self.batch_of(number)
        return batch is not None and not batch.done[number - batch.first]

    # -- deaths --------------------------------------------------------------------------------

    def worker_died(self, worker: ProcessId, reason: str) -> list[TaskBatch]:
        """Retry the tasks of a dead leased worker; return the batches that have no retries left."""
        self.leases.held.pop(worker, None)
        ran = [batch for batch in self.batches.values() if batch.target == worker]
        lost = [(batch, low, high) for batch in ran for low, high in batch.missing()]
        return [batch for batch, low, high in lost if self.retry(batch, low, high)]

    def retry(self, batch: TaskBatch, low: int, high: int) -> list[tuple[int, int]]:
        """Resubmit items, and return the ranges whose retries are used up."""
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

    def on_tasks_returned(self, worker: ProcessId, first: int, low: int, high: int) -> None:
        """Handle TASKS_RETURNED: send the requeued tail of a leased batch to the node."""
        batch = self.batches.get(first)
        if batch is None or batch.target != worker or not 0 <= low < high <= batch.count:
            return  # The worker has died since, or this message is handled a second time.
        self.leases.on_stalled(worker)
        if low:
            calls = msgpack.unpackb(batch.payload)
            rest = TaskBatch(
                batch.task_class,
                first + low,
                high - low,
                MODE_CALLS,
                packb(calls[low:]),
                batch.keepalive,
            )
            rest.inputs = batch.inputs
            atomically(
                partial(self.batches.__setitem__, rest.first, rest),
                partial(setattr, batch, "count", low),
                partial(setattr, batch, "payload", packb(calls[:low])),
                partial(setattr, batch, "done", batch.done[:low]),
            )
            if batch.done.find(0) < 0:
                self._finish(batch)
        else:
            rest = batch
            self.leases.finished(batch)
            rest.sent, rest.target = False, None  # From here on, a repair would send it.
        if not rest.sent:
            self._requeue(rest)

    def _requeue(self, batch: TaskBatch) -> None:
        """Send an unsent batch to the node, without the tasks that were cancelled at a worker."""
        for item in range(batch.count) if self.cancelled else ():
            if (result := self.cancelled.get(batch.first + item)) is not None:
                self.fail_item(batch, item, result)
                self.cancelled.pop(batch.first + item, None)
        if batch.done.find(0) >= 0:
            self.enqueue(batch, 0, batch.count)

    def unfinished(self) -> list[tuple[int, int, int]]:
        """Return [first, low, high] for each range that the node should have, for RECONCILE."""
        return [
            (batch.first, low, high)
            for batch in self.batches.values()
            if batch.target is None and batch.first not in self.leases.waiting
            for low, high in batch.missing()
        ]

    def repair_after_interrupt(self) -> None:
        """Complete what an asynchronous exception has left half done."""
        self.close_ready()
        for task_class in self.living_classes():
            existing = self.batches.get(task_class.open_first) if task_class.open_calls else None
            if existing is not None and existing.task_class is task_class:
                self._reset_open(task_class)
            if task_class.open_calls:
                self.open[task_class.number] = task_class
            else:
                self.open.pop(task_class.number, None)
        for batch in list(self.batches.values()):
            if batch.done.find(0) < 0:
                self._finish(batch)
            elif not batch.sent and batch.first not in self.leases.waiting:
                self._requeue(batch)
        self.leases.repair_after_interrupt()

    # -- Diagnostics -----------------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        for first, batch in self.batches.items():
            assert batch.first == first
            assert batch.done.find(0) >= 0, f"batch {first:x} has finished but is still pending"
            assert first + batch.count <= self.next_number, "a task number was assigned twice"
        for number, task_class in self.open.items():
            assert task_class.number == number
            assert 0 < len(task_class.open_calls) < BATCH_TASKS_MAX, (
                "an open batch is empty or full"
            )
            assert task_class.open_first + len(task_class.open_calls) <= self.next_number
        for task_class in self.living_classes():
            assert bool(task_class.open_calls) == (task_class.number in self.open)
        self.leases.check()


def _row(batch: TaskBatch, low: int, high: int, retries_left: int, is_retry: bool = False) -> Batch:
    fields = batch.task_class.number, batch.first, batch.count, low, high, batch.mode, retries_left
    return Batch(*fields, list(batch.inputs.remote), batch.inputs.stage, is_retry)
