"""The state machine of a client: references, tasks, actor calls and streams.

Session has one handler for each message that reaches a client (docs/internals/protocol.md), and
turns the death of a process into retries or errors. It does no I/O and never unpickles.
"""

from collections.abc import Callable, Collection, Iterable, Sized
from functools import partial
from typing import Any, ClassVar

import msgpack

from zray.interrupts.atomic import atomically
from zray.protocol import messages, outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.deadlines import slack_of
from zray.protocol.end_reasons import CRASHED, KILLED, NODE_LOST
from zray.protocol.ids import (
    NODE_PREFIX_BYTES,
    ProcessId,
    is_external_process,
    node_of,
    number_of,
    return_number,
    task_number_of,
)
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import name_of
from zray.protocol.purposes import Purpose
from zray.protocol.rows import ActorStatus, CrashedCalls

from .actor_submitter import ActorSubmitter
from .batches import TaskBatch
from .dependency_resolver import DependencyResolver, Origin, RefArgs, WaitingCall
from .generators import Stream, Streams
from .outbox import Outbox
from .reference_counter import ReferenceCounter, RefKey
from .routes import DEAD, ActorRoute
from .task_submitter import TaskSubmitter
from .wait_set import WaitSet
from .watches import Watches

ErrorOutcome = Callable[[str, str], bytes]


def _has_large(outcomes: list[bytes], special: bool) -> bool:
    """Return whether some outcomes may be eager results or stored results."""
    return special or max(map(len, outcomes)) > INLINE_BYTES_MAX


class Session:
    """All client state of one process. The I/O layer holds its lock around every method."""

    def __init__(self, process: ProcessId, node: ProcessId, error_outcome: ErrorOutcome) -> None:
        self.process = process
        self.node = node
        self._node_prefix = node[:NODE_PREFIX_BYTES]
        self.error_outcome = error_outcome
        self.results: dict[RefKey, bytes] = {}
        self.outbox = Outbox()
        self.references = ReferenceCounter(process, node, self.results, self.outbox)
        self.tasks = TaskSubmitter(node, self.results, self.references, self.outbox)
        self.actors = ActorSubmitter(self.references, self.outbox)
        self.watches = Watches(self.references, self.actors)
        self.streams = Streams(self.references, self.outbox)
        self.resolver = resolver = DependencyResolver(self.references, self.tasks, self.actors)
        self.actors.waiting_tasks = resolver.tasks
        self.callbacks: dict[RefKey, list[Callable[[], None]]] = {}
        self.wait_sets: list[WaitSet] = []
        self.parked: dict[int | bytes, dict[Callable[[], None], None]] = {}
        """Called after each arrival for an object, or for any result of a task by its number. They
        fetch nothing, and stay until the waiter removes them."""
        self.timers: dict[int, Any] = {}
        """The timers of zray/client/call_timers.py, by the numbers of their results."""
        self.references.waiting = (resolver.waiting, self.callbacks, self.wait_sets, self.parked)
        self.dead_workers: set[ProcessId] = set()
        """Workers whose deaths the node has reported since the last RECONCILE."""
        self.is_reconciling = False
        """A RECONCILE is unanswered."""
        # Results that were dropped while pending may hold much memory, and have no waiter.
        self.needs_reader: tuple[Sized, ...] = (
            *(
                resolver.waiting,
                self.callbacks,
                self.references.unpublished,
                self.references.dropped_pending,
            ),
            *(self.actors.unlocated, self.actors.congested),
            *(self.tasks.leases.waiting, self.dead_workers),
        )
        """If any of these is not empty, progress depends on a thread reading the transport soon."""
        self.flushable: tuple[Sized, ...] = (
            *(self.references.garbage, self.references.unwanted, self.references.released),
            *(self.references.arrivals, self.tasks.open, self.tasks.ready, self.actors.dirty),
            *(self.outbox.calls, self.outbox.messages, self.outbox.connections),
        )
        """Everything that flush() turns into messages, and the messages that are still unsent."""
        self.follow_ups: tuple[Sized, ...] = (
            *(self.tasks.ready, self.actors.dirty),
            *(self.outbox.calls, self.outbox.messages, self.outbox.connections),
        )
        """The part of `flushable` that handling an incoming message can fill."""
        self.on_cancel_request: Callable[[messages.CancelRequest], None] = lambda _message: None
        """Called with the lock held. The arguments are number, force and recursive."""
        self.on_stop_at_exit: Callable[[messages.StopAtExit], None] = lambda _message: None
        """Called with the lock held."""
        self.job: Callable[[], str] = process.hex
        """Returns the id of this process's job, in hex."""
        self.unhandled = 0

    @property
    def is_needed(self) -> bool:
        """Whether this process has tasks, calls or results that would be lost if it exited."""
        tasks = self.tasks
        waiting = tasks.open or tasks.ready or tasks.batches or self.resolver.tasks or self.timers
        return bool(
            waiting
            or self.resolver.waiting
            or self.actors.work_count
            or self.references.unpublished
        )

    @property
    def needs_tick(self) -> bool:
        """Whether the I/O layer must call resolver.tick() after TICK_S."""
        return bool(self.resolver.soft)

    @property
    def expects_results(self) -> bool:
        """Whether outcomes are in flight or still to come."""
        tasks, actors = self.tasks.batches, self.references.actors
        return bool(tasks or self.actors.by_number or actors or self.watches.pending)

    @property
    def may_delay_releases(self) -> bool:
        """Whether a few dropped results on other nodes should wait, because more will follow.

        Each REMOVE_REF wakes two nodes. The pending tasks will soon need four times the memory.
        """
        garbage = self.references.garbage
        return 0 < 4 * len(garbage) < len(self.tasks.batches) and all(
            self.results.get(garbage[at]) == outcome.REMOTE_OUTCOME for at in range(len(garbage))
        )

    def flush(self) -> None:
        """Collect dropped references and turn all queued work into messages."""
        if self.references.garbage or self.references.unwanted:
            self.references.collect()
        self.flush_submissions()

    def flush_submissions(self) -> None:
        """Turn queued work into messages, but leave the dropped references, which can wait."""
        if self.tasks.open:
            self.tasks.close_open()
        if self.tasks.ready:
            self.tasks.close_ready()
        if self.actors.dirty:
            self.actors.flush()
        if self.references.shared_pending:
            if is_external_process(self.process):  # A driver's job ends with its node.
                self.references.shared_pending.clear()
            else:
                self.tasks.send_barrier()
        if self.references.arrivals:
            self.after_arrival()  # The thread that received them was interrupted.

    @property
    def has_unsent(self) -> bool:
        """Whether incoming messages have left something for flush() to send."""
        return any(self.follow_ups)

    def after_arrival(self, *, more_follow: bool = False) -> None:
        """Notify the waiters of the outcomes that have just arrived.

        Only the new keys are checked: scanning thousands of waiters for every message would take
        quadratic time.

        Args:
            more_follow: the caller handles more messages and then calls flush(), so that the tasks
                that they unblock leave in one batch.
        """
        references = self.references
        arrived: list[RefKey] = []
        while references.arrivals:  # A waiting call that fails may unblock another.
            keys = references.arrivals[:]
            arrived += keys
            if self.resolver.waiting:
                self.resolver.arrived(keys)
            del references.arrivals[: len(keys)]
        if not more_follow:  # No flush follows, and the I/O layer only checks the outbox.
            if self.tasks.ready:
                self.tasks.close_ready()
            if self.actors.dirty:
                self.actors.flush()
        if self.callbacks:
            for key in arrived:
                if key in self.callbacks and self._is_local(key):
                    for callback in self.callbacks[key]:
                        callback()
                    del self.callbacks[key]
        if self.parked:
            for key in arrived:
                for wake in self.parked.get(task_number_of(key) if type(key) is int else key, ()):
                    wake()
        for wait_set in list(self.wait_sets):
            if wait_set.closed:
                self.wait_sets.remove(wait_set)
            else:
                self._notify_wait_set(wait_set, arrived)

    def _is_local(self, key: RefKey) -> bool:
        """Return whether the outcome is local. If it is remote, request it from the node."""
        result = self.results.get(key)
        if result is None:
            return False
        if result[0] == outcome.REMOTE:
            self.references.locate(key)
            return False
        return True

    def add_to_wait_set(self, wait_set: WaitSet, keys: Collection[RefKey]) -> None:
        """Add keys to a wait set. Those whose outcomes are present arrive in the given order."""
        awaited = keys if isinstance(keys, set) else set(keys)
        # Copy only once: there may be thousands of keys, and one call for each result.
        wait_set.keys = wait_set.keys | awaited if wait_set.keys else awaited.copy()
        if wait_set not in self.wait_sets:
            self.wait_sets.append(wait_set)
        if present := self.results.keys() & awaited:
            self._notify_wait_set(
                wait_set, present if awaited is keys else [key for key in keys if key in present]
            )
        # Any object whose value only the node knows has a unit.
        for key in self.references.units.keys() & awaited & wait_set.keys:
            self.references.locate(key, wait_set.purpose)

    def _notify_wait_set(self, wait_set: WaitSet, keys: Iterable[RefKey]) -> None:
        awaited = wait_set.keys
        present = [
            key
            for key in dict.fromkeys(filter(awaited.__contains__, keys))
            if wait_set.purpose == Purpose.PLACE or self._is_local(key)
        ]
        if present:
            atomically(
                partial(wait_set.arrived.extend, present),
                partial(awaited.difference_update, present),
            )

    def defer_actor_arguments(
        self, route: ActorRoute, record: ArgumentRecord, ref_args: RefArgs, keepalive: object = None
    ) -> None:
        """Send the constructor arguments of a registered actor after they have resolved."""

        # The default argument keeps the dependencies alive, even if the actor is killed meanwhile.
        def complete(arguments: bytes, _keepalive: object = keepalive) -> None:
            self.outbox.call(messages.ActorArguments(route.actor, arguments, b""))

        def fail(result: bytes) -> None:
            self.outbox.call(messages.ActorArguments(route.actor, None, result))
            self.actors.actor_ended(route.actor, CRASHED, result)

        origin = Origin(number_of(route.actor), 1, "__init__", route.actor)
        self.resolver.add(WaitingCall(record, ref_args, origin, complete, fail))

    def name_of(self, number: int) -> str:
        """Return the name of a pending task or call for an error message; "" if it has finished."""
        route = self.actors.by_number.get(number)
        if route is not None:
            return name_of(route.pending[number].method)
        if number in self.watches.pending:
            return "zray.watch"
        if number in self.resolver.maps:
            return self.resolver.maps[number].name_of(number)
        waiting = self.resolver.tasks.get(number)
        return self.tasks.name_of(number) if waiting is None else name_of(waiting.origin.name)

    def cancel_unsent(self, number: int, result: bytes) -> bool:
        """Fail a task or call that has not been sent yet; return False if it has."""
        waiting = self.resolver.tasks.get(number)
        if waiting is not None:
            waiting.fail(result)
        elif number in self.watches.pending:
            self.watches.resolve(number, result)
        elif not (self.actors.cancel_unsent(number, result) or self.tasks.cancel(number, result)):
            return False
        self.after_arrival()
        return True

    def send_cancel(
        self, number: int, *, force: bool, recursive: bool, is_implicit: bool = False
    ) -> None:
        """Have the node cancel a task or call that has been sent."""
        options = (force, recursive, self.name_of(number), is_implicit)
        if (route := self.actors.by_number.get(number)) is not None:
            request = messages.Cancel(route.process, number, 0, *options)
            if number in self.actors.cancelled:
                self.actors.cancel_requests[number] = request
            self.outbox.call(request)
        elif (batch := self.tasks.batch_of(number)) is not None:
            item = number - batch.first
            self.outbox.call(messages.Cancel(batch.target, batch.first, item, *options))

    def expire(self, number: int, error: bytes) -> None:
        """Fail a task or call at its deadline, and cancel it. A later outcome is discarded."""
        route = self.actors.by_number.get(number)
        if number in self.resolver.maps:
            self.resolver.fail_map(number, error)
            self.after_arrival()
        if route is None and number not in self.resolver.tasks:
            batch = self.tasks.batch_of(number)
            if batch is None or batch.done[number - batch.first]:
                return
        if self.cancel_unsent(number, error):
            return
        # An actor on this node skips the call by itself, and can't interrupt an ordinary method.
        if route is None or (route.process is not None and not self._expires_alone(route, number)):
            # Not recursive: the children have inherited the deadline, unless they must not.
            self.send_cancel(number, force=False, recursive=False, is_implicit=True)
        if route is not None:
            self.actors.on_expired(route, number)
            self.actors.fail(route, number, error)
        elif (batch := self.tasks.batch_of(number)) is not None:
            self.tasks.fail_item(batch, number - batch.first, error)
        self.after_arrival()

    def _expires_alone(self, route: ActorRoute, number: int) -> bool:
        is_local = route.process is not None and node_of(route.process) == self.node
        is_ordinary = route.has_order and not route.is_journaled  # A journaled one may be async.
        call = route.pending[number]
        is_own = call.deadline is not None and not slack_of(call.deadline)
        return is_local and is_ordinary and is_own and call.returns >= 0

    def pending_numbers(self) -> set[int]:
        """Return the numbers of all tasks and calls that have no outcome."""
        tasks = self.tasks
        numbers = {*self.actors.by_number, *self.resolver.tasks, *tasks.ready}
        batches = (*tasks.batches.values(), *self.resolver.maps.values())
        for each in tasks.open.values():
            numbers.update(range(each.open_first, each.open_first + len(each.open_calls)))
        for batch in batches:
            numbers.update(range(batch.first, batch.first + batch.count))
        return numbers

    def repair_after_interrupt(self) -> None:
        """Complete what an asynchronous exception has left half done.

        An interrupted message is handled again from its start. Waiters whose outcomes are present
        are notified again, because their arrivals may have been dequeued and then lost.
        """
        self.tasks.repair_after_interrupt()
        self.actors.repair_after_interrupt()
        awaited = {*self.resolver.waiting, *self.callbacks}
        awaited.update(*(wait_set.keys for wait_set in self.wait_sets))
        self.references.arrivals.extend(key for key in awaited if key in self.results)

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        self.references.check()
        self.tasks.check()
        self.actors.check()
        self.resolver.check()
        self.watches.check()
        for number, stream in self.streams.open.items():
            assert stream.number == number
            assert 0 <= stream.consumed <= stream.arrived, "an item was consumed before it arrived"
        arrivals = set(self.references.arrivals)
        for key in self.callbacks:
            assert key in arrivals or not self._has_local_outcome(key), (
                f"the callbacks of {key!r} were not run"
            )
        for wait_set in self.wait_sets:
            is_present = (
                self.results.__contains__
                if wait_set.purpose == Purpose.PLACE
                else self._has_local_outcome
            )
            assert all(key in arrivals or not is_present(key) for key in wait_set.keys), (
                "news untold"
            )

    def _has_local_outcome(self, key: RefKey) -> bool:
        return self.results.get(key, outcome.REMOTE_OUTCOME)[0] != outcome.REMOTE

    # -- messages ----------------------------------------------------------------------------------

    def handle(self, sender: bytes, message: messages.ToClient, payloads: list[bytes]) -> None:
        """Handle one message."""
        kind = type(message)
        if kind in self._HANDLERS:
            self._HANDLERS[kind](self, sender, payloads, message)
        elif sender == self.node:
            self._NODE_HANDLERS[kind](self, message)

    def _on_results(self, sender: bytes, payloads: list[bytes], message: messages.Results) -> None:
        is_packed = len(payloads) == 1 and payloads[0][0] != outcome.BLOB
        outcomes = msgpack.unpackb(payloads[0]) if is_packed else payloads
        if (batch := self.tasks.batches.get(message.first)) is not None:
            task_class = batch.task_class
            task_class.runs_remotely = not sender.startswith(self._node_prefix)
            if task_class.runs_remotely and _has_large(outcomes, message.special):
                for position, result in enumerate(outcomes):
                    item, index = divmod(position, max(1, task_class.returns))
                    number = return_number(message.first + message.low + item, index)
                    self._record_remote_result(sender, number, result, batch)
        if message.busy_us:
            self.tasks.record_duration(message.first, message.count, message.busy_us)
        self.tasks.results_arrived(
            message.first, message.low, message.count, outcomes, message.special
        )

    def _record_remote_result(
        self, worker: ProcessId, number: int, result: bytes, batch: TaskBatch | None = None
    ) -> None:
        """Tell EagerResults which function has produced an outcome, while its call is pending."""
        if len(result) <= INLINE_BYTES_MAX and result[0] != outcome.REMOTE:
            return
        task, eager = task_number_of(number), self.references.eager
        if (route := self.actors.by_number.get(task)) is not None:
            eager.arrived(worker, name_of(route.pending[task].method), number, result)
            return
        batch = batch or self.tasks.batch_of(task)
        # The node must choose among the values of speculative attempts, so workers store those.
        if batch is not None and not batch.task_class.spec.speculate:
            eager.arrived(worker, batch.task_class.number, number, result)

    def _on_tasks_returned(
        self, sender: bytes, _: list[bytes], message: messages.TasksReturned
    ) -> None:
        self.tasks.on_tasks_returned(sender, message.first, message.low, message.high)

    def _on_map_results(self, _: bytes, values: list[bytes], message: messages.MapResults) -> None:
        self.tasks.map_arrived(message.first, message.low, message.count, values[0])

    def _on_replies(self, sender: bytes, payloads: list[bytes], message: messages.Replies) -> None:
        numbers = message.numbers
        batches, outcomes = self.tasks.batches, payloads or message.outcomes
        if message.reads and (stale := self.actors.superseded.get(sender)):
            stale = self.actors.by_number.keys() & stale.intersection(message.reads)
            outcomes = [
                x for number, x in zip(numbers, outcomes, strict=True) if number not in stale
            ]
            if not (numbers := [number for number in numbers if number not in stale]):
                return
        if not sender.startswith(self._node_prefix) and _has_large(outcomes, message.special):
            for number, result in zip(numbers, outcomes, strict=True):
                self._record_remote_result(sender, number, result)
        if batches and not batches.keys().isdisjoint(numbers):
            # A worker runs tasks or actors, not both.
            self.tasks.on_replies(numbers, outcomes, message.special)
        else:
            self.actors.on_replies(numbers, outcomes, message.special)

    def _on_actor_state(self, message: messages.ActorState) -> None:
        for status in message.states:
            actor, cause = status.actor, status.cause
            if status.crash is not None:
                self._on_calls_crashed(status, status.crash)
            route = self.actors.routes.get(actor)
            if status.state == DEAD:
                if route is not None and status.reason == KILLED and route.owner == self.job():
                    route.excused_below = self.tasks.next_number
                if route is not None and status.may_return is not None:
                    route.set_fate(may_return=status.may_return)
                self.watches.actor_ended(actor, status.reason or NODE_LOST, cause)
                self.actors.actor_ended(actor, status.reason or NODE_LOST, cause)
            else:
                assert not isinstance(status.started, dict), "only a node gets the calls by client"
                if route is not None:
                    route.owner = status.owner
                place = (status.state, status.process, status.endpoint, status.incarnation)
                self.actors.state_changed(actor, *place, cause, status.started)

    def _on_calls_crashed(self, status: ActorStatus, crash: CrashedCalls) -> None:
        route = self.actors.routes.get(status.actor)
        # Later rows repeat the crash.
        if route is not None and route.incarnation < status.incarnation:
            own = [number for caller, number in crash.calls if caller == self.process]
            self.actors.calls_crashed(route, own, crash.error, may_retry=status.state != DEAD)

    def _on_flow_control(
        self, sender: bytes, _: list[bytes], message: messages.FlowControl
    ) -> None:
        if node_of(message.process) == sender:
            self.actors.set_congested(message.process, not message.keeps_up)

    def _on_process_died(self, message: messages.ProcessDied) -> None:
        process = message.process
        self.outbox.disconnect(process)
        for batch in self.tasks.worker_died(process, message.reason):
            self._fail_crashed(batch, 0, batch.count, message.reason)
        self.actors.process_died(process)
        if self.tasks.batches:
            self.dead_workers.add(process)

    def _on_cancel_request(
        self, _sender: bytes, _: list[bytes], message: messages.CancelRequest
    ) -> None:
        self.on_cancel_request(message)

    def _on_orphaned_results(
        self, _sender: bytes, _: list[bytes], message: messages.OrphanedResults
    ) -> None:
        # Any sender is accepted, because only results that were never reported are released.
        references = self.references
        for object_id in message.objects:
            key = references.ref_key_of(object_id)
            if isinstance(key, int):
                is_awaited = key not in references.registered and self._is_awaited(key)
                references.result_orphaned(key, is_awaited=is_awaited)

    def _is_awaited(self, number: int) -> bool:
        """Return whether an outcome for this object may still arrive, possibly from a retry."""
        task = task_number_of(number)
        stream, route = self.streams.open.get(task), self.actors.by_number.get(task)
        if stream is not None and number != task:
            return number > return_number(task, stream.arrived)
        batch = self.tasks.batch_of(task)
        producer = route.pending[task] if route is not None else batch and batch.task_class
        if producer and producer.returns < 0 and number != task:
            return False  # An item of a generator that was closed.
        if route is not None:
            return number >= return_number(task, route.pending[task].arrived)
        return self.tasks.is_outstanding(task)

    def reconcile(self) -> None:
        """Ask the node which pending tasks it does not have. The I/O layer waits a moment first.

        Only one request is in flight at a time: two replies that both miss a task would resubmit it
        twice and use up two retries. Meanwhile `dead_workers` makes the I/O layer call again.
        """
        if self.is_reconciling:
            return
        rows = self.tasks.unfinished()
        if rows:
            # A message, not an RPC, so that it arrives after the submissions that it lists.
            mark_sent = (self.dead_workers.clear, partial(setattr, self, "is_reconciling", True))
            self.outbox.message(self.node, messages.Reconcile(rows), then=mark_sent)
        else:
            self.dead_workers.clear()

    def _on_reconciled(self, message: messages.Reconciled) -> None:
        for first, low, high in message.unknown:
            batch = self.tasks.batches.get(first)
            if batch is None:
                continue
            for start, end in list(batch.missing()):
                for at, to in self.tasks.retry(batch, max(start, low), min(end, high)):
                    self._fail_crashed(batch, at, to, "its worker died before the result left it")
        self.is_reconciling = False

    def _on_ask_received(self, message: messages.AskReceived) -> None:
        if complete := [first for first in message.batches if first not in self.tasks.batches]:
            self.outbox.message(self.node, messages.Received(message.worker, complete))

    def _on_ask_receipt(self, sender: bytes, _: list[bytes], message: messages.AskReceipt) -> None:
        finished = [each for each in message.tasks if not self.tasks.is_outstanding(each.number)]
        self.outbox.message(sender, messages.Receipt(finished))

    def _fail_crashed(self, batch: TaskBatch, low: int, high: int, reason: str) -> None:
        result = self.error_outcome(
            "task", f"{reason}; max_retries={batch.task_class.max_retries} are used up"
        )
        for item in range(low, high):
            self.tasks.fail_item(batch, item, result)

    def _on_task_failed(self, message: messages.TaskFailed) -> None:
        batch = self.tasks.batches.get(message.first)
        if batch is not None:
            for item in message.items:
                self.tasks.fail_item(batch, item, message.outcome)

    def _on_leased(self, message: messages.Leased) -> None:
        worker = message.worker
        if worker is not None:
            self.outbox.connect(worker, message.endpoint)
            self.tasks.leases.owner = message.owner
        task_class = self.tasks.classes[message.class_no]()
        assert task_class is not None, "a request for a lease keeps its task class"
        self.tasks.leases.on_leased(task_class.scheduling_key, worker, is_revoked=message.revoked)

    def _on_located(self, message: messages.Located) -> None:
        for object_id, result, ticket in message.objects:
            self.references.on_located(object_id, result, ticket)

    def _on_yielded(self, sender: bytes, payloads: list[bytes], message: messages.Yielded) -> None:
        result = payloads[0] if payloads else message.outcome
        if self.streams.has_diverged(message, is_end=not result):
            self._fail_diverged(self.streams.open[message.number])
        if not result:
            return
        if not sender.startswith(self._node_prefix):
            number = return_number(message.number, message.index + 1)
            self._record_remote_result(sender, number, result)
        self.streams.on_yielded(sender, message, result)

    def _fail_diverged(self, stream: Stream) -> None:
        """End a stream after the items that have arrived, because its retry has yielded others."""
        if (batch := self.tasks.batch_of(stream.number)) is not None:
            error = self.error_outcome(
                "object",
                f"task {batch.name_of(stream.number)} is not deterministic: its retry has not"
                f" repeated the {stream.arrived} items that its first attempt had yielded, so the"
                " rest of that stream is lost. Pass the task a seed, or give it any_attempt=True"
                " if its items do not depend on each other",
            )
            self.tasks.fail_item(batch, stream.number - batch.first, error)
        elif (route := self.actors.by_number.get(stream.number)) is not None:
            error = self.error_outcome(
                "object",
                f"method {name_of(route.pending[stream.number].method)} is not deterministic: its"
                f" retry has not repeated the {stream.arrived} items that its first attempt had"
                " yielded, so the rest of that stream is lost. Pass the method a seed, or give it"
                " any_attempt=True if its items do not depend on each other",
            )
            if not self.actors.cancel_unsent(stream.number, error):
                self.actors.fail(route, stream.number, error)
        stream.is_broken = True

    _HANDLERS: ClassVar[dict[type[messages.ToClient], Callable[..., None]]] = {
        messages.Results: _on_results,
        messages.TasksReturned: _on_tasks_returned,
        messages.MapResults: _on_map_results,
        messages.Replies: _on_replies,
        messages.FlowControl: _on_flow_control,
        messages.OrphanedResults: _on_orphaned_results,
        messages.CancelRequest: _on_cancel_request,
        messages.AskReceipt: _on_ask_receipt,
        messages.StopAtExit: lambda self, _sender, _, message: self.on_stop_at_exit(message),
        messages.Yielded: _on_yielded,
        messages.Ping: lambda *_: None,
    }
    """Each takes the sender, the payloads and its message."""
    _NODE_HANDLERS: ClassVar[dict[type[messages.ToClient], Callable[..., None]]] = {
        messages.ActorState: _on_actor_state,
        messages.ProcessDied: _on_process_died,
        messages.Reconciled: _on_reconciled,
        messages.AskReceived: _on_ask_received,
        messages.TaskFailed: _on_task_failed,
        messages.Leased: _on_leased,
        messages.Located: _on_located,
    }
    """Each takes a message that only this process's node may send."""
