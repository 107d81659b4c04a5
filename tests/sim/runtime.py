"""The API of simulated programs: tasks, maps, generators, actors and cancellation.

It mirrors zray/client/core_worker.py without pickling, and leaves all decisions to the real
Session.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

from tests import wire
from tests.sim.process import (
    STORED_BYTES,
    ProcessExitError,
    Program,
    SimError,
    SimProcess,
    SimRef,
    Wait,
)
from tests.sim.scripts import PURE, kind_of
from tests.sim.values import error_outcome, pack, unpack, user_error
from zray.protocol import messages, outcome
from zray.protocol.arguments import ArgumentRecord, StoredValues
from zray.protocol.code_ids import code_hash
from zray.protocol.ids import object_id, return_number, task_number_of
from zray.protocol.specs import TaskSpec, decode_actor
from zray.session.batches import MODE_CALLS, MODE_MAP, TaskBatch, TaskClass
from zray.session.dependency_resolver import RefArgs
from zray.session.generators import Stream
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorCall, ActorRoute

MAP_CHUNK = 8


class SimHandle:
    """A simulated actor handle."""

    def __init__(self, ref: SimRef, route: ActorRoute) -> None:
        self.ref = ref
        self.route = route


class SimMap:
    """A simulated RefSequence."""

    def __init__(self, process: SimRuntime, batches: list[TaskBatch], count: int) -> None:
        self.process = process
        self.batches = batches
        self.count = count
        self.made: dict[int, SimRef] = {}

    def ref(self, index: int) -> SimRef:
        """Return the reference to one item."""
        if index not in self.made:
            batch = self.batches[index // MAP_CHUNK]
            number = self.process.session.tasks.materialize_item(batch, index % MAP_CHUNK)
            self.made[index] = SimRef(self.process, number)
        return self.made[index]

    def __del__(self) -> None:
        batches, made = self.batches, frozenset(self.made)
        tasks = self.process.session.tasks
        self.process.abandoned.append(lambda: tasks.abandon(batches, made))


class SimStream:
    """A simulated ObjectRefGenerator."""

    def __init__(self, process: SimRuntime, number: int, stream: Stream) -> None:
        self.process = process
        self.stream = stream
        self.completion = SimRef(process, number)

    def __del__(self) -> None:
        stream, streams = self.stream, self.process.session.streams
        self.process.abandoned.append(lambda: streams.close(stream))


class SimRuntime(SimProcess):
    """A simulated process with the user-facing API."""

    def __init__(self, world: Any, identity: bytes) -> None:
        self._classes: dict[str, TaskClass] = {}
        self._exported: set[bytes] = set()
        super().__init__(world, identity)

    def crash_from_within(self, reason: str) -> None:
        """Crash the process from user code. This call does not return."""
        self.world.after(0.0, "crash", lambda: self.crash(reason))
        raise ProcessExitError

    # -- arguments -----------------------------------------------------------------------------

    def _arguments(
        self,
        script: dict[str, Any],
        arguments: list[SimRef],
        *,
        large: bool = False,
        is_task: bool = False,
    ) -> Program:
        """Mirror encode_arguments() and place(): return the record, its ref_args and its keep."""
        keep: list[Any] = [*arguments]
        slots: RefArgs = {}
        for position, ref in enumerate(arguments):
            slots.setdefault(ref.key, []).append(position)
        inner = [ref for ref, _expected in script["refs"]]
        inner += [handle.ref for handle in script["actors"]]
        for ref in inner:
            self.references.share(ref.key)
            keep.append(ref)
        plain = {
            **script,
            "refs": [[ref.id, expected] for ref, expected in script["refs"]],
            "actors": [handle.route.actor for handle in script["actors"]],
        }
        nested = dict.fromkeys(ref.id for ref, _expected in script["refs"] if is_task)
        if not large:
            return ArgumentRecord(pack(plain), {}, nested), slots, keep
        offset = yield from self.write(pack(plain))
        number = self.session.tasks.take_numbers()
        self.results[number] = outcome.stored(offset, STORED_BYTES)
        self._private[number] = offset
        self.references.share(number)
        values = StoredValues(self.object_id(number), self.results[number])
        return ArgumentRecord(values, {}, nested), slots, [*keep, SimRef(self, number)]

    # -- tasks ---------------------------------------------------------------------------------

    def task_class(self, kind: str) -> TaskClass:
        """Return the task class of a kind, and declare it on first use."""
        result = self._classes.get(kind)
        if result is None:
            resources, returns, retries, where = kind_of(kind)
            spec = TaskSpec(self.code(kind), kind, resources, returns, retries, generator_backlog=2)
            spec = spec._replace(where=where, speculate=kind == PURE)
            result = self._classes[kind] = self.session.tasks.register_class(spec)
        return result

    def code(self, name: str) -> bytes:
        """Export a function's code on first use, and return its hash."""
        function = code_hash(name.encode())
        if function not in self._exported:
            self._exported.add(function)
            self.session.outbox.call(messages.PutFunction(function, name.encode()))
        return function

    def submit(
        self,
        kind: str,
        script: dict[str, Any],
        arguments: list[SimRef] | None = None,
        *,
        large: bool = False,
    ) -> Program:
        """Submit a task, and return its references."""
        task_class = self.task_class(kind)
        number = yield from self._submit(task_class, script, arguments or [], large=large)
        self.submitted()
        return [SimRef(self, return_number(number, index)) for index in range(task_class.returns)]

    def _submit(
        self, task_class: TaskClass, script: dict[str, Any], arguments: list[SimRef], *, large: bool
    ) -> Program:
        record, slots, keep = yield from self._arguments(
            script, arguments, large=large, is_task=True
        )
        keys, resolver = list(slots), self.session.resolver
        number = resolver.submit_task(task_class, record, slots, keep)
        self.world.coverage["soft dependency"] += number in resolver.soft
        if keys:
            self._depends(number, task_class.returns, keys)
        return number

    def _depends(self, number: int, returns: int, slots: Iterable[RefKey]) -> None:
        loss_oracle = self.world.loss_oracle
        if loss_oracle is not None:
            arguments = [self.references.id_of(key) for key in slots]
            for index in range(max(1, returns)):
                loss_oracle.depends(self.object_id(return_number(number, index)), arguments)

    def submit_stream(self, script: dict[str, Any]) -> Program:
        """Submit a generator task."""
        number = yield from self._submit(self.task_class("stream"), script, [], large=False)
        stream = self.session.streams.start(number)
        self.submitted()
        return SimStream(self, number, stream)

    def submit_map(self, scripts: list[dict[str, Any]], arguments: dict[int, SimRef]) -> Program:
        """Submit a map. As in MapEncoder, a chunk with a reference has a record for each item."""
        task_class, session = self.task_class("plain"), self.session
        batches = []
        for at in range(0, len(scripts), MAP_CHUNK):
            chunk = scripts[at : at + MAP_CHUNK]
            refs = [arguments.get(at + item) for item in range(len(chunk))]
            keep = [ref for ref in refs if ref is not None]
            calls = [(ArgumentRecord(pack(chunk), {}, {}), {})]
            if keep:
                self.world.coverage["map with references"] += 1
                calls = []
                for script, ref in zip(chunk, refs, strict=True):
                    taken = [] if ref is None else [ref]
                    record, slots, _keep = yield from self._arguments(script, taken, is_task=True)
                    calls.append((record, slots))
            mode = MODE_CALLS if keep else MODE_MAP
            batch = session.tasks.map_batch(task_class, mode, len(chunk), keep)
            session.resolver.submit_map(batch, calls)
            batches.append(batch)
            for item, ref in enumerate(refs):
                if ref is not None:
                    self._depends(batch.first + item, 1, [ref.key])
        self.flush()
        return SimMap(self, batches, len(scripts))

    def get_map(self, refs: SimMap) -> Program:
        """Wait for a map. Return each item's value, or its index if it is a separate object."""
        values: list[Any] = []
        for batch in refs.batches:
            yield from self.wait_until(partial(_is_over, batch))
            chunk: list[Any] = [None] * batch.count
            for low, count, data in batch.values or ():
                chunk[low : low + count] = unpack(data)
            for item, value in enumerate(chunk):
                if value is None:
                    chunk[item] = batch.first + item
            values.extend(chunk)
        return values

    def next_item(self, items: SimStream) -> Program:
        """Return a generator's next reference, or None at its end."""
        stream, completion = items.stream, items.completion
        while True:
            yield from self.wait_until(
                lambda: stream.arrived > stream.consumed or self.ready(completion.key)
            )
            if stream.arrived > stream.consumed:
                number = self.session.streams.consume(stream)
                if self.session.outbox.messages:
                    self.flush()
                return SimRef(self, number)
            count = (yield from self.get(completion))["v"]
            if stream.consumed >= count:
                return None
            yield from self.wait_until(lambda: stream.arrived > stream.consumed)

    def cancel(self, ref: SimRef, *, force: bool) -> None:
        """Mirror TaskClient.cancel()."""
        number = ref.key
        if not isinstance(number, int) or self.ready(number):
            return
        self.world.had_faults = True
        self.flush()
        number, tasks = task_number_of(number), self.session.tasks
        self.world.coverage["cancel while waiting for a grant"] += any(
            0 <= number - first < batch.count for first, batch in tasks.leases.waiting.items()
        )
        if self.session.cancel_unsent(number, user_error("TaskCancelledError")):
            self.flush()
            return
        batch = tasks.batch_of(number)
        if batch is not None:
            item = number - batch.first
            self.call(messages.Cancel(batch.target, batch.first, item, force, False, "task"))

    # -- actors --------------------------------------------------------------------------------

    def create_actor(
        self, script: dict[str, Any], arguments: list[SimRef], options: dict[str, Any]
    ) -> Program:
        """Mirror ActorClient.create()."""
        record, slots, keep = yield from self._arguments(script, arguments)
        details = {
            "class": "A",
            "resources": {},
            "placement": {},
            "restarts": 0,
            "name": None,
            "namespace": "",
            "detached": False,
            "env": {},
            "isolation": "process",
            "pending": -1,
            "methods": {},
            "concurrency": 1,
            "groups": {},
            "async": False,
            **options,
        }
        session = self.session
        number = session.tasks.take_numbers()
        actor = object_id(self.identity, number)
        self.world.placement_oracle.actor_created(actor, decode_actor(details)[0])
        route = session.actors.route(actor, -1)
        route.watched = True
        session.references.actor_created(number)
        filled = record.pack() if session.resolver.resolve_now(record, slots, actor) else None
        if keep:
            for each in keep:
                session.references.share(each.key)
            details["pins"] = [each.id for each in keep]
        creation = wire.creation(actor, self.code("A"), details, filled)
        if details["name"] is None:
            session.outbox.call(creation)
        else:
            yield from self._create_named(route, number, creation)
        ref = SimRef(self, number)
        if filled is None:
            session.defer_actor_arguments(route, record, slots, keep)
        self.submitted()
        return SimHandle(ref, route)

    def _create_named(self, route: ActorRoute, number: int, creation: tuple[Any, ...]) -> Program:
        """Mirror ActorClient._create_named()."""
        try:
            yield from self.request(creation)
        except SimError:
            self.session.actors.routes.pop(route.actor, None)
            self.references.garbage.append(number)
            raise

    def named(self, name: str) -> Program:
        """Return a handle to the live actor with this name, or None."""
        number = self.session.tasks.take_numbers()
        self.references.actor_created(number)
        answer = SimRef(self, number)  # As in ActorClient.reply_holder().
        result = yield from self.request(messages.NamedActor(name, "", answer.id))
        return None if result is None else self.handle(result[0])

    def kill_actor(self, actor: bytes, *, no_restart: bool) -> Program:
        """Mirror ActorClient.kill()."""
        calls = self.session.actors
        incarnations = yield from self.request(messages.KillActor(actor, no_restart))
        if no_restart:
            died = error_outcome("actor", "killed")
            calls.state_changed(actor, "DEAD", None, None, 1 << 30, died)
        else:
            calls.incarnation_ended(actor, incarnations - 2)
        self.session.after_arrival()
        self._reschedule()

    def handle(self, actor: bytes) -> SimHandle:
        """Create a handle, as unpickling one does."""
        route = self.session.actors.route(actor, -1)
        if not route.watched:
            route.watched = True
            self.session.outbox.call(messages.WatchActor(actor))
        key = self.references.ref_key_of(actor)
        self.references.restore(key)
        return SimHandle(SimRef(self, key), route)

    def call_actor(
        self,
        handle: SimHandle,
        script: dict[str, Any],
        arguments: list[SimRef],
        *,
        retries: int = 0,
        returns: int = 1,
    ) -> Program:
        """Mirror ActorClient.call()."""
        record, slots, keep = yield from self._arguments(script, arguments)
        session, route = self.session, handle.route
        number = session.tasks.take_numbers()
        if slots:
            self._depends(number, returns, slots)
        data = record.pack() if session.resolver.resolve_now(record, slots, route.actor) else None
        session.actors.call(route, ActorCall(number, "m", returns, data, (handle, keep), retries))
        if data is None:
            session.resolver.add_actor_call(route, number, "m", record, slots)
        self.submitted()
        return [SimRef(self, return_number(number, index)) for index in range(returns)]

    def add_rows(self, _handle: SimHandle, _script: dict[str, Any]) -> Program:
        """Append the current script's rows to a journaled actor."""
        raise AssertionError("only a task can crash its own process")

    def sleep(self, seconds: float) -> Program:
        """Let time pass without reading the inbox."""
        yield Wait(None, seconds, reads=False)


def _is_over(batch: TaskBatch) -> bool:
    return batch.done.find(0) < 0
