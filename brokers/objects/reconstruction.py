"""Lineage reconstruction: recreates a lost object by running the task that produced it again.

A large result is stored only on the node that produced it, and is lost with that node. Inline
results need no lineage. The owner node keeps a TaskLineage for each task with a large result: the
task's position in the lineage log, and its large inputs. An object id consists of the submitter and
the task number, so the object keeps its id when the task runs again.

Lineage is reference counted. A TaskLineage lives while one of its outputs is referenced, or while
another TaskLineage needs one of them as an input. An input that no task can recreate, such as a
put() value or the result of an actor call, is pinned by the internal holder LINEAGE instead.

Reconstruction is lazy: it starts only when a process asks for a lost object. A task then passes
through four states.

    IDLE       No process needs the task to run.
    REQUESTED  A process waits for a lost output, and advance() has not run yet.
    WAITING    The task references its inputs and waits until each exists on some node. Lost inputs
               are requested in turn, so a chain of tasks runs from its start.
    RUNNING    The scheduler has the task. Adjacent tasks of a batch share one Resubmit.

The worker reports the outcome to the owner node (RECONSTRUCTED), because the original submitter may
be dead. The task then returns to IDLE and releases its inputs, which frees the intermediate objects
that were recreated only for it. advance() uses work lists instead of recursion, so a chain may have
any length.

A task may be random, so each new value is compared with the lost one by its checksum. An equal
value is accepted at once. So is the other value of a task with one result, with a warning if the
old one was read. A task with several results may replace them only all together, and only if no
process has seen any of them. In every other case the waiters get an error.

Lineage is bounded. If a job's lineage log reaches its cap, or the values pinned only by lineage
exceed the size of the store, the oldest batches are evicted and their objects can no longer be
reconstructed. All lineage of a job ends with the job.

Failures. If the task raises or cannot run, or an input cannot be recreated, the current waiters get
an error that gives the reason. The error is not stored, so a later request tries again. If the
owner node dies, its successor reloads the lineage from its replica of the log (recover_lineage).

This module is a pure state machine: the node reads the log and runs the tasks.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct

from zray.protocol import outcome
from zray.protocol.attempts import AttemptId, checksum_in, is_same_value, split_attempt
from zray.protocol.ids import (
    TASK_NUMBER_BITS,
    ObjectId,
    ProcessId,
    number_of,
    object_id,
    owner_of,
    return_number,
    task_of,
)
from zray.protocol.purposes import Purpose

from .types import LINEAGE, DeleteSpilled, ObjectEntry, Reconstruct, Resubmit, WarnJob

if TYPE_CHECKING:
    from .directory import ObjectDirectory

_IDLE, _REQUESTED, _WAITING, _RUNNING = range(4)

BEYOND_CAP = (
    "its lineage exceeded the cap: raise --lineage-bytes or the size of the object store"
    " to keep more"
)
NO_TASK = (
    "it was not produced by a task of a running job, but by an actor call, a put() or an"
    " earlier job: keep a copy in a second process, or have a task return it"
)
OWNER_DIED = (
    "the node of the process that owned it is gone, and no known task produced it: keep a"
    " second copy, or have a task return it"
)
RUNS_ONCE = "its task has max_retries=0: allow retries so that it can run again"
_INPUT_LOST = "an input of its task is no longer available: object "
_NOT_PRODUCED = "task {} ran again but did not produce it, so it is not deterministic"
_NOT_DETERMINISTIC = (
    "task {} is not deterministic, or its input has changed. It ran again and returned another"
    " value, which would not match its other results. Pass the task a seed, or give it"
    " any_attempt=True if its results do not depend on each other"
)
_REPLACED = (
    "task {} is not deterministic, or its input has changed. One of its results was lost with a"
    " node after it had been read or passed on, and its reconstruction has another value. Pass"
    " the task a seed, or give it any_attempt=True if any result will do."
)


class LineageBatch(Struct):
    """A batch of submitted tasks in the lineage log.

    Args:
        task: the id of the first task.
        job: the job whose log has the record.
        position: the position of the record in that log.
        task_class: the scheduler's task class for these tasks.
        first: the number of the first task.
        inputs: the large arguments of each task.
        unrepeatable_reason: the reason why the tasks may not run again, or "" if they may.
        nbytes: the size of the record.
        task_count: the number of tasks that have a TaskLineage.
    """

    task: ObjectId
    job: str
    position: int
    task_class: Any
    first: int
    inputs: Sequence[Sequence[ObjectId]]
    unrepeatable_reason: str = ""
    nbytes: int = 0
    task_count: int = 0


class _PastResult(NamedTuple):
    """What the directory knew of a result when its last reference was released."""

    attempt: AttemptId
    was_read: bool


class TaskLineage:
    """The lineage and the reconstruction state of one task."""

    __slots__ = (
        *("missing_inputs", "batch", "active_inputs", "item", "pinned_inputs"),
        *("reconstructible_inputs", "outputs", "state", "task", "ref_count", "past_results"),
        *("returns", "refusal"),
    )

    def __init__(self, task: ObjectId, batch: LineageBatch, item: int) -> None:
        self.task = task
        self.batch = batch
        self.item = item
        self.outputs: list[ObjectId] = []
        """The task's results that are still referenced."""
        self.ref_count = 0
        """The number of those results, plus the number of uses as another task's input."""
        self.past_results: dict[ObjectId, _PastResult] | None = None
        """The results that are no longer referenced, if the task returns several."""
        self.reconstructible_inputs: dict[ObjectId, AttemptId] = {}
        """The inputs that have lineage of their own, each with the attempt that the task read."""
        self.pinned_inputs: list[ObjectId] = []
        """The inputs that have none, and are pinned for this task."""
        self.state = _IDLE
        self.returns = 0
        """The number of results that the running task has been asked for."""
        self.refusal = ""
        """The reason why the last run, or that of an input's task, did not match the first."""
        self.active_inputs: list[ObjectId] = []
        """The inputs that are referenced until the task has run again."""
        self.missing_inputs: set[ObjectId] = set()
        """The inputs that do not exist yet."""


_SetOutcome = Callable[[ObjectId, ObjectEntry, bytes], None]


def count_not_repeatable(lineages: Iterable[TaskLineage]) -> int:
    """Count the outputs that cannot be reconstructed because their lineage was evicted."""
    return sum(
        len(each.outputs) for each in lineages if each.batch.unrepeatable_reason == BEYOND_CAP
    )


class Reconstruction:
    """The lineage of the objects in one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
        fail_waiters: sends an error to the current waiters without storing it.
    """

    def __init__(
        self,
        directory: ObjectDirectory,
        *,
        resolve: _SetOutcome,
        fail_waiters: _SetOutcome,
        drop_if_unreferenced: Callable[[ObjectId, ObjectEntry], None],
        lost_error: Callable[[str], bytes],
    ) -> None:
        self._directory = directory
        self._resolve, self._fail_waiters, self._drop_if_unreferenced = (
            resolve,
            fail_waiters,
            drop_if_unreferenced,
        )
        self.lost_error = lost_error
        """Set by the node. Returns the error outcome of a lost object, given the reason."""
        self.recover_lineage: Callable[[ObjectId], bool] = lambda _object_id: False
        """Set by the node. Starts to search a dead owner node's lineage for an object's task, and
        calls request() again afterwards. Returns False if there is nothing to search."""
        self.tasks: dict[ObjectId, TaskLineage] = {}
        """The lineage of each task, by task id."""
        self.producers: dict[ObjectId, TaskLineage] = {}
        """The lineage of each referenced object, by object id."""
        self.running: dict[ObjectId, TaskLineage] = {}
        """The tasks that the scheduler has, by task id."""
        self.batches: dict[ObjectId, LineageBatch] = {}
        """The batches that have lineage, by the id of their first task."""
        self.run_count = 0
        """The number of tasks that have run again."""
        self._warned: dict[str, set[str]] = {}
        """The names of the tasks that each job has been warned of."""
        self._unused: list[TaskLineage] = []
        self._requested: list[TaskLineage] = []
        self._ready: list[TaskLineage] = []
        self._waiting_for: dict[ObjectId, list[TaskLineage]] = {}
        self._is_scheduled = False

    # -- recording lineage -----------------------------------------------------------------------

    def record_output(self, object_id: ObjectId, batch: LineageBatch, item: int) -> None:
        """Record that a task has produced a large object that this node owns."""
        if object_id in self.producers or object_id not in self._directory.entries:
            return
        self._add_output(object_id, self.record_task(task_of(object_id), batch, item))

    def record_task(self, task: ObjectId, batch: LineageBatch, item: int) -> TaskLineage:
        """Return the lineage of a task. A new one keeps the task's inputs recoverable."""
        lineage = self.tasks.get(task)
        if lineage is None:
            lineage = self.tasks[task] = TaskLineage(task, batch, item)
            batch.task_count += 1
            self.batches[batch.task] = batch
            if not batch.unrepeatable_reason:
                for each in dict.fromkeys(batch.inputs[item]):
                    self._add_input(lineage, each)
        return lineage

    def _add_output(self, object_id: ObjectId, lineage: TaskLineage) -> None:
        self.producers[object_id] = lineage
        lineage.outputs.append(object_id)
        lineage.ref_count += 1

    def _add_input(self, lineage: TaskLineage, object_id: ObjectId) -> None:
        producer = self.tasks.get(task_of(object_id))
        if producer is not None and not producer.batch.unrepeatable_reason:
            producer.ref_count += 1
            entry = self._directory.entries.get(object_id)
            lineage.reconstructible_inputs[object_id] = b"" if entry is None else entry.attempt
        else:
            self._directory.add_refs(LINEAGE, [object_id])
            lineage.pinned_inputs.append(object_id)

    def dropped(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Handle an object whose last reference was released."""
        self._waiting_for.pop(object_id, None)
        lineage = self.producers.pop(object_id, None)
        if lineage is not None:
            lineage.outputs.remove(object_id)
            if entry.attempt and lineage.batch.task_class.spec.returns > 1:
                lineage.past_results = lineage.past_results or {}
                lineage.past_results[object_id] = _PastResult(entry.attempt, entry.was_read)
            self._unused.append(lineage)
            self._schedule()

    def job_ended(self, job: str) -> None:
        """Drop the lineage of a job, and fail its reconstructions in progress."""
        self._warned.pop(job, None)
        for lineage in list(self.tasks.values()):
            if lineage.batch.job == job:
                is_awaited = lineage.state != _IDLE
                self._drop_lineage(lineage)
                for output in lineage.outputs:
                    del self.producers[output]
                if is_awaited:
                    self._fail(lineage, self.lost_error(NO_TASK))
                lineage.outputs = []

    def _drop_lineage(self, lineage: TaskLineage) -> None:
        """Drop a task's lineage and release its inputs."""
        del self.tasks[lineage.task]
        lineage.batch.task_count -= 1
        if not lineage.batch.task_count:
            self.batches.pop(lineage.batch.task, None)
        if lineage.state == _WAITING:
            self._set_idle(lineage)
        self._drop_inputs(lineage)

    def _drop_inputs(self, lineage: TaskLineage) -> None:
        for each in lineage.reconstructible_inputs:
            producer = self.tasks.get(task_of(each))
            if producer is not None:
                self._unused.append(producer)
        pinned = lineage.pinned_inputs
        lineage.reconstructible_inputs, lineage.pinned_inputs = {}, []
        self._release(pinned)
        self._schedule()

    # -- limits ----------------------------------------------------------------------------------

    def needed_batches(self, job: str) -> list[LineageBatch]:
        """Return the batches of a job whose log records are still needed, oldest first."""
        return [
            each
            for each in self.batches.values()
            if each.job == job and not each.unrepeatable_reason
        ]

    def evict(self, batch: LineageBatch) -> None:
        """Evict the lineage of a batch, so that its results can no longer be reconstructed."""
        batch.unrepeatable_reason = BEYOND_CAP
        for item in range(len(batch.inputs)):
            lineage = self.tasks.get(object_id(batch.task_class.client, batch.first + item))
            if lineage is not None:
                self._drop_inputs(lineage)

    def lineage_only_values(self) -> dict[ObjectId, int]:
        """Return the sizes of the objects that only lineage keeps alive."""
        entries = self._directory.entries
        held = ((each, entries[each]) for each in self._directory.held_by.get(LINEAGE, ()))
        return {
            object_id: entry.nbytes
            for object_id, entry in held
            if entry.holders.keys() == {LINEAGE} and entry.registered_for is None
        }

    def evict_values(self, excess_bytes: int) -> None:
        """Evict the oldest lineage that pins values, until ``excess_bytes`` are released."""
        spare = self.lineage_only_values()
        for lineage in list(self.tasks.values()):
            if excess_bytes <= 0:
                return
            excess_bytes -= sum(spare.pop(each, 0) for each in lineage.pinned_inputs)
            if lineage.pinned_inputs:
                self.evict(lineage.batch)

    def _release(self, object_ids: list[ObjectId]) -> None:
        self._directory.release(LINEAGE, [(each, 1) for each in object_ids], [])

    # -- reconstructing lost objects -------------------------------------------------------------

    def request(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Start to reconstruct a lost object, or fail its waiters if that is impossible."""
        if object_id not in self.producers and self.recover_lineage(object_id):
            return
        lineage = self.producers.get(object_id)
        is_taken_over = self._directory.ownership.is_taken_over(object_id)
        no_task = OWNER_DIED if is_taken_over else NO_TASK
        reason = no_task if lineage is None else lineage.batch.unrepeatable_reason
        if lineage is None or reason:
            self._fail_waiters(object_id, entry, self.lost_error(reason))
        elif lineage.state == _IDLE:
            lineage.state = _REQUESTED
            self._requested.append(lineage)
            self._schedule()

    def on_lookup_ended(self, object_id: ObjectId) -> None:
        """Repeat the request that recover_lineage() has delayed, perhaps past the last release."""
        if (entry := self._directory.entries.get(object_id)) is not None:
            self.request(object_id, entry)
            self._drop_if_unreferenced(object_id, entry)

    def can_reconstruct(self, object_id: ObjectId) -> bool:
        lineage = self.producers.get(object_id)
        return lineage is not None and not lineage.batch.unrepeatable_reason

    def on_spill_unreadable(self, object_id: ObjectId) -> bool:
        """Treat an object with an unreadable spill file as lost, if it can be reconstructed.

        Returns whether it can.
        """
        entry = self._directory.entries.get(object_id)
        if entry is None or not self.can_reconstruct(object_id):
            return False
        self._directory.commands.append(DeleteSpilled(object_id, entry.file))
        entry.restoring, entry.file = False, None
        self._resolve(object_id, entry, self._directory.all_copies_lost_outcome)
        self._drop_if_unreferenced(object_id, entry)
        return True

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._directory.commands.append(Reconstruct())

    def advance(self) -> None:
        """Perform the Reconstruct command: drain the work lists, and resubmit the ready tasks."""
        self._is_scheduled = False
        while self._unused or self._requested:
            while self._unused:
                lineage = self._unused.pop()
                lineage.ref_count -= 1
                if not lineage.ref_count and self.tasks.get(lineage.task) is lineage:
                    self._drop_lineage(lineage)
            if self._requested:
                self._prepare(self._requested.pop())
        ready, self._ready = self._ready, []
        self._directory.commands.extend(self._coalesce(ready))

    def _prepare(self, lineage: TaskLineage) -> None:
        """Reference and request the inputs of a task that must run again."""
        directory = self._directory
        inputs = list(dict.fromkeys((*lineage.pinned_inputs, *lineage.reconstructible_inputs)))
        if not lineage.outputs:
            lineage.state = _IDLE  # Its outputs are no longer referenced.
            return
        lineage.state, lineage.active_inputs, lineage.missing_inputs = _WAITING, inputs, set(inputs)
        for each in inputs:
            # A node whose worker still views a dropped object creates an entry that is not known.
            was_dropped = not directory.knows([each])
            directory.add_refs(LINEAGE, [each])
            producer = self.tasks.get(task_of(each))
            if was_dropped and producer is not None:
                entry = directory.entries[each]
                entry.known, entry.outcome = True, directory.all_copies_lost_outcome
                entry.attempt = lineage.reconstructible_inputs.get(each, b"")
                entry.is_accepted = entry.was_read = True
                self._add_output(each, producer)
            self._waiting_for.setdefault(each, []).append(lineage)
        directory.locate(LINEAGE, inputs, Purpose.PLACE)
        if not inputs:
            self._start(lineage)

    def on_input_ready(self, object_id: ObjectId, result: bytes) -> None:
        """Handle an input that now exists on some node, or has failed."""
        self._directory.unpinned(LINEAGE, [object_id])
        for lineage in self._waiting_for.pop(object_id, ()):
            if object_id not in lineage.missing_inputs:
                continue  # The task no longer waits for this input.
            lineage.missing_inputs.discard(object_id)
            if result[0] == outcome.ERROR:
                producer = self.tasks.get(task_of(object_id))
                reason = f": {producer.refusal}" if producer and producer.refusal else ""
                self._fail(lineage, self.lost_error(_INPUT_LOST + object_id.hex() + reason))
                lineage.refusal = producer.refusal if producer else ""
            elif not lineage.missing_inputs:
                self._start(lineage)

    def _start(self, lineage: TaskLineage) -> None:
        lineage.state, lineage.refusal = _RUNNING, ""
        self.running[lineage.task] = lineage
        self._ready.append(lineage)
        self._schedule()

    def _coalesce(self, lineages: list[TaskLineage]) -> Iterator[Resubmit]:
        """Yield the commands that run these tasks, one for each range of adjacent tasks."""
        order = sorted(lineages, key=lambda each: each.task)
        run: Resubmit | None = None
        for lineage in order:
            lineage.returns = returns = 1 + max(map(_return_index, lineage.outputs), default=0)
            if run is not None and run.batch is lineage.batch and run.high == lineage.item:
                run.high += 1
                run.returns = max(run.returns, returns)
                continue
            if run is not None:
                yield run
            run = Resubmit(lineage.batch, lineage.item, lineage.item + 1, returns)
        if run is not None:
            yield run

    # -- results ---------------------------------------------------------------------------------

    def on_reconstructed(
        self, client: ProcessId, first: int, low: int, count: int, outcomes: list[bytes]
    ) -> None:
        """Handle RECONSTRUCTED. The tasks' large results have already been registered."""
        returns = len(outcomes) // count
        for offset in range(count):
            lineage = self.running.pop(object_id(client, first + low + offset), None)
            if lineage is None:
                continue  # A duplicate: the task was retried after a worker died.
            self.run_count += 1
            self._set_idle(lineage)
            results = outcomes[offset * returns : (offset + 1) * returns]
            may_differ = self._may_replace_all(lineage, results)
            for output in list(lineage.outputs):
                index = _return_index(output)
                if index < len(results):
                    self._complete(output, results[index], may_differ=may_differ)
                elif index < lineage.returns:
                    name = lineage.batch.task_class.spec.name
                    self._complete(output, self.lost_error(_NOT_PRODUCED.format(name)))
                else:  # The item has got its reference during the run, and needs another one.
                    self._complete(output, outcome.REMOTE_OUTCOME)

    def allows_other_value(
        self, object_id: ObjectId, entry: ObjectEntry, attempt: AttemptId
    ) -> bool:
        """Return whether a stored value may replace a lost one, whatever its siblings are."""
        lineage = self.producers.get(object_id)
        if lineage is None or not checksum_in(attempt):
            return True  # The task has any_attempt=True.
        returns = lineage.batch.task_class.spec.returns
        if returns == 1:
            self._warn_if_read(lineage, entry)
        # A successor has no checksum of an item that no other process has got.
        return bool(returns == 1 or (returns < 0 and not entry.attempt))

    def _warn_if_read(self, lineage: TaskLineage, entry: ObjectEntry) -> None:
        if entry.was_read and checksum_in(entry.attempt):
            job, name = lineage.batch.job, lineage.batch.task_class.spec.name
            if name not in self._warned.setdefault(job, set()):
                self._warned[job].add(name)
                self._directory.commands.append(WarnJob(job, _REPLACED.format(name)))

    def _may_replace_all(self, lineage: TaskLineage, results: list[bytes]) -> bool:
        """Return whether no process has, or can get, a result that differs from these."""
        directory, task = self._directory, lineage.task
        if len(results) == 1:
            return True
        for index, result in enumerate(results):
            each = object_id(owner_of(task), return_number(number_of(task), index))
            entry = directory.entries.get(each)
            old = entry or (lineage.past_results or {}).get(each)
            if old is None:
                # The submitter has an inline result, unless it has died with its node.
                if not directory.ownership.is_taken_over(task):
                    return False
            elif not is_same_value(old.attempt, _attempt_of(result)):
                kept = None, directory.all_copies_lost_outcome, result
                if (old.attempt and old.was_read) or (entry and entry.outcome not in kept):
                    return False
        return True

    def _complete(self, object_id: ObjectId, result: bytes, *, may_differ: bool = False) -> None:
        """Apply the outcome of a reconstruction to an object that is still lost."""
        lost, attempts = self._directory.all_copies_lost_outcome, self._directory.attempts
        entry, lineage = self._directory.entries.get(object_id), self.producers.get(object_id)
        if entry is None or entry.outcome is not lost:
            return  # Its value was registered, or the object was dropped.
        if result[0] == outcome.WITH_REFS:
            _contained, result = outcome.split_refs(result)
        attempt, is_stored = _attempt_of(result), result[0] in (outcome.STORED, outcome.REMOTE)
        differs = result != outcome.REMOTE_OUTCOME and not is_same_value(entry.attempt, attempt)
        differs = differs and bool(checksum_in(entry.attempt))
        if result[0] == outcome.ERROR or (differs and not may_differ):
            if (
                attempts.discard_rebuilt(object_id, entry) or result[0] != outcome.ERROR
            ) and lineage:
                lineage.refusal = _NOT_DETERMINISTIC.format(lineage.batch.task_class.spec.name)
                result = self.lost_error(lineage.refusal)
            self._fail_waiters(object_id, entry, result)
        else:
            if lineage is not None and differs:
                self._warn_if_read(lineage, entry)
            if differs or not is_stored or any(each.attempt == attempt for each in entry.set_aside):
                attempts.choose(object_id, entry, attempt)
            # A stored result that is not registered has been lost again, with another node.
            if not is_stored or entry.outcome is lost:
                self._resolve(object_id, entry, lost if is_stored else result)
        self._drop_if_unreferenced(object_id, entry)

    def failed(self, client: ProcessId, numbers: Sequence[int], reason: str) -> None:
        """Fail the reconstructions whose tasks could not run or did not finish."""
        for number in numbers:
            lineage = self.running.get(object_id(client, number))
            if lineage is not None:
                self._fail(lineage, self.lost_error(reason))

    def _fail(self, lineage: TaskLineage, result: bytes) -> None:
        self._set_idle(lineage)
        for output in list(lineage.outputs):
            self._complete(output, result)

    def _set_idle(self, lineage: TaskLineage) -> None:
        """Return a task to the IDLE state and release its inputs."""
        self.running.pop(lineage.task, None)
        lineage.state = _IDLE
        held, lineage.active_inputs, lineage.missing_inputs = lineage.active_inputs, [], set()
        self._release(held)

    # -- statistics and invariants ---------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        return {
            "made_again": self.run_count,
            "not_repeatable": count_not_repeatable(self.tasks.values()),
        }

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for output, lineage in self.producers.items():
            assert output in self._directory.entries, f"{output.hex()} has lineage but no entry"
            assert output in lineage.outputs
        if self._is_scheduled:
            return
        uses = {id(lineage): len(lineage.outputs) for lineage in self.tasks.values()}
        for lineage in self.tasks.values():
            for each in lineage.reconstructible_inputs:
                producer = self.tasks.get(task_of(each))
                if producer is not None:
                    uses[id(producer)] += 1
        for task, lineage in self.tasks.items():
            assert lineage.ref_count == uses[id(lineage)] > 0, (
                f"the lineage of {task.hex()} has a wrong reference count"
            )


def _return_index(object_id: ObjectId) -> int:
    """Return the index of an object among its task's return values."""
    return number_of(object_id) >> TASK_NUMBER_BITS


def _attempt_of(result: bytes) -> AttemptId:
    return split_attempt(result)[1] if result[0] in (outcome.STORED, outcome.REMOTE) else b""
