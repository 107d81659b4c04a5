"""The worker process: receives work, runs it, sends what came of it.

What    Host joins a Runtime (this worker is a client like any driver), the work queue and the
        executors. The main thread waits for work the way a driver waits in get: it reads the
        inbox itself. The background thread answers the node: takes back, cancels, ends.
        In a worker that actors share, a thread that waits inside a method hands its place to
        another, so that the actors it waits for can run.
Never   runs user code anywhere but in the main thread, an actor's own threads or its loop.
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
"""Reasons of an EXIT that can wait."""
_ITEMS_IDLE_S = 0.05
"""A worker that has had nothing to do for so long gets no more of the last map."""


class Host:
    """One worker process."""

    def __init__(
        self, directory: str, process: bytes, begun: tuple[int, int], *, around: Around
    ) -> None:
        self.lender = Lender(self._is_awaited, self._lend)
        self.runtime = runtime = Runtime(directory, process, "worker", hooks=self._hooks())
        self.workplace = workplace = Worker(runtime, patiently(partial(Notes, *begun)), around)
        self.queue = workplace.queue
        self.classes: dict[tuple[bytes, int], TaskClass] = {}
        self.interrupts = Interrupts(runtime, workplace.wake_main)
        self.tasks = TaskRunner(workplace, self.interrupts, self.lender)
        self.actors = ActorRunner(workplace)
        self.repeatable = RepeatableCalls(workplace)
        workplace.values.next_calls = self._next_calls
        self._early: OrderedDict[tuple[bytes, int, int], None] = OrderedDict()
        """Tasks cancelled before they arrived: the lifeline overtook the inbox."""
        self._awaited: list[int] = []
        """Cancelled tasks that may come soon: the background thread reads until ours does."""
        runtime.session.served += (self._awaited,)
        self._servers = 1
        self._blocked = 0
        self._told_blocked = False
        self._blocking = threading.Lock()
        self._may_stay = False
        """Whether we end when nobody needs us any more, and not at once."""
        self._waiting_threads = 0
        """Of the user's own, that wait in get."""
        sources.set_fetch(runtime.functions.fetch)
        main_module.answer()
        runtime.connection.control_handlers.update(
            {
                messages.RECLAIM: self._on_reclaim,
                messages.INTERRUPT: self._on_interrupt,
                messages.SUPERSEDED: self._on_superseded,
                messages.EXIT: self._on_exit,
                messages.END_ACTOR: self._on_end_actor,
                messages.EVENTS_WANTED: workplace.events.send,
            }
        )
        debug_state.install(runtime, Running(workplace, self.actors).details)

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
        """Run work until told to end."""
        _global_state.set_runtime(self.runtime)
        _global_state.in_worker = True
        self.interrupts.install()
        log_prefix.install()
        breakpoint_hook.install(self.runtime)
        forked_children.watch(self.workplace, self.tasks)
        self.tasks.surroundings.watch()
        self.runtime.start()
        self.workplace.furnish()
        workplace, runtime, actors = self.workplace, self.runtime, self.actors
        items, stretch, values = self.queue.items, workplace.events.stretch, workplace.values
        values.keeper, values.wake_keeper = workplace.main_thread, workplace.stir
        unread, has_work, unfinished = (
            runtime.connection.transport.kept,
            partial(bool, items),
            log_prefix.unfinished,
        )
        while workplace.exiting is None:
            if unread and workplace.is_full:
                workplace.await_room()
                continue
            if actors.loop is not None and not workplace.shared:
                values.wake_keeper = None
                actors.loop.serve(self.perform)
                break
            if workplace.shared:
                values.wake_keeper = None
                self._serve_shared(substitute=False)
                break
            if not items:
                if values.ahead:
                    values.let_go_ahead()
                if unfinished:
                    log_prefix.finish_lines()
                if stretch.count:
                    stretch.close(time.monotonic())
                if workplace.outbound.unsent or runtime.session.outbox:
                    workplace.outbound.flush()
                    self.tasks.forget_sent()
                if values.has_more:  # Who is never idle for long would keep all there ever were.
                    values.look_through()
                    runtime.sender.flush()
                keeps = self.tasks.keeps_items or bool(values.kept) or self.repeatable.has_news
                if keeps and not runtime.receiver.wait_for_work(has_work, _ITEMS_IDLE_S):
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
                actors.run_following(item, stretch)
            workplace.linger(stretch)
        return self._finish()

    def _next_calls(self) -> list[bytes]:
        """Return the arguments of what the calling thread is to run next."""
        workplace = self.workplace
        if threading.get_ident() != workplace.main_thread:
            return []
        if self.queue.running is not None:
            return self.tasks.next_calls(_NEXT_MAX)
        if workplace.shared or self.actors.loop is not None:
            return []
        items = self.queue.items  # Others only add to its end.
        following = [items[at] for at in range(min(len(items), _NEXT_MAX))]
        return [item.arguments for item in following if type(item) is ActorCall]

    def _has_work(self) -> bool:
        return bool(self.queue.items) or self.workplace.exiting is not None

    def _finish(self) -> int:
        runtime, events = self.runtime, self.workplace.events
        runtime.sender.flush()
        # What a task has submitted would end with us, though others may have its refs.
        runtime.receiver.wait_until(lambda: not (self._may_stay and runtime.session.is_needed))
        events.stretch.close(time.monotonic())
        events.send()  # Before ACTOR_EXIT: the node ends this process when it has read that.
        self.actors.close()
        runtime.sender.flush()
        runtime.receiver.drain_outbound(DRAIN_S)
        runtime.close()
        _global_state.set_runtime(None)
        return 0

    def perform(self, item: Any) -> None:
        """Run one item of the queue."""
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
                self.workplace.values.let_go_ahead()  # See _accept().
                self.actors.stretch = None
                self.queue.items.appendleft(start)  # The loop for shared actors takes it.
                return
            if self.actors.floor is None and start.details["recovery"] in JOURNALED:
                self.actors.floor = Floor(self.workplace, self.repeatable)
        elif start.details["async"] and not (start.details["groups"] or self.actors.loop):
            # Its loop becomes this worker's main loop, and its __init__ runs on it.
            self.actors.make_loop()
            self.workplace.values.let_go_ahead()
            self.queue.items.appendleft(start)
            return
        self.actors.start(start)

    # -- shared workers --------------------------------------------------------------------------

    def _serve_shared(self, *, substitute: bool) -> None:
        """Serve sync actors; a substitute ends when the thread it stood in for is back."""
        items, runtime, workplace = self.queue.items, self.runtime, self.workplace
        stretch = None if substitute else workplace.events.stretch

        def is_awaited() -> bool:
            return self._has_work() or (substitute and self._servers > 1)

        while workplace.exiting is None:
            if workplace.is_full:
                workplace.await_room()
                continue
            if substitute and self._resigns():
                runtime.sender.flush()
                return
            if not items:
                if stretch is not None and stretch.count:
                    stretch.close(time.monotonic())
                if workplace.values.kept:
                    workplace.values.look_through(idle=True)
                if workplace.outbound.unsent or runtime.session.outbox:
                    workplace.outbound.flush()
                floor = self.actors.floor
                if floor is not None and floor.has_news:
                    if not runtime.receiver.wait_for_work(is_awaited, _ITEMS_IDLE_S):
                        floor.tell()
                    continue
                runtime.receiver.wait_for_work(is_awaited)
                continue
            self._perform_shared(stretch)
            workplace.linger()

    def _resigns(self) -> bool:
        with self._blocking:
            if self._servers == 1:
                return False
            self._servers -= 1
            return True

    def _perform_shared(self, stretch: Stretch | None) -> None:
        # Taking a call and taking its actor are one step: two threads may be at it.
        with self.workplace.order:
            try:
                item = self.queue.items.popleft()
            except IndexError:
                return
            claimed = self.actors.claim(item) if type(item) is ActorCall else None
        if type(item) is not ActorCall:
            if stretch is not None:
                stretch.close(time.monotonic())
            self.perform(item)
        elif claimed is not None:
            self.actors.run_claimed(claimed, item, stretch)

    def patience_s(self, queued: bool) -> float | None:
        """Return how long a thread waits before it is reported; None: nobody gains by knowing.

        On a node whose CPUs all wait, a task that no worker has begins only when one is lent: who
        waits for it says so at once. A call of an actor or a leased worker takes 0.1 ms, and must
        never cost those two messages.
        """
        if not self.workplace.shared and self.queue.running is None and not self.actors.holds_cpu:
            return None
        return 0.0 if queued and not self.workplace.shared else BLOCKED_AFTER_S

    def report_blocked(self, blocked: bool) -> None:
        """A thread waits in get, or runs again: tell the node when nothing else runs here."""
        if current_task.current() is None:
            # A thread of the user's own: nobody gave it a CPU, but others may wait for it.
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
        """Whether something is awaited without a thread that is known to wait for it."""
        if self.workplace.exiting is not None:
            return False
        return bool(self.runtime.session.callbacks or self._waiting_threads)

    def _lend(self) -> None:
        """Tell the node where it has changed whether all that runs here waits."""
        with self._blocking:
            running = max(1, self.actors.busy_threads())
            now = self._blocked >= running or (self.lender.is_idle and not self.workplace.shared)
            if now == self._told_blocked or not (now is False or self._has_something_to_lend()):
                return
            self._told_blocked = now
            self.runtime.sender.notify(messages.BLOCKED if now else messages.UNBLOCKED)

    def _has_something_to_lend(self) -> bool:
        """Whether the node gains by knowing: a CPU, or tasks queued behind the waiting one.

        Two messages for every wait of an actor that holds no CPU would be most of its cost.
        """
        work = self.queue.running
        if work is None:
            return self.actors.holds_cpu
        return bool(
            work.task_class.resources.get("CPU") or work.next < work.high or self.queue.items
        )

    def _report_blocked_shared(self, blocked: bool) -> None:
        if not _serves_shared.here:
            return  # On the loop or in a method's own thread: it keeps nobody from serving.
        floor = self.actors.floor
        if floor is not None and blocked:
            floor.waits()
        with self._blocking:
            self._servers += -1 if blocked else 1
            alone = self._servers == 0
            if alone:
                self._servers = 1
        if alone:
            start_thread(threading.Thread(target=self._stand_in, name="zray-server", daemon=True))
        if floor is not None and not blocked:
            floor.goes_on()

    def _stand_in(self) -> None:
        _serves_shared.here = True
        self._serve_shared(substitute=True)

    # -- what arrives ----------------------------------------------------------------------------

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

    def _accept(self, held: list[list[bytes]]) -> None:
        """A caller has taken holds for us; they are of use where serve() runs the calls."""
        workplace = self.workplace
        workplace.values.accept(held)
        if workplace.shared or self.actors.loop is not None:
            workplace.values.let_go_ahead()

    def _queue(self, items: list[Any]) -> None:
        """Queue what a message has brought, in one step with its end.

        A message whose reader an exception cuts off is obeyed once more: it runs nothing twice.
        """
        arrived = self.runtime.connection.transport.arrived
        run_all(map(called, (self.queue.items.extend, arrived.__delitem__), (items, 0)))

    def _on_run(self, sender: bytes, fields: list[Any], payloads: list[bytes]) -> None:
        client, number, spec, first, count, low, high, mode, gpus, held = fields
        key = (client, number)
        task_class = self.classes.get(key)
        if task_class is None:
            task_class = self.classes[key] = TaskClass(spec, number)
        runtime = self.runtime
        if not runtime.connection.transport.knows(client) and mode < 2:
            # A lease holder's mailbox lies beside ours.
            runtime.connection.transport.connect(
                client, f"ipc://{runtime.connection.directory}/{client.hex()}"
            )
        direct = sender != runtime.connection.node
        work = TaskRange(
            client, task_class, first, count, low, high, mode, payloads[0], gpus, direct=direct
        )
        if held:
            with runtime.lock:
                work.held = runtime.session.references.accept(held)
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
        known = list(self._early)  # In one step: another thread may add to them.
        return [
            (owner, batch, item)
            for owner, batch, item in known
            if (owner, batch) == (client, first) and low <= item < high
        ]

    # -- the lifeline (background thread) ----------------------------------------------------------

    def _on_reclaim(self, count: int | None) -> None:
        self.runtime.receiver.read_pending()
        self.tasks.held_up()  # The node would not ask where it had heard of what has ended.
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
        # Its task may be on its way by the mailbox, which nobody reads before user code returns.
        self._awaited.append(item)
        if len(self._early) > _EARLY_MAX:
            self._early.popitem(last=False)

    def _begun(self, first: int) -> int:
        """Return up to which item of a batch the running range has come, if it is of that batch."""
        running = self.interrupts.running
        return running.at() - first if running is not None else -1

    def _on_superseded(self, client: bytes, first: int, item: int) -> None:
        """Stop a task that has ended elsewhere.

        One that is not here has ended, or is still on its way: then it runs for nothing. To keep
        the word for it would stop a run that somebody asks for later.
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
            self.actors.kill(end)  # Now, not behind the calls that it is to prevent.
            self.runtime.sender.notify(messages.ACTOR_KILLED, end.actor, end.incarnation)
        else:
            self.queue.items.append(end)
        self.workplace.wake_main()

    def _on_exit(self, reason: str) -> None:
        # A task's result leaves before context.main is cleared, so an EXIT that can wait may
        # arrive while the last task still seems to run.
        self._may_stay = reason in _WHEN_DONE
        if self.runtime.connection.node_died is not None or not (
            self._may_stay or current_task.main is None
        ):
            # Nobody is left to report to, or user code is in the way: leave now.
            self.workplace.leave_now(0 if self.runtime.connection.node_died is None else 1)
        self.workplace.leave(reason or "the node asked")


class _ServesShared(threading.local):
    """Whether the calling thread serves the sync actors of a shared worker."""

    here = False


_serves_shared = _ServesShared()


def run(directory: str, process: bytes, begun: tuple[int, int], *, around: Around) -> int:
    """Be the worker ``process`` of the node in ``directory``.

    Args:
        directory: of the node.
        process: our id.
        begun: descriptor and region of the memory where we note which calls have begun.
        around: what we have around us.
    """
    _serves_shared.here = True
    return Host(directory, process, begun, around=around).serve()
