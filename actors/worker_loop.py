"""The main loop of a worker: it receives work, runs it and sends the results.

The main thread waits for work as a driver waits in get(): it reads the transport itself. The I/O
thread handles the control channel: work stealing, cancellation and exit requests. User code runs
only in the main thread, in an actor's own threads or on its event loop.

In a shared worker, a thread that blocks inside a method starts a substitute, so that the actors
that it waits for can run.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from functools import partial
from typing import Any

from zray import _global_state
from zray.client import debug_state
from zray.client.core_worker import Runtime
from zray.client.hooks import Hooks
from zray.interrupts.atomic import called, run_all
from zray.net.retry import patiently, start_thread
from zray.options.table import JOURNALED
from zray.protocol import messages
from zray.protocol.ids import node_of
from zray.protocol.limits import BLOCKED_AFTER_S
from zray.protocol.packing import unpackb
from zray.serialization import main_module, sources
from zray.store.started_calls import Notes

from . import current_task
from .methods import exit_requests
from .methods.actor_executor import ActorRunner
from .process import forked_children
from .process.worker_process import DRAIN_S, Worker
from .replay.context_switch import Floor
from .replay.idempotent_calls import RepeatableCalls
from .runtime_env.activation import Around
from .tasks.blocked_detection import Lender
from .tasks.cancellation import Interrupts
from .tasks.task_executor import TaskRunner
from .telemetry import breakpoint_hook, log_prefix
from .telemetry.events import Stretch
from .telemetry.stack_dump import Running
from .work_queue import ActorCall, ActorEnd, ActorStart, TaskClass, TaskRange

_EARLY_MAX = 10_000
_NEXT_MAX = 64
_WHEN_DONE = ("", "max_calls")
"""The reasons for an EXIT that may wait until the worker's own tasks have finished."""
_ITEMS_IDLE_S = 0.05
"""The idle time after which a worker drops its cached map items and pinned arguments."""


class Host:
    """Connects a worker's CoreWorker, its work queue and its executors."""

    def __init__(
        self, directory: str, process: bytes, started_region: tuple[int, int], *, around: Around
    ) -> None:
        self.lender = Lender(self._is_awaited, self._lend)
        self.runtime = runtime = Runtime(directory, process, "worker", hooks=self._hooks())
        self.workplace = context = Worker(
            runtime, patiently(partial(Notes, *started_region)), around
        )
        self.queue = context.queue
        self.classes: dict[tuple[bytes, int], TaskClass] = {}
        self.interrupts = Interrupts(runtime, context.wake_main)
        self.tasks = TaskRunner(context, self.interrupts, self.lender)
        self.actors = ActorRunner(context)
        self.repeatable = RepeatableCalls(context)
        context.values.next_calls = self._next_calls
        self._early: OrderedDict[tuple[bytes, int, int], None] = OrderedDict()
        """Tasks that were cancelled before they arrived: the control channel overtook them."""
        self._awaited: list[int] = []
        """Cancelled tasks that may arrive soon. The I/O thread reads until the main thread does."""
        runtime.session.served += (self._awaited,)
        self._servers = 1
        self._blocked = 0
        self._told_blocked = False
        self._blocking = threading.Lock()
        self._may_stay = False
        """Whether the exit waits until no other process depends on this one."""
        self._waiting_threads = 0
        """The number of the user's own threads that are blocked in get()."""
        sources.set_fetch(runtime.functions.fetch)
        main_module.answer()
        runtime.connection.control_handlers.update(
            {
                messages.RECLAIM: self._on_reclaim,
                messages.INTERRUPT: self._on_interrupt,
                messages.SUPERSEDED: self._on_superseded,
                messages.EXIT: self._on_exit,
                messages.END_ACTOR: self._on_end_actor,
                messages.EVENTS_WANTED: context.events.send,
            }
        )
        debug_state.install(runtime, Running(context, self.actors).details)

    def _hooks(self) -> Hooks:
        # The lambdas look up parts that are built on the runtime, and so do not exist yet.
        return Hooks(
            on_work=self._on_message,
            before_flush=lambda: self.workplace.outbound.gather(),
            on_blocked=self.report_blocked,
            blocked_after_s=self.patience_s,
            on_awaited=self.lender.awaits,
            on_resumed=self.lender.resumes,
            on_results_delayed=lambda: self.tasks.held_up(),
            on_tick=lambda: self.tasks.long_tasks.look(),
            send_reports=lambda: self.workplace.events.send(),
            execution=current_task.current,
            on_submitted=lambda number: current_task.note_child(self.runtime, number),
            call_idempotent=lambda *call: self.repeatable.call(*call),
            on_job=lambda job: self.workplace.join_job(job),
        )

    # -- the main loop ---------------------------------------------------------------------------

    def serve(self) -> int:
        """Run work until the worker must exit, and return the exit status."""
        _global_state.set_runtime(self.runtime)
        _global_state.in_worker = True
        self.interrupts.install()
        log_prefix.install()
        breakpoint_hook.install(self.runtime)
        forked_children.watch(self.workplace, self.tasks)
        self.tasks.surroundings.watch()
        self.runtime.start()
        self.workplace.furnish()
        context, runtime, actors = self.workplace, self.runtime, self.actors
        items, span, values = self.queue.items, context.events.stretch, context.values
        values.keeper, values.wake_keeper = context.main_thread, context.stir
        unread, has_work, unfinished = (
            runtime.connection.transport.kept,
            partial(bool, items),
            log_prefix.unfinished,
        )
        while context.exiting is None:
            if unread and context.is_full:
                context.await_room()
                continue
            if actors.loop is not None and not context.shared:
                values.wake_keeper = None
                actors.loop.serve(self.perform)
                break
            if context.shared:
                values.wake_keeper = None
                self._serve_shared(substitute=False)
                break
            if not items:
                if values.ahead:
                    values.let_go_ahead()
                if unfinished:
                    log_prefix.finish_lines()
                if span.count:
                    span.close(time.monotonic())
                if context.outbound.unsent or runtime.session.outbox:
                    context.outbound.flush()
                    self.tasks.forget_sent()
                if values.has_more:  # Otherwise a worker that is never idle would pin them all.
                    values.look_through()
                    runtime.sender.flush()
                has_cached = self.tasks.keeps_items or bool(values.kept) or self.repeatable.has_news
                if has_cached and not runtime.receiver.wait_for_work(has_work, _ITEMS_IDLE_S):
                    self.repeatable.tell()
                    self.tasks.let_go()
                    values.look_through(idle=True)
                    runtime.sender.flush()
                runtime.receiver.wait_for_work(has_work)
                continue
            try:
                item = items.popleft()
            except IndexError:
                continue
            if self._awaited:
                self._awaited.clear()
            self.perform(item)
            if items and type(item) is ActorCall:
                actors.run_following(item, span)
            context.linger(span)
        return self._finish()

    def _next_calls(self) -> list[bytes]:
        """Return the arguments of the calls that the calling thread will run next."""
        context = self.workplace
        if threading.get_ident() != context.main_thread:
            return []
        if self.queue.running is not None:
            return self.tasks.next_calls(_NEXT_MAX)
        if context.shared or self.actors.loop is not None:
            return []
        items = self.queue.items  # Other threads only append.
        following = [items[at] for at in range(min(len(items), _NEXT_MAX))]
        return [item.arguments for item in following if type(item) is ActorCall]

    def _has_work(self) -> bool:
        return bool(self.queue.items) or self.workplace.exiting is not None

    def _finish(self) -> int:
        runtime, events = self.runtime, self.workplace.events
        runtime.sender.flush()
        # Tasks submitted from here would die with this process, though others may hold their refs.
        runtime.receiver.wait_until(lambda: not (self._may_stay and runtime.session.is_needed))
        events.stretch.close(time.monotonic())
        events.send()  # Before ACTOR_EXIT, after which the node kills this process.
        self.actors.close()
        runtime.sender.flush()
        runtime.receiver.drain_outbound(DRAIN_S)
        runtime.close()
        _global_state.set_runtime(None)
        return 0

    def perform(self, item: Any) -> None:
        if type(item) is ActorCall:
            self.actors.call(item)
        elif type(item) is TaskRange:
            self.tasks.run(item)
        elif type(item) is ActorStart:
            self._start_actor(item)
        elif type(item) is ActorEnd:
            self.actors.end(item)

    def _start_actor(self, start: ActorStart) -> None:
        exit_requests.watch()
        self.runtime.allow_pipelining()
        if start.details["isolation"] == "shared":
            if not self.workplace.shared:
                self.workplace.shared = True
                self.workplace.values.let_go_ahead()  # See _accept_transfer().
                self.actors.stretch = None
                self.queue.items.appendleft(start)  # _serve_shared() will take it.
                return
            if self.actors.floor is None and start.details["recovery"] in JOURNALED:
                self.actors.floor = Floor(self.workplace, self.repeatable)
        elif start.details["async"] and not (start.details["groups"] or self.actors.loop):
            # The actor's event loop becomes the worker's main loop, and runs __init__ too.
            self.actors.make_loop()
            self.workplace.values.let_go_ahead()
            self.queue.items.appendleft(start)
            return
        self.actors.start(start)

    # -- shared workers --------------------------------------------------------------------------

    def _serve_shared(self, *, substitute: bool) -> None:
        """Serve sync actors. A substitute returns after the thread that it replaced resumes."""
        items, runtime, context = self.queue.items, self.runtime, self.workplace
        span = None if substitute else context.events.stretch

        def is_awaited() -> bool:
            return self._has_work() or (substitute and self._servers > 1)

        while context.exiting is None:
            if context.is_full:
                context.await_room()
                continue
            if substitute and self._resigns():
                runtime.sender.flush()
                return
            if not items:
                if span is not None and span.count:
                    span.close(time.monotonic())
                if context.values.kept:
                    context.values.look_through(idle=True)
                if context.outbound.unsent or runtime.session.outbox:
                    context.outbound.flush()
                switcher = self.actors.floor
                if switcher is not None and switcher.has_news:
                    if not runtime.receiver.wait_for_work(is_awaited, _ITEMS_IDLE_S):
                        switcher.tell()
                    continue
                runtime.receiver.wait_for_work(is_awaited)
                continue
            self._perform_shared(span)
            context.linger()

    def _resigns(self) -> bool:
        with self._blocking:
            if self._servers == 1:
                return False
            self._servers -= 1
            return True

    def _perform_shared(self, span: Stretch | None) -> None:
        # Dequeuing a call and claiming its actor must be atomic, because two threads may serve.
        with self.workplace.order:
            try:
                item = self.queue.items.popleft()
            except IndexError:
                return
            claimed = self.actors.claim(item) if type(item) is ActorCall else None
        if type(item) is not ActorCall:
            if span is not None:
                span.close(time.monotonic())
            self.perform(item)
        elif claimed is not None:
            self.actors.run_claimed(claimed, item, span)

    def patience_s(self, queued: bool) -> float | None:
        """Return how long a thread may block before that is reported, or None for never.

        If all of a node's CPUs are held by blocked tasks, a queued task starts only after one is
        released, so a wait for a queued task is reported at once. An actor call or a leased task
        takes 0.1 ms, and must not cost the two extra messages.
        """
        if not self.workplace.shared and self.queue.running is None and not self.actors.holds_cpu:
            return None
        return 0.0 if queued and not self.workplace.shared else BLOCKED_AFTER_S

    def report_blocked(self, blocked: bool) -> None:
        """Record that a thread blocks or resumes, and notify the node if all are blocked."""
        if current_task.current() is None:
            # A thread that the user started holds no CPU, but the task may be waiting for it.
            with self._blocking:
                self._waiting_threads += 1 if blocked else -1
            if blocked:
                self.lender.awaits()
            else:
                self.lender.resumes()
            return
        if self.workplace.shared:
            self._report_blocked_shared(blocked)
            return
        with self._blocking:
            self._blocked += 1 if blocked else -1
        if not blocked:
            self.lender.resumes()
        self._lend()

    def _is_awaited(self) -> bool:
        """Return whether a result is awaited although no task thread is known to be blocked."""
        if self.workplace.exiting is not None:
            return False
        return bool(self.runtime.session.callbacks or self._waiting_threads)

    def _lend(self) -> None:
        """Send BLOCKED or UNBLOCKED to the node if the worker's state has changed."""
        with self._blocking:
            running = max(1, self.actors.busy_threads())
            is_blocked = self._blocked >= running or (
                self.lender.is_idle and not self.workplace.shared
            )
            if is_blocked == self._told_blocked or not (
                is_blocked is False or self._has_something_to_lend()
            ):
                return
            self._told_blocked = is_blocked
            self.runtime.sender.notify(messages.BLOCKED if is_blocked else messages.UNBLOCKED)

    def _has_something_to_lend(self) -> bool:
        """Return whether blocking frees anything: a CPU, or tasks queued after the blocked one.

        For an actor that holds no CPU, two messages for every wait would be most of its cost.
        """
        work = self.queue.running
        if work is None:
            return self.actors.holds_cpu
        return bool(
            work.task_class.resources.get("CPU") or work.next < work.high or self.queue.items
        )

    def _report_blocked_shared(self, blocked: bool) -> None:
        if not _serves_shared.here:
            return  # An event loop or a pool thread blocks no other actor.
        switcher = self.actors.floor
        if switcher is not None and blocked:
            switcher.waits()
        with self._blocking:
            self._servers += -1 if blocked else 1
            alone = self._servers == 0
            if alone:
                self._servers = 1
        if alone:
            start_thread(threading.Thread(target=self._stand_in, name="zray-server", daemon=True))
        if switcher is not None and not blocked:
            switcher.goes_on()

    def _stand_in(self) -> None:
        _serves_shared.here = True
        self._serve_shared(substitute=True)

    # -- Incoming messages -----------------------------------------------------------------------

    def _on_message(self, sender: bytes, message: list[Any], payloads: list[bytes]) -> None:
        _version, kind, _payload_count, *fields = message
        if kind == messages.CALL:
            (rows, incarnation), now = fields, time.monotonic()
            if payloads and node_of(sender) == self.runtime.connection.node:
                self._accept(unpackb(payloads[0]))
            self._queue([ActorCall(sender, row, incarnation, now) for row in rows])
        elif kind == messages.RUN:
            self._on_run(sender, fields, payloads)
        elif kind == messages.START_ACTOR:
            (actors,) = fields
            self._queue([ActorStart(row) for row in actors])
        elif kind == messages.CONSUMED:
            self.workplace.outbound.consumed(sender, *fields)

    def _accept(self, transferred: list[list[bytes]]) -> None:
        """Accept transferred references. Only serve()'s own loop can use them; others drop them."""
        context = self.workplace
        context.values.accept(transferred)
        if context.shared or self.actors.loop is not None:
            context.values.let_go_ahead()

    def _queue(self, items: list[Any]) -> None:
        """Queue a message's work and consume the message, in one atomic step.

        An interrupted message is handled again, and this ensures that nothing runs twice.
        """
        arrived = self.runtime.connection.transport.arrived
        run_all(map(called, (self.queue.items.extend, arrived.__delitem__), (items, 0)))

    def _on_run(self, sender: bytes, fields: list[Any], payloads: list[bytes]) -> None:
        client, number, spec, first, count, low, high, mode, gpus, transferred = fields
        key = (client, number)
        task_class = self.classes.get(key)
        if task_class is None:
            task_class = self.classes[key] = TaskClass(spec, number)
        runtime = self.runtime
        if not runtime.connection.transport.knows(client) and mode < 2:
            # A lease holder is on this node, so its socket is in the same directory.
            runtime.connection.transport.connect(
                client, f"ipc://{runtime.connection.directory}/{client.hex()}"
            )
        direct = sender != runtime.connection.node
        work = TaskRange(
            client, task_class, first, count, low, high, mode, payloads[0], gpus, direct=direct
        )
        if transferred:
            with runtime.lock:
                work.held = runtime.session.references.accept(transferred)
        early = self._cancelled_early(client, first, low, high) if self._early else ()
        if early:
            work.cancelled = {item for _, _, item in early}
        self._queue([work])
        for _, _, item in early:
            self.tasks.cancel_waiting(work, item)
            self._early.pop((client, first, item), None)

    def _cancelled_early(
        self, client: bytes, first: int, low: int, high: int
    ) -> list[tuple[bytes, int, int]]:
        known = list(self._early)  # An atomic copy: another thread may add entries.
        return [
            (owner, batch, item)
            for owner, batch, item in known
            if (owner, batch) == (client, first) and low <= item < high
        ]

    # -- The control channel (I/O thread) --------------------------------------------------------

    def _on_reclaim(self, count: int | None) -> None:
        self.runtime.receiver.read_pending()
        self.tasks.held_up()  # The node may be asking only because results are unsent.
        rows = self.queue.take_back(count)
        self.runtime.sender.notify(messages.RECLAIMED, rows)

    def _on_interrupt(self, client: bytes, first: int, item: int, recursive: bool) -> None:
        runtime = self.runtime
        runtime.receiver.read_pending()
        work = self.queue.cancel(client, first, item, self._begun(first))
        if work is not None:
            self.tasks.cancel_waiting(work, item)
            return
        execution = self.interrupts.request(client, first + item)
        if execution is not None:
            if recursive:
                current_task.cancel_children(runtime, execution.unwanted)
            return
        self.actors.cancel(client, first + item, recursive)
        self._early[(client, first, item)] = None
        # The task may be in the transport, which is otherwise not read while user code runs.
        self._awaited.append(item)
        if len(self._early) > _EARLY_MAX:
            self._early.popitem(last=False)

    def _begun(self, first: int) -> int:
        """Return the index of the running task, relative to the batch that starts at `first`."""
        running = self.interrupts.running
        return running.at() - first if running is not None else -1

    def _on_superseded(self, client: bytes, first: int, item: int) -> None:
        """Stop a task that another attempt has finished.

        A task that is not here has either finished or is in flight, and then runs in vain.
        Remembering the message for it could stop a later, legitimate attempt.
        """
        self.runtime.receiver.read_pending()
        self.queue.supersede(client, first, item)
        if self.queue.cancel(client, first, item, self._begun(first)) is None:
            execution = self.interrupts.request(client, first + item)
            if execution is not None:
                current_task.cancel_children(self.runtime, execution.unwanted)

    def _on_end_actor(self, actor: bytes, incarnation: int, killed: bool) -> None:
        self.runtime.receiver.read_pending()
        end = ActorEnd(actor, incarnation, killed=bool(killed))
        if end.killed:
            self.actors.kill(end)  # Now, ahead of the queued calls that it must prevent.
            self.runtime.sender.notify(messages.ACTOR_KILLED, end.actor, end.incarnation)
        else:
            self.queue.items.append(end)
        self.workplace.wake_main()

    def _on_exit(self, reason: str) -> None:
        # A task's result is sent before current_task.main is cleared, so a graceful EXIT may arrive
        # while the last task still appears to be running.
        self._may_stay = reason in _WHEN_DONE
        if self.runtime.connection.node_died is not None or not (
            self._may_stay or current_task.main is None
        ):
            # The node is dead or user code is running, so exit immediately.
            self.workplace.leave_now(0 if self.runtime.connection.node_died is None else 1)
        self.workplace.leave(reason or "the node asked")


class _ServesShared(threading.local):
    """Whether the calling thread serves the sync actors of a shared worker."""

    here = False


_serves_shared = _ServesShared()


def run(directory: str, process: bytes, started_region: tuple[int, int], *, around: Around) -> int:
    """Run as the worker `process` of the node in `directory`, and return the exit status.

    Args:
        started_region: the descriptor and region of the memory that records started calls.
    """
    _serves_shared.here = True
    return Host(directory, process, started_region, around=around).serve()
