"""The execution context of a program that serves its own objects as actors.

Service receives calls as a worker does, and runs them with the same executor whenever the program's
loop calls process(). The objects remain the program's after their actors end. Service never exits
the process, changes its environment or sys.path, or blocks on a caller. It unpickles nothing that
is sent to an object that accepts only plain data.
"""

import asyncio
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from zray import errors
from zray.actor import ActorExit, ActorHandle
from zray.client.core_worker import CoreWorker
from zray.client.debug_state import install
from zray.client.hooks import Worker
from zray.client.task_context import Execution
from zray.protocol import messages, outcome
from zray.protocol.end_reasons import KILLED
from zray.protocol.rows import ActorStart
from zray.store.started_calls import StartedCallsWriter

from .. import current_task
from ..actor_call import ActorCall, Delivery, attach_arguments, deliveries_of
from ..execution_context import ExecutionContext
from ..lifecycle.actor_executor import ActorExecutor
from ..methods.call_executor import use_retry
from ..methods.instance import Instance
from ..telemetry.events import CoalescedSpan
from ..telemetry.stack_dump import WorkerInspector
from ..work_queue import ActorEnd
from .argument_wait import ArgumentWaiter
from .generators import NonBlockingGeneratorRunner

_log = logging.getLogger("zray")
_EXHAUSTED = object()
_ONLY_INCARNATION = 0
"""The incarnation of a served object, which never restarts."""


class Service(ExecutionContext, Worker):
    """Runs the actors of an embedding program.

    Args:
        runtime: the process's CoreWorker, which the program's loop drives.
        wake: called from any thread when there is work to run.
    """

    def __init__(self, runtime: CoreWorker, wake: Callable[[], None]) -> None:
        super().__init__(runtime, StartedCallsWriter(-1, -1))
        self.shared = True
        self.generators = self.streams = NonBlockingGeneratorRunner(
            self.values, self.outbound, wake=wake, failed=self._stream_failed
        )
        self._wake = wake
        self._argument_waiter = ArgumentWaiter(runtime, wake)
        self._events: deque[Iterator[None]] = deque()
        """Event reports in progress. Each loop iteration sends one message."""
        self.actors = ActorExecutor(self)
        self.actors.dead_callers.deferred_calls = self._deferred_calls
        self._dispatcher = self.actors.dispatcher
        self._offered: dict[bytes, Any] = {}
        """Objects whose actors have not started yet, by their stand-in class ids."""
        self._handles: dict[bytes, ActorHandle] = {}
        """A handle to each served actor, which keeps it alive without other handles."""
        self._data_only: set[bytes] = set()
        self._retiring: set[bytes] = set()
        """The actors that accept no more calls, and end after the accepted ones."""
        self._paused: dict[bytes, list[Delivery]] = {}
        """The calls that wait for each paused actor. Their callers bound them."""
        self._raised: BaseException | None = None
        runtime.sender.unsent += (self.outbound.unsent,)
        runtime.connection.control_handlers[messages.EndActor] = self._on_end_actor
        runtime.connection.control_handlers[messages.Interrupt] = self._on_interrupt
        runtime.connection.control_handlers[messages.EventsRequest] = lambda message: (
            self.send_reports(message.request)
        )
        install(runtime, WorkerInspector(self, self.actors).details)
        runtime.hooks.worker = self

    def run_async_on(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run async methods on this loop, which is running in the calling thread."""
        current = self.actors.loop
        if current is None or current.loop.is_closed():
            self.actors.make_loop(loop)

    def inherit_loop(self, previous: Service) -> None:
        """Run async methods where the service of a lost session has run them (any thread)."""
        if (loop := previous.actors.loop) is not None:
            self.actors.make_loop(loop.loop)._thread = loop._thread

    # -- Served objects --------------------------------------------------------------------------

    def offer(self, value: Any) -> bytes:
        """Register an object that will become an actor, and return its stand-in class id."""
        class_id = os.urandom(16)
        self._offered[class_id] = value
        return class_id

    def withdraw(self, class_id: bytes) -> None:
        self._offered.pop(class_id, None)

    def keep_alive(self, actor: bytes, handle: ActorHandle) -> None:
        """Keep an actor alive until it is killed or this session ends."""
        routes = self.runtime.session.actors.routes
        self._handles = {each: other for each, other in self._handles.items() if each in routes}
        self._handles[actor] = handle

    def is_serving(self, actor: bytes, class_id: bytes) -> bool:
        """Return whether an actor is running or about to start."""
        return actor in self.actors.instances or class_id in self._offered

    def _deferred_calls(self) -> list[ActorCall]:
        paused = [call for held in self._paused.values() for calls in held for call in calls]
        queues = self._argument_waiter.queues.values()
        return paused + [call for queue in queues for call in queue.calls]

    def set_paused(self, actor: bytes, is_paused: bool) -> None:
        """Hold an actor's further messages unanswered, which is backpressure, or release them."""
        if is_paused:
            self._paused.setdefault(actor, [])
        elif held := self._paused.pop(actor, None):
            self.queue.items.extendleft(reversed(held))
            self._wake()

    # -- Running work ----------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        return bool(self.queue.items or self.generators.ready or self._argument_waiter.ready)

    @contextmanager
    def suspended_call(self) -> Generator[None]:
        """Keep a nested event loop's work out of the running call, whose deadline it would get."""
        outer, current_task.main = current_task.main, None
        token = current_task.local.set(None)
        try:
            yield
        finally:
            current_task.local.reset(token)
            current_task.main = outer

    def work(self, until: float) -> bool:
        """Run queued work until a deadline, and return whether more is ready.

        Raises a KeyboardInterrupt or SystemExit that is meant for the program itself.

        Args:
            until: the deadline in time.monotonic(). A call that has started always runs to its end.
        """
        self.main_thread = threading.get_ident()  # The program may use another thread each time.
        self.slice_end = until
        items, span = self.queue.items, self.events.span
        if self._events and next(self._events[0], _EXHAUSTED) is _EXHAUSTED:
            self._events.popleft()
        while self._argument_waiter.ready and time.monotonic() < until:
            if items and type(items[0]) is Instance:
                break  # The call would wait in its mailbox, without references to its arguments.
            call, refs = self._argument_waiter.take()
            self._perform(self._dispatcher.deliver([call], with_following=False))
            self.runtime.garbage.extend(refs)
        while items:
            self._perform(items.popleft())
            if self._raised is not None or time.monotonic() >= until:
                break
        if self.generators.ready and self._raised is None:
            self.generators.advance_all(until)
        ended = time.monotonic()
        if self.outbound.unsent:
            self.outbound.flush()  # First, because a caller may be blocked on it.
        if span.count:
            span.close(ended)
        if self._raised is not None:
            self._raise()
        if self.generators.ready or self._argument_waiter.ready or self._events:
            return True
        return bool(items)

    def _perform(self, item: Any) -> None:
        actors = self.actors
        if type(item) is list:
            item = self._deliver(item)
        if type(item) is Instance:
            self._dispatcher.dispatch(item, self.events.span)
        elif type(item) is ActorStart:
            if item.spec.data_only:
                self._data_only.add(item.actor)
            actors.start(item)
            self.withdraw(item.class_id)
            self.runtime.sender.flush()  # The next call may take a minute.
        elif type(item) is ActorEnd:
            actors.end(item)
        elif item is not None:
            item()

    def _deliver(self, calls: Delivery) -> Instance | None:
        """Deliver the calls that are neither rejected nor waiting for their arguments."""
        if self._paused and (held := self._paused.get(calls[0].actor)) is not None:
            held.append(calls)
            return None
        # An event loop has no time slices, so work() checks its deadline after each such call.
        instance = self.actors.instances.get(calls[0].actor)
        if len(calls) > 1 and instance is not None and instance.runner is not None:
            self.queue.items.extendleft([call] for call in reversed(calls))
            return None
        waiter, ready = self._argument_waiter, list[ActorCall]()
        for call in calls:
            if call.actor in self._data_only and self._reject_if_pickled(call):
                continue
            has_refs = call.arguments[0] == outcome.RECORD
            if not ((has_refs or waiter.queues) and waiter.defer(call)):
                ready.append(call)
        return self._dispatcher.deliver(ready, with_following=False) if ready else None

    def call_soon(self, callback: Callable[[], object]) -> None:
        self.queue.items.append(callback)
        self._wake()

    def _raise(self) -> None:
        error, self._raised = self._raised, None
        assert error is not None
        self.runtime.sender.flush()
        self.runtime.connection.wakeup.set()  # So that work resumes if the program continues.
        raise error

    # -- Incoming messages -----------------------------------------------------------------------

    def on_work(self, sender: bytes, message: messages.ToWorker, payloads: list[bytes]) -> None:
        items = self.queue.items
        if isinstance(message, messages.Call):
            rows = message.calls
            if payloads:
                attach_arguments(rows, payloads)
            if self._retiring:  # The callers learn from the death notice that these have not run.
                rows = [row for row in rows if row.actor not in self._retiring]
            items.extend(deliveries_of(sender, rows, message.incarnation, time.monotonic()))
        elif isinstance(message, messages.StartActor):
            items.extend(message.actors)
        elif isinstance(message, messages.Consumed):
            self.outbound.consumed(
                sender,
                message.number,
                message.index,
                has_died=message.has_died,
                awaits_end=message.awaits_end,
            )
        elif isinstance(message, messages.Gone):
            self.actors.dead_callers.on_gone(message)
        elif isinstance(message, messages.WaitProbes):
            self.actors.deadlocks.on_probes(sender, message)
        elif isinstance(message, messages.ResultCredit):
            self.values.set_credit(sender, message)
        elif isinstance(message, messages.ConsumerDied):
            self.outbound.consumed(message.consumer, message.number, -1, has_died=True)
        self._wake()  # A thread that waits for something else may have read it.

    def enqueue_calls(self, deliveries: list[Delivery]) -> None:
        self.queue.items.extend(each for each in deliveries if each[0].actor not in self._retiring)
        self._wake()

    def send_reports(self, request_id: int | None = None) -> None:
        """Send events incrementally. Packing them all at once would stall the program's loop."""
        self._events.append(self.events.send_in_parts(request_id))

    def _reject_if_pickled(self, call: ActorCall) -> bool:
        """Reject a call that is not plain data without unpickling it; return whether it was."""
        if outcome.is_data(call.arguments) and "retry" not in call.target.options:
            return False
        error = errors.SecurityError(
            "this actor takes data only, and the call has pickles in it, which are code: call it by"
            " a handle that zray.get_actor() returns"
        )
        self.actors.calls.reply_all(call, self.values.make_error(error, "the call"))
        return True

    # -- Termination -----------------------------------------------------------------------------

    def _on_end_actor(self, message: messages.EndActor) -> None:
        end = ActorEnd(message.actor, message.incarnation, killed=message.killed)
        if end.killed:
            self._end_killed(end)  # Now, ahead of the queued calls that it must prevent.
            self.runtime.sender.notify(messages.ActorKilled(end.actor, end.incarnation))
        else:
            self.runtime.receiver.read_pending()
            self.queue.items.append(end)

    def before_kill(self, actor: bytes, cause: bytes) -> None:
        """End a local actor that this program kills, or the node would wait for the program."""
        if actor in self._handles:
            self._end_killed(ActorEnd(actor, _ONLY_INCARNATION, killed=True))
            self.runtime.sender.notify(messages.ActorExit(actor, cause, KILLED))

    def _end_killed(self, end: ActorEnd) -> None:
        self.actors.kill(end)
        self.generators.close_all_except(self.actors.instances)

    def _on_interrupt(self, message: messages.Interrupt) -> None:
        client, first, item = message.client, message.first, message.item
        self.runtime.receiver.read_pending()
        running = self.generators.cancel(client, first + item)
        if running is None:
            self._dispatcher.cancel(client, first + item, message.recursive, message.is_implicit)
            return
        call = client, first + item, running.name
        result = self.actors.calls.cancelled_outcome(*call, had_begun=True)
        self.outbound.reply(client, first + item, result, True)
        if message.recursive:
            current_task.cancel_children(
                self.runtime, running.children_to_cancel, message.is_implicit
            )

    def _stream_failed(self, call: ActorCall, running: Execution, error: BaseException) -> None:
        instance, calls = self.actors.instances.get(call.actor), self.actors.calls
        if instance is None:
            return
        if use_retry(instance.method(call.target), call, running, error):
            calls.execute(instance, call, running)
        else:
            calls.handle_error(instance, call, running, running.name, error)

    def retire(self, actors: Iterable[bytes]) -> None:
        """Stop accepting calls for these actors, and end those that have answered all calls."""
        self._retiring.update(actors)
        if self.queue.items or self.runtime.connection.transport.backlog_bytes:
            return  # A death notice must not overtake a reply.
        for actor in self._retiring & self.actors.instances.keys():
            instance = self.actors.instances[actor]
            is_waiting = instance.mailbox.parked or actor in self._argument_waiter.queues
            if not (self._running_calls(instance) or is_waiting):
                self._stop_serving(instance)

    def _running_calls(self, instance: Instance) -> int:
        return _concurrent_calls(instance) + self.generators.count(instance.actor)

    def has_calls_on(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        """Return whether async methods are running on this loop."""
        is_used = self.actors.loop is not None and self.actors.loop.loop is loop
        return is_used and any(map(_concurrent_calls, self.actors.instances.values()))

    def _stop_serving(self, instance: Instance) -> None:
        with instance.lock:
            last_accepted = instance.mailbox.highest_admitted()
        reason = "the program that served it has closed its session"
        executor = instance.runner
        self.actors.terminate(instance, reason, where="close()", _last_accepted=last_accepted)
        if executor is not None:
            executor.abandon(instance)

    def close(self) -> int:
        """End all served actors and notify their callers. Return how many calls were running."""
        instances = list(self.actors.instances.values())
        running = sum(map(self._running_calls, instances))
        for instance in instances:
            self._stop_serving(instance)
        self.generators.close_all_except(())
        self._handles.clear()
        return running

    def on_node_lost(self) -> None:
        """Start no more calls. Running async methods continue, as they may be changing state."""
        self.queue.items.clear()
        for instance in self.actors.instances.values():
            instance.end()
        self.generators.close_all_except(())

    # -- The Worker interface --------------------------------------------------------------------

    def execution(self) -> Execution | None:
        """Return the caller's execution. The program's other threads have none."""
        running = current_task.local.get()
        if running is None and threading.get_ident() == self.main_thread:
            return current_task.main
        return running

    def before_flush(self) -> None:
        self.outbound.move_to_outbox()

    def on_submitted(self, number: int) -> None:
        current_task.record_child(self.runtime, number)

    def call_journaled(self, *call: Any) -> int:
        """Add no idempotency key, because a served object never restarts."""
        return self.runtime.actors.call(*call)

    def cancel_own_call(self, actor: bytes, number: int) -> bool:
        return self._dispatcher.cancel_own(actor, number)

    def blocked_after_s(self, _is_queued: bool, _is_remote_call: bool = False) -> None:
        """Return None, because the program holds no CPU that it could release."""

    # -- The ExecutionContext interface ----------------------------------------------------------

    def load_code(self, class_id: bytes) -> Any:
        """Return a stand-in class that returns the served object."""
        value = self._offered[class_id]
        return lambda: value

    def start_slice(self, _span: CoalescedSpan | None) -> None:
        """Do nothing, because the slice ends at the deadline of work()."""

    def flush_if_due(self, _span: CoalescedSpan | None = None, *, more: bool = False) -> None:
        """Do nothing, because work() flushes at its end."""

    def report_failure(self, label: str, error: BaseException) -> None:
        self.events.record_error(error, label)
        _log.error("zray: %s raised", label, exc_info=error)

    def expose_resources(self, _resources: Mapping[str, int], _gpus: list[str]) -> None:
        """Do nothing, because the program's environment is its own."""

    def run_exit_functions(self) -> None:
        """Do nothing, because the program continues."""

    def propagates(self, error: BaseException) -> bool:
        """Have work() raise KeyboardInterrupt and SystemExit, except for exit_actor()."""
        if not isinstance(error, (KeyboardInterrupt, SystemExit)) or isinstance(error, ActorExit):
            return False
        self._raised, self.slice_end = error, 0.0
        self._wake()  # An async method runs outside of work().
        return True

    def crash(self, status: int) -> None:
        raise AssertionError(f"an embedding program must not be ended: status {status}")

    def request_exit(self, reason: str) -> None:
        raise AssertionError(f"an embedding program must not be ended: {reason}")


def _concurrent_calls(instance: Instance) -> int:
    """Return the number of admitted calls that finish outside of work()."""
    return 0 if instance.mailbox.is_serial else instance.mailbox.admitted_count
