"""Runs ranges of tasks in the worker's main thread, and sends their outcomes.

The executor claims the items of a range in small steps, which grow while the tasks are quick, so
that unstarted tasks remain available for work stealing. A task that was cancelled before it started
never runs.
"""

import os
import pickle
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import msgpack

from zray.client.task_context import Execution, ExecutionInfo
from zray.errors import SerializationError
from zray.host.paths import printable
from zray.protocol import knobs, messages, outcome
from zray.protocol.arguments import ancestry_in
from zray.protocol.ids import node_of
from zray.protocol.limits import INLINE_BYTES_MAX, LEASED_TASK_US, RESULT_DELAY_MAX_US
from zray.protocol.packing import packer
from zray.protocol.rows import FunctionUse
from zray.serialization import blob
from zray.serialization.blob import PLAIN
from zray.serialization.exceptions import encode_exception
from zray.session.batches import MODE_MAP
from zray.store.at_most_once import AtMostOnceWriter

from .. import current_task
from ..process.worker_process import WorkerProcess
from ..result_batcher import failed_items
from ..telemetry.events import TASK
from ..work_queue import LoadedTaskClass, TaskRange
from .blocked_detection import BlockedNotifier
from .cancellation import TaskInterrupter, invoke_each
from .claimed_range import ClaimedRange
from .invocation import TaskInvoker, WorkerExitError
from .loaded_functions import LoadedFunctions
from .prefetch import TASKS_MAX, Prefetcher
from .process_state import ProcessState
from .requeue import LongTaskMonitor

_now = time.monotonic
_STEP_S = 0.0002
_LONG_STEP_S = RESULT_DELAY_MAX_US / 1e6
"""The result of a longer task is sent before the next task starts, which is probably long too."""
_STEP_MAX = knobs.tunes(256, tiny=2)
"""The most quick tasks that run between two checks for due results."""
_DRAIN_POLL_S = 0.1
_TIMED_EVERY = 8
"""One in this many single tasks reports its duration, because that message costs more."""
_PICKLE, _BLOB = outcome.PICKLE, outcome.BLOB


class _Encoded(NamedTuple):
    """The outcome of a map item whose result was mutable."""

    outcome: bytes


class TaskExecutor:
    """Executes the tasks of one worker."""

    def __init__(
        self, context: WorkerProcess, interrupts: TaskInterrupter, notifier: BlockedNotifier
    ) -> None:
        self.context = context
        self.values = values = context.values
        self._interrupts = interrupts
        self._blocked_notifier = notifier
        self._items: tuple[tuple[bytes, int], Sequence[Any]] = ((b"", 0), [])
        """The id and the items of the last map batch, cached for its next range. Objects that they
        refer to stay alive as long. Another batch with equal items cannot reuse them, because a
        task may have mutated them."""
        self.invoker = TaskInvoker(context)
        self.functions = LoadedFunctions()
        self._bound: LoadedTaskClass | None = None
        """The only task class that has its function, so that no other keeps one loaded."""
        self._current: ClaimedRange | None = None
        self._singles = 0
        self._pack = packer()
        self.long_tasks = LongTaskMonitor(context, interrupts, self.unclaim_rest)
        self._prefetch = Prefetcher(context.runtime)
        context.runtime.hooks.before_wait = self._before_wait
        self.process_state = ProcessState(self._before_wait)
        values.before_fetch = self._prefetch_next

    # -- ranges ----------------------------------------------------------------------------------

    def run(self, work: TaskRange) -> None:
        """Run all items of a range that are not stolen."""
        context = self.context
        queue = context.queue
        task_class = work.task_class
        queue.running = work
        info = task_class.info
        if info is None or info.gpus != work.gpus:
            info = ExecutionInfo(task_class.resources, work.gpus, task_class.group)
            task_class.info = info
        running = Execution(work.client, work.first, task_class.name, info)
        context.runtime.job.captured_group = task_class.captured_group
        current_task.main = self._interrupts.running = running
        self.values.work = work
        if work.direct:
            context.runtime.timers.arm_late()  # The task may be long; see requeue.py.
        try:
            items = self._load(work)
            if work.direct and work.count == 1 == task_class.returns and type(items) is list:
                self._run_single(work, running, items)
            elif items is context.load_error:
                self._give_back(work, work.next, work.count)
            else:
                self._run_items(work, running, items)
        except SerializationError as error:
            if error is not context.load_error:
                raise
            item = running.number - work.first
            self._give_back(work, item, item + 1)
        except WorkerExitError as end:
            context.crash(end.status)
        finally:
            queue.running = self.values.work = None
            context.runtime.garbage.extend(work.transferred)
            self.values.release_ahead()
            self.process_state.restore_streams()
            if self._prefetch.refs and not queue.items:
                self._prefetch.clear()
            current_task.main = self._interrupts.running = None

    def _give_back(self, work: TaskRange, low: int, failed_high: int) -> None:
        """Return the items from `low` on, because those before `failed_high` cannot be loaded."""
        context = self.context
        error, context.load_error = context.load_error, None
        assert error is not None
        if self.process_state.changed:
            self._restore_process_state()
        if self._blocked_notifier.is_idle:
            self._blocked_notifier.on_resumed()
        with context.queue.lock:
            high, work.high, work.next = work.high, low, low
            if work.direct and low < high:  # The lease holder passes them to its node.
                self.long_tasks.return_tasks(work.client, work.first, low, high)
        self._at_most_once_record(work, low)  # The item has not started after all.
        if work.direct or low >= high:
            context.runtime.sender.flush()
            return
        failure = outcome.error(encode_exception(error, where=work.name_of(low), pid=os.getpid()))
        items, is_code = (work.client, work.first, low, high), work.task_class.function is None
        context.runtime.sender.notify(
            messages.LoadFailed(*items, failed_high, is_code, printable(str(error)), failure)
        )

    def _run_items(
        self, work: TaskRange, running: Execution, items: Sequence[Any] | BaseException
    ) -> None:
        """Run the remaining items of a range in steps."""
        context, notifier, process_state = self.context, self._blocked_notifier, self.process_state
        # A lease holder sends only a few quick tasks at a time.
        step = work.count if work.direct else 1
        # A task with its own name needs its own event.
        step_max = 1 if work.task_class.has_names else _STEP_MAX
        while True:
            low, high = context.queue.claim(work, min(step, step_max))
            if low >= high:
                break
            if high - low > 1 or work.direct or context.outbound.unsent:
                context.runtime.timers.arm_late()
            if step_max == 1:
                running.name = work.name_of(low)
            started = _now()
            self._step(work, running, items, low, high, started)
            if process_state.changed:
                self._restore_process_state()
            took_s = _now() - started
            context.usage.tasks_finished(work, took_s)
            if notifier.is_idle:
                notifier.on_resumed()  # The task stopped waiting and finished.
            if took_s < _STEP_S:
                step = min(step * 4, _STEP_MAX)
            elif took_s > _STEP_S * 4:
                step = 1
                if took_s > _LONG_STEP_S:
                    context.outbound.make_due(self._waiting_count(work) * took_s / (high - low))
            context.flush_if_due()

    def _waiting_count(self, work: TaskRange) -> int:
        """Count the unstarted tasks, for the batching of results to a remote caller."""
        queue, runtime = self.context.queue, self.context.runtime
        if node_of(work.client) == runtime.connection.node:
            return 0
        if work.next >= work.high and not queue.items:
            runtime.receiver.read_pending()
        return sum(each.high - each.next for each in (work, *queue.ranges()))

    def _run_single(self, work: TaskRange, running: Execution, calls: list[Any]) -> None:
        """Run a lease holder's single task. Its outcome usually goes in the cheaper REPLIES."""
        low, high = self.context.queue.claim(work, 1)
        if low >= high:
            return
        task_class = work.task_class
        started = running.started_at = _now()
        if task_class.has_names:
            running.name = work.name_of(low)
        if work.cancelled is None:
            result = self.invoker.run_one(running, task_class, calls[low])
        else:
            result = self.invoker.cancelled_outcome(running.name, work.client, work.first + low)
        is_special = result[0] != _PICKLE and result[0] != _BLOB
        ended = _now()
        self._record_event(work, low, started, ended, 1, is_special and result[0] == outcome.ERROR)
        self.context.usage.tasks_finished(work, ended - started)
        self.values.waited_s = 0.0
        outbound, busy_us = self.context.outbound, int((ended - started) * 1e6)
        self._singles += 1
        if busy_us > LEASED_TASK_US or not self._singles % _TIMED_EVERY:
            outbound.results(work, low, 1, [result], is_special, busy_us)
        else:
            outbound.reply(work.client, work.first, result, is_special)
        if self._prefetch.refs:
            self._prefetch.drop((work.client, work.first))
        if self.process_state.changed:
            self._restore_process_state()
        if self._blocked_notifier.is_idle:
            self._blocked_notifier.on_resumed()
        self.context.flush_if_due()

    def _restore_process_state(self) -> None:
        """Undo the last task's changes to the process."""
        for failure in self.process_state.restore():
            print(
                f"zray: a task has changed process state that can't be restored: {failure}",
                file=sys.stderr,
            )

    def _load(self, work: TaskRange) -> Sequence[Any] | BaseException:
        try:
            task_class = work.task_class
            self.context.expose_resources(task_class.resources, work.gpus)
            if task_class.function is None:
                self._bind(task_class, work.client)
            if work.mode == MODE_MAP:
                batch_id = (work.client, work.first)
                cached_map, items = self._items
                if cached_map != batch_id or (work.is_retry and type(items) is tuple):
                    items = self._load_items(work)
                    self._items = (batch_id, items)
                return items
            self.drop_cached_items()
            work.calls = calls = msgpack.unpackb(work.payload)
            return cast("list[Any]", calls)
        except BaseException as error:  # The caller gets any error.
            return error

    def _bind(self, task_class: LoadedTaskClass, owner: bytes) -> None:
        """Give a task class its function, and load that if necessary."""
        context, functions, function_id = self.context, self.functions, task_class.function_id
        is_new = function_id not in functions
        if is_new or isinstance(task_class.retry_types, bytes):
            loaded_bytes = context.loaded_bytes
            try:
                function = context.load_code(function_id)
                if isinstance(task_class.retry_types, bytes):
                    task_class.retry_types = pickle.loads(task_class.retry_types)
            finally:
                # Includes the job's directory, which is set only once.
                self.process_state.commit()
            context.usage.code_loaded()
            if is_new:
                if uses := functions.take_question():
                    context.runtime.sender.notify(messages.FindGone([], uses))
                functions.add(function_id, function, context.loaded_bytes - loaded_bytes)
        if self._bound is not None:
            self._bound.function = None
        self._bound = task_class
        task_class.function = functions.use(FunctionUse(function_id, owner, task_class.number))

    def _load_items(self, work: TaskRange) -> Sequence[Any]:
        """Return a tuple of items that can run in bulk, or a list of their packed arguments."""
        task_class = work.task_class
        try:
            items = self.values.load_items(work.payload)
        except SerializationError as error:
            self.context.load_failed(error)
            raise
        ancestry = ancestry_in(work.payload)
        is_retry = work.is_retry or (ancestry is not None and ancestry.is_retry)
        is_bulk = not (task_class.runs_singly or is_retry) and task_class.retry_types is None
        return items if is_bulk else [blob.to_bytes(blob.encode((item,))) for item in items]

    @property
    def has_cached_items(self) -> bool:
        """Whether the items of a map batch are cached for its next range."""
        _cached_map, items = self._items
        return bool(items)

    def drop_cached_items(self) -> None:
        self._items = ((b"", 0), [])

    def _step(
        self,
        work: TaskRange,
        running: Execution,
        items: Sequence[Any] | BaseException,
        low: int,
        high: int,
        started: float,
    ) -> None:
        if isinstance(items, BaseException):
            result = self.values.make_error(items, running.name)
            self._send(
                work, low, [result] * (high - low) * max(1, work.task_class.returns), started
            )
        elif type(items) is tuple:
            self._step_map(work, running, items, low, high, started)
        else:
            self._step_calls(work, running, items, low, high, started)

    def _send(self, work: TaskRange, low: int, outcomes: list[bytes], started: float) -> None:
        if not outcomes:
            return
        special = any(result[0] != _PICKLE and result[0] != _BLOB for result in outcomes)
        returns = max(1, work.task_class.returns)
        ended, count = _now(), len(outcomes) // returns
        if work.worker_records_events:
            failed = len(failed_items(outcomes, low, count)) if special else 0
            self._record_event(work, low, started, ended, count, failed)
        # The wait for arguments is not part of the task's duration.
        waited_s, self.values.waited_s = self.values.waited_s, 0.0
        busy_us = max(0, int((ended - started - waited_s) * 1e6))
        if work.superseded is not None:
            self._send_unless_superseded(work, low, outcomes, busy_us)
            return
        self.context.outbound.results(work, low, count, outcomes, special, busy_us)

    def _send_unless_superseded(
        self, work: TaskRange, low: int, outcomes: list[bytes], busy_us: int
    ) -> None:
        """Send outcomes one by one, omitting the errors of superseded tasks.

        Such an error could reach the caller before the result of the winning attempt.
        """
        returns, outbound = max(1, work.task_class.returns), self.context.outbound
        for at in range(0, len(outcomes), returns):
            item, results = low + at // returns, outcomes[at : at + returns]
            is_error = all(each[0] == outcome.ERROR for each in results)
            if is_error and work.superseded is not None and item in work.superseded:
                outbound.superseded(work, item, busy_us)
            else:
                outbound.results(work, item, 1, results, True, busy_us)
            busy_us = 0  # The first item carries the total.

    def _record_event(
        self, work: TaskRange, low: int, started: float, ended: float, count: int, failed: int
    ) -> None:
        """Record the event of leased or individually named tasks, which the node does not have."""
        name, number = work.name_of(low), work.first + low
        self.context.events.record(TASK, name, work.client, number, started, ended, count, failed)

    # -- calls -----------------------------------------------------------------------------------

    def _step_calls(
        self,
        work: TaskRange,
        running: Execution,
        calls: Sequence[Any],
        low: int,
        high: int,
        started: float,
    ) -> None:
        task_class = work.task_class
        returns = task_class.returns
        step = self._current = ClaimedRange(work, running, low, high, started)
        outcomes = step.outcomes
        run_one, step.calls = self.invoker.run_one, calls
        record = self._at_most_once_record(work, low)
        try:
            for item in range(low, high):
                step.item = item  # Published before `high` is read; see ClaimedRange.truncate().
                if item >= step.high:
                    self.context.queue.unclaim(work, item)
                    break
                if record is not None:
                    record.record_start(item)
                if work.cancelled is not None and item in work.cancelled:
                    result = self.invoker.cancelled_outcome(
                        running.name, work.client, work.first + item
                    )
                    outcomes.extend([result] * max(1, returns))
                    if record is not None:
                        self._record_outcome(record, step, item)
                    continue
                # From here on, a cancellation finds the task running.
                running.number = work.first + item
                if running.children:
                    running.children = None
                if returns == 1:
                    outcomes.append(run_one(running, task_class, calls[item]))
                else:
                    outcomes.extend(self.invoker.run_many(running, task_class, calls[item]))
                if record is not None:
                    self._record_outcome(record, step, item)
                if self._prefetch.refs:
                    self._prefetch.drop((running.submitter, running.number))
        finally:
            with self.context.queue.lock:
                self._current = None
            self._send(work, step.low, outcomes, step.running.started_at)

    def on_long_task(self) -> None:
        """Send the results that finished before a long-running task (I/O thread).

        The rest of the step is unclaimed too. Otherwise a quick task in it could finish unnoticed
        and be delayed by a long one; claiming it again arms the timer for another check.
        """
        with self.context.queue.lock:
            step = self._current
            if step is None:
                return
            if step.batch is not None:
                self._send_list_so_far(step)
            elif step.finished_count:
                self._send_so_far(step, step.finished_count)
            self.unclaim_rest()

    def _send_list_so_far(self, step: ClaimedRange) -> None:
        """Send the finished values of a map. The caller holds the queue's lock."""
        values = step.values[step.sent :]
        if values and self._send_list(
            step.work, step.low + step.sent, values, step.running.started_at
        ):
            step.sent += len(values)
            step.running.started_at = _now()

    def unclaim_rest(self) -> None:
        """Unclaim the items after the running task, so that they can be stolen (I/O thread)."""
        queue = self.context.queue
        with queue.lock:
            step = self._current
            low = None if step is None else step.truncate()
            if step is not None and low is not None:
                queue.unclaim(step.work, low)

    def _before_wait(self) -> None:
        """Send the finished results and unclaim the unstarted items, before a task blocks.

        The task may be waiting for another task of the same step.
        """
        step = self._current
        if step is None or threading.get_ident() != self.context.main_thread:
            return
        work, running = step.work, step.running
        step.high = self.context.queue.unclaim(work, running.current_number() + 1 - work.first)
        if step.outcomes:
            with self.context.queue.lock:
                self._send_so_far(step, len(step.outcomes))
        elif step.batch is not None:
            with self.context.queue.lock:
                del step.batch[step.high - step.batch_low :]
                low, values = step.low + step.sent, step.values[step.sent :]
                running.number += len(step.values)
                step.low += len(step.values)
                step.values.clear()
                step.sent = 0
            if values:
                self._send_values(work, running, low, values, step.running.started_at)
                step.running.started_at = _now()

    def _send_so_far(self, step: ClaimedRange, count: int) -> None:
        """Send the first `count` outcomes. The caller holds the queue's lock."""
        outcomes = step.take(count)
        self._send(step.work, step.low, outcomes, step.running.started_at)
        step.low += len(outcomes) // max(1, step.work.task_class.returns)
        step.running.started_at = _now()

    # -- At-most-once execution ------------------------------------------------------------------

    def _at_most_once_record(self, work: TaskRange, low: int) -> AtMostOnceWriter | None:
        """Return the record of starts and outcomes for these tasks, or None if they may rerun."""
        if not work.task_class.runs_once or work.direct:
            return None
        record = self.context.started_calls.tasks
        self.forget_sent()
        record.start_range(work.client, work.first, low)
        return record

    def forget_sent(self) -> None:
        """Clear the recorded outcomes after they have left this process."""
        record = self.context.started_calls.tasks
        if record.has_outcomes and self.context.has_sent_all:
            record.clear()

    def _record_outcome(self, record: AtMostOnceWriter, step: ClaimedRange, item: int) -> None:
        packed = self._pack(step.outcomes[-max(1, step.work.task_class.returns) :])
        if not record.record_outcomes(step.work.client, step.work.first, item, packed):
            with self.context.queue.lock:
                self._send_so_far(step, len(step.outcomes))
            runtime = self.context.runtime
            runtime.sender.flush()
            # A crash would lose an outcome that is neither in the record nor in the kernel.
            while not self.context.has_sent_all and runtime.connection.node_died is None:
                runtime.receiver.drain_outbound(_DRAIN_POLL_S)
                runtime.sender.flush()
            self.forget_sent()
            record.record_sent(item)

    def after_fork(self) -> None:
        """Ensure, in a child that a task has forked, that no item follows the running one."""
        self.context.queue.lock = threading.RLock()  # Its holder may not exist in the child.
        if self._current is not None and self._current.batch is not None:
            self._current.batch.clear()

    def next_calls(self, count_max: int) -> list[bytes]:
        """Return the arguments of the tasks after the running one (main thread)."""
        step = self._current
        if step is None:
            return []
        item = step.running.number - step.work.first
        return list(step.calls[item + 1 : step.work.high][:count_max])

    def _prefetch_next(self) -> None:
        """Prefetch the next tasks' arguments, because those of the running task are remote."""
        step = self._current
        if step is None or not step.calls or threading.get_ident() != self.context.main_thread:
            return
        work = step.work
        item = step.running.number - work.first
        ahead = [(work, each, step.calls[each]) for each in range(item + 1, work.high)[:TASKS_MAX]]
        for queued in self.context.queue.ranges():
            if len(ahead) < TASKS_MAX and queued.mode != MODE_MAP:
                calls: list[bytes] = msgpack.unpackb(queued.payload)
                ahead += [(queued, each, calls[each]) for each in range(queued.next, queued.high)]
        self._prefetch.request(
            ((each.client, each.first + item), data) for each, item, data in ahead[:TASKS_MAX]
        )

    def cancel_waiting(self, work: TaskRange, item: int) -> None:
        """Report the cancellation of an unstarted item at once, without waiting for its turn."""
        result = self.invoker.cancelled_outcome(work.name_of(item), work.client, work.first + item)
        self.context.outbound.cancelled(work, item, result)

    # -- map -------------------------------------------------------------------------------------

    def _step_map(
        self,
        work: TaskRange,
        running: Execution,
        items: Sequence[Any],
        low: int,
        high: int,
        started: float,
    ) -> None:
        """Call the function for each item. Plain values are sent together as one list."""
        task_class = work.task_class
        step = ClaimedRange(work, running, low, high, started)

        def encode(value: Any) -> _Encoded:
            return _Encoded(self.invoker.encode_return(running, value, running.current_number()))

        while step.low < step.high:
            low = step.low
            if work.cancelled is not None and low in work.cancelled:
                result = self.invoker.cancelled_outcome(running.name, work.client, work.first + low)
                self._send(work, low, [result], step.running.started_at)
                step.low, step.running.started_at = low + 1, _now()
                continue
            end = (
                step.high
                if work.cancelled is None
                else min([step.high, *(item for item in work.cancelled if item > low)])
            )
            values: list[Any] = []
            step.values = values
            step.batch = batch = list(items[low:end])
            step.batch_low, step.sent = low, 0
            running.number = work.first + low
            running.values = values
            running.children = None
            failed = None
            self._current = step
            try:
                invoke_each(task_class.function, batch, values, encode)
            except BaseException as error:
                # at() must still name the failed item, so `running.values` is reset afterwards.
                failed = self._failed_item(step, error)
            finally:
                with self.context.queue.lock:
                    self._current = None
            running.values = None
            self._send_rest(step, values)
            step.low, step.running.started_at = step.low + len(values), _now()
            if failed is not None:
                self._send(work, step.low, [failed], step.running.started_at)
                step.low += 1
        if step.low < high:
            self.context.queue.unclaim(work, step.low)

    def _failed_item(self, step: ClaimedRange, error: BaseException) -> bytes:
        running = step.running
        try:
            return self.invoker.error_outcome(running, error)
        except WorkerExitError:
            running.values = None
            with self.context.queue.lock:
                self._current = None
            self._send_rest(step, step.values)
            raise

    def _send_rest(self, step: ClaimedRange, values: list[Any]) -> None:
        """Send the values of a map that were not already sent during a long item."""
        low, rest = step.low + step.sent, values[step.sent :]
        if rest:
            self._send_values(step.work, step.running, low, rest, step.running.started_at)

    def _send_values(
        self, work: TaskRange, running: Execution, low: int, values: list[Any], started: float
    ) -> None:
        if self._send_list(work, low, values, started):
            return
        outcomes = [
            value.outcome
            if type(value) is _Encoded
            else self.invoker.encode_return(running, value, number)
            for number, value in enumerate(values, work.first + low)
        ]
        self._send(work, low, outcomes, started)

    def _send_list(self, work: TaskRange, low: int, values: list[Any], started: float) -> bool:
        """Send results of a map as one list; return False unless they are plain and small."""
        if work.reconstruct or not PLAIN.issuperset(map(type, values)):
            return False
        encoded = blob.encode_plain(values)
        if encoded.nbytes > INLINE_BYTES_MAX * 4:
            return False
        busy_us = int((_now() - started) * 1e6)
        self.context.outbound.map_results(work, low, len(values), encoded.inband, busy_us)
        return True
