"""The actors that live in this worker: their births, their calls, their ends.

What    One instance per actor; calls of one caller in the order sent, duplicates dropped by the
        caller's number. Synchronous methods run in the thread that takes the calls, which is the
        main thread but in a shared worker; threaded and async actors have an executor.
Never   starts an actor twice, or lets an exception of user code end the worker.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorExit
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.options.table import JOURNALED
from zray.protocol import messages, outcome
from zray.protocol.ids import number_of, owner_of
from zray.serialization.exceptions import encode_exception
from zray.store.journal import DIGESTS_MAX

from .. import current_task
from ..execution_context import LINGER_S, Workplace
from ..replay.context_switch import Floor
from ..replay.recovery import Recovery
from ..telemetry import log_prefix
from ..telemetry.events import CALL, Stretch
from ..work_queue import ActorCall, ActorEnd, ActorStart, captured
from .call_executor import CallRunner
from .concurrency_groups import GroupLoops
from .event_loop import EventLoop
from .incarnations import Lives
from .instance import Executor, Instance
from .thread_pool import Threads

_REMEMBERED_MAX = 10_000
_TOGETHER_MAX = DIGESTS_MAX - 1
Life = tuple[bytes, int]
"""An actor, and which of its incarnations."""
_now = time.monotonic


class ActorRunner:
    """The actors of one worker."""

    def __init__(self, workplace: Workplace) -> None:
        self.workplace = workplace
        self.calls = CallRunner(workplace, self._exit)
        self.threads = Threads(self.calls, self.call_ended)
        self.loop: EventLoop | None = None
        """Of async actors, from the first of them on."""
        self.stretch: Stretch | None = workplace.events.stretch
        """Of calls that the main thread runs as they come; None in a shared worker, where
        other threads may take its place."""
        self.holds_cpu = False
        """Whether the actor of this (unshared) worker has a CPU it could lend out."""
        self.lives: Lives[Instance] = Lives()
        self.instances = self.lives.here
        self._notes = workplace.notes
        self._answers = workplace.outbound.answers
        self._far = self._answers.running
        self._turns = threading.Lock()
        self.floor: Floor | None = None
        """Where several actors with journals live here."""
        self._begins: set[Life] = set()
        """Those of them that are being made."""
        self._killed: set[Life] = set()
        """Those that were killed, and may write their journals until what they run has ended."""
        self._unborn: dict[Life, ActorEnd | None] = {}
        """Those whose async __init__ runs on the loop, and their end where that came early."""

    def make_loop(self, given: asyncio.AbstractEventLoop | None = None) -> EventLoop:
        """Make the loop of this worker's async actors, or take the one that runs here."""
        self.loop = EventLoop(self.calls, self.call_ended, self.ended_by, given)
        return self.loop

    # -- birth -----------------------------------------------------------------------------------

    def start(self, start: ActorStart) -> None:
        """Make the instance, put calls that came before it first in the queue, report."""
        life = (start.actor, start.incarnation)
        if self.floor is None:
            if self.lives.may_begin(start):
                self._start(start)
            return
        with self._turns:
            self._begins.add(life)
        if self.lives.may_begin(start):
            self._start(start)
        with self._turns:
            self._begins.discard(life)
        self._tell_killed(life)

    def _start(self, start: ActorStart) -> None:
        workplace = self.workplace
        owner, endpoint = start.owner
        if endpoint:
            workplace.runtime.connection.transport.connect(owner, endpoint)
        instance = Instance(start)
        workplace.runtime.hooks.check_wait = self._refuse_self_wait
        self.holds_cpu = bool(start.details["resources"].get("CPU"))
        workplace.runtime.job.captured_group = captured(instance.place.group)
        began = _now()
        if self.stretch is not None:
            self.stretch.close(began)  # Or it would last until this __init__ has ended.
        raised = None
        try:
            workplace.show_held(start.details["resources"], start.details["gpus"])
            self._choose_executor(instance)
            make = partial(self._make, instance, start)
            if isinstance(instance.executor, (EventLoop, GroupLoops)):
                instance.executor.run_inside(make)
            else:
                make()
        except BaseException as error:
            raised = error
        if instance.birth is None or self.loop is None:
            self._born(instance, start, began, raised)
            return
        self._unborn[start.actor, start.incarnation] = None
        born = partial(self._born, instance, start, began)
        self.loop.start_hook(instance.birth, instance.running, born)

    def _born(
        self, instance: Instance, start: ActorStart, began: float, raised: BaseException | None
    ) -> None:
        """__init__ has ended: run what waits for that, and tell the node."""
        workplace, error, exits = self.workplace, None, None
        if isinstance(raised, SystemExit) and instance.recovery is None and not workplace.shared:
            exits = raised  # It ends in good order, as when a method does so.
        elif raised is not None:
            error = self._died_in_init(raised, instance)
            instance.error = outcome.error(error)
            self._close_journal(instance)
            instance.recovery = None
        else:
            instance.names_itself()
        self.calls.ran(
            CALL,
            f"{instance.class_name}.__init__",
            owner_of(start.actor),
            number_of(start.actor),
            began,
            _now(),
            failed=error is not None,
        )
        with workplace.order:
            older = self.instances.get(start.actor)
            if older is not None:
                self._abandon(older)  # What tells of its end is still on the way.
            early = self.lives.begin(instance)
            # Ahead of what came later, before another thread can take that.
            workplace.queue.items.extendleft(reversed(early or ()))
            interrupted = instance.recovery and instance.recovery.log.interrupted
            if early is not None and interrupted:
                workplace.queue.items.appendleft(interrupted)
        end = self._unborn.pop((start.actor, start.incarnation), None)
        if end is not None:
            workplace.queue.items.append(end)  # Behind the calls that it came behind.
        if early is None:
            instance.ended = True
            self._close_journal(instance)
            return
        with workplace.runtime.lock:
            workplace.runtime.session.outbox.message(
                workplace.runtime.connection.node,
                messages.ACTOR_STARTED,
                [[start.actor, start.incarnation, instance.error]],
            )
        workplace.outbound.started()
        if exits is not None:
            self._exit(instance, f"{instance.class_name}.__init__", exits)

    def _refuse_self_wait(self, keys: Sequence[int | bytes], timeout_s: float | None) -> None:
        """Raise if a method waits for a call to its own actor, which is queued behind it."""
        running = current_task.main
        if running is None or not running.place.is_serial:
            return
        routes = self.workplace.runtime.session.actors.by_number
        for key in keys:
            route = routes.get(key) if type(key) is int else None
            if route is None or route.actor != running.place.actor_id:
                continue
            if threading.get_ident() != self.workplace.main_thread:
                return  # The actor goes on while a thread of its own waits.
            if key not in (running.children or ()):
                continue  # An earlier method made this call, and its reply may be on the way.
            text = (
                f"deadlock: {running.name} waits for a call to its own actor, which cannot start"
                " before this method returns. Call the method on self, return the ObjectRef, or"
                " make the actor async"
            )
            if timeout_s is None:
                raise errors.DeadlockError(text)
            raise errors.GetTimeoutError(text, timeout_s=timeout_s)

    def _choose_executor(self, instance: Instance) -> None:
        details = instance.details
        if details["async"]:
            if details["groups"] and not (self.loop and self.loop.is_given):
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
        loop = EventLoop(self.calls, self.call_ended, self.ended_by)
        loop.begins = self._begins_in_turn
        return loop

    def _begins_in_turn(self, instance: Instance, call: ActorCall) -> None:
        with self._turns:
            self.calls.begins(instance, call)

    def _no_such_method(self, instance: Instance, call: ActorCall, error: BaseException) -> None:
        self.calls.failed(instance, call, instance.running, "", error)
        self.call_ended(instance)

    def _make(self, instance: Instance, start: ActorStart) -> None:
        running = instance.running
        running.name = f"{instance.class_name}.__init__"
        running.client, running.number = start.owner[0], 0
        with self.calls.entered(running):
            if instance.details.get("recovery") in JOURNALED:
                # Before the class is here: its module may take functions that are recorded.
                instance.recovery = Recovery(self.workplace, instance, self._exit, floor=self.floor)
            # What __init__ leaves to the loop runs later, as a part of this actor.
            before = current_task.local.set(running)
            try:
                with self._on_floor(instance):
                    self._give_value(instance, start)
            finally:
                current_task.local.reset(before)

    def _give_value(self, instance: Instance, start: ActorStart) -> None:
        cls = self.workplace.load_code(start.class_id)

        @calls_user_code
        def make() -> Any:
            load = self.workplace.values.load_arguments
            args, kwargs = load(start.arguments, instance.writable)
            if not inspect.iscoroutinefunction(getattr(cls, "__init__", None)):
                return cls(*args, **kwargs)
            # What a call of the class does, but that the loop runs __init__.
            value = cls.__new__(cls, *args, **kwargs)
            instance.birth = value.__init__(*args, **kwargs)
            return value

        if instance.recovery is None:
            instance.value = make()
        else:
            with log_prefix.silent() if instance.incarnation else nullcontext():
                instance.recovery.begin(cls, make, start)

    @contextmanager
    def _on_floor(self, instance: Instance) -> Iterator[None]:
        """Give the process to an actor with a journal, where it is not the only one."""
        floor = self.floor
        if floor is None or instance.recovery is None or not floor.take(instance.recovery):
            yield
            return
        try:
            yield
        finally:
            floor.leave()

    def _died_in_init(self, error: BaseException, instance: Instance) -> bytes:
        if isinstance(error, errors.ReplayError):
            if instance.recovery is not None:
                instance.recovery.keep_failed()
            return encode_exception(error, where=instance.class_name, pid=os.getpid())
        if isinstance(error, errors.RuntimeEnvSetupError):
            # What the installer says is what its callers need, not where we have raised it.
            return encode_exception(error, where=instance.class_name, pid=os.getpid())
        name = f"{instance.class_name}.__init__"
        report = errors.TaskError.from_exception(
            error,
            function_name=name,
            pid=os.getpid(),
            node_id=self.workplace.runtime.connection.node.hex(),
        )
        reason = f"its {name} raised {report.summary}"
        text = f"{instance.described} is dead: {reason}\n\n{report.traceback_text}"
        died = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        died.__cause__ = error
        return encode_exception(died, where=name, pid=os.getpid())

    # -- calls -----------------------------------------------------------------------------------

    def call(self, call: ActorCall) -> None:
        """Run one call, or hand it to its actor's executor."""
        instance = self.lives.of(call)
        if instance is None or not self._admit(instance, call):
            return
        if instance.recovery is not None:
            current_task.main = instance.running
            try:
                instance.recovery.executor.run(call, self.stretch)
                if instance.recovery.log.pending:
                    self._run_on(instance, call.client)
            finally:
                current_task.main = None
            return
        if instance.executor is not None:
            if self.loop is None or not self.loop.runs_at_once(instance, call):
                self._hand_over(instance, call)
            return
        self._notes.numbers[instance.places[call.client]] = call.number  # As begins() does.
        current_task.main = instance.running
        try:
            self.calls.execute(instance, call, instance.running, self.stretch)
        finally:
            current_task.main = None

    def run_following(self, before: ActorCall, stretch: Stretch) -> None:
        """Run the calls that follow one of the same caller, as long as its result may wait.

        What was looked at for that one is so for them: the looks cost more than a quick call. For
        the main thread of a worker that has one actor.
        """
        workplace, calls, client = self.workplace, self.calls, before.client
        instance, outbound = self.instances.get(before.actor), workplace.outbound
        if instance is None or not instance.runs_plainly(client) or not outbound.unsent:
            return
        until = min(outbound.since + outbound.linger_s, stretch.began + LINGER_S)
        items, last, far = workplace.queue.items, instance.last, self._far.get(client)
        begun, place = self._notes.numbers, instance.places[client]
        workplace.runtime.timers.arm_late()  # The next one may take long.
        while items and _now() < until and not instance.ended and workplace.exiting is None:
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
            if far is not None:
                far[number] = None
            if not calls.cancelled or not calls.was_cancelled(call):
                begun[place] = number
                current_task.main = instance.running
                try:
                    calls.execute(instance, call, instance.running, stretch)
                finally:
                    current_task.main = None

    def _run_on(self, instance: Instance, client: bytes) -> None:
        """Run the calls behind one whose results may wait as well, as long as they are like it.

        What was looked at for that one is so for them: a journal costs less than these looks.
        """
        workplace, cancelled = self.workplace, self.calls.cancelled
        items = workplace.queue.items
        written: deque[ActorCall] = instance.recovery.log.pending
        last, far, stretch = instance.last, self._far.get(client), self.stretch
        run, until = instance.recovery.executor.run, workplace.may_wait_until()
        while written and _now() < until and workplace.exiting is None:
            call = written[0]
            if call.client != client or call.number <= last[client] or items[0] is not call:
                return
            if cancelled and (client, call.number) in cancelled:
                return
            items.popleft()
            last[client] = call.number
            if far is not None:
                far[call.number] = None
            run(call, stretch)

    def _admit(self, instance: Instance, call: ActorCall) -> bool:
        """Whether this call is to run: not a duplicate, not cancelled, no failed __init__."""
        client, number = call.client, call.number
        if client not in instance.places:  # A life before this one may have known it.
            instance.places[client] = self._notes.open(instance.actor, client)
            self._answers.met(client)
        if call.oldest is not None:
            if not instance.takes_late(call):
                self._answer_again(instance, call)
                return False
        elif number <= instance.last.get(client, 0):
            self._answer_again(instance, call)
            return False
        else:
            instance.last[client] = number
        if self._far and client in self._far:
            self._far[client][number] = None
        if not self.workplace.runtime.connection.transport.knows(client):
            self._connect(client)
        if instance.error is not None:
            return False  # The node tells all who call it, when its name is free.
        if not self.calls.cancelled or not self.calls.was_cancelled(call):
            return True
        if instance.recovery is not None:
            instance.recovery.executor.skip(call, cancelled=True)
        return False

    def _answer_again(self, instance: Instance, call: ActorCall) -> None:
        """A duplicate: its outcome is on the way or was delivered, if no link has ended since."""
        if instance.recovery is not None:
            instance.recovery.executor.skip(call, cancelled=False)
            if instance.recovery.executor.resend(call):
                return
        client, number, outbound = call.client, call.number, self.workplace.outbound

        def lost() -> bytes:
            reason = "the link to its node ended before the result had arrived"
            text = (
                f"{instance.described} may have run this call, and does not run it twice: {reason}."
                " Call it again if that does no harm"
            )
            error = errors.ActorUnavailableError(text, actor_id=instance.actor.hex(), reason=reason)
            return outcome.error(encode_exception(error, where="actor", pid=os.getpid()))

        for each, found in self._answers.again(client, number, call.returns, lost=lost):
            outbound.reply(client, each, found, True)
        if call.returns == STREAMING:
            outbound.consumed(client, number, -1)

    def _connect(self, client: bytes) -> None:
        """Open the way back to a caller: its mailbox lies beside ours."""
        runtime = self.workplace.runtime
        runtime.connection.transport.connect(
            client, f"ipc://{runtime.connection.directory}/{client.hex()}"
        )

    def claim(self, call: ActorCall) -> Instance | None:
        """In a shared worker: take the actor for this call, or queue the call behind another.

        The caller holds the order lock, and runs what it has claimed with run_claimed().
        """
        instance = self.lives.of(call)
        if instance is None:
            return None
        # Who has a journal looks when it is the call's turn: what it finds is to be written.
        if instance.recovery is None and not self._admit(instance, call):
            return None
        if instance.executor is not None:
            self._hand_over(instance, call)
            return None
        with self._turns:
            if instance.busy:
                instance.waiting.append(call)
                return None
            instance.busy = not instance.ended
        if instance.recovery is not None:
            self._claim_following(instance, call)
        return instance if instance.busy else None

    def _claim_following(self, instance: Instance, call: ActorCall) -> None:
        """Take the calls of the same actor that follow: its journal has them in one record."""
        items, waiting = self.workplace.queue.items, instance.waiting
        while items and len(waiting) < _TOGETHER_MAX:
            following = items[0]
            if type(following) is not ActorCall or following.actor != call.actor:
                return
            if following.incarnation != call.incarnation:
                return
            waiting.append(following)
            items.popleft()

    def _hand_over(self, instance: Instance, call: ActorCall) -> None:
        assert instance.executor is not None
        with self._turns:
            instance.outstanding += 1
        instance.executor.submit(instance, call)

    def run_claimed(self, instance: Instance, call: ActorCall, stretch: Stretch | None) -> None:
        """Run a call and those that have queued up behind it meanwhile."""
        running: ActorCall | None = call
        while running is not None:
            if instance.recovery is None:
                self.calls.begins(instance, running)
                with self.calls.entered(instance.running):
                    self.calls.execute(instance, running, instance.running, stretch)
            else:
                self._run_on_floor(instance, running, stretch)
            self.workplace.linger(stretch, more=bool(instance.waiting))
            with self._turns:
                if instance.ended:
                    instance.waiting.clear()
                running = instance.waiting.popleft() if instance.waiting else None
                instance.busy = running is not None
        if instance.ending:
            self._end_now(instance, b"")
        if instance.ended and instance.recovery is not None:
            self._close_journal(instance)
            self._tell_killed((instance.actor, instance.incarnation))

    def _run_on_floor(self, instance: Instance, call: ActorCall, stretch: Stretch | None) -> None:
        floor = self.floor
        assert floor is not None
        floor.take(instance.recovery)
        try:
            with self.calls.entered(instance.running):
                if not instance.ended and self._admit(instance, call):
                    instance.recovery.executor.run(call, stretch)
        finally:
            floor.leave()

    # -- cancelling --------------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int, recursive: bool) -> None:
        """Cancel a call: one that has not begun never does (background thread)."""
        workplace = self.workplace
        execution = self._cancel_running(client, number)
        if execution is not None:
            if recursive:
                current_task.cancel_children(workplace.runtime, execution.unwanted)
            return
        call = workplace.queue.find_call(client, number) or self._find_waiting(client, number)
        self.calls.cancelled[(client, number)] = call is not None
        if len(self.calls.cancelled) > _REMEMBERED_MAX:
            self.calls.cancelled.popitem(last=False)
        if call is not None:
            self.calls.reply_cancelled(call)
            workplace.runtime.sender.flush()

    def _cancel_running(self, client: bytes, number: int) -> Execution | None:
        for execution in [
            current_task.main,
            *(each.running for each in self.instances.values() if each.busy),
        ]:
            if execution is not None and (execution.client, execution.at()) == (client, number):
                execution.cancel(number)
                return execution
        found = (each.cancel(client, number) for each in self._executors())
        return next(filter(None, found), None)

    def _find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        for instance in list(self.instances.values()):
            for call in list(instance.waiting):
                if call.number == number and call.client == client:
                    return call
        found = (each.find_waiting(client, number) for each in self._executors())
        return next(filter(None, found), None)

    def waiting_calls(self) -> list[ActorCall]:
        """Return the calls that have been taken and have not begun (any thread)."""
        behind = [call for each in list(self.instances.values()) for call in list(each.waiting)]
        taken = [call for each in self._executors() for call in each.waiting()]
        return [*behind, *self.lives.waiting(), *taken]

    def _executors(self) -> list[Executor]:
        return [self.threads, *self.loops()]

    def loops(self) -> list[EventLoop]:
        """Return the loops of async actors here (any thread)."""
        found = [] if self.loop is None else [self.loop]
        for instance in list(self.instances.values()):
            if isinstance(instance.executor, GroupLoops):
                found += instance.executor.loops()
        return found

    def busy_threads(self) -> int:
        """Return how many threads run methods beside the main one."""
        groups = [
            group
            for instance in list(self.instances.values())
            if isinstance(instance.executor, GroupLoops)
            for group in instance.groups.values()
        ]
        return self.threads.busy + sum(group.running > 0 for group in groups)

    # -- ends ------------------------------------------------------------------------------------

    def kill(self, end: ActorEnd) -> None:
        """The actor of a shared worker was killed: begin no more of its calls."""
        instance = self.lives.meant_by(end)
        life = (end.actor, end.incarnation)
        if instance is not None:
            self._abandon(instance)
        if self.floor is None:
            return
        with self._turns:
            self._killed.add(life)
            if life in self._begins or (instance is not None and instance.busy):
                return  # What runs is in its journal.
        if instance is not None:
            self._close_journal(instance)
        self._tell_killed(life)

    def _tell_killed(self, life: Life) -> None:
        """Nothing of a life runs any more: if it was killed, the next one may begin."""
        with self._turns:
            if life not in self._killed:
                return
            self._killed.discard(life)
        self.workplace.runtime.sender.notify(messages.ACTOR_EXIT, life[0], b"")

    def _close_journal(self, instance: Instance) -> None:
        if self.floor is not None and instance.recovery is not None:
            self.floor.ended(instance.recovery)

    def end(self, end: ActorEnd) -> None:
        """No handle is left."""
        instance = self.lives.meant_by(end)
        if instance is None:
            life = (end.actor, end.incarnation)
            if life in self._unborn:
                self._unborn[life] = end
            return
        if instance.outstanding or instance.busy:
            instance.ending = True  # The last of them ends it.
        else:
            self._end_now(instance, b"")

    def _abandon(self, instance: Instance) -> None:
        """What has not begun in this life is not to run in it."""
        self._drop(instance, b"")
        if instance.executor is not None:
            instance.executor.abandon(instance)

    def call_ended(self, instance: Instance) -> None:
        """An executor has ended a call."""
        with self._turns:
            instance.outstanding -= 1
            last = instance.ending and instance.outstanding == 0
        if last:
            self._end_now(instance, b"")

    def ended_by(self, error: BaseException) -> None:
        """SystemExit has left a task that user code started on the loop: whose, nobody knows."""
        if isinstance(error, SystemExit) and not self.workplace.shared:
            for instance in list(self.instances.values()):
                self._exit(instance, "a task of its event loop", error)
        else:
            traceback.print_exception(error)

    def _exit(self, instance: Instance, label: str, error: SystemExit) -> None:
        """A method has called exit_actor() or sys.exit(): with a status that is a crash."""
        if not (isinstance(error, ActorExit) or error.code in (None, 0) or self.workplace.shared):
            self.workplace.crash(error.code if isinstance(error.code, int) else 1)
        what = str(error) if isinstance(error, ActorExit) else f"sys.exit({error.code!r})"
        self.dismiss(instance, f"it ended itself: {what} in {label}", where=label)

    def dismiss(self, instance: Instance, reason: str, *, where: str) -> None:
        """End an actor: calls of it that have no outcome fail with this reason."""
        text = f"{instance.described} is dead: {reason}; {instance.advice}"
        died = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        self._end_now(instance, outcome.error(encode_exception(died, where=where)))

    def _end_now(self, instance: Instance, cause: bytes) -> None:
        if instance.ended:
            return
        self._drop(instance, cause)
        workplace = self.workplace

        def report() -> None:
            workplace.runtime.sender.flush()
            workplace.runtime.sender.notify(messages.ACTOR_EXIT, instance.actor, cause)

        if workplace.shared:
            with self._on_floor(instance):
                loop = self._shut_down(instance, then=report)
            if loop is None:
                report()
            if not instance.busy:
                self._close_journal(instance)
        else:
            workplace.leave(f"actor {instance.class_name} has ended")

    def _drop(self, instance: Instance, cause: bytes) -> None:
        instance.ended = True
        self.lives.over(instance, cause, stays=not self.workplace.shared)
        if self.workplace.shared:
            for place in instance.places.values():
                self._notes.close(place)

    @calls_user_code
    def _shut_down(
        self, instance: Instance, then: Callable[[], None] | None = None
    ) -> EventLoop | None:
        """Run __ray_shutdown__, then drop the instance so that its __del__ runs.

        An async hook is only started, on the actor's own loop. This method then returns that loop,
        which calls `then` after the hook.
        """
        executor = instance.executor
        running = Execution(b"", 0, f"{instance.class_name}.__ray_shutdown__", instance.place)
        value, instance.value = instance.value, None
        instance.methods.clear()  # They hold the instance.
        hook: Any = getattr(value, "__ray_shutdown__", None)

        def stop_executor() -> None:
            if isinstance(executor, GroupLoops):
                executor.close()
            elif executor is self.threads:
                self.threads.abandon(instance)

        def ended(error: BaseException | None) -> None:
            if error is not None:
                self.workplace.tell_failure(running.name, error)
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
                self.workplace.tell_failure(running.name, error)
        return None

    def close(self) -> None:
        """The worker ends in good order: the actor's last moment, then word to the node."""
        instances = list(self.instances.values())
        for instance in instances:
            if instance.error is None and (loop := self._shut_down(instance)) is not None:
                loop.wait_for_hooks()
        self.workplace.run_exit_functions()
        for instance in instances:
            if instance.ended:
                self.workplace.runtime.sender.notify(
                    messages.ACTOR_EXIT, instance.actor, self.lives.cause(instance.actor)
                )


@calls_user_code
async def _await_hook(hook: Callable[[], Awaitable[object]]) -> None:
    await hook()
