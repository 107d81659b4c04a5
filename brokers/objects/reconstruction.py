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

Lineage is bounded. If a job's lineage log reaches its cap, or the values pinned only by lineage
exceed the size of the store, the oldest batches are evicted and their objects can no longer be
reconstructed. All lineage of a job ends with the job.

Failures. If the task raises or cannot run, or an input cannot be recreated, the current waiters get
an error that gives the reason. The error is not stored, so a later request tries again. If the
owner node dies, its successor reloads the lineage from its replica of the log (recover_lineage).

This module is a pure state machine: the node reads the log and runs the tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

from zray._records import define
from zray.protocol import outcome
from zray.protocol.ids import TASK_NUMBER_BITS, ObjectId, ProcessId, number_of, object_id, task_of
from zray.protocol.purposes import Purpose

from .ownership import Homes
from .types import LINEAGE, Command, DeleteSpilled, Entry, Reconstruct, RunAgain

_RESTS, _WANTED, _WAITS, _RUNS = range(4)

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
_GONE_INPUT = "an input of its task is no longer available: object "
_NOT_MADE = "its task ran again but did not produce it"


@define
class Batch:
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
    why_not: str = ""
    nbytes: int = 0
    origins: int = 0


class Origin:
    """The lineage and the reconstruction state of one task."""

    __slots__ = (
        *("awaited", "batch", "held", "item", "kept"),
        *("made", "outputs", "state", "task", "uses"),
    )

    def __init__(self, task: ObjectId, batch: Batch, item: int) -> None:
        self.task = task
        self.batch = batch
        self.item = item
        self.outputs: list[ObjectId] = []
        """The task's results that are still referenced."""
        self.uses = 0
        """The number of those results, plus the number of uses as another task's input."""
        self.made: list[ObjectId] = []
        """The inputs that have lineage of their own."""
        self.kept: list[ObjectId] = []
        """The inputs that have none, and are pinned for this task."""
        self.state = _RESTS
        self.held: list[ObjectId] = []
        """The inputs that are referenced until the task has run again."""
        self.awaited: set[ObjectId] = set()
        """The inputs that do not exist yet."""


_Tell = Callable[[ObjectId, Entry, bytes], None]


class _Directory(Protocol):
    """The part of ObjectDirectory that this module uses."""

    entries: dict[ObjectId, Entry]
    held_by: dict[ProcessId, set[ObjectId]]
    commands: list[Command]
    copies_died_outcome: bytes
    homes: Homes

    def hold(self, process: ProcessId, object_ids: list[ObjectId]) -> None: ...
    def unpinned(self, process: ProcessId, object_ids: list[ObjectId]) -> None: ...
    def release(
        self, process: ProcessId, deltas: list[tuple[ObjectId, int]], results: list[ObjectId]
    ) -> None: ...
    def locate(self, process: ProcessId, object_ids: list[ObjectId], purpose: int) -> None: ...


def count_not_repeatable(lineages: Iterable[Origin]) -> int:
    """Count the outputs that cannot be reconstructed because their lineage was evicted."""
    return sum(len(each.outputs) for each in lineages if each.batch.why_not == BEYOND_CAP)


class Reconstruction:
    """The lineage of the objects in one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
        fail_waiters: sends an error to the current waiters without storing it.
    """

    def __init__(
        self,
        directory: _Directory,
        *,
        resolve: _Tell,
        refuse: _Tell,
        settle: Callable[[ObjectId, Entry], None],
    ) -> None:
        self._directory = directory
        self._resolve, self._refuse, self._settle = resolve, refuse, settle
        self.explain: Callable[[str], bytes] = lambda _reason: directory.copies_died_outcome
        """Set by the node. Returns the error outcome of a lost object, given the reason."""
        self.recall: Callable[[ObjectId], bool] = lambda _object_id: False
        """Set by the node. Starts to search a dead owner node's lineage for an object's task, and
        calls request() again afterwards. Returns False if there is nothing to search."""
        self.origins: dict[ObjectId, Origin] = {}
        """The lineage of each task, by task id."""
        self.made_by: dict[ObjectId, Origin] = {}
        """The lineage of each referenced object, by object id."""
        self.runs: dict[ObjectId, Origin] = {}
        """The tasks that the scheduler has, by task id."""
        self.batches: dict[ObjectId, Batch] = {}
        """The batches that have lineage, by the id of their first task."""
        self.run_count = 0
        """The number of tasks that have run again."""
        self._unused: list[Origin] = []
        self._wanted: list[Origin] = []
        self._ready: list[Origin] = []
        self._awaited: dict[ObjectId, list[Origin]] = {}
        self._is_roused = False

    # -- recording lineage -----------------------------------------------------------------------

    def made(self, object_id: ObjectId, batch: Batch, item: int) -> None:
        """Record that a task has produced a large object that this node owns."""
        if object_id in self.made_by or object_id not in self._directory.entries:
            return
        self._use(object_id, self.origin(task_of(object_id), batch, item))

    def origin(self, task: ObjectId, batch: Batch, item: int) -> Origin:
        """Return the lineage of a task. A new one keeps the task's inputs recoverable."""
        lineage = self.origins.get(task)
        if lineage is None:
            lineage = self.origins[task] = Origin(task, batch, item)
            batch.origins += 1
            self.batches[batch.task] = batch
            if not batch.why_not:
                for each in batch.inputs[item]:
                    self._need(lineage, each)
        return lineage

    def _use(self, object_id: ObjectId, lineage: Origin) -> None:
        self.made_by[object_id] = lineage
        lineage.outputs.append(object_id)
        lineage.uses += 1

    def _need(self, lineage: Origin, object_id: ObjectId) -> None:
        producer = self.origins.get(task_of(object_id))
        if producer is not None and not producer.batch.why_not:
            producer.uses += 1
            lineage.made.append(object_id)
        else:
            self._directory.hold(LINEAGE, [object_id])
            lineage.kept.append(object_id)

    def dropped(self, object_id: ObjectId) -> None:
        """Handle an object whose last reference was released."""
        self._awaited.pop(object_id, None)
        lineage = self.made_by.pop(object_id, None)
        if lineage is not None:
            lineage.outputs.remove(object_id)
            self._unused.append(lineage)
            self._rouse()

    def job_ended(self, job: str) -> None:
        """Drop the lineage of a job, and fail its reconstructions in progress."""
        for lineage in list(self.origins.values()):
            if lineage.batch.job == job:
                is_awaited = lineage.state != _RESTS
                self._forget(lineage)
                for output in lineage.outputs:
                    del self.made_by[output]
                if is_awaited:
                    self._fail(lineage, self.explain(NO_TASK))
                lineage.outputs = []

    def _forget(self, lineage: Origin) -> None:
        """Drop a task's lineage and release its inputs."""
        del self.origins[lineage.task]
        lineage.batch.origins -= 1
        if not lineage.batch.origins:
            self.batches.pop(lineage.batch.task, None)
        if lineage.state == _WAITS:
            self._rest(lineage)
        self._drop_inputs(lineage)

    def _drop_inputs(self, lineage: Origin) -> None:
        for each in lineage.made:
            producer = self.origins.get(task_of(each))
            if producer is not None:
                self._unused.append(producer)
        pinned, lineage.made, lineage.kept = lineage.kept, [], []
        self._give_up(pinned)
        self._rouse()

    # -- limits ----------------------------------------------------------------------------------

    def living(self, job: str) -> list[Batch]:
        """Return the batches of a job whose log records are still needed, oldest first."""
        return [each for each in self.batches.values() if each.job == job and not each.why_not]

    def forget(self, batch: Batch) -> None:
        """Evict the lineage of a batch, so that its results can no longer be reconstructed."""
        batch.why_not = BEYOND_CAP
        for item in range(len(batch.inputs)):
            lineage = self.origins.get(object_id(batch.task_class.client, batch.first + item))
            if lineage is not None:
                self._drop_inputs(lineage)

    def spare_values(self) -> dict[ObjectId, int]:
        """Return the sizes of the objects that only lineage keeps alive."""
        entries = self._directory.entries
        held = ((each, entries[each]) for each in self._directory.held_by.get(LINEAGE, ()))
        return {
            object_id: entry.nbytes
            for object_id, entry in held
            if entry.holders.keys() == {LINEAGE} and entry.registered is None
        }

    def forget_values(self, excess_bytes: int) -> None:
        """Evict the oldest lineage that pins values, until ``excess_bytes`` are released."""
        spare = self.spare_values()
        for lineage in list(self.origins.values()):
            if excess_bytes <= 0:
                return
            excess_bytes -= sum(spare.pop(each, 0) for each in lineage.kept)
            if lineage.kept:
                self.forget(lineage.batch)

    def _give_up(self, object_ids: list[ObjectId]) -> None:
        self._directory.release(LINEAGE, [(each, 1) for each in object_ids], [])

    # -- reconstructing lost objects -------------------------------------------------------------

    def wanted(self, object_id: ObjectId, entry: Entry) -> None:
        """Start to reconstruct a lost object, or fail its waiters if that is impossible."""
        if object_id not in self.made_by and self.recall(object_id):
            return
        lineage = self.made_by.get(object_id)
        is_taken_over = self._directory.homes.is_inherited(object_id)
        no_task = OWNER_DIED if is_taken_over else NO_TASK
        reason = no_task if lineage is None else lineage.batch.why_not
        if lineage is None or reason:
            self._refuse(object_id, entry, self.explain(reason))
        elif lineage.state == _RESTS:
            lineage.state = _WANTED
            self._wanted.append(lineage)
            self._rouse()

    def can_make(self, object_id: ObjectId) -> bool:
        lineage = self.made_by.get(object_id)
        return lineage is not None and not lineage.batch.why_not

    def unreadable(self, object_id: ObjectId) -> bool:
        """Treat an object with an unreadable spill file as lost, if it can be reconstructed.

        Returns whether it can.
        """
        entry = self._directory.entries.get(object_id)
        if entry is None or not self.can_make(object_id):
            return False
        self._directory.commands.append(DeleteSpilled(object_id, entry.file))
        entry.restoring, entry.file = False, None
        self._resolve(object_id, entry, self._directory.copies_died_outcome)
        self._settle(object_id, entry)
        return True

    def _rouse(self) -> None:
        if not self._is_roused:
            self._is_roused = True
            self._directory.commands.append(Reconstruct())

    def serve(self) -> None:
        """Perform the Reconstruct command: drain the work lists, and resubmit the ready tasks."""
        self._is_roused = False
        while self._unused or self._wanted:
            while self._unused:
                lineage = self._unused.pop()
                lineage.uses -= 1
                if not lineage.uses and self.origins.get(lineage.task) is lineage:
                    self._forget(lineage)
            if self._wanted:
                self._prepare(self._wanted.pop())
        ready, self._ready = self._ready, []
        self._directory.commands.extend(self._together(ready))

    def _prepare(self, lineage: Origin) -> None:
        """Reference and request the inputs of a task that must run again."""
        directory = self._directory
        inputs = list(dict.fromkeys((*lineage.kept, *lineage.made)))
        if not lineage.outputs:
            lineage.state = _RESTS  # Its outputs are no longer referenced.
            return
        lineage.state, lineage.held, lineage.awaited = _WAITS, inputs, set(inputs)
        for each in inputs:
            was_dropped = each not in directory.entries
            directory.hold(LINEAGE, [each])
            producer = self.origins.get(task_of(each))
            if was_dropped and producer is not None:
                entry = directory.entries[each]
                entry.known, entry.outcome = True, directory.copies_died_outcome
                self._use(each, producer)
            self._awaited.setdefault(each, []).append(lineage)
        directory.locate(LINEAGE, inputs, Purpose.PLACE)
        if not inputs:
            self._begin(lineage)

    def arrived(self, object_id: ObjectId, result: bytes) -> None:
        """Handle an input that now exists on some node, or has failed."""
        self._directory.unpinned(LINEAGE, [object_id])
        for lineage in self._awaited.pop(object_id, ()):
            if object_id not in lineage.awaited:
                continue  # The task no longer waits for this input.
            lineage.awaited.discard(object_id)
            if result[0] == outcome.ERROR:
                self._fail(lineage, self.explain(_GONE_INPUT + object_id.hex()))
            elif not lineage.awaited:
                self._begin(lineage)

    def _begin(self, lineage: Origin) -> None:
        lineage.state = _RUNS
        self.runs[lineage.task] = lineage
        self._ready.append(lineage)
        self._rouse()

    def _together(self, lineages: list[Origin]) -> Iterator[RunAgain]:
        """Yield the commands that run these tasks, one for each range of adjacent tasks."""
        order = sorted(lineages, key=lambda each: each.task)
        run: RunAgain | None = None
        for lineage in order:
            returns = 1 + max(map(_index, lineage.outputs), default=0)
            if run is not None and run.batch is lineage.batch and run.high == lineage.item:
                run.high += 1
                run.returns = max(run.returns, returns)
                continue
            if run is not None:
                yield run
            run = RunAgain(lineage.batch, lineage.item, lineage.item + 1, returns)
        if run is not None:
            yield run

    # -- results ---------------------------------------------------------------------------------

    def ran(
        self, client: ProcessId, first: int, low: int, count: int, outcomes: list[bytes]
    ) -> None:
        """Handle RECONSTRUCTED. The tasks' large results have already been registered."""
        returns = len(outcomes) // count
        for offset in range(count):
            lineage = self.runs.pop(object_id(client, first + low + offset), None)
            if lineage is None:
                continue  # A duplicate: the task was retried after a worker died.
            self.run_count += 1
            self._rest(lineage)
            results = outcomes[offset * returns : (offset + 1) * returns]
            for output in list(lineage.outputs):
                index = _index(output)
                was_produced = index < len(results)
                value = results[index] if was_produced else self.explain(_NOT_MADE)
                self._tell(output, value)

    def _tell(self, object_id: ObjectId, result: bytes) -> None:
        """Apply the outcome of a reconstruction to an object that is still lost."""
        lost = self._directory.copies_died_outcome
        entry = self._directory.entries.get(object_id)
        if entry is None or entry.outcome is not lost:
            return  # Its value was registered, or the object was dropped.
        if result[0] == outcome.HOLDING:
            _contained, result = outcome.held(result)
        if result[0] == outcome.ERROR:
            self._refuse(object_id, entry, result)
        else:
            is_stored = result[0] in (outcome.STORED, outcome.ELSEWHERE)
            # A stored result that is not registered has been lost again, with another node.
            self._resolve(object_id, entry, lost if is_stored else result)
        self._settle(object_id, entry)

    def failed(self, client: ProcessId, numbers: Sequence[int], reason: str) -> None:
        """Fail the reconstructions whose tasks could not run or did not finish."""
        for number in numbers:
            lineage = self.runs.get(object_id(client, number))
            if lineage is not None:
                self._fail(lineage, self.explain(reason))

    def _fail(self, lineage: Origin, result: bytes) -> None:
        self._rest(lineage)
        for output in list(lineage.outputs):
            self._tell(output, result)

    def _rest(self, lineage: Origin) -> None:
        """Return a task to the IDLE state and release its inputs."""
        self.runs.pop(lineage.task, None)
        lineage.state = _RESTS
        held, lineage.held, lineage.awaited = lineage.held, [], set()
        self._give_up(held)

    # -- statistics and invariants ---------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        return {
            "made_again": self.run_count,
            "not_repeatable": count_not_repeatable(self.origins.values()),
        }

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for output, lineage in self.made_by.items():
            assert output in self._directory.entries, f"{output.hex()} has lineage but no entry"
            assert output in lineage.outputs
        if self._is_roused:
            return
        uses = {id(lineage): len(lineage.outputs) for lineage in self.origins.values()}
        for lineage in self.origins.values():
            for each in lineage.made:
                producer = self.origins.get(task_of(each))
                if producer is not None:
                    uses[id(producer)] += 1
        for task, lineage in self.origins.items():
            assert lineage.uses == uses[id(lineage)] > 0, (
                f"the lineage of {task.hex()} has a wrong reference count"
            )


def _index(object_id: ObjectId) -> int:
    """Return the index of an object among its task's return values."""
    return number_of(object_id) >> TASK_NUMBER_BITS
