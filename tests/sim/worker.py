"""A simulated worker: a model of actors/worker_loop.py that runs scripts instead of Python code.

It uses the real WorkQueue, Instance, Mailbox, Dispatcher and ResultBatcher. Task and method bodies
are the scripts of scripts.py, which yield where Python code would block, so this file mirrors
TaskExecutor, CallExecutor and ValueIO. Journaled actors run the real executors too (journaled.py).
"""

import mmap
import random
import threading
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast
from zlib import crc32

import msgpack
from msgspec.structs import astuple

from tests.sim.journaled import IDLE_S, SimExecutionContext, SimJournal
from tests.sim.process import STORED_BYTES, ProcessExitError, Program, SimError, SimRef, Wait
from tests.sim.runtime import SimHandle, SimRuntime
from tests.sim.scripts import Scripts
from tests.sim.values import pack, unpack, user_error
from zray.actors.actor_call import ActorCall, deliveries_of
from zray.actors.fingerprints import Fingerprints
from zray.actors.methods.instance import Instance
from zray.actors.result_batcher import ResultBatcher
from zray.actors.work_queue import ActorEnd, LoadedTaskClass, TaskRange, WorkQueue
from zray.client.actor_client import STREAMING
from zray.client.core_worker import CoreWorker
from zray.protocol import messages, outcome
from zray.protocol.arguments import unpack_record
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.attempts import attempt_id
from zray.protocol.codec import Message
from zray.protocol.ids import node_of, object_id, return_number, task_number_of
from zray.protocol.limits import LEASED_TASK_US
from zray.protocol.purposes import Purpose
from zray.protocol.rows import ActorStart
from zray.session.batches import MODE_MAP
from zray.store.at_most_once import AREA_BYTES, AtMostOnceWriter, read_record

SLOW_SHARE, SLOWNESS = 0.2, 20
"""The fraction of workers that are slow, and their slowdown on tasks that allow speculation."""
BACKLOG = 2
"""The generator backpressure limit. It is smaller than a consumer's acknowledgement batch."""
LONG_S, POLL_MAX_S = 2 * LEASED_TASK_US / 1e6, 0.25
"""The first and the longest interval at which LongTaskMonitor checks on a leased worker's task."""
REPORTED_US = (20, 100, 100, 400, 400, 1000, 6000)
"""Reported durations are random, so the lease policy also works with wrong estimates."""


class Step:
    """A range of tasks claimed together. ``outcomes`` holds the unsent results of [low, item)."""

    def __init__(self, work: TaskRange, low: int, high: int) -> None:
        self.work = work
        self.low = low
        self.item = low
        self.high = high
        self.outcomes: list[bytes] = []


class SimWorker(SimRuntime):
    """A simulated worker process."""

    role = "worker"

    def __init__(self, world: Any, identity: bytes) -> None:
        self.queue = WorkQueue()
        self._serial = 0
        self._ahead: list[Any] = []
        """The references that callers have taken for their calls, released when the worker is idle.
        """
        self.lock = threading.RLock()
        self.node = node_of(identity)  # The result batcher reads this.
        self.unsent: tuple[Any, ...] = ()
        self.connection = self.sender = self  # The result batcher uses this worker as its runtime.
        self.rpc = SimpleNamespace(queue=SimpleNamespace(prefetches=[]))
        self.timers = SimpleNamespace(
            set_alarm=lambda *_: None, alarms={}
        )  # It probes no consumer.
        self.transport = SimpleNamespace(unsent_bytes={})
        self.rpc_stream = SimpleNamespace(unsent=())
        self.forwarded: list[bytes] = []
        self.outbound = ResultBatcher(cast(CoreWorker, self))
        self.classes: dict[tuple[bytes, int], LoadedTaskClass] = {}
        self.exiting = False
        self.current: tuple[bytes, int] | None = None
        self.step: Step | None = None
        self.functions: set[bytes] = set()
        self.is_killed = False
        """Whether a crash point has fired. Code that runs while the stack unwinds must have no
        effect."""
        super().__init__(world, identity)
        self.context = SimExecutionContext(self)
        self.context.runtime.objects.capacity_bytes = 1 << 40
        self.context.fingerprints = Fingerprints(self.context.runtime)
        self.incarnations = self.context.actors.incarnations
        self.dispatcher = self.context.actors.dispatcher
        self.journals: list[SimJournal] = []
        self.uses_journals = False
        """Whether it has run or called a journaled actor. Only then does it have crash points."""
        self.task_notes = mmap.mmap(-1, AREA_BYTES)
        """The progress of at-most-once tasks, which the node reads after the worker's death."""
        self.notes = AtMostOnceWriter(self.task_notes, 0)
        self.before_flush = self.outbound.move_to_outbox
        self.scripts = Scripts(self)
        rng = random.Random(identity)
        self.slowness = SLOWNESS if rng.random() < SLOW_SHARE else 1
        self.uses_cpu = rng.random() < 0.5
        """If false, this worker's tasks only sleep, so a straggler releases its CPU."""

    # -- the worker loop -------------------------------------------------------------------------

    def program(self) -> Program:
        items: deque[Any] = self.queue.items
        while not self.exiting:
            if not items:
                if self._ahead:
                    self.references.garbage.extend(self._ahead)
                    self._ahead = []
                    self.flush()
                if self.outbound.unsent or self.session.outbox:
                    self.flush()
                if self.uses_journals:
                    self._later(IDLE_S, self.context.report_if_idle)
                yield Wait(lambda: bool(items) or self.exiting, None)
                continue
            item = items.popleft()
            if isinstance(item, list):
                item = self.dispatcher.deliver(item)
            if isinstance(item, TaskRange):
                yield from self._run(item)
            elif isinstance(item, Instance):
                yield from self._dispatch(item)
            elif isinstance(item, ActorStart):
                yield from self._start(item)
            elif isinstance(item, ActorEnd):
                self._end(item)
            elif callable(item):
                item()
            self._maybe_flush()
        self.flush()
        if self.uses_journals:
            self.context.actors.close()

    def wake_reader(self) -> None:
        """The simulation resumes the program after each message anyway."""

    def finished(self) -> None:
        self.flush()
        self.crash("normal exit")

    def task_log(self) -> AtMostOnceRecord | None:
        return read_record(self.task_notes[:])

    def execution_context(self) -> SimExecutionContext:
        """Return the execution context that runs and calls journaled actors."""
        self.uses_journals = True
        return self.context

    # -- crash points ----------------------------------------------------------------------------

    def reaches(self, point: str) -> None:
        """Pass a crash point, which may kill this worker."""
        if not self.is_killed:
            self.world.crash_points.reached(point, self)

    def crash_at(self, point: str) -> None:
        self.is_killed = True
        self.world.log(f"{self.name} is killed at {point}")
        self.world.after(0.0, "crash", lambda: self.crash(point))

    def raise_if_killed(self) -> None:
        """Unwind the stack if a crash point has killed this worker."""
        if self.is_killed:
            raise ProcessExitError

    def flush(self) -> None:
        replies = self.uses_journals and bool(self.outbound.unsent)
        if replies:
            self.reaches("send: before")
        if not self.is_killed:
            super().flush()
            if replies:
                self.reaches("send: after")

    def _maybe_flush(self) -> None:
        if self.outbound.unsent and self.world.rng.random() < 0.3:
            self.flush()

    # -- incoming messages -----------------------------------------------------------------------

    def worker_message(self, sender: bytes, message: Message, payloads: list[bytes]) -> bool:
        if isinstance(message, messages.Call):
            if payloads:
                self._ahead += self.references.accept_transfer(msgpack.unpackb(payloads[0]))
            self.queue.items.extend(
                deliveries_of(sender, message.calls, message.incarnation, self.world.now)
            )
        elif isinstance(message, messages.Run):
            self._on_run(sender, message, payloads)
        elif isinstance(message, messages.StartActor):
            self.queue.items.extend(message.actors)
        elif isinstance(message, messages.Consumed):
            self.outbound.consumed(sender, message.number, message.index)
        else:
            return False
        return True

    def _on_run(self, sender: bytes, message: Message, payloads: list[bytes]) -> None:
        fields = astuple(message)
        client, number, spec, first, count, low, high, mode, gpus, held, is_first, _ = fields
        key = (client, number)
        if is_first:
            self.classes.clear()
        task_class = self.classes.get(key)
        if task_class is None:
            assert spec is not None, f"{self.name} has no task spec for {key}"
            task_class = self.classes[key] = LoadedTaskClass(spec, number)
        self.peers.connect(client, "")
        direct = sender != self.node
        work = TaskRange(
            client, task_class, first, count, low, high, mode, payloads[0], gpus, direct=direct
        )
        if direct:
            ahead = [*self.queue.ranges(), self.queue.running]
            self.world.coverage["batch pipelined"] += any(each and each.direct for each in ahead)
            self.world.coverage["leased batch of several tasks"] += count > 1
        work.transferred = self.session.references.accept_transfer(held)
        self.queue.items.append(work)

    def on_control_message(self, message: Message) -> None:
        if isinstance(message, messages.StealRequest):
            self.read_all()
            self._release()
            self.call(messages.StealReply(self.queue.steal(message.count)))
        elif isinstance(message, messages.Interrupt):
            self.read_all()
            client, first, item, *_options = astuple(message)
            if self.current == (client, first + item):
                self.interrupt("TaskCancelledError")
            else:
                self._cancel_waiting(client, first, item)
                self.dispatcher.cancel(client, first + item, recursive=False)
        elif isinstance(message, messages.Superseded):
            self.read_all()
            client, first, item = astuple(message)
            self.queue.supersede(client, first, item)
            self.world.placement_oracle.task_superseded(self, client, first + item)
            if self.current == (client, first + item):
                self.interrupt("TaskCancelledError")
            else:
                self._cancel_waiting(client, first, item)
        elif isinstance(message, messages.Exit):
            if self.in_user_code:
                self.crash("exit requested during user code")
            self.exiting = True
        elif isinstance(message, messages.Quiesce):  # It holds no call, as if its hold had expired.
            self.call(messages.QuiesceReply(message.round, is_idle=not self.in_user_code))
        elif isinstance(message, messages.OwnerEnded):
            if self.uses_cpu:  # The others hang, until the node kills them.
                self.crash("its owner has ended")
        elif isinstance(message, messages.EndActor):
            self.read_all()
            end = ActorEnd(message.actor, message.incarnation, killed=message.killed)
            if end.killed:
                self._end(end)  # Immediately, so that queued calls do not run.
                self.call(messages.ActorKilled(end.actor, end.incarnation))
            else:
                self.queue.items.append(end)
        elif type(message) in self.context.control_handlers:
            self.context.control_handlers[type(message)](message)
        else:
            super().on_control_message(message)

    def _release(self) -> None:
        """Mirror TaskExecutor.unclaim_rest() and, at random, on_long_task()."""
        step = self.step
        if step is None:
            return
        if step.item + 1 < step.high:
            step.high = self.queue.unclaim(step.work, step.item + 1)
        if self.world.rng.random() < 0.5:
            self._send(step)
            self.flush()

    def _requeue(self, work: TaskRange) -> None:
        """Mirror LongTaskMonitor.tick(), which the I/O thread may call at any time."""
        self.read_all()
        self._release()
        low, high = self.queue.requeue_unstarted(work)
        if low < high:
            self.session.outbox.message(work.client, messages.TasksReturned(work.first, low, high))
        for queued in self.queue.requeue_queued():
            fields = (queued.first, 0, queued.count)
            self.session.outbox.message(queued.client, messages.TasksReturned(*fields))
        self.flush()

    def _watch(self, work: TaskRange, after_s: float) -> None:
        """Periodically requeue the tasks that wait for a leased batch, while that batch runs."""

        def poll() -> None:
            if self.queue.running is work:
                self._requeue(work)
                self._watch(work, min(2 * after_s, POLL_MAX_S))

        self._later(after_s, poll)

    def _cancel_waiting(self, client: bytes, first: int, item: int) -> None:
        ranges = [work for work in self.queue.items if isinstance(work, TaskRange)]
        if self.queue.running is not None:
            ranges.append(self.queue.running)
        for work in ranges:
            if work.client == client and work.first == first and work.next <= item < work.high:
                work.cancelled = (work.cancelled or set()) | {item}

    # -- tasks ------------------------------------------------------------------------------------

    def _run(self, work: TaskRange) -> Program:
        self.queue.running = work
        if work.direct:
            self._watch(work, LONG_S)
        failed = b""
        try:
            yield from self._load_code(work.task_class.function_id)
        except SimError as error:
            failed = user_error(error.kind)
        calls = unpack(work.payload) if work.mode == MODE_MAP else msgpack.unpackb(work.payload)
        while True:
            count = self.world.rng.choice((1, 1, 2, 5))
            low, high = self.queue.claim(work, 1 if work.task_class.speculates else count)
            if low >= high:
                break
            yield from self._step(Step(work, low, high), calls, failed)
            has_more = work.next < work.high or self.queue.items or self.inbox
            if work.direct and has_more and self.world.rng.random() < 0.3:
                self._requeue(work)
            self._maybe_flush()
        self.queue.running = None
        self.references.garbage.extend(work.transferred)

    def _load_code(self, function: bytes) -> Program:
        """Mirror ExecutionContext.load_code()."""
        if function not in self.functions:
            yield from self.request(messages.GetFunction(function))
            self.functions.add(function)

    def _step(self, step: Step, calls: list[Any], failed: bytes) -> Program:
        work = step.work
        self.step = step
        notes = self._notes_for(work, step.item)
        while step.item < step.high:
            if notes is not None:
                notes.record_start(step.item)
            if work.cancelled is not None and step.item in work.cancelled:
                result = [user_error("TaskCancelledError")] * max(1, work.task_class.returns)
            elif failed:
                result = [failed] * max(1, work.task_class.returns)
            else:
                result = yield from self._item(work, step.item, calls[step.item])
            step.outcomes.extend(result)
            if notes is not None:
                notes.record_outcomes(work.client, work.first, step.item, msgpack.packb(result))
            step.item += 1
        self.step = None
        self._send(step)

    def _notes_for(self, work: TaskRange, low: int) -> AtMostOnceWriter | None:
        """Mirror TaskExecutor._at_most_once_record()."""
        if not work.task_class.runs_once or work.direct:
            return None
        if self.notes.has_outcomes and not (self.outbound.unsent or self.session.outbox.messages):
            self.notes.clear()
        self.notes.start_range(work.client, work.first, low)
        return self.notes

    def is_awaited(self) -> bool:
        if self.current is None:
            return True
        client, number = self.current
        caller = self.world.processes.get(client)
        if caller is None or caller.dead:
            return False
        session = caller.session
        return session.tasks.is_outstanding(number) or number in session.actors.by_number

    def wait_until(self, ready: Callable[[], bool], timeout_s: float | None = None) -> Program:
        if not ready():
            self.send_step()
        return (yield from super().wait_until(ready, timeout_s))

    def send_step(self) -> None:
        """Mirror TaskExecutor._before_wait()."""
        step = self.step
        if step is not None:
            # Send the finished results, and make the unstarted tasks available for stealing.
            step.high = self.queue.unclaim(step.work, step.item + 1)
            self._send(step)

    def _send(self, step: Step) -> None:
        work, low, high, outcomes = step.work, step.low, step.item, step.outcomes
        if low == high:
            return
        step.low, step.outcomes = high, []
        special = any(result[0] != outcome.PICKLE for result in outcomes)
        rng = self.world.rng
        busy_us = rng.choice(REPORTED_US) * (high - low)
        if work.superseded is not None:
            self._send_unless_superseded(work, low, outcomes)
        elif work.mode == MODE_MAP and not special and not work.reconstruct:
            values = pack([unpack(result) for result in outcomes])
            self.outbound.map_results(work, low, high - low, values, busy_us)
        elif work.direct and work.count == 1 == work.task_class.returns and rng.random() < 0.7:
            self.outbound.reply(work.client, work.first, outcomes[0], special)
        else:
            self.outbound.results(work, low, high - low, outcomes, special, busy_us)

    def _send_unless_superseded(self, work: TaskRange, low: int, outcomes: list[bytes]) -> None:
        """Mirror TaskExecutor._send_unless_superseded()."""
        assert work.task_class.returns == 1
        for item, result in enumerate(outcomes, start=low):
            if result[0] == outcome.ERROR and item in (work.superseded or ()):
                self.outbound.superseded(work, item, 100)
            else:
                self.outbound.results(work, item, 1, [result], True, 100)

    def _item(self, work: TaskRange, item: int, data: Any) -> Program:
        client, number = work.client, work.first + item
        returns = work.task_class.returns
        self.current = (client, number)
        self.in_user_code = True
        self.world.log(f"{self.name} starts {self.world.name(object_id(client, number))}")
        self.world.placement_oracle.task_started(
            self, work.task_class.name, client, number, was_lost=work.reconstruct > 0
        )
        self.scripts.slowness = self.slowness if work.task_class.speculates else 1
        try:
            if work.mode == MODE_MAP:
                script, arguments = data, []
            else:
                script, arguments = yield from self._load_arguments(data)
            if returns == STREAMING:
                return [(yield from self._stream(work, number, script, arguments))]
            value = yield from self.scripts.run(script, arguments)
            outcomes = []
            for index in range(max(1, returns)):
                outcomes.append(
                    (yield from self._outcome(value, client, return_number(number, index)))
                )
            return outcomes
        except SimError as error:
            return [user_error(error.kind, error.lost)] * max(1, returns)
        finally:
            self.in_user_code = False
            self.current = self._interrupt = None
            self.world.placement_oracle.task_ended(self)

    def _stream(
        self, work: TaskRange, number: int, script: dict[str, Any], arguments: list[Any]
    ) -> Program:
        client, outbound = work.client, self.outbound
        index = 0
        if work.reconstruct:
            while index < min(work.reconstruct - 1, script["items"]):
                value = yield from self.scripts.run({**script, "crash": 0}, arguments)
                index += 1
                yield from self._outcome(value, client, return_number(number, index))
            return (yield from self._outcome({"v": index, "refs": []}, client, number))
        outbound.begin_stream(client, number)
        try:
            for _ in range(script["items"]):
                value = yield from self.scripts.run({**script, "crash": 0}, arguments)
                result = yield from self._outcome(value, client, return_number(number, index + 1))
                index += 1
                if not (yield from self._yield_item(client, number, index - 1, result)):
                    break
        finally:
            outbound.end_stream(client, number)
        return (yield from self._outcome({"v": index, "refs": []}, client, number))

    def _yield_item(self, client: bytes, number: int, index: int, result: bytes) -> Program:
        """Mirror one step of GeneratorRunner.run(), and yield where it would block."""
        self.session.outbox.message(client, messages.Yielded(number, index, result))
        self.flush()
        outbound = self.outbound
        if not outbound.has_credit(client, number, index + 1, BACKLOG):
            yield from self.wait_until(
                lambda: outbound.has_credit(client, number, index + 1, BACKLOG)
            )
        return not outbound.is_abandoned(client, number)

    # -- values -----------------------------------------------------------------------------------

    def _load_arguments(self, data: bytes) -> Program:
        """Return (script, values of the arguments)."""
        values, entries, nested, *_rest = unpack_record(data)
        if isinstance(values, bytes):
            script = self.decode(unpack(values))
        else:
            script = yield from self._fetch(values.object_id, values.outcome)
        for identity, result in nested.items():
            key = self.references.ref_key_of(identity)
            if result is not None and self.references.is_shared(key):
                self.references.accept_piggybacked(key, result)
        arguments = []
        for _position, (identity, result) in sorted(entries.items()):
            arguments.append((yield from self._fetch(identity, result)))
        return script, arguments

    def _fetch(self, identity: bytes, result: bytes) -> Program:
        """Mirror ValueIO.fetch()."""
        if result[0] not in (outcome.STORED, outcome.REMOTE):
            return self.value(identity, identity, result)
        references = self.references
        key = references.ref_key_of(identity)
        known = self.results.get(key) if references.is_shared(key) else None
        if known is not None:
            references.add(key)
        else:
            ((_identity, place),) = yield from self.request(messages.AddRef([identity], True, True))
            if place is None:
                raise self.error(identity, self.own_node.objects.lost_outcome)
            references.ref_granted(key, place, for_task=True)
        try:
            while self.results[key][0] == outcome.REMOTE:
                yield from self.await_keys([key], purpose=Purpose.ARGUMENT)
            known = self.results[key]
            return self.value(identity, key, known)
        finally:
            references.garbage.append(key)

    def _outcome(self, value: dict[str, Any], client: bytes, number: int) -> Program:
        """Mirror ValueIO.make_outcome()."""
        refs: list[tuple[SimRef, int | str]] = value.get("refs", [])
        held = []
        for ref, _expected in refs:
            self.references.share(ref.key)
            held.append(ref.id)
        identity = object_id(client, number)
        work = self.queue.running
        holder = node_of(client) if work is not None and work.reconstruct else client
        plain = {"v": value["v"], "refs": [[ref.id, expected] for ref, expected in refs]}
        if value.get("stored"):
            offset = yield from self.write(pack({**plain, "me": identity}))
            self._serial += 1
            checksum = 0 if work is None else 1 + crc32(repr(value["v"]).encode())
            attempt = attempt_id(self.session.process, self._serial, checksum)
            fields = (identity, offset, STORED_BYTES, held, holder, False, attempt)
            self.call(messages.Register(*fields))
            if work is not None and work.direct:
                call = msgpack.unpackb(work.payload)[task_number_of(number) - work.first]
                submitted = (work.task_class.number, msgpack.packb([call]))
                self.call(messages.LeasedTask(identity, *submitted))
            if node_of(client) != self.node:
                return outcome.REMOTE_OUTCOME + attempt
            return outcome.stored(offset, STORED_BYTES) + attempt
        if held:
            self.session.outbox.call(messages.AddNestedRefs(identity, held, holder))
            return outcome.with_refs(held, pack(plain))
        return pack(plain)

    # -- actors -----------------------------------------------------------------------------------

    def _start(self, start: ActorStart) -> Program:
        incarnation = (start.actor, start.incarnation)
        if start.lifecycle.is_revived:
            self.world.placement_oracle.actor_created(start.actor, start.spec)
            self.world.coverage["start of a revived actor"] += 1
        if start.spec.recovery:
            try:
                yield from self._load_code(start.class_id)
            except SimError as error:  # The job has ended.
                failed = [*incarnation, user_error(error.kind)]
                self.session.outbox.message(self.node, messages.ActorStarted([failed]))
                return
            self.world.placement_oracle.actor_started(self, *incarnation)
            self.execution_context().start(start)
            return
        if not self.incarnations.may_start(start):
            return
        owner, endpoint = start.owner
        if endpoint:
            self.peers.connect(owner, endpoint)
        instance = Instance(start, self.dispatcher.callers, self.context.actors.plain)
        instance.value = []  # The references that its scripts keep between calls.
        self.in_user_code = True
        self.world.placement_oracle.actor_started(self, *incarnation)
        try:
            yield from self._load_code(start.class_id)
            script, arguments = yield from self._load_arguments(start.arguments)
            yield from self.scripts.run(script, arguments)
        except SimError as error:
            instance.error = user_error(error.kind, error.lost)
        finally:
            self.in_user_code = False
        early = self.incarnations.register(instance)
        if early is None:
            self.world.placement_oracle.actor_ended(self, start.actor)
            return
        self.queue.items.extendleft([call] for call in reversed(early))
        self.session.outbox.message(
            self.node, messages.ActorStarted([[start.actor, start.incarnation, instance.error]])
        )
        self.outbound.actor_started()

    def _dispatch(self, instance: Instance) -> Program:
        """Run the next call of an actor's mailbox."""
        mailbox = instance.mailbox
        if instance.ended:
            return
        self.world.placement_oracle.actor_runs(self, instance.actor)
        if instance.recovery is not None:
            self.world.log(f"{self.name} dispatches one of {len(mailbox.inbox)} calls")
            self.dispatcher.dispatch(instance)
            self.raise_if_killed()
        elif (call := self.dispatcher.take(instance, mailbox.default)) is not None:
            mailbox.check()
            yield from self._call(instance, call)
            mailbox.finish(mailbox.default, call)
            if mailbox.inbox:
                self.queue.items.appendleft(instance)
        mailbox.check()

    def _call(self, instance: Instance, call: ActorCall) -> Program:
        self.world.log(f"{self.name} runs call {call.number:x} of {self.world.name(call.client)}")
        self.scripts.order.called(call, instance.incarnation)
        self.in_user_code = True
        self.current = (call.client, call.number)
        try:
            script, arguments = yield from self._load_arguments(call.arguments)
            value = yield from self.scripts.run(script, arguments, instance.value)
            for index in range(max(1, call.returns)):
                number = return_number(call.number, index)
                result = yield from self._outcome(value, call.client, number)
                self.outbound.reply(
                    call.client, number, result, call.returns > 1 or result[0] != outcome.PICKLE
                )
        except SimError as error:
            self.dispatcher.calls.reply_all(call, user_error(error.kind, error.lost))
        finally:
            self.in_user_code = False
            self.current = None

    def _end(self, end: ActorEnd) -> None:
        """Mirror ActorExecutor.end()."""
        if self.uses_journals and end.actor in self.context.actors.instances:
            self.context.actors.end(end)
            self.world.placement_oracle.actor_ended(self, end.actor)
            return
        instance = self.incarnations.resolve_end(end)
        if instance is None:
            return
        instance.end()
        instance.value = None
        self.incarnations.record_death(instance, b"")
        self.world.placement_oracle.actor_ended(self, end.actor)
        if not end.killed:
            self.call(messages.ActorExit(end.actor, b"", "exited"))

    def add_rows(self, handle: SimHandle, script: dict[str, Any]) -> Program:
        yield from self.execution_context().rows_of_task(handle, script)

    def blocked(self) -> None:
        self.world.placement_oracle.task_blocked(self)

    def crash(self, reason: str) -> None:
        if not self.dead:
            self.world.placement_oracle.worker_died(self)
            for journal in self.journals:
                journal.unlock()
        super().crash(reason)
