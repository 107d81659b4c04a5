"""Creates and ends the actors of a worker, and chooses where their methods run.

A serial actor's methods run in the thread that dequeues the calls, which is the main thread except
in a shared worker. Threaded and async actors have a Runner. Each actor's Mailbox decides when a
call starts. An exception from user code never ends the worker.
"""

import asyncio
import gc
import inspect
import os
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from zray import errors
from zray.client.handover import BRIEF_S, Ending
from zray.client.task_context import Execution, ExecutionInfo
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import messages, outcome
from zray.protocol.end_reasons import CRASHED, EXITED, JOB_ENDED, KILLED, NODE_STOPS, EndReason
from zray.protocol.ids import number_of, object_id, owner_of
from zray.protocol.limits import HANDOVER_WAIT_S
from zray.protocol.method_names import KEEP_TIMER, LAST_CHECKPOINT, STORE_SUBSCRIPTIONS
from zray.protocol.rows import ActorStart, ShardCounts
from zray.protocol.specs import NEW, CodeChange
from zray.serialization.exceptions import encode_exception
from zray.serialization.start_hook import START_HOOK, has_stop_hook
from zray.store.started_calls import killed_in_call

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods import exit_requests
from ..methods.background_errors import BackgroundErrors, TaskFailure
from ..methods.background_work import Arguments, ConstructionRecorder
from ..methods.batches import members_of
from ..methods.call_executor import CallExecutor
from ..methods.concurrency_groups import GroupLoops
from ..methods.crashes import CrashHandler
from ..methods.deadlocks import Deadlocks
from ..methods.dispatcher import Dispatcher
from ..methods.event_loop import EventLoop
from ..methods.incarnations import Incarnations
from ..methods.instance import Instance
from ..methods.plain_executor import PlainExecutor
from ..methods.quiescence import Quiescence
from ..methods.self_waits import SelfWaits
from ..methods.serial_loop import SerialLoop
from ..methods.stop_hook import Stop, report_ended, run_now
from ..methods.thread_pool import ThreadPools
from ..recovery.cancellation import Cancellations
from ..recovery.context_switch import ContextSwitcher
from ..recovery.recovery import Recovery, recovery_of
from ..recovery.state_store import HasStore
from ..telemetry.events import CALL, CoalescedSpan
from ..work_queue import ActorEnd, captured_group_of
from .dead_callers import DeadCallers
from .one_way_work import await_one_way_work
from .state_transfer import restore_transfer
from .stops import SerialStops
from .upgrade import Upgrades

if TYPE_CHECKING:
    from ..keyed.shard_executor import ShardExecutor

IncarnationId = tuple[bytes, int]
"""An actor id and an incarnation number."""
_GC_DELAY_S = 0.1
_GC_OVERHEAD_RATIO = 50
"""The collections after ended actors take at most 1/50 of a shared worker's time."""
_now = time.monotonic


class ActorExecutor:
    """Manages the actors of one worker."""

    def __init__(self, context: ExecutionContext) -> None:
        self.context = context
        self.calls = CallExecutor(context, self._exit)
        self.incarnations: Incarnations[Instance] = Incarnations()
        self.instances = self.incarnations.current
        self.creating: dict[ExecutionInfo, Instance] = {}
        """The actors whose __init__ or recovery is running."""
        self.dispatcher = Dispatcher(self.calls, self.incarnations, self._on_stopped)
        context.early_ready.undelivered = lambda: (
            self.incarnations.waiting() + context.queue.calls()
        )
        context.watch_tasks = self.watch_tasks
        self.deadlocks = Deadlocks(self.dispatcher, self.instances)
        self.dead_callers = DeadCallers(self)
        self.dispatcher.on_new_caller = self.dead_callers.watch
        self._self_waits = SelfWaits(self.dispatcher, self.deadlocks, self.instances, self.creating)
        self.plain = PlainExecutor(context)
        self._cancellations = Cancellations(context, self._first_numbers)
        self.switcher: ContextSwitcher | None = None
        """Set in a shared worker whose actors have journals."""
        self.shard: ShardExecutor | None = None
        """Set in the worker of a shard, which has no other actor."""
        self.threads = ThreadPools(self.dispatcher)
        self.loop: EventLoop | None = None
        """The event loop of the async actors, created for the first of them."""
        self.span: CoalescedSpan | None = context.events.span
        """The main thread's span of calls. It is None in a shared worker, where other threads may
        replace the main thread."""
        self.holds_cpu = False
        """Whether the actor of a dedicated worker holds a CPU that it can release while blocked."""
        self._lock, self._close_lock = threading.Lock(), threading.Lock()
        self._starting: set[IncarnationId] = set()
        """The journaled actors that are being created."""
        self._killed: set[IncarnationId] = set()
        """The journaled actors that were killed, but may write until their running call ends."""
        self._retained: dict[bytes, list[Instance]] = {}
        """The killed incarnations with journals. They may have the only references to objects that
        the next incarnation needs."""
        self._initializing: dict[IncarnationId, ActorEnd | None] = {}
        """The actors whose async __init__ is running, each with any ActorEnd that came early."""
        self._gc_at = 0.0
        self._task_watchers = WeakValueDictionary[int, BackgroundErrors]()
        self.stops = SerialStops(self.calls, self.between_calls)
        self._upgrades = Upgrades(context, self.stops)
        self._system_methods: dict[str, Callable[..., Any]] = {
            STORE_SUBSCRIPTIONS: lambda instance: _require_journal(instance).store_subscriptions(),
            LAST_CHECKPOINT: self._write_last_checkpoint,
            "__zray_upgrade__": self._upgrades.begin,
            "__zray_upgrade_failure__": self._upgrades.failure,
            KEEP_TIMER: lambda instance, /, *args, **named: _require_journal(instance).timers.keep(
                *args, **named
            ),
            "__zray_timer__": lambda instance, *args: _require_journal(instance).timers.fire(*args),
            "__zray_end_timer__": lambda instance, *args: _require_journal(instance).timers.end(
                *args
            ),
        }

    def make_loop(self, external: asyncio.AbstractEventLoop | None = None) -> EventLoop:
        """Create the loop for async actors, or adopt the embedding program's loop."""
        self.loop = EventLoop(self.dispatcher, self.on_loop_exit, external)
        return self.loop

    # -- Creation --------------------------------------------------------------------------------

    def start(self, start: ActorStart) -> None:
        """Create an actor, requeue the calls that arrived before it, and notify the node."""
        incarnation_id = (start.actor, start.incarnation)
        if self.switcher is None:
            if self.incarnations.may_start(start):
                self._start(start)
            self._killed.discard(incarnation_id)
            return
        with self._lock:
            self._starting.add(incarnation_id)
        if self.incarnations.may_start(start):
            self._start(start)
        with self._lock:
            self._starting.discard(incarnation_id)
        self._confirm_killed(incarnation_id)

    def _start(self, start: ActorStart) -> None:
        context = self.context
        owner, endpoint = start.owner
        if endpoint:
            context.runtime.connection.transport.connect(owner, endpoint)
        instance = Instance(start, self.dispatcher.callers, self.plain, self._system_methods)
        self.creating[instance.info] = instance
        policy = start.spec.restart_policy
        if policy is not None and (classes := policy.crash_classes):
            instance.crashes = CrashHandler(context, classes)
        context.runtime.hooks.check_wait = self._self_waits.check_wait
        context.runtime.hooks.check_await = self._self_waits.check_await
        self.holds_cpu = bool(start.spec.resources.get("CPU"))
        context.runtime.job.captured_group = captured_group_of(instance.info.group)
        started = instance.created_at = _now()
        if self.span is not None:
            self.span.close(started)  # Otherwise it would include this __init__.
        raised = change = None
        try:
            context.expose_resources(start.spec.resources, start.gpus)
            self._choose_runner(instance)
            make = partial(self._construct, instance, start)
            if isinstance(instance.runner, (EventLoop, GroupLoops)):
                instance.runner.run_inside(make)
            else:
                make()
        except BaseException as error:
            change = self._upgrades.after_failed_start(instance, error)
            if change is None and error is context.load_error:
                self._give_back(instance, error)
                return
            raised = error if change is None else None  # Its traceback refers to the instance.
        if change is not None:
            self._unregister(instance)
            self._reload(instance, change, has_served=False)
            return
        runner = instance.runner
        loop = runner.default if isinstance(runner, GroupLoops) else self.loop
        if instance.init_coroutine is None or loop is None:
            self._finish_start(instance, start, started, raised)
            return
        self._initializing[start.actor, start.incarnation] = None
        finish = partial(self._finish_async_start, instance, start, started)
        loop.start_hook(instance.init_coroutine, instance.running, finish)

    def _finish_async_start(
        self, instance: Instance, start: ActorStart, started: float, raised: BaseException | None
    ) -> None:
        change = None if raised is None else self._upgrades.after_failed_start(instance, raised)
        if change is None:
            self._finish_start(instance, start, started, raised)
            return
        del self._initializing[start.actor, start.incarnation]
        self._unregister(instance)
        self._reload(instance, change, has_served=False)

    def _give_back(self, instance: Instance, error: BaseException) -> None:
        """Return an actor that this node cannot load. Its callers resend or fail their calls."""
        context, cause = self.context, outcome.error(self._encode_init_error(error, instance))
        context.load_error = None
        self._unregister(instance)
        self._close_journal(instance)
        if isinstance(instance.runner, GroupLoops):
            instance.runner.abandon(instance)
        failed = instance.actor, instance.incarnation, cause
        context.runtime.sender.notify(messages.ActorLoadFailed(*failed))

    def _unregister(self, instance: Instance) -> None:
        """End an incarnation that has not finished its start, and drop its early calls."""
        del self.creating[instance.info]
        instance.end()
        with self.context.dequeue_lock:
            if (older := self.instances.get(instance.actor)) is not None:
                self._abandon(older)
            self.incarnations.register(instance)
            self.incarnations.record_death(instance, b"")

    def _reload(self, instance: Instance, change: CodeChange, *, has_served: bool) -> None:
        """Pass an ended incarnation, whose state is saved, on to a fresh process."""
        with _occupied(instance), self.calls.entered(instance.running), self._switched_to(instance):
            recovery = recovery_of(instance)
            with nullcontext() if recovery is None else recovery.parts.outside_journal():
                self._upgrades.stop(instance)
        self._close_journal(instance)
        if instance.recovery is not None:
            self._retained.setdefault(instance.actor, []).append(instance)
        if self.instances.keys() <= {instance.actor}:  # Otherwise the process lives on.
            has_journal = instance.recovery is not None
            ending = Ending(wait_s=BRIEF_S, will_repeat=has_journal, keeps_timers=True)
            self.context.runtime.hand_over(ending)
        self._upgrades.request_reload(instance, change, has_served=has_served)

    def _finish_start(
        self, instance: Instance, start: ActorStart, started: float, raised: BaseException | None
    ) -> None:
        """Release an actor's early calls and notify the node, after __init__ has ended."""
        context, error, exits, is_crash = self.context, None, None, False
        del self.creating[instance.info]
        if isinstance(raised, SystemExit) and instance.recovery is None and not context.shared:
            exits = raised  # An orderly exit, as from a method.
        elif raised is not None:
            error = self._encode_init_error(raised, instance)
            instance.error, instance.info.has_ended = outcome.error(error), True
            is_crash = instance.is_crash(raised)
            if is_crash and (recovery := recovery_of(instance)) is not None:
                recovery.absolve_running_call()
            self._close_journal(instance)
            instance.recovery, instance.executor = None, self.plain
        else:
            self._upgrades.on_started(instance)
            instance.set_printed_name()
            instance.set_policies(type(instance.value))
        self.calls.record_event(
            CALL,
            f"{instance.class_name}.__init__",
            owner_of(start.actor),
            number_of(start.actor),
            started,
            _now(),
            failed=error is not None,
        )
        with context.dequeue_lock:
            older = self.instances.get(start.actor)
            if older is not None:
                self._abandon(older)  # Its END_ACTOR is still in flight.
            early = self.incarnations.register(instance)
            # Put them ahead of later calls, before another thread can dequeue those.
            context.queue.items.extendleft([call] for call in reversed(early or ()))
            if early is not None and (recovery := recovery_of(instance)) is not None:
                interrupted = recovery.log.interrupted
                context.queue.items.extendleft([each.call] for each in reversed(interrupted))
        end = self._initializing.pop((start.actor, start.incarnation), None)
        if end is not None:
            context.queue.items.append(end)  # After the calls that preceded it.
        if early is None:
            instance.end()
            self._close_journal(instance)
            self._free_if_unneeded(instance)
            return
        if is_crash and instance.crashes and raised is not None and instance.error:
            label = f"{instance.class_name}.__init__"
            instance.crashes.crash(instance, label, raised, instance.error)
            return
        with context.runtime.lock:
            context.runtime.session.outbox.message(
                context.runtime.connection.node,
                messages.ActorStarted([(start.actor, start.incarnation, instance.error)]),
            )
        context.outbound.actor_started()
        if instance.mailbox.callers() or (
            (recovery := recovery_of(instance)) and recovery.callers()
        ):
            self.dead_callers.watch()
        if exits is not None:
            self._exit(instance, f"{instance.class_name}.__init__", exits)

    def _choose_runner(self, instance: Instance) -> None:
        spec = instance.spec
        if spec.is_async:
            if spec.concurrency_groups and not (self.loop and self.loop.is_external):
                instance.runner = GroupLoops(self.dispatcher, self.on_loop_exit)
                return
            if self.loop is None:
                self.make_loop().start_thread()
            instance.runner = self.loop
        elif not instance.mailbox.is_serial:
            instance.runner = self.threads
        elif spec.recovery == "state":
            instance.make_loop = self._make_serial_loop

    def _make_serial_loop(self, instance: Instance) -> SerialLoop:
        return SerialLoop(self.context, partial(self._run_background_tasks, instance))

    def _run_background_tasks(self, instance: Instance) -> None:
        """Run one iteration of a serial actor's loop, in place of a call."""
        assert instance.loop is not None
        self.between_calls(instance, instance.loop.step, if_busy=instance.loop.postpone)

    def between_calls(
        self, instance: Instance, work: Callable[[], object], if_busy: Callable[[], object] = bool
    ) -> None:
        """Do some work in the context of a journaled actor, in place of a call."""
        with instance.lock:
            if instance.ended or instance.error is not None:
                return
            if instance.busy or instance.info in self.creating:
                if_busy()
                return
            instance.busy = True
        before = current_task.local.set(instance.running)
        try:
            with self._switched_to(instance):
                work()
        except SystemExit as error:
            self._exit(instance, "a task of its event loop", error)
        finally:
            current_task.local.reset(before)
            with instance.lock:
                instance.busy = False
        self.dispatcher.dispatch(instance, self.span)  # Calls or a kill may have found it busy.

    def commit(self, instance: Instance) -> None:
        """Commit the calls that would share a checkpoint with a held one. A shard does that."""
        recovery = recovery_of(instance)
        if recovery is not None and recovery.commits.is_dirty and self.shard is None:
            self.between_calls(instance, recovery.parts.checkpointer.commit)

    def _write_last_checkpoint(self, instance: Instance) -> bool:
        """Prepare an actor for its job's end. Return whether a __zray_stop__ has run."""
        recovery = _require_journal(instance)
        if self.shard is not None:
            has_stopped = self.shard.has_stopped_keys
        else:
            has_stopped = recovery.is_restored and self.stops.stop(instance, Stop(False))
            has_stopped = has_stopped and has_stop_hook(instance.value)
        recovery.request_checkpoint()
        return has_stopped

    def _close_loop(self, instance: Instance) -> None:
        if instance.loop is not None:
            with self.calls.entered(instance.running), suppress(SystemExit):
                instance.loop.close()

    def _construct(self, instance: Instance, start: ActorStart) -> None:
        running = instance.running
        running.name = f"{instance.class_name}.__init__"
        running.submitter, running.number = start.owner[0], 0
        with self.calls.entered(running):
            if instance.spec.is_journaled:
                self.context.runtime.hooks.spared = self._cancellations.spared
                # Patch the clocks before the class's module can import them by name.
                instance.recovery = recovery = Recovery(
                    self.context, instance, self._exit, self._cancellations, switcher=self.switcher
                )
                instance.executor = recovery.executor
                instance.stop_work = partial(self.stops.stop, instance, Stop(may_refuse=False))
            # Tasks that __init__ schedules on the loop inherit this context.
            before = current_task.local.set(running)
            try:
                changes = instance.code_changes
                if changes.upgrade is not None and changes.current.stage == NEW:
                    self._upgrades.rename(instance, changes.upgrade)
                if modules := instance.spec.script_modules:
                    self.context.use_modules(modules)
                with self._switched_to(instance):
                    self._instantiate(instance, start)
            finally:
                current_task.local.reset(before)

    @calls_user_code
    def _instantiate(self, instance: Instance, start: ActorStart) -> None:
        loaded: list[Any] = []

        @calls_user_code
        def construct(cls: Any, arguments: bytes) -> Any:
            try:
                args, kwargs = self.context.values.load_arguments(arguments, start.spec.writable)
                loaded.append((args, kwargs))
            except errors.SerializationError as error:
                self.context.load_failed(error)
                raise
            if instance.recovery is not None:
                instance.prepare_loop(cls)
            loop = instance.loop
            if not inspect.iscoroutinefunction(getattr(cls, "__init__", None)):
                return loop.call(partial(cls, *args, **kwargs)) if loop else cls(*args, **kwargs)
            # Do what calling the class does, but leave __init__ to the loop.
            value = cls.__new__(cls, *args, **kwargs)
            instance.init_coroutine = instance.on_loop(value.__init__)(*args, **kwargs)
            return value

        if (recovery := recovery_of(instance)) is not None:
            recovery.restore(construct, start)
            if isinstance(instance.value, HasStore):
                from ..keyed.shard_executor import ShardExecutor  # Only a shard imports greenlet.

                shard = ShardExecutor(
                    self.dispatcher, self.deadlocks, self.make_loop, instance, recovery
                )
                instance.runner = instance.executor = self.shard = shard
            return
        if instance.code_changes.current.handover:
            starting = restore_transfer(self.context, instance, start)
            is_async = instance.spec.is_async
        else:
            cls = self.context.load_code(start.class_id)
            recorder = None if instance.mailbox.is_serial else ConstructionRecorder()
            instance.value = construct(cls, start.arguments)
            init = instance.init_coroutine
            starting = self._finish_creation(instance, init, recorder, loaded.pop())
            is_async = bool(init) or inspect.iscoroutinefunction(getattr(cls, START_HOOK, None))
        if is_async:
            instance.init_coroutine = starting
        else:
            with suppress(StopIteration):
                starting.send(None)  # It has nothing to wait for.

    @calls_user_code
    async def _finish_creation(
        self,
        instance: Instance,
        init: Coroutine[Any, Any, None] | None,
        recorder: ConstructionRecorder | None,
        arguments: Arguments,
    ) -> None:
        """Await an async __init__, note what an upgrade must create again, and run the hook."""
        if init is not None:
            await init
        if recorder is not None:
            is_shared = self.context.shared
            instance.construction = recorder.finish(instance.value, arguments, is_shared=is_shared)
        await instance.await_start_hook()

    @contextmanager
    def _switched_to(self, instance: Instance) -> Generator[None]:
        """Switch to the context of a journaled actor, if it shares this worker."""
        recovery = instance.recovery
        if recovery is None or not recovery.activate():
            yield
            return
        try:
            yield
        finally:
            recovery.deactivate()

    def _encode_init_error(self, error: BaseException, instance: Instance) -> bytes:
        if isinstance(error, errors.ReplayError):
            if (recovery := recovery_of(instance)) is not None:
                recovery.preserve_failed_journal()
            if instance.lifecycle.is_revived:  # No creator waits for the error.
                print(f"zray: {error}", file=sys.stderr)
            return encode_exception(error, where=instance.class_name, pid=os.getpid())
        if isinstance(error, errors.RuntimeEnvSetupError) or error is instance.refusal:
            # Callers need the installer's output or the remedy, not a traceback through zray.
            return encode_exception(error, where=instance.class_name, pid=os.getpid())
        name = f"{instance.class_name}.__init__"
        report = errors.TaskError.from_exception(
            error,
            function_name=name,
            pid=os.getpid(),
            node_id=self.context.runtime.connection.node.hex(),
        )
        reason = f"its {name} raised {report.summary}"
        text = f"{instance.description} is dead: {reason}\n\n{report.traceback_text}"
        died = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        died.__cause__ = error
        return encode_exception(died, where=name, pid=os.getpid())

    def _first_numbers(self) -> Iterator[int]:
        """Yield the lowest number that each running journaled call may have submitted."""
        if self.shard is not None:
            yield from (each.first_number for each in self.shard.queue.turns.copy() if each.fiber)
            return
        for recovery in map(recovery_of, list(self.instances.values())):
            if recovery is not None and recovery.commits.is_in_call:
                yield recovery.parts.attempts.first_number

    def shard_counts(self) -> list[ShardCounts]:
        return [] if self.shard is None else [self.shard.counts()]

    def busy_threads(self) -> int:
        """Return the number of threads, other than the main one, that are running methods."""
        count = 0
        for instance in list(self.instances.values()):
            groups = instance.mailbox.groups.values()
            if instance.runner is self.threads:
                count += sum(len(group.running) for group in groups)
            elif isinstance(instance.runner, GroupLoops):
                count += sum(bool(group.running) for group in groups)
        return count

    # -- Termination -----------------------------------------------------------------------------

    def kill(self, end: ActorEnd) -> None:
        """Kill an actor of a shared worker: none of its remaining calls may start."""
        instance = self.incarnations.resolve_end(end)
        incarnation_id = (end.actor, end.incarnation)
        if instance is not None:
            if any(each.outlives_caller for each in instance.running_calls()):
                print(killed_in_call(instance.description), file=sys.stderr)
            self._abandon(instance)
        with self._lock:
            if self.switcher is None:
                if instance is None:  # Its start is still queued, and may be that of a journal.
                    self._killed.add(incarnation_id)
                return
            self._killed.add(incarnation_id)
            if incarnation_id in self._starting or (instance is not None and instance.busy):
                return  # The running call may still write to the journal.
        if instance is not None:
            self._close_journal(instance)
        self._confirm_killed(incarnation_id)

    def _confirm_killed(self, incarnation_id: IncarnationId) -> None:
        """Confirm that a killed incarnation has stopped running, so that the next one may start."""
        with self._lock:
            if incarnation_id not in self._killed:
                return
            self._killed.discard(incarnation_id)
        self.context.runtime.sender.notify(messages.ActorExit(incarnation_id[0], b"", KILLED))

    def _close_journal(self, instance: Instance) -> None:
        if self.switcher is not None and (recovery := recovery_of(instance)) is not None:
            with self._close_lock:  # A kill may arrive while the actor's last call closes it.
                self.switcher.remove(recovery)
            if instance.loop is not None:
                self.context.call_soon(partial(self._close_loop, instance))

    def end(self, end: ActorEnd) -> None:
        """End an actor whose last handle was dropped, after its pending calls."""
        instance = self.incarnations.resolve_end(end)
        if instance is None:
            incarnation_id = (end.actor, end.incarnation)
            if incarnation_id in self._initializing:
                self._initializing[incarnation_id] = end
            return
        with instance.lock:
            instance.mailbox.drain()
        self.dispatcher.dispatch(instance, self.span)

    def _abandon(self, instance: Instance) -> None:
        """Drop an incarnation and all its unstarted calls."""
        if instance.recovery is not None:
            self._retained.setdefault(instance.actor, []).append(instance)
        instance.end()
        self._drop(instance, b"")
        if instance.loop is not None:
            instance.loop.kill()
        if instance.runner is not None:
            instance.runner.abandon(instance)

    def release(self, actor: bytes) -> None:
        """Handle RELEASE_ACTOR: no recovery needs the objects of its killed incarnations."""
        for instance in self._retained.pop(actor, ()):
            self.context.call_soon(partial(self._free_if_unneeded, instance))

    def _free_if_unneeded(self, instance: Instance) -> None:
        """Free the object of an ended actor, unless a call or the next incarnation needs it."""
        with instance.lock:
            is_needed = instance.busy or instance in self._retained.get(instance.actor, ())
        if self.context.shared and not is_needed:
            _take_value(instance)
            if instance.recovery is not None:
                self._collect_soon()

    def _collect_soon(self) -> None:
        """Free the parts of a closed journal, which hold objects and form reference cycles."""
        runtime = self.context.runtime
        with runtime.lock:
            runtime.timers.set_alarm(self._on_collect_due, max(_now() + _GC_DELAY_S, self._gc_at))

    def _on_collect_due(self) -> None:
        self.context.call_soon(self._collect)

    def _collect(self) -> None:
        if self.switcher is not None:
            self.switcher.release_removed()
        started = _now()
        gc.collect()
        self._gc_at = _now() + (_now() - started) * _GC_OVERHEAD_RATIO
        self.context.runtime.sender.flush()

    def _on_stopped(self, instance: Instance) -> None:
        """End an actor that runs no call and will start none."""
        for reference in self._task_watchers.valuerefs() if instance.info.tasks else ():
            if (watcher := reference()) is not None:
                watcher.report_remaining(instance.info)
        change, instance.code_changes.next = instance.code_changes.next, None
        if change is not None and instance.value is not None:
            self._reload(instance, change, has_served=True)
        self._end_now(instance, b"")
        if instance.recovery is not None and not instance.busy:
            self._close_journal(instance)
            self._confirm_killed((instance.actor, instance.incarnation))
            self._free_if_unneeded(instance)

    def on_loop_exit(self, error: BaseException) -> None:
        """Handle an exit exception from a user's asyncio task, whose actor is unknown."""
        if isinstance(error, SystemExit) and not self.context.shared:
            for instance in list(self.instances.values()):
                self._exit(instance, "a task of its event loop", error)
        else:
            traceback.print_exception(error)

    def watch_tasks(self, loop: asyncio.AbstractEventLoop) -> None:
        """Report the failed background tasks of a loop, and apply the restart policy to them."""
        provisional = self.context.outbound.provisional_reports
        watcher = BackgroundErrors(loop, self._report_task, self._crash_for_task, provisional)
        self._task_watchers[id(watcher)] = watcher

    def _instance_of(self, failure: TaskFailure) -> Instance | None:
        instances = [*self.instances.values(), *self.creating.values()]
        if failure.info is not None:
            instances = [each for each in instances if each.actor == failure.info.actor_id]
            # The task may be left over from an earlier incarnation in a shared worker.
            instances = [each for each in instances if each.incarnation == failure.info.incarnation]
        return instances[0] if len(instances) == 1 and not instances[0].ended else None

    def _report_task(self, failure: TaskFailure) -> None:
        self.context.report_failure(failure.label, failure.error)

    def _crash_for_task(self, failure: TaskFailure) -> None:
        instance = self._instance_of(failure)
        if instance is None or instance.crashes is None or instance.is_stopping:
            return
        if (error := next(filter(instance.is_crash, failure.leaves), None)) is None:
            return
        if self.shard is None:
            label = failure.label
            result = outcome.error(encode_exception(error, where=label, pid=os.getpid()))
            instance.crashes.crash(instance, label, error, result)
        elif failure.info is not None and failure.info.key is not None:
            self.shard.unload(failure.info.key)

    def _exit(self, instance: Instance, label: str, error: SystemExit) -> None:
        """End an actor after exit_actor() or sys.exit(). A nonzero status counts as a crash."""
        reason, is_crash = exit_requests.describe(error, label)
        if is_crash and not self.context.shared:
            self.context.crash(error.code if isinstance(error.code, int) else 1)
        self.terminate(instance, reason, where=label, is_crash=is_crash)

    def terminate(
        self, instance: Instance, reason: str, *, where: str, is_crash: bool = False, **fields: Any
    ) -> None:
        """End an actor, and fail its pending calls with an error of this reason and fields."""
        text = f"{instance.description} is dead: {reason}; {instance.advice}"
        died = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        running = (each for call in instance.running_calls() for each in members_of(call))
        died._interrupted = [object_id(each.client, each.number).hex() for each in running]
        vars(died).update(fields)
        cause = outcome.error(encode_exception(died, where=where))
        self._end_now(instance, cause, CRASHED if is_crash else EXITED)

    def _end_now(self, instance: Instance, cause: bytes, reason: EndReason = EXITED) -> None:
        if not instance.end():
            return
        instance.code_changes.next = None
        self._drop(instance, cause)
        context = self.context

        def report() -> None:
            context.runtime.sender.flush()
            context.runtime.sender.notify(messages.ActorExit(instance.actor, cause, reason))

        if context.shared:
            with _occupied(instance), self._switched_to(instance):
                loop = self._shut_down(instance, then=report)
            if loop is None:
                report()
            if not instance.busy:
                self._close_journal(instance)
        else:
            context.request_exit(f"actor {instance.class_name} has ended")

    def _drop(self, instance: Instance, cause: bytes) -> None:
        self.incarnations.record_death(instance, cause, stays=not self.context.shared)
        if self.context.shared:
            self.dispatcher.callers.stamps.pop(instance.actor, None)
            for slot in instance.slots.values():
                self.context.started_calls.close(slot)

    @calls_user_code
    def _shut_down(
        self, instance: Instance, then: Callable[[], None] | None = None
    ) -> EventLoop | None:
        """Run __zray_stop__ and __ray_shutdown__, then drop the instance so that its __del__ runs.

        An async hook is only started, on the actor's own loop. This method then returns that loop,
        which calls `then` after the hook.
        """
        runner = instance.runner
        has_loop = isinstance(runner, EventLoop | GroupLoops)
        with self._switched_to(instance):
            if instance.spec.durable or has_stop_hook(instance.value):
                self.stops.stop(instance, Stop(False))
            if (recovery := recovery_of(instance)) is not None and instance.value is not None:
                recovery.before_exit()
        running = Execution(b"", 0, f"{instance.class_name}.__ray_shutdown__", instance.info)
        hook: Any = getattr(instance.value, "__ray_shutdown__", None)
        if runner is not None and instance.may_stop and has_stop_hook(instance.value):
            quiescence = Quiescence(self.context, instance, Stop(False))
            if has_loop:
                hook = partial(quiescence.stop_before, hook)
            else:
                with self.calls.entered(running):
                    run_now(quiescence.stop_before(None))
            del quiescence
        value = _take_value(instance)

        def stop_runner() -> None:
            if isinstance(runner, GroupLoops):
                runner.close()
            elif runner is self.threads:
                self.threads.abandon(instance)

        def ended(error: BaseException | None) -> None:
            if error is not None:
                self.context.report_failure(running.name, error)
            stop_runner()
            if then is not None:
                then()

        if isinstance(runner, EventLoop | GroupLoops) and inspect.iscoroutinefunction(hook):
            loop = runner.default if isinstance(runner, GroupLoops) else runner
            loop.start_hook(_await_hook(hook), running, ended)
            return loop
        stop_runner()
        with self.calls.entered(running):
            try:
                if hook is not None and inspect.iscoroutine(result := instance.on_loop(hook)()):
                    asyncio.run(result)
                del hook, value
            except BaseException as error:
                self.context.report_failure(running.name, error)
        self._close_loop(instance)
        return None

    def has_stop_hook(self) -> bool:
        return any(has_stop_hook(each.value) for each in [*self.instances.values()])

    def ending(self, owners: Sequence[str] = ()) -> Ending:
        """Describe the exit of this worker. A detached actor owns the actors that it creates."""
        instances = list(self.instances.values())
        is_durable = any(each.spec.durable for each in instances)
        return Ending([*owners, *(each.actor.hex() for each in instances)], will_repeat=is_durable)

    def _hand_over(self) -> None:
        runtime, reason = self.context.runtime, self.context.exiting or ""
        if reason.startswith(NODE_STOPS):
            runtime.hand_over(node_ends=True)
        elif reason == JOB_ENDED:  # The tasks that would compute missing arguments have ended.
            runtime.hand_over(self.ending([runtime.connection.job.hex()])._replace(wait_s=BRIEF_S))
        else:
            runtime.hand_over(self.ending())

    def _await_tasks(self, instance: Instance) -> None:
        """Let an actor's one-way tasks finish, unless they end with the job or the node."""
        reason = self.context.exiting or ""
        if reason == JOB_ENDED or reason.startswith(NODE_STOPS) or not instance.ended:
            return
        with suppress(errors.NodeDiedError):
            if left := await_one_way_work(self.context.runtime, HANDOVER_WAIT_S):
                cause = f"none has finished within {HANDOVER_WAIT_S:g} s. Keep the actor alive"
                report_ended(instance.description, f"{left} unfinished tasks", cause)

    def close(self) -> None:
        """Run the shutdown hooks and exit functions, and then report the actors' exits."""
        instances = list(self.instances.values())
        if instances and not self.context.shared:
            self._await_tasks(instances[0])  # Before the state drops the references that it holds.
        for instance in instances:
            if instance.error is None and (loop := self._shut_down(instance)) is not None:
                loop.wait_for_hooks()
        self.context.run_exit_functions()
        self._hand_over()
        for instance in instances:
            if instance.ended:
                self.context.runtime.sender.notify(
                    messages.ActorExit(
                        instance.actor, self.incarnations.cause(instance.actor), EXITED
                    )
                )


def _take_value(instance: Instance) -> Any:
    """Detach the user's object from an Instance, which is in a reference cycle with its journal."""
    value, instance.value = instance.value, None
    instance.construction = None
    instance.methods.clear()  # They refer to the object.
    return value


def _require_journal(instance: Instance) -> Recovery:
    if (recovery := recovery_of(instance)) is None:
        raise errors.UserError(f"{instance.description} has no journal: set its option recovery")
    return recovery


@contextmanager
def _occupied(instance: Instance) -> Generator[None]:
    """Keep other threads from closing an actor's journal while its last hook waits."""
    with instance.lock:
        was_busy, instance.busy = instance.busy, True
    try:
        yield
    finally:
        if not was_busy:
            instance.busy = False


@calls_user_code
async def _await_hook(hook: Callable[[], Awaitable[object]]) -> None:
    await hook()
