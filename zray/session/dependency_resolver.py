"""Resolves the references among a call's arguments before the call is sent.

A reference that is an argument is a hard dependency: the call waits until its outcome is known and
fails if that is an error. A small value is copied into the argument record. A large value is named
by its location, and so is a mid-sized one after it has been copied often.

A reference nested inside an argument of a task, as in ``f.remote([g.remote(x)])``, is a soft
dependency. Such a task usually calls get(), and if it started at once it would block a worker and
the node would fork another. So it waits here while the values keep arriving, and takes the small
ones along. It leaves without them if they are late.

A task that consumes a stored result has a *stage*, which gives it priority over the tasks that
produce more (brokers/scheduling/queues.py). A task is a consumer if it has waited for its
arguments, or if it is the first to take a result. The many tasks that share an existing object,
such as a model's weights, would free nothing by running early, so they keep their place.

An asynchronous exception may interrupt any method. Each step can therefore be repeated, and a call
forgets a dependency only after it has acted on it. All methods need the session's lock.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from zray.interrupts.atomic import atomically
from zray.protocol import knobs, outcome
from zray.protocol.arguments import SOLE_ENTRY, ArgumentRecord, Entry, Position, sole_argument
from zray.protocol.ids import TASK_NUMBER_MAX, return_number, task_number_of
from zray.protocol.limits import COPIED_BYTES_MAX, COPIED_VALUE_BYTES_MIN
from zray.protocol.method_names import MethodField
from zray.protocol.packing import pack_bytes
from zray.protocol.purposes import Purpose

from .actor_submitter import ActorSubmitter
from .batches import MODE_MAP, NO_INPUTS, Inputs, TaskBatch, TaskClass
from .reference_counter import ReferenceCounter, RefKey
from .routes import ActorRoute
from .task_submitter import TaskSubmitter

RefArgs = dict[RefKey, list[Position]]
"""The positions that take the value of each reference. A soft dependency has no positions."""

_TRACKED_MAX = knobs.rebuilds(256, tiny=1)
"""The number of values whose copies are counted. A forgotten one moves to the store later."""
_SOFT_REFS_MAX = knobs.tunes(16, tiny=1)
"""A task with more nested references may want the first value before the last one exists."""
_SOFT_TICKS = 4
"""After the oldest task has waited this many ticks, all stop waiting for soft dependencies."""
_SOFT_PAUSE_MAX = knobs.tunes(4096, tiny=1)
"""The most tasks that are sent without a wait for their nested references, after one has timed
out."""


class Origin(NamedTuple):
    """Identifies waiting calls for the state API."""

    first: int
    tasks: int
    name: str | bytes
    actor: bytes = b""


class WaitingCall:
    """A call with unresolved references.

    Args:
        record: the argument record, which gets an entry as each reference is resolved.
        ref_args: the unresolved references; the call removes them one by one.
        complete: the callback for the finished record.
        fail: the callback for an argument that is an error. If it is None, the error becomes an
            entry and the worker raises it.
    """

    __slots__ = ("complete", "fail", "origin", "record", "ref_args", "since")

    def __init__(
        self,
        record: ArgumentRecord,
        ref_args: RefArgs,
        origin: Origin,
        complete: Callable[[bytes], None],
        fail: Callable[[bytes], None] | None,
    ) -> None:
        self.record = record
        self.ref_args = ref_args
        self.origin = origin
        self.complete = complete
        self.fail = fail
        self.since = 0.0


class WaitingTask:
    """A task with unresolved references. Thousands may wait, so it uses methods, not closures."""

    __slots__ = (
        "depth",
        "keepalive",
        "number",
        "record",
        "ref_args",
        "resolver",
        "since",
        "task_class",
    )

    def __init__(
        self,
        resolver: DependencyResolver,
        task_class: TaskClass,
        record: ArgumentRecord,
        ref_args: RefArgs,
        keepalive: object,
    ) -> None:
        self.resolver = resolver
        self.task_class = task_class
        self.record = record
        self.ref_args = ref_args
        self.keepalive = keepalive
        self.since = 0.0
        self.depth = 0
        """The length of the longest chain of waiting tasks that this one depends on."""
        for key in ref_args:
            if type(key) is int and (before := resolver.tasks.get(key & TASK_NUMBER_MAX)):
                self.depth = max(self.depth, before.depth + 1)
        self.number = resolver.submitter.number_blocks.take(task_class, self.depth)

    @property
    def origin(self) -> Origin:
        return Origin(self.number, 1, self.record.name or self.task_class.spec.name)

    def complete(self, arguments: bytes) -> None:
        """Submit the task, unless it was cancelled."""
        resolver, number = self.resolver, self.number
        if number in resolver.tasks:
            inputs = _inputs_of(self.record, self.depth + 1)
            ready = self.task_class, arguments, self.keepalive, inputs
            add = partial(resolver.submitter.ready.__setitem__, number, ready)
            atomically(add, partial(resolver.tasks.pop, number))

    def fail(self, error: bytes) -> None:
        """End the task with an error outcome."""
        resolver, number = self.resolver, self.number
        if number in resolver.tasks:
            for index in range(max(1, self.task_class.returns)):
                resolver.references.arrived(return_number(number, index), error)
            resolver.tasks.pop(number, None)


class WaitingActorCall:
    """An actor call with unresolved references. Closures would burden the garbage collector."""

    __slots__ = ("actors", "method", "number", "record", "ref_args", "route", "since")

    def __init__(
        self,
        actors: ActorSubmitter,
        route: ActorRoute,
        number: int,
        method: MethodField,
        record: ArgumentRecord,
        ref_args: RefArgs,
    ) -> None:
        self.actors = actors
        self.route = route
        self.number = number
        self.method = method
        self.record = record
        self.ref_args = ref_args
        self.since = 0.0

    @property
    def origin(self) -> Origin:
        return Origin(self.number, 1, self.method, self.route.actor)

    def complete(self, arguments: bytes) -> None:
        self.actors.arguments_ready(self.route, self.number, arguments)

    def fail(self, error: bytes) -> None:
        self.actors.argument_failed(self.route, self.number, error)


Waiting = WaitingCall | WaitingTask | WaitingActorCall


def _inputs_of(record: ArgumentRecord, stage: int) -> Inputs:
    """Return a task's inputs. It has the stage only if it takes a reference to a stored value."""
    inputs = NO_INPUTS
    for object_id, location in record.entries.values():
        if location == outcome.REMOTE_OUTCOME:
            return Inputs(list(record.stored()), stage)
        if stage and object_id and location[0] in (outcome.STORED, outcome.REMOTE):
            inputs = Inputs((), stage)
    return inputs


def _is_plain_call(record: ArgumentRecord, result: bytes) -> bool:
    """Return whether the only argument of an actor call is small enough to pass as a plain value.

    This fast path spares each stage of a pipeline the record. Only reference_arguments() uses the
    object SOLE_ENTRY. A task keeps its entry, because its lineage needs the id.
    """
    is_sole = record.values is SOLE_ENTRY
    return is_sole and result[0] == outcome.PICKLE and len(result) < COPIED_VALUE_BYTES_MIN


class DependencyResolver:
    """The calls of one process that wait for their arguments."""

    def __init__(
        self, references: ReferenceCounter, submitter: TaskSubmitter, actors: ActorSubmitter
    ) -> None:
        self.references = references
        self.submitter = submitter
        self._actors = actors
        self._results = references.results
        self.waiting: dict[RefKey, list[Waiting]] = {}
        self.tasks: dict[int, WaitingTask] = {}
        """The waiting tasks by number."""
        self.maps: dict[int, TaskBatch] = {}
        """The waiting batches of maps, by their first numbers."""
        self.clock: Callable[[], float] = float
        """Set by the I/O layer. It only tells the state API how long a call has waited."""
        self._copies: dict[RefKey, tuple[set[bytes], int]] = {}
        """For each mid-sized value: the actors that got it, and the bytes of repeated copies."""
        self.soft: dict[int, WaitingTask] = {}
        """Tasks with soft dependencies, oldest first. While there are any, tick() must run."""
        self._oldest = (0, 0)
        """The number of the oldest of them, and the ticks that it has waited."""
        self._late: set[RefKey] = set()
        self._pause = self._next_pause = 0
        """Exponential backoff: the number of tasks that skip soft dependencies after a timeout."""

    # -- adding calls ----------------------------------------------------------------------------

    def resolve_now(self, record: ArgumentRecord, ref_args: RefArgs, actor: bytes = b"") -> bool:
        """Add all entries to the record; return False if an outcome is missing or an error."""
        results = self._results
        for key in ref_args:
            if key not in results or results[key][0] == outcome.ERROR:
                return False
        for key, positions in ref_args.items():
            entry = self._entry(key, actor)
            for position in positions:
                record.entries[position] = entry
        return True

    def pack_actor_call(
        self, record: ArgumentRecord, ref_args: RefArgs, actor: bytes
    ) -> bytes | None:
        """Return the packed record of an actor call, or None if the call must wait or fail."""
        for key in ref_args:
            if (result := self._results.get(key)) is None:
                return None
            if _is_plain_call(record, result):
                return sole_argument(result)
        return record.pack() if self.resolve_now(record, ref_args, actor) else None

    def add(self, call: Waiting) -> None:
        """Resolve the references whose outcomes are known, and wait for the others."""
        call.since = self.clock()
        references = self.references
        for key in tuple(call.ref_args):
            if key in self._results:
                self._resolve(call, key)
                continue
            self.waiting.setdefault(key, []).append(call)
            if type(key) is not int or key in references.adopted:  # Own outcomes need no request.
                references.locate(key, Purpose.PLACE)

    def submit_task(
        self,
        task_class: TaskClass,
        record: ArgumentRecord,
        ref_args: RefArgs,
        keepalive: object,
    ) -> int:
        """Submit a task now or after its dependencies; return its number."""
        soft = self._soft_dependencies(record) if record.nested and not ref_args else None
        stage = int(self._takes_new_result(ref_args)) if ref_args else 0
        if not soft and self.resolve_now(record, ref_args):
            return self.submitter.submit(
                task_class, record.pack(), keepalive or None, _inputs_of(record, stage)
            )
        task = WaitingTask(self, task_class, record, soft or ref_args, keepalive)
        if soft:
            self.soft[task.number] = task  # First, or an interrupted task could miss its timeout.
        self.tasks[task.number] = task
        self.add(task)
        return task.number

    def _takes_new_result(self, ref_args: RefArgs) -> bool:
        """Return whether an argument is a stored result that no earlier call has taken."""
        return not self.references.attempts.keys().isdisjoint(ref_args)

    def add_actor_call(
        self,
        route: ActorRoute,
        number: int,
        method: MethodField,
        record: ArgumentRecord,
        ref_args: RefArgs,
    ) -> None:
        """Give a call that is already queued on its route its arguments, after they resolve."""
        self.add(WaitingActorCall(self._actors, route, number, method, record, ref_args))

    def submit_map(self, batch: TaskBatch, calls: Sequence[tuple[ArgumentRecord, RefArgs]]) -> None:
        """Submit a batch of a map after the references among its items have resolved."""
        packed = [b"" if ref_args else record.pack() for record, ref_args in calls]
        taken: RefArgs = {key: [] for _record, ref_args in calls for key in ref_args}
        stage = int(self._takes_new_result(taken) or not taken.keys() <= self._results.keys())

        def complete(index: int, arguments: bytes) -> None:
            packed[index] = arguments
            if _inputs_of(calls[index][0], stage).stage:
                batch.inputs = Inputs(stage=stage)
            if all(packed) and not batch.sent:
                batch.payload = packed[0] if batch.mode == MODE_MAP else pack_bytes(packed)
                self.submitter.submit_batch(batch)
                self.maps.pop(batch.first, None)

        # An item that is an error is sent on, because it must not fail the rest of its batch.
        origin = Origin(batch.first, batch.count, batch.task_class.spec.name)
        self.maps[batch.first] = batch
        complete(0, packed[0])
        for index, (record, ref_args) in enumerate(calls):
            if ref_args:
                self.add(WaitingCall(record, ref_args, origin, partial(complete, index), None))

    def fail_map(self, first: int, error: bytes) -> None:
        """End all items of a waiting map batch with an error outcome."""
        batch = self.submitter.batches[first] = self.maps[first]
        batch.sent = True
        for item in range(batch.count):
            self.submitter.fail_item(batch, item, error)
        del self.maps[first]

    # -- resolving -------------------------------------------------------------------------------

    def arrived(self, keys: Iterable[RefKey]) -> None:
        """Resolve the references to outcomes that have just arrived."""
        waiting = self.waiting
        for key in keys:
            if key in waiting and key in self._results:
                for call in waiting[key]:
                    self._resolve(call, key)
                del waiting[key]

    def _resolve(self, call: Waiting, key: RefKey) -> None:
        positions, result = call.ref_args.get(key), self._results[key]
        if positions is None:
            return  # Another argument has failed, or a soft dependency has timed out.
        if _is_plain_call(call.record, result):
            call.complete(sole_argument(result))
            del call.ref_args[key]
            return
        if not positions:
            if result[0] in outcome.VALUES and not outcome.is_medium(result):
                call.record.nested[self.references.id_of(key)] = result
        else:
            if result[0] == outcome.ERROR:
                # The dependent call reports the error.
                self.references.unhandled_errors.dismiss(key)
                if call.fail is not None:
                    call.fail(result)
                    call.ref_args.clear()
                    return
            entry = self._entry(key, call.route.actor if type(call) is WaitingActorCall else b"")
            for position in positions:
                call.record.entries[position] = entry
        if len(call.ref_args) == 1:
            call.complete(call.record.pack())
        del call.ref_args[key]

    def _entry(self, key: RefKey, actor: bytes) -> Entry:
        references, result = self.references, self._results[key]
        is_long = len(result) >= COPIED_VALUE_BYTES_MIN
        if is_long and outcome.is_medium(result):
            result = references.share_medium(key)
        elif is_long and self._is_copied_often(key, len(result), actor):
            # A value that the node has cannot move any more, but workers can fetch it once.
            at_node = not actor and references.is_at_node(key)
            result = outcome.AT_NODE if at_node else references.move_to_store(key)
        if result[0] == outcome.STORED or result[0] == outcome.REMOTE:
            references.share(key)
        return references.id_of(key), result

    def _is_copied_often(self, key: RefKey, nbytes: int, actor: bytes) -> bool:
        """Count a copy. The first for each actor is free: reading from the store costs more."""
        if key not in self._copies and len(self._copies) >= _TRACKED_MAX:
            knobs.reached("_TRACKED_MAX")
            self._copies.clear()
        readers, repeated_bytes = self._copies.get(key) or (set[bytes](), 0)
        if actor in readers:
            repeated_bytes += nbytes
        readers.add(actor)
        self._copies[key] = readers, repeated_bytes
        return repeated_bytes >= COPIED_BYTES_MAX

    # -- soft dependencies -----------------------------------------------------------------------

    def _soft_dependencies(self, record: ArgumentRecord) -> RefArgs:
        if len(record.nested) > _SOFT_REFS_MAX:
            return {}
        nested = map(self.references.ref_key_of, record.nested)
        results, adopted = self._results, self.references.adopted
        pending = [k for k in nested if type(k) is int and k not in results and k not in adopted]
        if not pending or not self._late.isdisjoint(pending):
            return {}
        if self._pause:
            self._pause -= 1
            return {}
        return {key: [] for key in pending}

    def tick(self) -> None:
        """Time out the soft dependencies if the oldest task has made no progress."""
        for number in [number for number in self.soft if number not in self.tasks]:
            del self.soft[number]
            self._next_pause = 0
        oldest = next(iter(self.soft), 0)
        previous, ticks = self._oldest
        ticks = ticks + 1 if oldest == previous else 1
        self._oldest = oldest, ticks
        if not oldest or ticks < _SOFT_TICKS:
            return
        if len(self._late) > 4 * _TRACKED_MAX:
            self._late.clear()
        for task in self.soft.values():
            self._late.update(task.ref_args)
            task.complete(task.record.pack())
            task.ref_args.clear()
        self.soft.clear()
        self._pause = self._next_pause
        self._next_pause = min(4 * self._next_pause + 4, _SOFT_PAUSE_MAX)

    def calls(self) -> Iterable[Waiting]:
        """Return each waiting call once."""
        return dict.fromkeys(call for calls in self.waiting.values() for call in calls)

    def with_dependencies(self, ref_keys: Collection[RefKey]) -> Collection[RefKey]:
        """Add the unresolved arguments that keep these tasks and calls from being sent."""
        if not self.waiting:
            return ref_keys
        arguments = {each.origin.first: each.ref_args for each in self.calls()}
        found, stack = set[RefKey](), [*ref_keys]
        while stack:
            if (ref_key := stack.pop()) not in found:
                found.add(ref_key)
                needs = arguments.get(task_number_of(ref_key), {}) if type(ref_key) is int else {}
                stack += [each for each, positions in needs.items() if positions]
        return found

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        arrivals = set(self.references.arrivals)
        for key, calls in self.waiting.items():
            assert calls, f"no call waits for {key!r}"
            assert key in arrivals or key not in self._results, f"{key!r} was not resolved"
            assert all(key in call.ref_args or not call.ref_args for call in calls)
