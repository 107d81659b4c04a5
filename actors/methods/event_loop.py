"""The event loop of a worker's async actors.

What    In a worker of its own, an async actor's loop runs in the main thread and reads the
        worker's messages itself: one wake takes all that has arrived and sends all that is done.
        In a shared worker one thread runs the loop of all async actors; one with concurrency
        groups has loops of its own (concurrency_groups.py). In a program that serves objects they
        run on the loop that it has.
Never   blocks while a coroutine could run (methods that are not async run on it, too, as in Ray),
        or leaves a message unread: it sleeps only after a read has found nothing.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from zray.client.actor_client import STREAMING
from zray.client.hooks import ReaderLoop
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.protocol.outcome import BLOB, PICKLE

from .. import current_task
from ..multiple_returns import parts_of_async
from ..telemetry.events import CALL
from ..work_queue import ActorCall
from .call_executor import CallRunner
from .instance import Group, Instance, Method

_ROOM_S = 0.01
_IDLE_S = 0.05
"""Between two looks at the arguments that are kept for the next call."""
_READ_MAX = 256
"""Messages read at a time before coroutines get their turn."""


class EventLoop:
    """One asyncio loop and the calls that run on it.

    Args:
        runner: of the calls.
        call_ended: told of each that was taken and has ended.
        ended_by: told what has left the loop itself: SystemExit of a task that user code started.
        given: the loop that runs in the calling thread; None: make one.
    """

    def __init__(
        self,
        runner: CallRunner,
        call_ended: Callable[[Instance], None],
        ended_by: Callable[[BaseException], None],
        given: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._runner = runner
        self._workplace = runner.workplace
        self._call_ended = call_ended
        self._ended_by = ended_by
        self.loop = given or asyncio.new_event_loop()
        self.in_main_thread = False
        self._thread = threading.current_thread() if given is not None else None
        """Of the loop, where another one may take the calls."""
        self.is_given = given is not None
        self.begins = runner.begins
        """Notes that a call begins."""
        self._arrived: deque[tuple[Instance, ActorCall]] = deque()
        self._lock = threading.Lock()
        self._kicked = False
        self._flushing = False
        self._will_look = False
        self._postponed = False
        self._stalled: list[tuple[Instance, Group]] = []
        """Groups whose next call was not begun because of callers who do not read."""
        self._running: dict[tuple[bytes, int], tuple[asyncio.Task[None], Execution]] = {}
        self._waiting: dict[tuple[bytes, int], ActorCall] = {}
        self._hooks: set[concurrent.futures.Future[None]] = set()
        """Running hooks: the loop itself keeps only weak references to its tasks."""

    # -- in the main thread ------------------------------------------------------------------------

    @calls_user_code
    def serve(self, perform: Callable[[Any], None]) -> None:
        """Be the worker's main loop until the worker ends.

        Args:
            perform: runs an item of the queue.
        """
        runtime = self._workplace.runtime
        self._perform = perform
        self.in_main_thread = True
        asyncio.set_event_loop(self.loop)
        self.loop.add_reader(runtime.connection.transport.descriptor, self._pump)
        runtime.hooks.reader_loop = ReaderLoop(self._is_mine, self.kick)
        self.kick()
        try:
            while self._workplace.exiting is None:
                try:
                    self.loop.run_forever()
                except (SystemExit, KeyboardInterrupt) as end:
                    self._ended_by(end)
        finally:
            runtime.hooks.reader_loop = None
            self.loop.remove_reader(runtime.connection.transport.descriptor)
            self._cancel_tasks()  # The loop stays open for an async __ray_shutdown__.
            self.in_main_thread = False

    def _is_mine(self) -> bool:
        """Whether the caller is on this loop: what it has to send leaves with the others' soon."""
        if threading.get_ident() != self._workplace.main_thread:
            return False
        self.flush_soon()
        return True

    def kick(self) -> None:
        """Look for messages soon (any thread): somebody else has read, and may have left some."""
        if not self._kicked:
            self._kicked = True
            try:
                self.loop.call_soon_threadsafe(self._pump)
            except RuntimeError:
                return  # The loop is closed: the worker ends.

    def _pump(self) -> None:
        """Read what has arrived, and begin it."""
        self._kicked = False
        workplace = self._workplace
        if not workplace.runtime.receiver.read_pending(_READ_MAX):
            self.kick()
        items = workplace.queue.items
        while items and workplace.exiting is None and not workplace.is_full:
            self._perform(items.popleft())
        if items and workplace.is_full:
            self._postpone()
        if workplace.exiting is not None:
            self.loop.stop()
        elif workplace.outbound.unsent or workplace.runtime.session.outbox:
            self.flush_soon()

    def _postpone(self) -> None:
        """Callers do not read what they are sent: look in a moment whether more may begin."""
        if not self._postponed:
            self._postponed = True
            self.loop.call_later(_ROOM_S, self._look_again)

    def _look_again(self) -> None:
        self._postponed = False
        stalled, self._stalled = self._stalled, []
        for instance, group in stalled:
            self._begin_waiting(instance, group)
        if self.in_main_thread:
            self._pump()

    # -- in a thread of its own --------------------------------------------------------------------

    def start_thread(self) -> None:
        """Run the loop of a shared worker's async actors."""
        self._thread = threading.Thread(target=self._run_thread, name="zray-loop", daemon=True)
        start_thread(self._thread)

    @calls_user_code
    def _run_thread(self) -> None:
        asyncio.set_event_loop(self.loop)
        while not self.loop.is_closed():
            try:
                self.loop.run_forever()
                break
            except (SystemExit, KeyboardInterrupt) as end:
                self._ended_by(end)
        self._cancel_tasks()
        asyncio.set_event_loop(None)
        self.loop.close()

    def stop(self) -> None:
        """End the loop of a thread of ours when what runs lets it (any thread)."""
        try:
            self.loop.call_soon_threadsafe(self.loop.stop)
        except RuntimeError:
            return  # It is closed.

    def join(self, timeout_s: float) -> None:
        """Wait until a loop that was stopped is closed, unless it is that of the calling thread."""
        if self._thread not in (None, threading.current_thread()):
            self._thread.join(timeout_s)

    @calls_user_code
    def run_inside(self, function: Callable[[], None]) -> None:
        """Run a function on the loop and wait for it; raises what it raises.

        Only on a loop of ours: that of a program may itself be waiting for this thread.
        """
        if self.is_given or self._thread in (None, threading.current_thread()):
            function()
            return
        done: concurrent.futures.Future[None] = concurrent.futures.Future()

        @calls_user_code
        def run() -> None:
            try:
                function()
            except BaseException as error:
                done.set_exception(error)
            else:
                done.set_result(None)

        self.loop.call_soon_threadsafe(run)
        done.result()

    def start_hook(
        self,
        hook: Coroutine[Any, Any, None],
        execution: Execution,
        ended: Callable[[BaseException | None], None],
    ) -> None:
        """Start an async __init__ or __ray_shutdown__ (any thread).

        Args:
            hook: the coroutine.
            execution: its context.
            ended: called on the loop, with the exception of the hook or None.
        """

        @calls_user_code
        async def run() -> None:
            current_task.local.set(execution)
            raised: BaseException | None = None
            try:
                await hook
            except BaseException as error:
                raised = error
            ended(raised)
            if self.in_main_thread:
                self.kick()  # Calls that came before are in the queue.
            else:
                self._workplace.wake_main()

        future = asyncio.run_coroutine_threadsafe(run(), self.loop)
        self._hooks.add(future)
        future.add_done_callback(self._hooks.discard)

    @calls_user_code
    def wait_for_hooks(self) -> None:
        """Block until the started hooks have ended. Called in the main thread at worker exit."""
        for future in list(self._hooks):
            if self._thread is None:
                self.loop.run_until_complete(asyncio.wrap_future(future, loop=self.loop))
            elif not self.is_given:
                concurrent.futures.wait([future])

    # -- calls -----------------------------------------------------------------------------------

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Take a call; it begins when its group has room."""
        if self._thread is None or threading.current_thread() is self._thread:
            self._admit(instance, call)
            return
        self._arrived.append((instance, call))
        with self._lock:
            kicked, self._kicked = self._kicked, True
        if not kicked:
            self.loop.call_soon_threadsafe(self._take)

    def runs_at_once(self, instance: Instance, call: ActorCall) -> bool:
        """Run a call in the main thread that has nothing to wait for; False: submit it.

        Nothing else of its actor runs before it has ended, so nobody need count it.
        """
        method = instance.methods.get(call.method)
        if method is None or method.asynchronous or call.returns == STREAMING:
            return False
        if not self.in_main_thread or instance.executor is not self:
            return False
        group = instance.groups[method.group]
        if group.running >= group.limit or group.waiting or instance.ended:
            return False
        runner, running = self._runner, instance.running
        runner.begins(instance, call)
        was, current_task.main = current_task.main, running
        try:
            runner.execute(instance, call, running)
        finally:
            current_task.main = was
        if self._workplace.exiting is not None:
            self.loop.stop()
        elif not self._flushing:
            self.flush_soon()
        return True

    def _take(self) -> None:
        with self._lock:
            self._kicked = False
        while self._arrived:
            self._admit(*self._arrived.popleft())

    def _admit(self, instance: Instance, call: ActorCall) -> None:
        runner = self._runner
        if instance.ended:
            return
        try:
            method = instance.methods.get(call.method) or instance.method(call.method)
        except BaseException as error:
            runner.failed(instance, call, instance.running, "", error)
            self._ended(instance, None)
            return
        group = instance.groups[method.group]
        if group.running >= group.limit:
            group.waiting.append(call)
            self._waiting[(call.client, call.number)] = call
        else:
            self._begin(instance, group, method, call)

    def _begin(self, instance: Instance, group: Group, method: Method, call: ActorCall) -> None:
        group.running += 1
        self.begins(instance, call)
        execution = Execution(call.client, call.number, method.label, instance.place)
        if not method.asynchronous and call.returns != STREAMING:
            # Nothing to wait for: a Task would cost more than most such methods.
            with self._runner.entered(execution):
                self._runner.execute(instance, call, execution)
            self._ended(instance, group)
            return
        task = self.loop.create_task(self._run(instance, group, method, call, execution))
        self._running[(call.client, call.number)] = (task, execution)

    async def _run(
        self,
        instance: Instance,
        group: Group,
        method: Method,
        call: ActorCall,
        execution: Execution,
    ) -> None:
        current_task.local.set(execution)
        runner = self._runner
        began = time.monotonic()
        try:
            await self._answer(method, call, execution)
        except BaseException as error:
            # A CancelledError of ours ends here too: the caller is told, the loop goes on.
            if not instance.ended:
                runner.failed(instance, call, execution, method.label, error)
                runner.ran_badly(call, method.label, began, error)
        else:
            ended = time.monotonic()
            runner.ran(CALL, method.label, call.client, call.number, began, ended)
        finally:
            self._running.pop((call.client, call.number), None)
            self._ended(instance, group)

    @calls_user_code
    async def _answer(self, method: Method, call: ActorCall, execution: Execution) -> None:
        runner, workplace = self._runner, self._workplace
        attempts = method.retries
        while True:
            args, kwargs = runner.values.load_arguments(call.arguments, method.writable)
            try:
                value = method.function(*args, **kwargs)
                if call.returns == STREAMING:
                    count = await workplace.streams.run_async(
                        value, call.client, call.number, method.backlog
                    )
                    runner.reply_count(call, count)
                    return
                if inspect.isawaitable(value):
                    value = await value
                if execution.is_cancelled:
                    runner.refuse_value(execution, method.label)
                break
            except method.retry_types:
                if attempts == 0 or execution.is_cancelled:
                    raise
            attempts -= 1 if attempts > 0 else 0
        if call.returns == 1:
            found = runner.values.make_outcome(value, call.client, call.number)
            is_special = found[0] != PICKLE and found[0] != BLOB
            workplace.outbound.reply(call.client, call.number, found, is_special)
            return
        if call.returns > 1 and hasattr(value, "__anext__"):
            yielded: list[Any] = []
            what = f"method {method.label}"
            try:
                value = await parts_of_async(value, call.returns, what, yielded=yielded)
            except Exception as error:
                if not yielded:
                    raise
                runner.reply_yielded(call, yielded, error, method.label)
                return
        runner.reply_parts(call, value, method.label)

    def _ended(self, instance: Instance, group: Group | None) -> None:
        if group is not None:
            group.running -= 1
            self._begin_waiting(instance, group)
        self._call_ended(instance)
        if self._workplace.exiting is not None and self.in_main_thread:
            self.loop.stop()
        else:
            self.flush_soon()

    def _begin_waiting(self, instance: Instance, group: Group) -> None:
        while group.waiting and group.running < group.limit:
            if self._workplace.is_full:
                self._stalled.append((instance, group))
                self._postpone()
                return
            call = group.waiting.popleft()
            self._waiting.pop((call.client, call.number), None)
            runner = self._runner
            if instance.ended or (runner.cancelled and runner.was_cancelled(call)):
                self._call_ended(instance)
                continue
            self._begin(instance, group, instance.method(call.method), call)

    def flush_soon(self) -> None:
        """Send what is done when the coroutines that can run have run."""
        if not self._flushing:
            self._flushing = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        values = self._workplace.values
        if self.in_main_thread and values.kept:
            values.look_through()
            if values.kept and not self._will_look:
                self._will_look = True
                self.loop.call_later(_IDLE_S, self._look_through)
        self._workplace.runtime.sender.flush()

    def _look_through(self) -> None:
        """Calls may have ended: what none has used twice in a row is let go."""
        self._will_look = False
        self.flush_soon()

    # -- cancelling and ending (any thread) --------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Cancel a call that runs: CancelledError where it awaits."""
        found = self._running.get((client, number))
        if found is None:
            return None
        task, execution = found
        execution.cancel(number)
        self.loop.call_soon_threadsafe(task.cancel)
        return execution

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        """Return a call that has been taken and has not begun."""
        return self._waiting.get((client, number))

    def runs(self) -> list[tuple[asyncio.Task[None], Execution]]:
        """Return the calls that have begun and not ended (any thread)."""
        return list(self._running.values())

    def waiting(self) -> list[ActorCall]:
        """Return the calls that wait for room in their group (any thread)."""
        return [*(call for _instance, call in list(self._arrived)), *list(self._waiting.values())]

    def abandon(self, instance: Instance) -> None:
        """The actor was killed: cancel what runs, forget what waits."""
        for group in instance.groups.values():
            group.waiting.clear()
        for task, execution in list(self._running.values()):
            if execution.place is instance.place:
                self.loop.call_soon_threadsafe(task.cancel)

    @calls_user_code
    def _cancel_tasks(self) -> None:
        """Cancel the remaining tasks, so that their finally clauses run."""
        left = asyncio.all_tasks(self.loop)
        for task in left:
            task.cancel()
        if left:
            self.loop.run_until_complete(asyncio.wait(left, timeout=1.0))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self._workplace.runtime.sender.flush()
