"""Lost objects are made again: which task made each, what that needs, and when it may run.

What    Each task that has made large objects has an origin here, as long as one of them is held or
        the origin of another object needs it. Who asks for an object that is lost has its task run
        again, after the tasks that make its inputs; the object keeps its id. An input that no task
        can make again (it was put, say) is held as long as an origin needs it.
Never   runs a task, reads the ledger, or makes what nobody asks for.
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
    "its lineage was over the cap: with a larger --lineage-bytes, or a larger object store, more is"
    " kept"
)
NO_TASK = (
    "no task made it, but a call of an actor, a program or an earlier job: keep it in a second"
    " process, or have a task return it"
)
OWNER_DIED = (
    "the node of the process that owned it is gone, and no task that is known had made it: keep a"
    " second copy, or have a task return it"
)
RUNS_ONCE = "its task has max_retries=0: with more it would run again"
_GONE_INPUT = "an input of its task can't be had any more: object "
_NOT_MADE = "its task has run again and did not make it"


@define
class Batch:
    """Submitted tasks, as the ledger has them.

    Args:
        task: the id of the first one.
        job: whose ledger.
        position: of their record there.
        task_class: their function with its options, as the scheduler knows it.
        first: the number of the first one.
        inputs: the large arguments of each.
        why_not: why none of them may run again, "" where they may.
        nbytes: of the record.
        origins: how many of them are known here.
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
    """The task that has made some objects."""

    __slots__ = (
        *("awaited", "batch", "held", "item", "kept"),
        *("made", "outputs", "state", "task", "uses"),
    )

    def __init__(self, task: ObjectId, batch: Batch, item: int) -> None:
        self.task = task
        self.batch = batch
        self.item = item
        self.outputs: list[ObjectId] = []
        """Of the objects that it has made, those that somebody holds."""
        self.uses = 0
        """These, and the origins that need one of its objects."""
        self.made: list[ObjectId] = []
        """Inputs that can be made again themselves."""
        self.kept: list[ObjectId] = []
        """Those that can't, and are held for this task."""
        self.state = _RESTS
        self.held: list[ObjectId] = []
        """Inputs that stay until the task has run again."""
        self.awaited: set[ObjectId] = set()
        """Those that are not there yet."""


_Tell = Callable[[ObjectId, Entry, bytes], None]


class _Directory(Protocol):
    """What this uses of the directory that the objects are in."""

    entries: dict[ObjectId, Entry]
    held_by: dict[ProcessId, set[ObjectId]]
    commands: list[Command]
    copies_died_outcome: bytes
    homes: Homes

    def hold(self, process: ProcessId, identities: list[ObjectId]) -> None: ...
    def unpinned(self, process: ProcessId, identities: list[ObjectId]) -> None: ...
    def release(
        self, process: ProcessId, deltas: list[tuple[ObjectId, int]], results: list[ObjectId]
    ) -> None: ...
    def locate(self, process: ProcessId, identities: list[ObjectId], purpose: int) -> None: ...


def count_not_repeatable(origins: Iterable[Origin]) -> int:
    """Return how many objects of these can't be made again, since lineage is at its cap."""
    return sum(len(each.outputs) for each in origins if each.batch.why_not == BEYOND_CAP)


class Reconstruction:
    """The origins of the objects of one directory.

    Args:
        directory: their directory.
        resolve: gives an object an outcome, for good.
        refuse: tells those who wait for it an error, and nobody who comes later.
        settle: drops it where nobody holds it.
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
        """Set by the node: the outcome of an object that is lost, for this reason."""
        self.recall: Callable[[ObjectId], bool] = lambda _identity: False
        """Set by the node: looks for the task of an object whose home is dead; wanted() is called
        again when that is over. False: there is nothing to look for."""
        self.origins: dict[ObjectId, Origin] = {}
        """By the id of their task."""
        self.made_by: dict[ObjectId, Origin] = {}
        """By the objects that somebody holds."""
        self.runs: dict[ObjectId, Origin] = {}
        """Tasks that were given to the scheduler, by id."""
        self.batches: dict[ObjectId, Batch] = {}
        """By the id of their first task."""
        self.run_count = 0
        """Tasks that have run again so far."""
        self._unused: list[Origin] = []
        self._wanted: list[Origin] = []
        self._ready: list[Origin] = []
        self._awaited: dict[ObjectId, list[Origin]] = {}
        self._is_roused = False

    # -- what is known ---------------------------------------------------------------------------

    def made(self, identity: ObjectId, batch: Batch, item: int) -> None:
        """A task has made a large object that is at home here."""
        if identity in self.made_by or identity not in self._directory.entries:
            return
        self._use(identity, self.origin(task_of(identity), batch, item))

    def origin(self, task: ObjectId, batch: Batch, item: int) -> Origin:
        """Return the origin that a task is; what it needs is held from then on."""
        origin = self.origins.get(task)
        if origin is None:
            origin = self.origins[task] = Origin(task, batch, item)
            batch.origins += 1
            self.batches[batch.task] = batch
            if not batch.why_not:
                for each in batch.inputs[item]:
                    self._need(origin, each)
        return origin

    def _use(self, identity: ObjectId, origin: Origin) -> None:
        self.made_by[identity] = origin
        origin.outputs.append(identity)
        origin.uses += 1

    def _need(self, origin: Origin, identity: ObjectId) -> None:
        before = self.origins.get(task_of(identity))
        if before is not None and not before.batch.why_not:
            before.uses += 1
            origin.made.append(identity)
        else:
            self._directory.hold(LINEAGE, [identity])
            origin.kept.append(identity)

    def dropped(self, identity: ObjectId) -> None:
        """Nobody holds an object any more."""
        self._awaited.pop(identity, None)
        origin = self.made_by.pop(identity, None)
        if origin is not None:
            origin.outputs.remove(identity)
            self._unused.append(origin)
            self._rouse()

    def job_ended(self, job: str) -> None:
        """What a job has submitted is forgotten, and not run again."""
        for origin in list(self.origins.values()):
            if origin.batch.job == job:
                is_awaited = origin.state != _RESTS
                self._forget(origin)
                for identity in origin.outputs:
                    del self.made_by[identity]
                if is_awaited:
                    self._fail(origin, self.explain(NO_TASK))
                origin.outputs = []

    def _forget(self, origin: Origin) -> None:
        """Give up what only this origin needed."""
        del self.origins[origin.task]
        origin.batch.origins -= 1
        if not origin.batch.origins:
            self.batches.pop(origin.batch.task, None)
        if origin.state == _WAITS:
            self._rest(origin)
        self._drop_inputs(origin)

    def _drop_inputs(self, origin: Origin) -> None:
        for each in origin.made:
            before = self.origins.get(task_of(each))
            if before is not None:
                self._unused.append(before)
        kept, origin.made, origin.kept = origin.kept, [], []
        self._give_up(kept)
        self._rouse()

    # -- bounds ----------------------------------------------------------------------------------

    def living(self, job: str) -> list[Batch]:
        """Return what of a job's lineage is needed, the oldest first."""
        return [each for each in self.batches.values() if each.job == job and not each.why_not]

    def forget(self, batch: Batch) -> None:
        """There is no room for the lineage of a batch: what it has made can't be made again."""
        batch.why_not = BEYOND_CAP
        for item in range(len(batch.inputs)):
            origin = self.origins.get(object_id(batch.task_class.client, batch.first + item))
            if origin is not None:
                self._drop_inputs(origin)

    def spare_values(self) -> dict[ObjectId, int]:
        """Return what is here for lineage alone, and its bytes."""
        entries = self._directory.entries
        held = ((each, entries[each]) for each in self._directory.held_by.get(LINEAGE, ()))
        return {
            identity: entry.nbytes
            for identity, entry in held
            if entry.holders.keys() == {LINEAGE} and entry.registered is None
        }

    def forget_values(self, excess_bytes: int) -> None:
        """Give up the oldest lineage that keeps values, until so many bytes of them are free."""
        spare = self.spare_values()
        for origin in list(self.origins.values()):
            if excess_bytes <= 0:
                return
            excess_bytes -= sum(spare.pop(each, 0) for each in origin.kept)
            if origin.kept:
                self.forget(origin.batch)

    def _give_up(self, identities: list[ObjectId]) -> None:
        self._directory.release(LINEAGE, [(each, 1) for each in identities], [])

    # -- what is lost ----------------------------------------------------------------------------

    def wanted(self, identity: ObjectId, entry: Entry) -> None:
        """Somebody waits for a lost object: have it made again, or say why it can't be."""
        if identity not in self.made_by and self.recall(identity):
            return
        origin = self.made_by.get(identity)
        is_inherited = self._directory.homes.is_inherited(identity)
        no_task = OWNER_DIED if is_inherited else NO_TASK
        why_not = no_task if origin is None else origin.batch.why_not
        if origin is None or why_not:
            self._refuse(identity, entry, self.explain(why_not))
        elif origin.state == _RESTS:
            origin.state = _WANTED
            self._wanted.append(origin)
            self._rouse()

    def can_make(self, identity: ObjectId) -> bool:
        """Return whether a task may run again for an object."""
        origin = self.made_by.get(identity)
        return origin is not None and not origin.batch.why_not

    def unreadable(self, identity: ObjectId) -> bool:
        """What was written to disk can't be read: have it made again; False where it can't be."""
        entry = self._directory.entries.get(identity)
        if entry is None or not self.can_make(identity):
            return False
        self._directory.commands.append(DeleteSpilled(identity, entry.file))
        entry.restoring, entry.file = False, None
        self._resolve(identity, entry, self._directory.copies_died_outcome)
        self._settle(identity, entry)
        return True

    def _rouse(self) -> None:
        if not self._is_roused:
            self._is_roused = True
            self._directory.commands.append(Reconstruct())

    def serve(self) -> None:
        """Obey Reconstruct: go on with what has gathered, without a call for each of a chain."""
        self._is_roused = False
        while self._unused or self._wanted:
            while self._unused:
                origin = self._unused.pop()
                origin.uses -= 1
                if not origin.uses and self.origins.get(origin.task) is origin:
                    self._forget(origin)
            if self._wanted:
                self._prepare(self._wanted.pop())
        ready, self._ready = self._ready, []
        self._directory.commands.extend(self._together(ready))

    def _prepare(self, origin: Origin) -> None:
        """See to the inputs of a task that is to run again."""
        directory = self._directory
        inputs = list(dict.fromkeys((*origin.kept, *origin.made)))
        if not origin.outputs:
            origin.state = _RESTS  # Nobody waits any longer.
            return
        origin.state, origin.held, origin.awaited = _WAITS, inputs, set(inputs)
        for each in inputs:
            is_gone = each not in directory.entries
            directory.hold(LINEAGE, [each])
            before = self.origins.get(task_of(each))
            if is_gone and before is not None:
                entry = directory.entries[each]
                entry.known, entry.outcome = True, directory.copies_died_outcome
                self._use(each, before)
            self._awaited.setdefault(each, []).append(origin)
        directory.locate(LINEAGE, inputs, Purpose.PLACE)
        if not inputs:
            self._begin(origin)

    def arrived(self, identity: ObjectId, found: bytes) -> None:
        """An input has a value, here or elsewhere, or can't have one."""
        self._directory.unpinned(LINEAGE, [identity])
        for origin in self._awaited.pop(identity, ()):
            if identity not in origin.awaited:
                continue  # It waits no longer, or for something else.
            origin.awaited.discard(identity)
            if found[0] == outcome.ERROR:
                self._fail(origin, self.explain(_GONE_INPUT + identity.hex()))
            elif not origin.awaited:
                self._begin(origin)

    def _begin(self, origin: Origin) -> None:
        origin.state = _RUNS
        self.runs[origin.task] = origin
        self._ready.append(origin)
        self._rouse()

    def _together(self, origins: list[Origin]) -> Iterator[RunAgain]:
        """Yield the runs of these tasks: neighbours of a batch share one."""
        order = sorted(origins, key=lambda each: each.task)
        run: RunAgain | None = None
        for origin in order:
            returns = 1 + max(map(_index, origin.outputs), default=0)
            if run is not None and run.batch is origin.batch and run.high == origin.item:
                run.high += 1
                run.returns = max(run.returns, returns)
                continue
            if run is not None:
                yield run
            run = RunAgain(origin.batch, origin.item, origin.item + 1, returns)
        if run is not None:
            yield run

    # -- what has run ----------------------------------------------------------------------------

    def ran(
        self, client: ProcessId, first: int, low: int, count: int, outcomes: list[bytes]
    ) -> None:
        """MADE_AGAIN: tasks have run again; what they made large is registered by now."""
        returns = len(outcomes) // count
        for at in range(count):
            origin = self.runs.pop(object_id(client, first + low + at), None)
            if origin is None:
                continue  # It ran twice, since a worker had died.
            self.run_count += 1
            self._rest(origin)
            found = outcomes[at * returns : (at + 1) * returns]
            for identity in list(origin.outputs):
                index = _index(identity)
                was_made = index < len(found)
                value = found[index] if was_made else self.explain(_NOT_MADE)
                self._tell(identity, value)

    def _tell(self, identity: ObjectId, found: bytes) -> None:
        """The task of a lost object has run again, with this outcome, or can't."""
        lost = self._directory.copies_died_outcome
        entry = self._directory.entries.get(identity)
        if entry is None or entry.outcome is not lost:
            return  # Its value was registered, or nobody wants it any more.
        if found[0] == outcome.HOLDING:
            _contained, found = outcome.held(found)
        if found[0] == outcome.ERROR:
            self._refuse(identity, entry, found)
        else:
            is_stored = found[0] in (outcome.STORED, outcome.ELSEWHERE)
            # What was stored and is not here is lost once more, with another node.
            self._resolve(identity, entry, lost if is_stored else found)
        self._settle(identity, entry)

    def failed(self, client: ProcessId, numbers: Sequence[int], reason: str) -> None:
        """Tasks did not run again, or not to their end."""
        for number in numbers:
            origin = self.runs.get(object_id(client, number))
            if origin is not None:
                self._fail(origin, self.explain(reason))

    def _fail(self, origin: Origin, found: bytes) -> None:
        self._rest(origin)
        for identity in list(origin.outputs):
            self._tell(identity, found)

    def _rest(self, origin: Origin) -> None:
        """A task runs no more: its inputs are not needed now."""
        self.runs.pop(origin.task, None)
        origin.state = _RESTS
        held, origin.held, origin.awaited = origin.held, [], set()
        self._give_up(held)

    # -- for people and tests --------------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        """Return counts for status and tests."""
        return {
            "made_again": self.run_count,
            "not_repeatable": count_not_repeatable(self.origins.values()),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        for identity, origin in self.made_by.items():
            assert identity in self._directory.entries, f"{identity.hex()} has an origin alone"
            assert identity in origin.outputs
        if self._is_roused:
            return
        uses = {id(origin): len(origin.outputs) for origin in self.origins.values()}
        for origin in self.origins.values():
            for each in origin.made:
                before = self.origins.get(task_of(each))
                if before is not None:
                    uses[id(before)] += 1
        for task, origin in self.origins.items():
            assert origin.uses == uses[id(origin)] > 0, f"{task.hex()} is kept for nothing"


def _index(identity: ObjectId) -> int:
    """Return which return of its task an object is: 0 is the first."""
    return number_of(identity) >> TASK_NUMBER_BITS
