"""The I/O layer of the mailboxes: it delivers calls to them and carries out their decisions.

A serial actor's calls run here, in the thread that dequeued them. A threaded or async actor has a
Runner, which gets each call from take(). `Instance.lock` guards the mailbox, and is never held
while a method runs. The path of every call uses acquire(), which is cheaper than `with`.
"""

import os
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from threading import Thread, get_ident

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.deadlines import deadline_exceeded
from zray.client.task_context import Execution
from zray.net.retry import start_thread
from zray.protocol import outcome
from zray.serialization.exceptions import encode_exception

from .. import current_task
from ..actor_call import ActorCall, Delivery, ReadReply
from ..kept_calls import ANSWERED
from ..telemetry.events import CoalescedSpan
from .batches import BATCHED, members_of
from .call_executor import CallExecutor
from .incarnations import Incarnations
from .instance import SYSTEM_METHODS, Instance
from .load_shedding import Shedder
from .mailbox import BatchTimer, Callers, Group, Reason, Skip
from .slow_callers import SlowCallers

_now = time.monotonic
_UNFINISHED_RECHECK_S = 1.0


class Dispatcher:
    """Drives the mailboxes of one process.

    Args:
        on_stopped: called with an actor whose mailbox is drained, or whose last serial call has
            returned after its end.
    """

    def __init__(
        self,
        calls: CallExecutor,
        incarnations: Incarnations[Instance],
        on_stopped: Callable[[Instance], None],
    ) -> None:
        self.calls, self._incarnations, self.on_stopped = calls, incarnations, on_stopped
        self.context = context = calls.context
        self._items, self._started_calls = context.queue.items, context.started_calls
        self._indexed = context.queue.indexed
        self._transport = context.runtime.connection.transport
        self._reply_cache = context.outbound.reply_cache
        connection = context.runtime.connection
        self.callers = Callers(connection.node, self._reply_cache.running, connection.process)
        self.slow_callers = SlowCallers(context, self.callers, self._resume_all)
        context.streams.blocked_since = self._blocked_since
        self._unfinished_kept: deque[tuple[Instance, ActorCall]] = deque()
        """The duplicates from a keeper whose originals wait or run in a concurrent actor."""
        self.on_new_caller: Callable[[bytes, bytes], None] = lambda _client, _owner: None
        """DeadCallers.watch()."""

    # -- Delivery --------------------------------------------------------------------------------

    def deliver(self, calls: Delivery, with_following: bool = True) -> Instance | None:
        """Put dequeued calls into their mailbox, and return the actor to pass to dispatch().

        In a shared worker, the caller holds the dequeue lock.

        Args:
            with_following: also deliver the actor's calls at the front of the work queue, so that
                they can share a record of its journal or a checkpoint.
        """
        instance, items = self._incarnations.lookup(calls), self._items
        if instance is None or instance.error is not None:
            return None  # After a failed __init__, the node notifies all callers.
        while True:
            first = calls[0]
            is_known = first.client in instance.slots and self._transport.knows(first.client)
            if not is_known or first.returns == BATCHED:
                for each in members_of(first):
                    self.add_caller(instance, each)
            try:
                instance.lock.acquire()
                instance.mailbox.put(calls)
            finally:
                instance.lock.release()
            if not (items and with_following) or not isinstance(following := items[0], list):
                return instance
            if following[0].actor != first.actor or following[0].incarnation != first.incarnation:
                return instance
            calls = following
            items.popleft()

    def add_caller(self, instance: Instance, call: ActorCall) -> None:
        client, connection = call.client, self.context.runtime.connection
        if client not in instance.slots:
            slot = instance.slots[client] = self._started_calls.open(instance.actor, client)
            self._reply_cache.add_caller(client)
            self.on_new_caller(client, instance.worker_owner)
            if instance.recovery is not None:
                # Only the node's backoff reads this, and the first call shows it a crash loop.
                self._started_calls.numbers[slot] = call.number
        if not connection.transport.knows(client):
            connection.transport.connect(client, f"ipc://{connection.directory}/{client.hex()}")

    def dispatch(self, instance: Instance, span: CoalescedSpan | None = None) -> None:
        """Start the calls that can start. `span` is the calling thread's span, if it has one."""
        if self._indexed:
            self.context.queue.trim_index()
        if instance.runner is None:
            if self._transport.unsent_bytes:
                self.slow_callers.update()
            self._run_serial(instance, span)
            mailbox = instance.mailbox
            if mailbox.parked and mailbox.behind is not self.callers.behind and not instance.busy:
                self._resume(instance)  # A caller has caught up during a call.
        else:
            instance.runner.dispatch(instance)
        if instance.mailbox.timer is not None:
            with instance.lock:
                timer, instance.mailbox.timer = instance.mailbox.timer, None
            if timer is not None:
                self._items.append(partial(self._read_for_batch, instance, timer))

    def _resume_all(self) -> None:
        for instance in list(self._incarnations.current.values()):
            instance.executor.resume(instance)

    # -- Serial actors ---------------------------------------------------------------------------

    def _run_serial(self, instance: Instance, span: CoalescedSpan | None) -> None:
        """Run calls for one time slice, unless another thread is blocked in one of them."""
        context, mailbox, lock = self.context, instance.mailbox, instance.lock
        group, running, thread = mailbox.default, instance.running, get_ident()
        is_main, outer = thread == context.main_thread, current_task.main
        started, has_slice, has_more = self._started_calls.numbers, False, False
        recovery = instance.recovery
        try:
            try:
                lock.acquire()
                if instance.busy:
                    return
                taken = mailbox.advance(_now())
                instance.busy, running.thread = taken is not None, thread
            finally:
                lock.release()
            if is_main:
                current_task.main = running
            else:
                current_task.local.set(running)
            while taken is not None:
                if recovery is not None:
                    if recovery.needs_setup or type(taken) is not ActorCall:
                        self.run_journaled(instance, taken, span)
                    else:  # Inlines run_journaled().
                        recovery.run(taken, span)
                        if instance.code_changes.next is not None:
                            recovery.end_for_reload()
                elif isinstance(taken, ActorCall):
                    if taken.members is None:  # Inlines _record_start().
                        started[instance.slots[taken.client]] = taken.number
                    else:
                        self._record_start(instance, taken)
                    self.calls.execute(instance, taken, running, span)
                else:
                    self._skip(instance, taken)
                if group.shedder is not None:
                    self._end_run(instance, group.shedder, taken)
                if not has_slice and (mailbox.inbox or group.waiting):
                    has_slice = True
                    context.start_slice(span)
                try:
                    lock.acquire()
                    if has_slice and (
                        (now := _now()) < context.slice_end or mailbox.is_next_pinned
                    ):
                        taken = mailbox.advance(now)
                    else:
                        if isinstance(taken, ActorCall):
                            mailbox.finish(group, taken)
                        taken, has_more = None, bool(mailbox.inbox or group.waiting)
                    if taken is None:
                        instance.busy = False
                finally:
                    lock.release()
        except BaseException:  # A signal handler of an embedding program may raise anywhere.
            self._give_up_slice(instance)
            raise
        finally:
            if is_main:
                current_task.main = outer
            else:
                current_task.local.set(None)
        if has_more:
            self._resume(instance)
        elif mailbox.is_closed or mailbox.is_drained:
            self.on_stopped(instance)

    def _give_up_slice(self, instance: Instance) -> None:
        with instance.lock:
            for call in instance.mailbox.running():
                instance.mailbox.finish(instance.mailbox.default, call)
            instance.busy = False
        self._items.append(instance)

    def run_journaled(
        self, instance: Instance, taken: ActorCall | Skip, span: CoalescedSpan | None
    ) -> None:
        recovery = instance.recovery
        assert recovery is not None
        is_switched = recovery.activate()
        try:
            if instance.mailbox.is_closed:
                return  # A kill has arrived while another actor was active.
            if isinstance(taken, ActorCall):
                if instance.restart is not None and taken.target.name not in SYSTEM_METHODS:
                    instance.restart()
                recovery.run(taken, span)
            else:
                self._skip(instance, taken)
            if instance.code_changes.next is not None:
                recovery.end_for_reload()
        finally:
            if is_switched:
                recovery.deactivate()

    # -- For runners (any thread) ----------------------------------------------------------------

    def take(
        self, instance: Instance, group: Group | None, finished: ActorCall | None = None
    ) -> ActorCall | None:
        """Finish a call of the group, if one is given, and start the next one if there is one."""
        mailbox = instance.mailbox
        if self._transport.unsent_bytes:
            self.slow_callers.update()
        if group is not None and group.shedder is not None:
            self._end_run(instance, group.shedder, finished)
        while True:
            with instance.lock:
                if finished is not None and group is not None:
                    mailbox.finish(group, finished)
                    finished = None
                taken = mailbox.take(group, _now())
                if isinstance(taken, ActorCall):
                    self._record_start(instance, taken)
                    return taken
                is_drained = mailbox.is_draining and mailbox.is_drained
            if taken is None:
                if is_drained:
                    self.on_stopped(instance)
                return None
            self._skip(instance, taken)

    def _end_run(self, instance: Instance, shedder: Shedder, call: ActorCall | Skip | None) -> None:
        """Report the end of a call to its Shedder. Under overload, no message may wait."""
        if not isinstance(call, ActorCall) or call.run is None:
            return
        is_cut_short = call.is_cancelled and (instance.spec.is_async or instance.loop is not None)
        with instance.lock:
            is_shedding = shedder.finish(call.run, _now(), is_cut_short=is_cut_short)
        if is_shedding:
            self.context.runtime.sender.flush()
            # The timeout of a call from another node counts only from its arrival.
            self.context.runtime.receiver.read_in_background()

    def _record_start(self, instance: Instance, call: ActorCall) -> None:
        """Record that a call starts, so that a crash does not resend it without using a retry."""
        if call.members is not None:
            for each in call.members:
                self._record_start(instance, each)
            return
        numbers, slot = self._started_calls.numbers, instance.slots[call.client]
        if numbers[slot] < call.number:  # The calls of different groups start in any order.
            numbers[slot] = call.number

    def pause(self, instance: Instance, group: Group, finished: ActorCall | None) -> None:
        """Do as take() does, but start no call."""
        if finished is not None:
            with instance.lock:
                instance.mailbox.finish(group, finished)
        self.take(instance, None)

    def ready_groups(self, instance: Instance) -> list[Group]:
        """Admit the delivered calls, and return the groups in which one can start."""
        self.take(instance, None)
        return [group for group in instance.mailbox.groups.values() if group.is_ready]

    def recheck(self, instance: Instance, group: Group, call: ActorCall) -> bool:
        """Return whether a call from take() may still run after a delay, and reply if not."""
        while True:
            with instance.lock:
                skip = instance.mailbox.recheck(group, call, _now())
            if skip is None:
                return True
            self._skip(instance, skip)
            if not call.members:
                return False

    def _run_barrier(self, instance: Instance, call: ActorCall) -> None:
        """Run a call that waits for all others, in a thread that none of them needs."""
        running = Execution(call.client, call.number, "", instance.info)
        with self.calls.entered(running):
            self.calls.execute(instance, call, running)
        with instance.lock:
            instance.mailbox.lift_barrier()
        self.context.runtime.sender.flush()
        if instance.ended:
            self.on_stopped(instance)
        else:
            self.context.call_soon(partial(self.dispatch, instance))

    # -- Calls that do not run -------------------------------------------------------------------

    def _skip(self, instance: Instance, skip: Skip) -> None:
        call, recovery = skip.call, instance.recovery
        if skip.reason is Reason.BARRIER:
            run = partial(self._run_barrier, instance, call)
            start_thread(Thread(target=run, name="zray-barrier", daemon=True))
            return
        if skip.reason is Reason.DUPLICATE:
            if recovery is None or not recovery.skip_duplicate(call):
                self._answer_duplicate(instance, call)
            return
        self.answer_skip(skip)
        if recovery is not None:
            recovery.skip_cancelled(call)

    def answer_skip(self, skip: Skip) -> None:
        """Reply to a call that was cancelled or has expired, unless its caller knows that."""
        call = skip.call
        if call.is_answered:
            return
        if skip.reason is Reason.SHED:
            self.context.events.record_shed()
        if skip.reason in (Reason.EXPIRED, Reason.SHED):
            self.calls.reply_all(call, deadline_exceeded(call.target.name))
        else:
            self.calls.reply_cancelled(call)

    def _answer_duplicate(self, instance: Instance, call: ActorCall) -> None:
        """Send a reply again if a broken link may have lost it."""
        client, number, outbound = call.client, call.number, self.context.outbound
        recovery = instance.recovery
        if client in outbound.kept_callers.keepers:
            self._answer_kept(instance, call)
            return

        def lost(reason: str = "the link to its node ended before the result had arrived") -> bytes:
            text = (
                f"{instance.description} may have run this call, and does not run it"
                f" twice: {reason}."
                " Call it again if that does no harm"
            )
            error = errors.ActorUnavailableError(text, actor_id=instance.actor.hex(), reason=reason)
            return outcome.error(encode_exception(error, where="actor", pid=os.getpid()))

        is_local = client not in self._reply_cache.running
        if is_local and number <= instance.handed_over.get(client, 0):
            self.calls.reply_all(call, lost("an upgrade has overtaken the result"))
        elif is_local and recovery and recovery.has_expired(call):
            self.calls.reply_all(call, lost("its caller has not asked for the result in time"))
        elif is_local and recovery and call.returns in (0, 1):
            recovery.answer((client, number, lost(), True))  # The actor may have come to this node.
        for each, result in self._reply_cache.replies_for_duplicate(
            client, number, call.returns, lost=lost
        ):
            if recovery is None:
                outbound.reply(client, each, result, True)
            else:  # The answer must not overtake the call's own reply, which may be withheld.
                recovery.answer(ReadReply(client, each, result, True))
        if call.returns == STREAMING:
            outbound.consumed(client, number, -1)

    def _answer_kept(self, instance: Instance, call: ActorCall) -> None:
        """Tell the keeper of an exited caller that a duplicate has been answered, once it has."""
        context, recovery = self.context, instance.recovery
        if instance.ended or call.client not in context.outbound.kept_callers.keepers:
            return
        with instance.lock:
            is_unfinished = instance.mailbox.is_unfinished(call.client, call.number)
        if is_unfinished:  # Its reply is reported, unless that has left a moment ago.
            self._unfinished_kept.append((instance, call))
            with context.runtime.lock:
                context.runtime.timers.set_alarm(self._recheck_kept, _now() + _UNFINISHED_RECHECK_S)
        elif recovery is None:
            context.outbound.reply(call.client, call.number, ANSWERED, False)
        else:
            recovery.answer((call.client, call.number, ANSWERED, False))

    def _recheck_kept(self) -> None:
        for _ in range(len(self._unfinished_kept)):
            self._answer_kept(*self._unfinished_kept.popleft())
        self.context.runtime.sender.flush()

    # -- Batch timers ----------------------------------------------------------------------------

    def _read_for_batch(self, instance: Instance, timer: BatchTimer) -> None:
        """Let the calls that have arrived join a batch, even if its wait is over."""
        self.context.runtime.receiver.read_pending()
        self._items.append(partial(self._on_batch_timer, instance, timer))

    def _on_batch_timer(self, instance: Instance, timer: BatchTimer) -> None:
        context, is_due = self.context, _now() >= timer.due_at
        with instance.lock:
            if not instance.mailbox.is_filling(timer.first):
                return
            if is_due:
                instance.mailbox.batch_due(timer.first)
        if is_due:
            self._resume(instance)
            return
        again = partial(self._on_batch_timer, instance, timer)
        with context.runtime.lock:
            context.runtime.timers.set_alarm(partial(context.call_soon, again), timer.due_at)

    def _resume(self, instance: Instance) -> None:
        """Have dispatch() called ahead of all other work."""
        with self.context.dequeue_lock:
            self._items.appendleft(instance)

    # -- Cancellation ----------------------------------------------------------------------------

    def cancel(
        self, client: bytes, number: int, recursive: bool, is_implicit: bool = False
    ) -> None:
        """Cancel a call. One that has not started never will (I/O thread)."""
        context = self.context
        # First, because the call may be in transit, or moving from the work queue to its mailbox.
        self.callers.cancel_early(client, number, _now())
        queued = context.queue.find_call(client, number)
        for instance in list(self._incarnations.current.values()):
            with instance.lock:
                mailbox = instance.executor.mailbox_of(instance, client, number)
                call = mailbox.cancel(client, number, is_implicit)
                if call is None:
                    continue
                if (execution := call.execution) is not None and call.is_cancelled:
                    is_late = not is_implicit and execution.abandoned_at <= _now()
                    execution.is_stop_due = is_late
                    execution.cancel(number)  # A serial actor's next call reuses the execution.
                    execution.cancel_task(partial(_confirm_cancellation, call, is_late))
                elif execution is not None:
                    execution.abandoned_at = 0.0
            if call.is_answered:
                self.calls.reply_cancelled(call)
                context.runtime.sender.flush()
            elif execution is not None and recursive and call.is_cancelled:
                execution.recursive_cancels += 1
                children = execution.children_to_cancel
                if instance.recovery is None:
                    current_task.cancel_children(context.runtime, children, is_implicit)
                else:
                    instance.recovery.cancel_children(children, is_implicit)
            if call.returns == STREAMING:
                context.runtime.connection.wake_waiters()  # It may be waiting for its consumer.
            return
        # If its mailbox has seen the early cancellation meanwhile, that has caused a reply.
        if queued is not None and not (queued.is_cancelled or queued.must_finish):
            queued.is_cancelled = queued.is_answered = True
            self.callers.early_cancels.pop((client, number), None)
            self.calls.reply_cancelled(queued)
            context.runtime.sender.flush()

    def answer_overtaken(self, deliveries: list[Delivery]) -> None:
        """Cancel the new calls whose cancellations came first, which need no turn (I/O thread)."""
        for call in chain.from_iterable(deliveries):
            if (call.client, call.number) in self.callers.early_cancels:
                instance = self._incarnations.current.get(call.actor)
                if instance is not None and instance.mailbox.is_new(call):
                    self.cancel(call.client, call.number, recursive=False, is_implicit=True)

    def cancel_own(self, actor: bytes, number: int) -> bool:
        """Cancel a call of this process to its own actor. Return True if it will never start."""
        process = self.context.runtime.connection.process
        self.callers.cancel_early(process, number, _now())
        if (instance := self._incarnations.current.get(actor)) is None:
            return False
        with instance.lock:
            return number > instance.mailbox.last_numbers.get(process, 0)

    def _blocked_since(self, call: ActorCall) -> float | None:
        """Return the arrival time of the oldest call that waits for the slot of a running one."""
        if (instance := self._incarnations.current.get(call.actor)) is None:
            return None
        with instance.lock:
            mailbox = instance.executor.mailbox_of(instance, call.client, call.number)
            calls = mailbox.waiting_behind(call)
        # The thread that would deliver them is the stream's.
        if instance.runner is None:
            calls += [each for each in self.context.queue.calls() if each.actor == call.actor]
        return min(
            (each.since for each in calls if each.since and not each.is_answered), default=None
        )

    def waiting_calls(self) -> list[ActorCall]:
        """Return the calls that have arrived and have not started (any thread)."""
        calls = self._incarnations.waiting()
        for instance in list(self._incarnations.current.values()):
            calls += instance.executor.queued(instance)
        return calls + self.context.queue.calls()


def _confirm_cancellation(call: ActorCall, is_late: bool) -> bool:
    call.is_revocable = False
    if is_late and call.execution is not None:  # A blocking wait may have raised meanwhile.
        is_due, call.execution.is_stop_due = call.execution.is_stop_due, False
        return is_due
    return call.is_cancelled
