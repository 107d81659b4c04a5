"""Runs tasks in the worker's main thread.

What    Takes items of a range in small steps that grow while they are quick, so that what has not
        begun can be taken back; sends their outcomes. invocation.py runs each of them.
Never   runs a task that was cancelled before it began.
"""

from __future__ import annotations

import pickle
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import msgpack

from zray.client.task_context import Execution, Place
from zray.protocol import outcome
from zray.protocol.limits import INLINE_BYTES_MAX, LEASED_TASK_US
from zray.protocol.packing import packer
from zray.serialization import blob
from zray.serialization.blob import PLAIN
from zray.session.batches import MODE_MAP
from zray.store.at_most_once import TaskNotes

from .. import current_task
from ..process.worker_process import Worker
from ..result_batcher import failed_items
from ..telemetry.events import TASK
from ..work_queue import TaskRange
from .blocked_detection import Lender
from .cancellation import Interrupts, invoke_each
from .claimed_range import Step
from .invocation import TaskCalls, WorkerExitError
from .prefetch import TASKS_MAX, Prefetch
from .process_state import Surroundings
from .requeue import LongTasks

_now = time.monotonic
_STEP_S = 0.0002
_STEP_MAX = 256
_TIMED_EVERY = 8
"""Of so many single tasks a lease holder hears how long one took: that message costs more."""
_PICKLE, _BLOB = outcome.PICKLE, outcome.BLOB


class _Encoded(NamedTuple):
    """The outcome of a map item whose result was mutable."""

    outcome: bytes


class TaskRunner:
    """The tasks of one worker.

    Args:
        workplace: of the worker.
        interrupts: told what may be interrupted.
        lender: told when a task that seemed to wait has ended.
    """

    def __init__(self, workplace: Worker, interrupts: Interrupts, lender: Lender) -> None:
        self.workplace = workplace
        self.values = values = workplace.values
        self._interrupts = interrupts
        self._lender = lender
        self._items: tuple[tuple[bytes, int], Sequence[Any]] = ((b"", 0), [])
        """Whose map and which, and its items, for its next range; what they refer to lives as long.
        Not for the next map of equal items: the functions may have changed them."""
        self.calls = TaskCalls(workplace)
        self._current: Step | None = None
        self._singles = 0
        self._pack = packer()
        self.long_tasks = LongTasks(workplace, interrupts, self.release)
        self._prefetch = Prefetch(workplace.runtime)
        workplace.runtime.hooks.before_wait = self._before_wait
        self.surroundings = Surroundings(self._before_wait)
        values.before_fetch = self._look_ahead

    # -- ranges ----------------------------------------------------------------------------------

    def run(self, work: TaskRange) -> None:
        """Run all items of a range that nobody takes back."""
        workplace = self.workplace
        queue = workplace.queue
        task_class = work.task_class
        queue.running = work
        place = task_class.place
        if place is None or place.gpus != work.gpus:
            place = Place(task_class.resources, work.gpus, task_class.group)
            task_class.place = place
        running = Execution(work.client, work.first, task_class.name, place)
        workplace.runtime.job.captured_group = task_class.captured
        current_task.main = self._interrupts.running = running
        self.values.work = work
        if work.direct:
            workplace.runtime.timers.arm_late()  # It may be long: see requeue.py.
        try:
            items = self._load(work)
            if work.direct and work.count == 1 == task_class.returns and type(items) is list:
                self._run_single(work, running, items)
            else:
                self._run_items(work, running, items)
        except WorkerExitError as end:
            workplace.crash(end.status)
        finally:
            queue.running = self.values.work = None
            workplace.runtime.garbage.extend(work.held)
            self.values.let_go_ahead()
            self.surroundings.restore_streams()
            if self._prefetch.held and not queue.items:
                self._prefetch.clear()
            current_task.main = self._interrupts.running = None

    def _run_items(
        self, work: TaskRange, running: Execution, items: Sequence[Any] | BaseException
    ) -> None:
        """Run what is left of a range, in steps."""
        workplace, lender, surroundings = self.workplace, self._lender, self.surroundings
        # A lease holder sends few at a time, and quick ones.
        step = work.count if work.direct else 1
        # Who has a name of its own has an event of its own.
        step_max = 1 if work.task_class.has_names else _STEP_MAX
        while True:
            low, high = workplace.queue.claim(work, min(step, step_max))
            if low >= high:
                break
            if high - low > 1 or work.direct or workplace.outbound.unsent:
                workplace.runtime.timers.arm_late()
            if step_max == 1:
                running.name = work.name_of(low)
            started = _now()
            self._step(work, running, items, low, high, started)
            if surroundings.changed:
                self._tidy_up()
            took = _now() - started
            workplace.usage.ran(work, took)
            if lender.is_idle:
                lender.resumes()  # It has given up waiting, and ended.
            if took < _STEP_S:
                step = min(step * 4, _STEP_MAX)
            elif took > _STEP_S * 4:
                step = 1
            workplace.linger()

    def _run_single(self, work: TaskRange, running: Execution, calls: list[Any]) -> None:
        """Run the one task of a lease holder, who waits for it: the reply is mostly a call's."""
        low, high = self.workplace.queue.claim(work, 1)
        if low >= high:
            return
        task_class, started = work.task_class, _now()
        if task_class.has_names:
            running.name = work.name_of(low)
        if work.cancelled is None:
            found = self.calls.run_one(running, task_class, calls[low])
        else:
            found = self.calls.cancelled(running.name, work.client, work.first + low)
        is_special = found[0] != _PICKLE and found[0] != _BLOB
        ended = _now()
        self._ran(work, low, started, ended, 1, is_special and found[0] == outcome.ERROR)
        self.workplace.usage.ran(work, ended - started)
        self.values.waited_s = 0.0
        outbound, busy_us = self.workplace.outbound, int((ended - started) * 1e6)
        self._singles += 1
        if busy_us > LEASED_TASK_US or not self._singles % _TIMED_EVERY:
            outbound.results(work, low, 1, [found], is_special, busy_us)
        else:
            outbound.reply(work.client, work.first, found, is_special)
        if self._prefetch.held:
            self._prefetch.drop((work.client, work.first))
        if self.surroundings.changed:
            self._tidy_up()
        if self._lender.is_idle:
            self._lender.resumes()
        self.workplace.linger()

    def _tidy_up(self) -> None:
        """The next task finds what this one has changed as it was."""
        for what in self.surroundings.restore():
            print(f"zray: a task has changed what can't be undone: {what}", file=sys.stderr)

    def _load(self, work: TaskRange) -> Sequence[Any] | BaseException:
        try:
            task_class = work.task_class
            self.workplace.show_held(task_class.resources, work.gpus)
            if task_class.function is None:
                try:
                    function = self.workplace.load_code(task_class.function_id)
                    if isinstance(task_class.retry_types, bytes):
                        task_class.retry_types = pickle.loads(task_class.retry_types)
                finally:
                    self.surroundings.keep()  # Where its job works, too, which is said but once.
                task_class.function = function
                self.workplace.usage.loaded()
            if work.mode == MODE_MAP:
                which = (work.client, work.first)
                cached_map, items = self._items
                if cached_map != which:
                    items = self._load_items(work)
                    self._items = (which, items)
                return items
            self.let_go()
            work.calls = calls = msgpack.unpackb(work.payload)
            return cast("list[Any]", calls)
        except BaseException as error:  # Whatever it is, the caller gets it.
            return error

    def _load_items(self, work: TaskRange) -> Sequence[Any]:
        """Return a tuple of items that can run in bulk, or a list of their packed arguments."""
        task_class = work.task_class
        items = self.values.load_items(work.payload)
        is_bulk = not task_class.runs_singly and task_class.retry_types is None
        return items if is_bulk else [blob.to_bytes(blob.encode((item,))) for item in items]

    @property
    def keeps_items(self) -> bool:
        """Whether the items of a map are kept for a range of it that may come."""
        _cached_map, items = self._items
        return bool(items)

    def let_go(self) -> None:
        """No range of the last map is to come."""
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
            found = self.values.make_error(items, running.name)
            self._send(work, low, [found] * (high - low) * max(1, work.task_class.returns), started)
        elif type(items) is tuple:
            self._step_map(work, running, items, low, high, started)
        else:
            self._step_calls(work, running, items, low, high, started)

    def _send(self, work: TaskRange, low: int, outcomes: list[bytes], started: float) -> None:
        if not outcomes:
            return
        special = any(found[0] != _PICKLE and found[0] != _BLOB for found in outcomes)
        returns = max(1, work.task_class.returns)
        ended, count = _now(), len(outcomes) // returns
        if work.is_told_by_worker:
            failed = len(failed_items(outcomes, low, count)) if special else 0
            self._ran(work, low, started, ended, count, failed)
        # What it waited for arguments tells nothing of how long such a task runs.
        waited_s, self.values.waited_s = self.values.waited_s, 0.0
        busy_us = max(0, int((ended - started - waited_s) * 1e6))
        if work.superseded is not None:
            self._send_heard(work, low, outcomes, busy_us)
            return
        self.workplace.outbound.results(work, low, count, outcomes, special, busy_us)

    def _send_heard(self, work: TaskRange, low: int, outcomes: list[bytes], busy_us: int) -> None:
        """Send outcomes one by one, without errors of tasks that have ended elsewhere.

        Such an error might reach the caller before the outcome of the other run does.
        """
        returns, outbound = max(1, work.task_class.returns), self.workplace.outbound
        for at in range(0, len(outcomes), returns):
            item, found = low + at // returns, outcomes[at : at + returns]
            is_error = all(each[0] == outcome.ERROR for each in found)
            if is_error and work.superseded is not None and item in work.superseded:
                outbound.ended_unheard(work, item, busy_us)
            else:
                outbound.results(work, item, 1, found, True, busy_us)
            busy_us = 0  # Of all together.

    def _ran(
        self, work: TaskRange, low: int, started: float, ended: float, count: int, failed: int
    ) -> None:
        """Note what a lease holder has sent, or what has a name: the node has no event of it."""
        name, number = work.name_of(low), work.first + low
        self.workplace.events.ran(TASK, name, work.client, number, started, ended, count, failed)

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
        step = self._current = Step(work, running, low, high, started)
        outcomes = step.outcomes
        run_one, step.calls = self.calls.run_one, calls
        notes = self._notes_for(work, low)
        try:
            for item in range(low, high):
                step.item = item  # Said before we look how far to go: see release().
                if item >= step.high:
                    self.workplace.queue.unclaim(work, item)
                    break
                if notes is not None:
                    notes.begun(item)
                if work.cancelled is not None and item in work.cancelled:
                    found = self.calls.cancelled(running.name, work.client, work.first + item)
                    outcomes.extend([found] * max(1, returns))
                    if notes is not None:
                        self._note_end(notes, step, item)
                    continue
                # From here on a cancel finds the task running; it began when it was claimed.
                running.number = work.first + item
                if running.children:
                    running.children = None
                if returns == 1:
                    outcomes.append(run_one(running, task_class, calls[item]))
                else:
                    outcomes.extend(self.calls.run_many(running, task_class, calls[item]))
                if notes is not None:
                    self._note_end(notes, step, item)
                if self._prefetch.held:
                    self._prefetch.drop((running.client, running.number))
        finally:
            with self.workplace.queue.lock:
                self._current = None
            self._send(work, step.low, outcomes, step.started)

    def held_up(self) -> None:
        """The running task takes long: what ended before it is sent (background thread).

        What was claimed with it is let go of. A quick one would else end unseen, and one that is
        long hold it up: with the next claim somebody looks again.
        """
        with self.workplace.queue.lock:
            step = self._current
            if step is None:
                return
            if step.batch is not None:
                self._send_list_so_far(step)
            elif step.ended:
                self._send_so_far(step, step.ended)
            self.release()

    def _send_list_so_far(self, step: Step) -> None:
        """Send values of a map. The caller holds the queue's lock."""
        values = step.values[step.sent :]
        if values and self._send_list(step.work, step.low + step.sent, values, step.started):
            step.sent += len(values)
            step.started = _now()

    def release(self) -> None:
        """Others may take what was claimed together with the running task (background thread)."""
        queue = self.workplace.queue
        with queue.lock:
            step = self._current
            low = None if step is None else step.stop_behind()
            if step is not None and low is not None:
                queue.unclaim(step.work, low)

    def _before_wait(self) -> None:
        """A task is about to wait, perhaps for one that was claimed together with it.

        So what has ended is sent, and what has not begun can be taken back.
        """
        step = self._current
        if step is None or threading.get_ident() != self.workplace.main_thread:
            return
        work, running = step.work, step.running
        step.high = self.workplace.queue.unclaim(work, running.at() + 1 - work.first)
        if step.outcomes:
            with self.workplace.queue.lock:
                self._send_so_far(step, len(step.outcomes))
        elif step.batch is not None:
            with self.workplace.queue.lock:
                del step.batch[step.high - step.batch_low :]
                low, values = step.low + step.sent, step.values[step.sent :]
                running.number += len(step.values)
                step.low += len(step.values)
                step.values.clear()
                step.sent = 0
            if values:
                self._send_values(work, running, low, values, step.started)
                step.started = _now()

    def _send_so_far(self, step: Step, count: int) -> None:
        """Send the first outcomes. The caller holds the queue's lock."""
        outcomes = step.take(count)
        self._send(step.work, step.low, outcomes, step.started)
        step.low += len(outcomes) // max(1, step.work.task_class.returns)
        step.started = _now()

    # -- what must not run twice -----------------------------------------------------------------

    def _notes_for(self, work: TaskRange, low: int) -> TaskNotes | None:
        """Return where it is noted what runs, and what came of it; None: it may run again."""
        if not work.task_class.runs_once or work.direct:
            return None
        notes = self.workplace.notes.tasks
        self.forget_sent()
        notes.open(work.client, work.first, low)
        return notes

    def forget_sent(self) -> None:
        """Outcomes that have left this process need no note."""
        notes = self.workplace.notes.tasks
        if notes.has_outcomes and self.workplace.has_sent_all:
            notes.clear()

    def _note_end(self, notes: TaskNotes, step: Step, item: int) -> None:
        packed = self._pack(step.outcomes[-max(1, step.work.task_class.returns) :])
        if not notes.ended(step.work.client, step.work.first, item, packed):
            with self.workplace.queue.lock:
                self._send_so_far(step, len(step.outcomes))
            self.workplace.runtime.sender.flush()
            self.forget_sent()
            notes.has_left(item)

    def forget_batch(self) -> None:
        """In a copy of this process that a task has forked: nothing follows the running item."""
        self.workplace.queue.lock = threading.RLock()  # Its holder may be a thread we don't have.
        if self._current is not None and self._current.batch is not None:
            self._current.batch.clear()

    def next_calls(self, count_max: int) -> list[bytes]:
        """Return the arguments of the tasks behind the running one (main thread)."""
        step = self._current
        if step is None:
            return []
        item = step.running.number - step.work.first
        return list(step.calls[item + 1 : step.work.high][:count_max])

    def _look_ahead(self) -> None:
        """The running task's arguments have to be fetched: so, it seems, have the next ones'."""
        step = self._current
        if step is None or not step.calls or threading.get_ident() != self.workplace.main_thread:
            return
        work = step.work
        item = step.running.number - work.first
        ahead = [(work, each, step.calls[each]) for each in range(item + 1, work.high)[:TASKS_MAX]]
        for queued in self.workplace.queue.ranges():
            if len(ahead) < TASKS_MAX and queued.mode != MODE_MAP:
                calls: list[bytes] = msgpack.unpackb(queued.payload)
                ahead += [(queued, each, calls[each]) for each in range(queued.next, queued.high)]
        self._prefetch.ask(
            ((each.client, each.first + item), data) for each, item, data in ahead[:TASKS_MAX]
        )

    def cancel_waiting(self, work: TaskRange, item: int) -> None:
        """An item that has not begun was cancelled: say so at once, not when its turn comes."""
        found = self.calls.cancelled(work.name_of(item), work.client, work.first + item)
        self.workplace.outbound.cancelled(work, item, found)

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
        """Call the function for each item; all values leave as one list where none is special."""
        task_class = work.task_class
        step = Step(work, running, low, high, started)

        def encode(value: Any) -> _Encoded:
            return _Encoded(self.calls.part(running, value, running.at()))

        while step.low < step.high:
            low = step.low
            if work.cancelled is not None and low in work.cancelled:
                found = self.calls.cancelled(running.name, work.client, work.first + low)
                self._send(work, low, [found], step.started)
                step.low, step.started = low + 1, _now()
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
                # The failed item's number is at(), so its value must be counted out last.
                failed = self._failed_item(step, error)
            finally:
                with self.workplace.queue.lock:
                    self._current = None
            running.values = None
            self._send_rest(step, values)
            step.low, step.started = step.low + len(values), _now()
            if failed is not None:
                self._send(work, step.low, [failed], step.started)
                step.low += 1
        if step.low < high:
            self.workplace.queue.unclaim(work, step.low)

    def _failed_item(self, step: Step, error: BaseException) -> bytes:
        running = step.running
        try:
            return self.calls.failed(running, error)
        except WorkerExitError:
            running.values = None
            with self.workplace.queue.lock:
                self._current = None
            self._send_rest(step, step.values)
            raise

    def _send_rest(self, step: Step, values: list[Any]) -> None:
        """Send those values of a map that were not sent while an item took long."""
        low, rest = step.low + step.sent, values[step.sent :]
        if rest:
            self._send_values(step.work, step.running, low, rest, step.started)

    def _send_values(
        self, work: TaskRange, running: Execution, low: int, values: list[Any], started: float
    ) -> None:
        if self._send_list(work, low, values, started):
            return
        outcomes = [
            value.outcome if type(value) is _Encoded else self.calls.part(running, value, number)
            for number, value in enumerate(values, work.first + low)
        ]
        self._send(work, low, outcomes, started)

    def _send_list(self, work: TaskRange, low: int, values: list[Any], started: float) -> bool:
        """Send results of a map as one list; return False unless they are plain and small."""
        if work.again or not PLAIN.issuperset(map(type, values)):
            return False
        encoded = blob.pickled(values)
        if encoded.nbytes > INLINE_BYTES_MAX * 4:
            return False
        busy_us = int((_now() - started) * 1e6)
        self.workplace.outbound.map_results(work, low, len(values), encoded.inband, busy_us)
        return True
