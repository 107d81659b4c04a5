"""The event loop that runs the methods of async actors.

In a dedicated worker the loop runs in the main thread and reads the transport itself, so one
iteration takes all that has arrived and sends all that has finished. It sleeps only after a read
has found nothing. In a shared worker, one thread runs the loop of all async actors. An actor with
concurrency groups has its own loops (concurrency_groups.py), and an embedding program supplies its
loop. As in Ray, an async actor's synchronous methods run on the loop too.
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
from ..multiple_returns import split_returns_async
from ..telemetry.events import CALL
from ..work_queue import ActorCall
from .call_executor import CallExecutor
from .instance import ConcurrencyGroup, Instance, Method

_BACKPRESSURE_POLL_S = 0.01
_IDLE_S = 0.05
"""The interval between evictions of pinned arguments."""
_READ_MAX = 256
"""The most messages that are read before coroutines get to run."""


class EventLoop:
    """One asyncio loop and the calls that run on it.

    Args:
        call_ended: called after each submitted call has finished.
        on_loop_exit: called with an exception that escapes the loop, such as the SystemExit of a
            user's asyncio task.
        external: a loop that is running in the calling thread; by default a new one is created.
    """

    def __init__(
        self,
        executor: CallExecutor,
        call_ended: Callable[[Instance], None],
        on_loop_exit: Callable[[BaseException], None],
        external: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._executor = executor
        self._context = executor.context
        self._call_ended = call_ended
        self._on_loop_exit = on_loop_exit
        self.loop = external or asyncio.new_event_loop()
        self.in_main_thread = False
        self._thread = threading.current_thread() if external is not None else None
        """The loop's thread, if a different thread may submit calls."""
        self.is_external = external is not None
        self.record_start = executor.record_start
        """Records that a call starts."""
        self._arrived: deque[tuple[Instance, ActorCall]] = deque()
        self._lock = threading.Lock()
        self._kicked = False
        self._flushing = False
        self._eviction_scheduled = False
        self._postponed = False
        self._stalled: list[tuple[Instance, ConcurrencyGroup]] = []
        """Groups whose next call is delayed by backpressure from callers."""
        self._running: dict[tuple[bytes, int], tuple[asyncio.Task[None], Execution]] = {}
        self._waiting: dict[tuple[bytes, int], ActorCall] = {}
        self._hooks: set[concurrent.futures.Future[None]] = set()
        """Running hooks: the loop itself keeps only weak references to its tasks."""

    # -- in the main thread ------------------------------------------------------------------------

    @calls_user_code
    def serve(self, perform: Callable[[Any], None]) -> None:
        """Run as the worker's main loop until the worker exits.

        Args:
            perform: runs an item of the work queue.
        """
        runtime = self._context.runtime
        self._perform = perform
        self.in_main_thread = True
        asyncio.set_event_loop(self.loop)
        self.loop.add_reader(runtime.connection.transport.descriptor, self._pump)
        runtime.hooks.reader_loop = ReaderLoop(self._is_on_loop, self.kick)
        self.kick()
        try:
            while self._context.exiting is None:
                try:
                    self.loop.run_forever()
                except (SystemExit, KeyboardInterrupt) as end:
                    self._on_loop_exit(end)
        finally:
            runtime.hooks.reader_loop = None
            self.loop.remove_reader(runtime.connection.transport.descriptor)
            self._cancel_tasks()  # The loop stays open for an async __ray_shutdown__.
            self.in_main_thread = False

    def _is_on_loop(self) -> bool:
        """Return whether the caller is on this loop, and if so schedule a batched flush."""
        if threading.get_ident() != self._context.main_thread:
            return False
        self.flush_soon()
        return True

    def kick(self) -> None:
        """Schedule a read (any thread), because another reader may have left messages behind."""
        if not self._kicked:
            self._kicked = True
            try:
                self.loop.call_soon_threadsafe(self._pump)
            except RuntimeError:
                return  # The loop is closed, so the worker is exiting.

    def _pump(self) -> None:
        """Read the messages that have arrived, and start their work."""
        self._kicked = False
        context = self._context
        if not context.runtime.receiver.read_pending(_READ_MAX):
            self.kick()
        items = context.queue.items
        while items and context.exiting is None and not context.is_congested:
            self._perform(items.popleft())
        if items and context.is_congested:
            self._postpone()
        if context.exiting is not None:
            self.loop.stop()
        elif context.outbound.unsent or context.runtime.session.outbox:
            self.flush_soon()

    def _postpone(self) -> None:
        """Schedule a check of whether the backpressure from callers has ended."""
        if not self._postponed:
            self._postponed = True
            self.loop.call_later(_BACKPRESSURE_POLL_S, self._resume_stalled)

    def _resume_stalled(self) -> None:
        self._postponed = False
        stalled, self._stalled = self._stalled, []
        for instance, group in stalled:
            self._start_waiting(instance, group)
        if self.in_main_thread:
            self._pump()

    # -- in a thread of its own --------------------------------------------------------------------

    def start_thread(self) -> None:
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
                self._on_loop_exit(end)
        self._cancel_tasks()
        asyncio.set_event_loop(None)
        self.loop.close()

    def stop(self) -> None:
        """Stop a loop that has its own thread, after its current callback (any thread)."""
        try:
            self.loop.call_soon_threadsafe(self.loop.stop)
        except RuntimeError:
            return  # It is already closed.

    def join(self, timeout_s: float) -> None:
        """Wait until a stopped loop is closed, unless it runs in the calling thread."""
        if self._thread not in (None, threading.current_thread()):
            self._thread.join(timeout_s)

    @calls_user_code
    def run_inside(self, function: Callable[[], None]) -> None:
        """Run a function on the loop, wait for it, and propagate its exception.

        With an external loop the function runs directly, because that loop may be waiting for this
        thread.
        """
        if self.is_external or self._thread in (None, threading.current_thread()):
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
            ended: called on the loop, with the hook's exception or None.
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
                self.kick()  # Earlier calls are in the queue.
            else:
                self._context.wake_main()

        future = asyncio.run_coroutine_threadsafe(run(), self.loop)
        self._hooks.add(future)
        future.add_done_callback(self._hooks.discard)

    @calls_user_code
    def wait_for_hooks(self) -> None:
        """Block until the started hooks have ended. Called in the main thread at worker exit."""
        for future in list(self._hooks):
            if self._thread is None:
                self.loop.run_until_complete(asyncio.wrap_future(future, loop=self.loop))
            elif not self.is_external:
                concurrent.futures.wait([future])

    # -- calls -----------------------------------------------------------------------------------

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Accept a call, which starts as soon as its group is below its limit."""
        if self._thread is None or threading.current_thread() is self._thread:
            self._admit(instance, call)
            return
        self._arrived.append((instance, call))
        with self._lock:
            kicked, self._kicked = self._kicked, True
        if not kicked:
            self.loop.call_soon_threadsafe(self._admit_arrived)

    def try_run_inline(self, instance: Instance, call: ActorCall) -> bool:
        """Run a synchronous call directly in the main thread; return False if it needs submit().

        No other call of the actor can run meanwhile, so it need not be counted.
        """
        method = instance.methods.get(call.method)
        if method is None or method.asynchronous or call.returns == STREAMING:
            return False
        if not self.in_main_thread or instance.executor is not self:
            return False
        group = instance.groups[method.group]
        if group.running >= group.limit or group.waiting or instance.ended:
            return False
        executor, running = self._executor, instance.running
        executor.record_start(instance, call)
        previous, current_task.main = current_task.main, running
        try:
            executor.execute(instance, call, running)
        finally:
            current_task.main = previous
        if self._context.exiting is not None:
            self.loop.stop()
        elif not self._flushing:
            self.flush_soon()
        return True

    def _admit_arrived(self) -> None:
        with self._lock:
            self._kicked = False
        while self._arrived:
            self._admit(*self._arrived.popleft())

    def _admit(self, instance: Instance, call: ActorCall) -> None:
        executor = self._executor
        if instance.ended:
            return
        try:
            method = instance.methods.get(call.method) or instance.method(call.method)
        except BaseException as error:
            executor.handle_error(instance, call, instance.running, "", error)
            self._finish(instance)
            return
        group = instance.groups[method.group]
        # Backpressure leaves calls waiting below the limit, and a new call must not overtake them.
        if group.running >= group.limit or group.waiting:
            group.waiting.append(call)
            self._waiting[(call.client, call.number)] = call
        else:
            self._start(instance, group, method, call)

    def _start(
        self, instance: Instance, group: ConcurrencyGroup, method: Method, call: ActorCall
    ) -> None:
        group.running += 1
        self.record_start(instance, call)
        execution = Execution(call.client, call.number, method.label, instance.place)
        if not method.asynchronous and call.returns != STREAMING:
            # A synchronous method needs no asyncio Task, which would often cost more.
            with self._executor.entered(execution):
                self._executor.execute(instance, call, execution)
            # _start_waiting() loops over a backlog. Recursion would overflow the stack.
            group.running -= 1
            self._finish(instance)
            return
        task = self.loop.create_task(self._run(instance, group, method, call, execution))
        self._running[(call.client, call.number)] = (task, execution)

    async def _run(
        self,
        instance: Instance,
        group: ConcurrencyGroup,
        method: Method,
        call: ActorCall,
        execution: Execution,
    ) -> None:
        current_task.local.set(execution)
        executor = self._executor
        started = time.monotonic()
        try:
            if call.deadline is not None:
                if executor.must_skip(call):  # Other coroutines have run since its admission.
                    return
                execution.deadline = self._context.local_deadline(call.deadline, call.since)
            await self._call_and_reply(instance, method, call, execution)
        except BaseException as error:
            # This includes a CancelledError: the caller gets it and the loop continues.
            if not instance.ended:
                executor.handle_error(instance, call, execution, method.label, error)
                executor.record_failure(call, method.label, started, error)
        else:
            ended = time.monotonic()
            executor.record_event(CALL, method.label, call.client, call.number, started, ended)
        finally:
            execution.deadline = None  # The asyncio tasks that it has created share this object.
            self._running.pop((call.client, call.number), None)
            group.running -= 1
            self._start_waiting(instance, group)
            self._finish(instance)

    @calls_user_code
    async def _call_and_reply(
        self, instance: Instance, method: Method, call: ActorCall, execution: Execution
    ) -> None:
        executor, context = self._executor, self._context
        attempts = method.retries
        while True:
            args, kwargs = executor.load(call, method)
            try:
                value = method.function(*args, **kwargs)
                if call.returns == STREAMING:
                    count = await context.streams.run_async(
                        value, call.client, call.number, method.backlog
                    )
                    executor.reply_count(call, count)
                    return
                if inspect.isawaitable(value):
                    value = await value
                if execution.is_cancelled:
                    executor.refuse_value(execution, method.label)
                break
            except method.retry_types:
                if attempts == 0 or execution.is_cancelled:
                    raise
            attempts -= 1 if attempts > 0 else 0
        if call.returns == 1:
            result = executor.values.make_outcome(value, call.client, call.number)
            is_special = result[0] != PICKLE and result[0] != BLOB
            context.outbound.reply(call.client, call.number, result, is_special)
            return
        if call.returns > 1 and hasattr(value, "__anext__"):
            yielded: list[Any] = []
            label = f"method {method.label}"
            try:
                value = await split_returns_async(value, call.returns, label, yielded=yielded)
            except Exception as error:
                if not yielded or instance.is_crash(error):
                    raise
                executor.reply_yielded(call, yielded, error, method.label)
                return
        executor.reply_parts(instance, call, value, method.label)

    def _finish(self, instance: Instance) -> None:
        self._call_ended(instance)
        if self._context.exiting is not None and self.in_main_thread:
            self.loop.stop()
        else:
            self.flush_soon()

    def _start_waiting(self, instance: Instance, group: ConcurrencyGroup) -> None:
        while group.waiting and group.running < group.limit:
            if self._context.is_congested:
                self._stalled.append((instance, group))
                self._postpone()
                return
            call = group.waiting.popleft()
            self._waiting.pop((call.client, call.number), None)
            executor = self._executor
            if instance.ended or (
                (executor.cancelled or call.deadline) and executor.must_skip(call)
            ):
                self._finish(instance)
                continue
            self._start(instance, group, instance.method(call.method), call)

    def flush_soon(self) -> None:
        """Schedule a flush for after the coroutines that are ready have run."""
        if not self._flushing:
            self._flushing = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        values = self._context.values
        if self.in_main_thread and values.pinned:
            values.evict_pins()
            if values.pinned and not self._eviction_scheduled:
                self._eviction_scheduled = True
                self.loop.call_later(_IDLE_S, self._evict_pins)
        self._context.runtime.sender.flush()

    def _evict_pins(self) -> None:
        """Flush, which also evicts the pinned arguments that have not been used."""
        self._eviction_scheduled = False
        self.flush_soon()

    # -- cancelling and ending (any thread) --------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Raise CancelledError in a running call, and return its execution."""
        entry = self._running.get((client, number))
        if entry is None:
            return None
        task, execution = entry
        execution.cancel(number)
        self.loop.call_soon_threadsafe(task.cancel)
        return execution

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        return self._waiting.get((client, number))

    def running_calls(self) -> list[tuple[asyncio.Task[None], Execution]]:
        """Return the running calls (any thread)."""
        return list(self._running.values())

    def waiting(self) -> list[ActorCall]:
        """Return the submitted calls that have not started (any thread)."""
        return [*(call for _instance, call in list(self._arrived)), *list(self._waiting.values())]

    def abandon(self, instance: Instance) -> None:
        """Cancel a killed actor's running calls and drop its waiting ones."""
        for group in instance.groups.values():
            group.waiting.clear()
        for task, execution in list(self._running.values()):
            if execution.info is instance.place:
                self.loop.call_soon_threadsafe(task.cancel)

    @calls_user_code
    def _cancel_tasks(self) -> None:
        """Cancel the remaining tasks, so that their finally clauses run."""
        remaining = asyncio.all_tasks(self.loop)
        for task in remaining:
            task.cancel()
        if remaining:
            self.loop.run_until_complete(asyncio.wait(remaining, timeout=1.0))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self._context.runtime.sender.flush()
