"""Creates the actors of a worker, runs their calls in order, and ends them.

Each caller's calls run in the order sent, and duplicates are dropped by the caller's sequence
number. Synchronous methods run in the thread that dequeues the calls, which is the main thread
except in a shared worker. Threaded and async actors have their own Executor. An exception from user
code never ends the worker.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorExit
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.options.table import JOURNALED
from zray.protocol import messages, outcome
from zray.protocol.end_reasons import CRASHED, EXITED, KILLED, EndReason
from zray.protocol.ids import number_of, owner_of
from zray.protocol.specs import RestartSpec
from zray.serialization.exceptions import encode_exception
from zray.serialization.instance_state import START_HOOK
from zray.store.journal import DIGESTS_MAX

from .. import current_task
from ..execution_context import RESULT_DELAY_S, ExecutionContext
from ..replay.context_switch import ContextSwitcher
from ..replay.recovery import Recovery
from ..telemetry.events import CALL, CoalescedSpan
from ..work_queue import ActorCall, ActorEnd, ActorStart, captured_group_of
from .batch_window import BatchWindow, plain_name
from .batches import BATCHED, batch_of, members_of
from .call_executor import CallExecutor
from .concurrency_groups import GroupLoops
from .crashes import CrashHandler
from .event_loop import EventLoop
from .incarnations import Incarnations
from .instance import Executor, Instance
from .self_waits import SelfWaits, initialize
from .thread_pool import ThreadPools
from .upgrade import upgrade

_CANCELLED_MAX = 10_000
_BATCH_MAX = DIGESTS_MAX - 1
IncarnationId = tuple[bytes, int]
"""An actor id and an incarnation number."""
_now = time.monotonic


class ActorExecutor:
    """Manages the actors of one worker."""

    def __init__(self, context: ExecutionContext) -> None:
        self.context = context
        self.calls = CallExecutor(context, self._exit)
        self._self_waits = SelfWaits(context, self.calls, self._construct)
        self._window = BatchWindow(context)
        self.threads = ThreadPools(self.calls, self.call_ended)
        self.loop: EventLoop | None = None
        """The event loop of the async actors, created for the first of them."""
        self.span: CoalescedSpan | None = context.events.span
        """The main thread's span of calls. It is None in a shared worker, where other threads may
        replace the main thread."""
        self.holds_cpu = False
        """Whether the actor of a dedicated worker holds a CPU that it can release while blocked."""
        self.incarnations: Incarnations[Instance] = Incarnations()
        self.instances = self.incarnations.current
        self._started_calls = context.started_calls
        self._reply_cache = context.outbound.reply_cache
        self._remote_calls = self._reply_cache.running
        self._lock, self._close_lock = threading.Lock(), threading.Lock()
        self.switcher: ContextSwitcher | None = None
        """Set in a shared worker whose actors have journals."""
        self._starting: set[IncarnationId] = set()
        """The journaled actors that are being created."""
        self._killed: set[IncarnationId] = set()
        """The journaled actors that were killed, but may write until their running call ends."""
        self._retained: dict[bytes, list[Instance]] = {}
        """The killed incarnations with journals. They may have the only references to objects that
        the next incarnation needs."""
        self._initializing: dict[IncarnationId, ActorEnd | None] = {}
        """The actors whose async __init__ is running, each with any ActorEnd that came early."""
        self._system_methods: dict[str, Callable[..., Any]] = {
            "__zray_checkpoint__": lambda instance: instance.recovery.request_checkpoint(),
            "__zray_upgrade__": partial(upgrade, context),
            "__zray_timer__": lambda instance, *args: instance.recovery.timers.fire(*args),
            "__zray_end_timer__": lambda instance, *args: instance.recovery.timers.end(*args),
        }

    def make_loop(self, external: asyncio.AbstractEventLoop | None = None) -> EventLoop:
        """Create the loop for async actors, or adopt the embedding program's loop."""
        self.loop = EventLoop(self.calls, self.call_ended, self.on_loop_exit, external)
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
        instance = Instance(start, self._system_methods)
        policy = start.details.get("restart_policy")
        if policy is not None and (classes := RestartSpec(*policy).crash_classes):
            instance.crashes = CrashHandler(context, classes)
        context.runtime.hooks.check_wait = self._self_waits.check_wait
        context.runtime.hooks.check_await = self._self_waits.check_await
        self.holds_cpu = bool(start.details["resources"].get("CPU"))
        context.runtime.job.captured_group = captured_group_of(instance.place.group)
        started = _now()
        if self.span is not None:
            self.span.close(started)  # Otherwise it would include this __init__.
        raised = None
        try:
            context.expose_resources(start.details["resources"], start.details["gpus"])
            self._choose_executor(instance)
            make = partial(self._construct, instance, start)
            if isinstance(instance.executor, (EventLoop, GroupLoops)):
                instance.executor.run_inside(make)
            else:
                make()
        except BaseException as error:
            if error is context.load_error:
                self._give_back(instance, error)
                return
            raised = error
        executor = instance.executor
        loop = executor.default if isinstance(executor, GroupLoops) else self.loop
        if instance.init_coroutine is None or loop is None:
            self._finish_start(instance, start, started, raised)
            return
        self._initializing[start.actor, start.incarnation] = None
        finish = partial(self._finish_start, instance, start, started)
        loop.start_hook(initialize(instance, instance.init_coroutine), instance.running, finish)

    def _give_back(self, instance: Instance, error: BaseException) -> None:
        """Return an actor that this node cannot load. Its callers resend or fail their calls."""
        context, cause = self.context, outcome.error(self._encode_init_error(error, instance))
        context.load_error, instance.ended = None, True
        self._close_journal(instance)
        with context.dequeue_lock:
            if (older := self.instances.get(instance.actor)) is not None:
                self._abandon(older)
            self.incarnations.register(instance)
            self.incarnations.record_death(instance, b"")
        if isinstance(instance.executor, GroupLoops):
            instance.executor.abandon(instance)
        failed = instance.actor, instance.incarnation, cause
        context.runtime.sender.notify(messages.ACTOR_LOAD_FAILED, *failed)

    def _finish_start(
        self, instance: Instance, start: ActorStart, started: float, raised: BaseException | None
    ) -> None:
        """Release an actor's early calls and notify the node, after __init__ has ended."""
        context, error, exits, is_crash = self.context, None, None, False
        if isinstance(raised, SystemExit) and instance.recovery is None and not context.shared:
            exits = raised  # An orderly exit, as from a method.
        elif raised is not None:
            error = self._encode_init_error(raised, instance)
            instance.error, instance.place.has_ended = outcome.error(error), True
            is_crash = instance.is_crash(raised)
            if is_crash and instance.recovery is not None:
                instance.recovery.absolve_running_call()
            self._close_journal(instance)
            instance.recovery = None
        else:
            instance.set_printed_name()
            instance.find_batches(type(instance.value))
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
            context.queue.items.extendleft(reversed(early or ()))
            if early is not None and instance.recovery is not None:
                interrupted = instance.recovery.log.interrupted
                context.queue.items.extendleft(each.call for each in reversed(interrupted))
        end = self._initializing.pop((start.actor, start.incarnation), None)
        if end is not None:
            context.queue.items.append(end)  # After the calls that preceded it.
        if early is None:
            instance.ended = True
            self._close_journal(instance)
            return
        if is_crash:
            label = f"{instance.class_name}.__init__"
            instance.crashes.crash(instance, label, raised, instance.error)
            return
        with context.runtime.lock:
            context.runtime.session.outbox.message(
                context.runtime.connection.node,
                messages.ACTOR_STARTED,
                [[start.actor, start.incarnation, instance.error]],
            )
        context.outbound.actor_started()
        if exits is not None:
            self._exit(instance, f"{instance.class_name}.__init__", exits)

    def _choose_executor(self, instance: Instance) -> None:
        details = instance.details
        if details["async"]:
            if details["groups"] and not (self.loop and self.loop.is_external):
                instance.executor = GroupLoops(self._make_group_loop, self._no_such_method)
                return
            if self.loop is None:
                self.make_loop().start_thread()
            instance.executor = self.loop
        elif details["concurrency"] > 1 or details["groups"]:
            instance.executor = self.threads
        else:
            instance.place.is_serial = True

    def _make_group_loop(self) -> EventLoop:
        loop = EventLoop(self.calls, self.call_ended, self.on_loop_exit)
        loop.record_start = self._record_start_locked
        return loop

    def _record_start_locked(self, instance: Instance, call: ActorCall) -> None:
        with self._lock:
            self.calls.record_start(instance, call)

    def _no_such_method(self, instance: Instance, call: ActorCall, error: BaseException) -> None:
        self.calls.handle_error(instance, call, instance.running, "", error)
        self.call_ended(instance)

    def _construct(self, instance: Instance, start: ActorStart) -> None:
        running = instance.running
        running.name = f"{instance.class_name}.__init__"
        running.submitter, running.number = start.owner[0], 0
        with self.calls.entered(running):
            if instance.details.get("recovery") in JOURNALED:
                # Patch the clocks before the class's module can import them by name.
                instance.recovery = Recovery(
                    self.context, instance, self._exit, switcher=self.switcher
                )
            # Tasks that __init__ schedules on the loop inherit this context.
            before = current_task.local.set(running)
            try:
                modules = instance.details.get("script_modules")
                with self.context.newer_modules(modules), self._switched_to(instance):
                    self._instantiate(instance, start)
            finally:
                current_task.local.reset(before)

    @calls_user_code
    def _instantiate(self, instance: Instance, start: ActorStart) -> None:
        @calls_user_code
        def construct(cls: Any, arguments: bytes) -> Any:
            try:
                args, kwargs = self.context.values.load_arguments(arguments, instance.writable)
            except errors.SerializationError as error:
                self.context.load_failed(error)
                raise
            if not inspect.iscoroutinefunction(getattr(cls, "__init__", None)):
                return cls(*args, **kwargs)
            # Do what calling the class does, but leave __init__ to the loop.
            value = cls.__new__(cls, *args, **kwargs)
            instance.init_coroutine = value.__init__(*args, **kwargs)
            return value

        if instance.recovery is not None:
            instance.recovery.restore(construct, start)
            return
        cls = self.context.load_code(start.class_id)
        instance.value = construct(cls, start.arguments)
        hook = getattr(cls, START_HOOK, None)
        if hook is not None and (instance.init_coroutine or inspect.iscoroutinefunction(hook)):
            instance.init_coroutine = _start_async(instance.init_coroutine, instance.value)
        elif hook is not None:
            instance.run_start_hook()

    @contextmanager
    def _switched_to(self, instance: Instance) -> Iterator[None]:
        """Switch to the context of a journaled actor, if it shares this worker."""
        switcher = self.switcher
        if (
            switcher is None
            or instance.recovery is None
            or not switcher.activate(instance.recovery)
        ):
            yield
            return
        try:
            yield
        finally:
            switcher.deactivate()

    def _encode_init_error(self, error: BaseException, instance: Instance) -> bytes:
        if isinstance(error, errors.ReplayError):
            if instance.recovery is not None:
                instance.recovery.preserve_failed_journal()
            return encode_exception(error, where=instance.class_name, pid=os.getpid())
        if isinstance(error, errors.RuntimeEnvSetupError):
            # Callers need the installer's output, not a traceback through zray.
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

    # -- calls -----------------------------------------------------------------------------------

    def call(self, call: ActorCall) -> None:
        """Run one call, or hand it to its actor's executor."""
        instance = self.incarnations.lookup(call)
        if instance is None:
            return
        if instance.has_batches:
            if self._window.hold(instance, call) or not self._admit(instance, call):
                return
            call = self._gather(instance, call, self.context.queue.items)
        elif not self._admit(instance, call):
            return
        if instance.recovery is not None:
            current_task.main = instance.running
            try:
                instance.recovery.executor.run(call, self.span)
                if instance.recovery.log.pending and not instance.has_batches:
                    self._run_following_journaled(instance, call.client)
            finally:
                current_task.main = None
            return
        if instance.executor is not None:
            if self.loop is None or not self.loop.try_run_inline(instance, call):
                self._submit_to_executor(instance, call)
            return
        if call.returns == BATCHED:
            self.calls.record_start(instance, call)
        else:  # Inlines record_start().
            self._started_calls.numbers[instance.slots[call.client]] = call.number
        current_task.main = instance.running
        try:
            self.calls.execute(instance, call, instance.running, self.span)
        finally:
            current_task.main = None

    def run_following(self, previous: ActorCall, span: CoalescedSpan) -> None:
        """Run the same caller's next calls, until the first result is due to be flushed.

        They skip the checks that the first call has passed, which cost more than a quick call. Only
        the main thread of a dedicated worker uses this.
        """
        context, calls, client = self.context, self.calls, previous.client
        instance, outbound = self.instances.get(previous.actor), context.outbound
        if instance is None or not instance.allows_fast_path(client) or not outbound.unsent:
            return
        until = min(outbound.since + outbound.delay_s, span.began + RESULT_DELAY_S)
        items, last, remote_calls = (
            context.queue.items,
            instance.last_numbers,
            self._remote_calls.get(client),
        )
        started, slot = self._started_calls.numbers, instance.slots[client]
        context.runtime.timers.arm_late()  # The next call may take long.
        while items and _now() < until and not instance.ended and context.exiting is None:
            call = items[0]
            if (
                type(call) is not ActorCall
                or call.client != client
                or call.actor != instance.actor
                or call.incarnation != instance.incarnation
                or call.oldest is not None
                or call.number <= last[client]
            ):
                return
            items.popleft()
            number = last[client] = call.number
            if remote_calls is not None:
                remote_calls[number] = None
            if not ((calls.cancelled or call.deadline) and calls.must_skip(call)):
                started[slot] = number
                current_task.main = instance.running
                try:
                    calls.execute(instance, call, instance.running, span)
                finally:
                    current_task.main = None

    def _run_following_journaled(self, instance: Instance, client: bytes) -> None:
        """Do as run_following() does for the logged calls of a journaled actor.

        The checks that this skips cost more than the journal itself.
        """
        context, cancelled = self.context, self.calls.cancelled
        items = context.queue.items
        logged: deque[ActorCall] = instance.recovery.log.pending
        last, remote_calls, span = instance.last_numbers, self._remote_calls.get(client), self.span
        run, until = instance.recovery.executor.run, context.flush_deadline()
        while logged and _now() < until and context.exiting is None:
            call = logged[0]
            if call.client != client or call.number <= last[client] or items[0] is not call:
                return
            if call.deadline or (cancelled and (client, call.number) in cancelled):
                return
            items.popleft()
            last[client] = call.number
            if remote_calls is not None:
                remote_calls[call.number] = None
            run(call, span)

    def _gather(self, instance: Instance, first: ActorCall, queue: deque[Any]) -> ActorCall:
        """Return the batch of an admitted call and those that have waited with it, or that call.

        The batch ends before a call that must not run, which is then dequeued as usual.
        """
        recovery, keys = instance.recovery, set[Any]()
        if first.batch is None or first.returns == BATCHED:
            return first
        if recovery is not None and recovery.parts.deduplicator.is_repeat(first, keys):
            return first
        members = [first]
        while queue and type(call := queue[0]) is ActorCall and call.batch is first.batch:
            if call.oldest is not None or call.number <= instance.last_numbers.get(call.client, 0):
                break
            if recovery is not None and (
                (call.client, call.number) in self.calls.cancelled
                or self.calls.is_expired(call)
                or recovery.parts.deduplicator.is_repeat(call, keys)
            ):
                break
            members.append(queue.popleft())
            self._admit(instance, call, may_skip=False)
        return batch_of(members, plain_name(first), is_logged=recovery is not None)

    def _admit(self, instance: Instance, call: ActorCall, *, may_skip: bool = True) -> bool:
        """Return whether a call may run: it is new, not cancelled, and __init__ has succeeded."""
        client, number = call.client, call.number
        if call.returns == BATCHED:  # An earlier incarnation has started it.
            return all([self._admit(instance, each, may_skip=False) for each in members_of(call)])
        if client not in instance.slots:  # `last_numbers` may come from a checkpoint.
            instance.slots[client] = self._started_calls.open(instance.actor, client)
            self._reply_cache.add_caller(client)
            if instance.recovery is not None and instance.error is None:
                # Only the node's backoff reads this, and the first call shows it a crash loop.
                self._started_calls.numbers[instance.slots[client]] = number
        if call.oldest is not None:
            if not instance.accept_late(call):
                self._on_duplicate(instance, call)
                return False
        elif number <= instance.last_numbers.get(client, 0):
            self._on_duplicate(instance, call)
            return False
        else:
            instance.last_numbers[client] = number
        if self._remote_calls and client in self._remote_calls:
            self._remote_calls[client][number] = None
        if not self.context.runtime.connection.transport.knows(client):
            self._connect(client)
        if instance.error is not None:
            return False  # The node notifies all callers after it has freed the name.
        if not (
            (self.calls.cancelled or call.deadline) and may_skip and self.calls.must_skip(call)
        ):
            return True
        if instance.recovery is not None:
            instance.recovery.executor.skip(call, cancelled=True)
        return False

    def _on_duplicate(self, instance: Instance, call: ActorCall) -> None:
        """Handle a duplicate call. It needs a reply only if a restart or a broken link lost one."""
        if instance.recovery is not None:
            instance.recovery.executor.skip(call, cancelled=False)
            if instance.recovery.executor.resend(call):
                return
        client, number, outbound = call.client, call.number, self.context.outbound

        def lost() -> bytes:
            reason = "the link to its node ended before the result had arrived"
            text = (
                f"{instance.description} may have run this call, and does not run it"
                f" twice: {reason}."
                " Call it again if that does no harm"
            )
            error = errors.ActorUnavailableError(text, actor_id=instance.actor.hex(), reason=reason)
            return outcome.error(encode_exception(error, where="actor", pid=os.getpid()))

        for each, result in self._reply_cache.replies_for_duplicate(
            client, number, call.returns, lost=lost
        ):
            outbound.reply(client, each, result, True)
        if call.returns == STREAMING:
            outbound.consumed(client, number, -1)

    def _connect(self, client: bytes) -> None:
        """Connect back to a caller, whose socket is in the node's directory."""
        runtime = self.context.runtime
        runtime.connection.transport.connect(
            client, f"ipc://{runtime.connection.directory}/{client.hex()}"
        )

    def claim(self, call: ActorCall) -> Instance | None:
        """Claim an actor of a shared worker for this call, or queue the call if the actor is busy.

        The caller holds the dequeue lock, and then passes a claimed actor to run_claimed().
        """
        instance = self.incarnations.lookup(call)
        if instance is None or (instance.has_batches and self._window.hold(instance, call)):
            return None
        if instance.executor is not None:
            if not self._admit(instance, call):
                return None
            call = self._gather(instance, call, self.context.queue.items)
            self._submit_to_executor(instance, call)
            return None
        with self._lock:
            if instance.busy:
                instance.waiting.append(call)
                return None
            instance.busy = not instance.ended
        if instance.recovery is not None or call.batch is not None:
            self._claim_following(instance, call)
        return instance if instance.busy else None

    def _claim_following(self, instance: Instance, call: ActorCall) -> None:
        """Also dequeue the actor's next calls, for one batch or for one record of its journal."""
        items, waiting = self.context.queue.items, instance.waiting
        while items and (len(waiting) < _BATCH_MAX or instance.has_batches):
            following = items[0]
            if type(following) is not ActorCall or following.actor != call.actor:
                return
            if instance.has_batches and (call.batch is None or following.batch is not call.batch):
                return  # It has yet to pass the batch window.
            if following.incarnation != call.incarnation:
                return
            waiting.append(following)
            items.popleft()

    def _submit_to_executor(self, instance: Instance, call: ActorCall) -> None:
        assert instance.executor is not None
        with self._lock:
            instance.outstanding += 1
        instance.executor.submit(instance, call)

    def run_claimed(self, instance: Instance, call: ActorCall, span: CoalescedSpan | None) -> None:
        """Run a call, and then those that have queued up for the same actor."""
        calls = self.calls
        running: ActorCall | None = call
        while running is not None:
            if instance.recovery is not None:
                self._run_switched(instance, running, span)
            elif self._admit(instance, running):
                if running.batch is not None:
                    running = self._gather(instance, running, instance.waiting)
                calls.record_start(instance, running)
                with calls.entered(instance.running):
                    calls.execute(instance, running, instance.running, span)
            self.context.flush_if_due(span, more=bool(instance.waiting))
            with self._lock:
                if instance.ended:
                    instance.waiting.clear()
                running = instance.waiting.popleft() if instance.waiting else None
                instance.busy = running is not None
        if instance.ending:
            self._end_now(instance, b"")
        if instance.ended and instance.recovery is not None:
            self._close_journal(instance)
            self._confirm_killed((instance.actor, instance.incarnation))

    def _run_switched(
        self, instance: Instance, call: ActorCall, span: CoalescedSpan | None
    ) -> None:
        switcher = self.switcher
        assert switcher is not None
        switcher.activate(instance.recovery)
        try:
            with self.calls.entered(instance.running):
                if not instance.ended and self._admit(instance, call):
                    batch = self._gather(instance, call, instance.waiting)
                    instance.recovery.executor.run(batch, span)
        finally:
            switcher.deactivate()

    # -- cancelling --------------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int, recursive: bool) -> None:
        """Cancel a call. One that has not started never will (I/O thread)."""
        context = self.context
        execution = self._cancel_running(client, number)
        if execution is not None:
            if recursive:
                current_task.cancel_children(context.runtime, execution.children_to_cancel)
            return
        call = context.queue.find_call(client, number) or self._find_waiting(client, number)
        self.calls.cancelled[(client, number)] = call is not None
        if len(self.calls.cancelled) > _CANCELLED_MAX:
            self.calls.cancelled.popitem(last=False)
        if call is not None:
            self.calls.reply_cancelled(call)
            context.runtime.sender.flush()

    def cancel_own(self, actor: bytes, number: int) -> bool:
        """Cancel a call of this process to its own actor. Return True if it will never start."""
        process, instance = self.context.runtime.connection.process, self.instances.get(actor)
        # First, because _admit() records a call's number before it looks for a cancellation.
        self.calls.cancelled.setdefault((process, number), False)
        return instance is not None and number > instance.last_numbers.get(process, 0)

    def _cancel_running(self, client: bytes, number: int) -> Execution | None:
        for execution in [
            current_task.main,
            *(each.running for each in self.instances.values() if each.busy),
        ]:
            if execution is not None and (execution.submitter, execution.current_number()) == (
                client,
                number,
            ):
                execution.cancel(number)
                return execution
        executions = (each.cancel(client, number) for each in self._executors())
        return next(filter(None, executions), None)

    def _find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        for instance in list(self.instances.values()):
            for call in (*instance.waiting.copy(), *instance.held):
                if call.number == number and call.client == client:
                    return call
        calls = (each.find_waiting(client, number) for each in self._executors())
        found = next(filter(None, calls), None)
        if found is None and any(each.has_batches for each in list(self.instances.values())):
            waiting = self.waiting_calls()  # An executor knows only the batch, not its calls.
            return next((c for c in waiting if (c.client, c.number) == (client, number)), None)
        return found

    def waiting_calls(self) -> list[ActorCall]:
        """Return the calls that were dequeued but have not started (any thread)."""
        instances = list(self.instances.values())
        queued = [call for each in instances for call in (*each.waiting.copy(), *each.held)]
        waiting = (call for each in self._executors() for call in each.waiting())
        submitted = [member for call in waiting for member in members_of(call)]
        return [*queued, *self.incarnations.waiting(), *submitted]

    def _executors(self) -> list[Executor]:
        return [self.threads, *self.loops()]

    def loops(self) -> list[EventLoop]:
        """Return the event loops of all async actors (any thread)."""
        loops = [] if self.loop is None else [self.loop]
        for instance in list(self.instances.values()):
            if isinstance(instance.executor, GroupLoops):
                loops += instance.executor.loops()
        return loops

    def busy_threads(self) -> int:
        """Return the number of threads, other than the main one, that are running methods."""
        groups = [
            group
            for instance in list(self.instances.values())
            if isinstance(instance.executor, GroupLoops)
            for group in instance.groups.values()
        ]
        return self.threads.busy + sum(group.running > 0 for group in groups)

    # -- Termination -----------------------------------------------------------------------------

    def kill(self, end: ActorEnd) -> None:
        """Kill an actor of a shared worker: none of its remaining calls may start."""
        instance = self.incarnations.resolve_end(end)
        incarnation_id = (end.actor, end.incarnation)
        if instance is not None:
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
        self.context.runtime.sender.notify(messages.ACTOR_EXIT, incarnation_id[0], b"", KILLED)

    def _close_journal(self, instance: Instance) -> None:
        if self.switcher is not None and instance.recovery is not None:
            with self._close_lock:  # A kill may arrive while the actor's last call closes it.
                self.switcher.remove(instance.recovery)

    def end(self, end: ActorEnd) -> None:
        """End an actor whose last handle was dropped, after its pending calls."""
        instance = self.incarnations.resolve_end(end)
        if instance is None:
            incarnation_id = (end.actor, end.incarnation)
            if incarnation_id in self._initializing:
                self._initializing[incarnation_id] = end
            return
        if instance.held:
            with self.context.dequeue_lock:
                self._window.release(instance, then=end)
        elif instance.outstanding or instance.busy:
            instance.ending = True  # The last call will end it.
        else:
            self._end_now(instance, b"")

    def _abandon(self, instance: Instance) -> None:
        """Drop an incarnation and all its unstarted calls."""
        if instance.recovery is not None:
            self._retained.setdefault(instance.actor, []).append(instance)
        self._drop(instance, b"")
        if instance.executor is not None:
            instance.executor.abandon(instance)

    def release(self, actor: bytes) -> None:
        """Handle RELEASE_ACTOR: no recovery needs the objects of its killed incarnations."""
        self._retained.pop(actor, None)

    def call_ended(self, instance: Instance) -> None:
        """Account for a call that an Executor has finished."""
        with self._lock:
            instance.outstanding -= 1
            last = instance.ending and instance.outstanding == 0
        if last:
            self._end_now(instance, b"")

    def on_loop_exit(self, error: BaseException) -> None:
        """Handle an exit exception from a user's asyncio task, whose actor is unknown."""
        if isinstance(error, SystemExit) and not self.context.shared:
            for instance in list(self.instances.values()):
                self._exit(instance, "a task of its event loop", error)
        else:
            traceback.print_exception(error)

    def _exit(self, instance: Instance, label: str, error: SystemExit) -> None:
        """End an actor after exit_actor() or sys.exit(). A nonzero status counts as a crash."""
        is_crash = not (isinstance(error, ActorExit) or error.code in (None, 0))
        if is_crash and not self.context.shared:
            self.context.crash(error.code if isinstance(error.code, int) else 1)
        cause = str(error) if isinstance(error, ActorExit) else f"sys.exit({error.code!r})"
        self.terminate(
            instance, f"it ended itself: {cause} in {label}", where=label, is_crash=is_crash
        )

    def terminate(
        self, instance: Instance, reason: str, *, where: str, is_crash: bool = False, **fields: Any
    ) -> None:
        """End an actor, and fail its pending calls with an error of this reason and fields."""
        text = f"{instance.description} is dead: {reason}; {instance.advice}"
        died = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        vars(died).update(fields)
        cause = outcome.error(encode_exception(died, where=where))
        self._end_now(instance, cause, CRASHED if is_crash else EXITED)

    def _end_now(self, instance: Instance, cause: bytes, reason: EndReason = EXITED) -> None:
        if instance.ended:
            return
        self._drop(instance, cause)
        context = self.context

        def report() -> None:
            context.runtime.sender.flush()
            context.runtime.sender.notify(messages.ACTOR_EXIT, instance.actor, cause, reason)

        if context.shared:
            with self._switched_to(instance):
                loop = self._shut_down(instance, then=report)
            if loop is None:
                report()
            if not instance.busy:
                self._close_journal(instance)
        else:
            context.request_exit(f"actor {instance.class_name} has ended")

    def _drop(self, instance: Instance, cause: bytes) -> None:
        instance.ended = instance.place.has_ended = True
        self.incarnations.record_death(instance, cause, stays=not self.context.shared)
        if self.context.shared:
            for slot in instance.slots.values():
                self._started_calls.close(slot)

    @calls_user_code
    def _shut_down(
        self, instance: Instance, then: Callable[[], None] | None = None
    ) -> EventLoop | None:
        """Run __ray_shutdown__, then drop the instance so that its __del__ runs.

        An async hook is only started, on the actor's own loop. This method then returns that loop,
        which calls `then` after the hook.
        """
        executor = instance.executor
        if instance.recovery is not None and instance.value is not None:
            with self._switched_to(instance):
                instance.recovery.before_exit()
        running = Execution(b"", 0, f"{instance.class_name}.__ray_shutdown__", instance.place)
        value, instance.value = instance.value, None
        instance.methods.clear()  # They refer to the instance.
        hook: Any = getattr(value, "__ray_shutdown__", None)

        def stop_executor() -> None:
            if isinstance(executor, GroupLoops):
                executor.close()
            elif executor is self.threads:
                self.threads.abandon(instance)

        def ended(error: BaseException | None) -> None:
            if error is not None:
                self.context.report_failure(running.name, error)
            stop_executor()
            if then is not None:
                then()

        if isinstance(executor, EventLoop | GroupLoops) and inspect.iscoroutinefunction(hook):
            loop = executor.default if isinstance(executor, GroupLoops) else executor
            loop.start_hook(_await_hook(hook), running, ended)
            return loop
        stop_executor()
        with self.calls.entered(running):
            try:
                if hook is not None and inspect.iscoroutine(result := hook()):
                    asyncio.run(result)
                del hook, value
            except BaseException as error:
                self.context.report_failure(running.name, error)
        return None

    def close(self) -> None:
        """Run the shutdown hooks and exit functions, and then report the actors' exits."""
        instances = list(self.instances.values())
        for instance in instances:
            if instance.error is None and (loop := self._shut_down(instance)) is not None:
                loop.wait_for_hooks()
        self.context.run_exit_functions()
        for instance in instances:
            if instance.ended:
                self.context.runtime.sender.notify(
                    messages.ACTOR_EXIT,
                    instance.actor,
                    self.incarnations.cause(instance.actor),
                    EXITED,
                )


@calls_user_code
async def _await_hook(hook: Callable[[], Awaitable[object]]) -> None:
    await hook()


@calls_user_code
async def _start_async(init: Coroutine[Any, Any, None] | None, value: Any) -> None:
    if init is not None:
        await init
    if inspect.iscoroutine(result := getattr(value, START_HOOK)()):
        await result
