"""The event loop that runs the methods of async actors.

In a dedicated worker the loop runs in the main thread and reads the transport itself, so one
iteration takes all that has arrived and sends all that has finished. It sleeps only after a read
has found nothing. In a shared worker, one thread runs the loop of all async actors. An actor with
concurrency groups has its own loops (concurrency_groups.py), and an embedding program supplies its
loop. As in Ray, an async actor's synchronous methods run on the loop too.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterable
from contextvars import copy_context
from typing import Any, cast

from zray.client.actor_client import STREAMING
from zray.client.hooks import ReaderLoop
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.protocol import knobs

from .. import current_task
from ..actor_call import ActorCall
from .background_work import owned_by
from .delayed_callbacks import new_actor_loop
from .dispatcher import Dispatcher
from .instance import Instance, Method
from .mailbox import Group

_IDLE_S = 0.05
"""The interval between evictions of pinned arguments."""
_READ_MAX = knobs.tunes(256, tiny=1)
"""The most messages that are read before coroutines get to run."""


class EventLoop:
    """One asyncio loop and the calls that run on it.

    Args:
        on_loop_exit: called with an exception that escapes the loop, such as the SystemExit of a
            user's asyncio task.
        external: a loop that is running in the calling thread; by default a new one is created.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        on_loop_exit: Callable[[BaseException], None],
        external: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._dispatcher, self._calls = dispatcher, dispatcher.calls
        self._context = dispatcher.context
        self._on_loop_exit = on_loop_exit
        self.loop = external or new_actor_loop()
        self.create_unwatched = self.loop.create_task
        """Creates the task of a call, whose exception goes to its caller."""
        if external is None:
            self._context.watch_tasks(self.loop)
        self.in_main_thread = False
        self._is_serving = False
        """serve() waits for the loop to stop. A later stop would abort the cleanup."""
        self._thread = threading.current_thread() if external is not None else None
        """The loop's thread, if a different thread may deliver calls."""
        self.is_external = external is not None
        self._woken: dict[Group, Instance] = {}
        """The groups for which another thread has delivered calls."""
        self._lock = threading.Lock()
        self._kicked = False
        self._flushing = False
        self._eviction_scheduled = False
        self._tasks: dict[ActorCall, asyncio.Task[None]] = {}
        self._hooks: set[concurrent.futures.Future[None]] = set()
        """Running calls and hooks: the loop itself keeps only weak references to its tasks."""

    # -- in the main thread ------------------------------------------------------------------------

    @calls_user_code
    def serve(self, perform: Callable[[Any], None], has_stop_hook: Callable[[], bool]) -> None:
        """Run as the worker's main loop until the worker exits.

        Args:
            perform: runs an item of the work queue.
            has_stop_hook: returns whether __zray_stop__ will need the tasks after the exit.
        """
        runtime = self._context.runtime
        self._perform = perform
        self.in_main_thread = True
        self._is_serving = True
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
            self._is_serving = False
            runtime.hooks.reader_loop = None
            self.loop.remove_reader(runtime.connection.transport.descriptor)
            if not has_stop_hook():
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
        if current_task.local.get() is not None:  # It is that of the method that called kick().
            current_task.local.set(None)
        context = self._context
        if not context.runtime.receiver.read_pending(_READ_MAX):
            self.kick()
        items = context.queue.items
        while items and context.exiting is None:
            self._perform(items.popleft())
        if context.exiting is not None and self._is_serving:
            self.loop.stop()
        elif context.outbound.unsent or context.runtime.session.outbox:
            self.flush_soon()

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
            execution.task = asyncio.current_task()
            raised: BaseException | None = None
            try:
                await hook
            except BaseException as error:
                raised = error
            execution.task = None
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

    def dispatch(self, instance: Instance) -> None:
        if self._thread is None or threading.current_thread() is self._thread:
            for group in instance.mailbox.groups.values():
                self._start_calls(instance, group)
        else:
            for group in self._dispatcher.ready_groups(instance):
                self.wake(instance, group)

    def wake(self, instance: Instance, group: Group) -> None:
        """Have the loop start the calls of a group (any thread)."""
        with self._lock:
            is_first, self._woken[group] = not self._woken, instance
        if is_first:
            try:
                self.loop.call_soon_threadsafe(self._start_woken)
            except RuntimeError:
                if not instance.ended:  # Otherwise a kill has just closed the actor's own loop.
                    raise

    def _start_woken(self) -> None:
        with self._lock:
            woken, self._woken = self._woken, {}
        for group, instance in woken.items():
            self._start_calls(instance, group)

    def _start_calls(
        self, instance: Instance, group: Group, finished: ActorCall | None = None
    ) -> None:
        """Start calls until the mailbox has none for this group, or the worker exits."""
        context, take = self._context, self._dispatcher.take
        while context.exiting is None:
            call, finished = take(instance, group, finished), None
            if call is None:
                break
            method = instance.methods.get(call.method) or instance.find_method(call)
            if method is not None and (method.asynchronous or call.returns == STREAMING):
                self._tasks[call] = self.create_unwatched(self._run(instance, group, method, call))
            elif instance.variables and context.shared:  # Other actors must not see them.
                copy_context().run(self._run_with_variables, instance, call)
                finished = call
            elif instance.variables:
                self._run_with_variables(instance, call)
                finished = call
            else:
                self._run_inline(instance, call)
                finished = call
        else:
            self._dispatcher.pause(instance, group, finished)
        if context.exiting is not None and self._is_serving:
            self.loop.stop()
        elif not self._flushing and (context.outbound.unsent or context.values.pinned):
            self.flush_soon()

    def _run_with_variables(self, instance: Instance, call: ActorCall) -> None:
        instance.load_variables()
        self._run_inline(instance, call)
        instance.variables = {each: each.get(value) for each, value in instance.variables.items()}

    def _run_inline(self, instance: Instance, call: ActorCall) -> None:
        """Run a synchronous method without an asyncio task, which would often cost more."""
        if not self.in_main_thread:
            running = Execution(call.client, call.number, "", instance.info)
            with self._calls.entered(running):
                self._calls.execute(instance, call, running)
            return
        running = current_task.main = instance.running
        running.thread = self._context.main_thread
        try:
            self._calls.execute(instance, call, running)
        finally:
            current_task.main = None

    async def _run(self, instance: Instance, group: Group, method: Method, call: ActorCall) -> None:
        if call not in self._tasks:
            await asyncio.sleep(0)  # An eager task factory would recurse through a backlog.
        running = Execution(call.client, call.number, method.label, instance.info)
        running.task = self._tasks[call]
        write_back = instance.load_variables() if instance.variables else None
        current_task.local.set(running)
        try:
            may_skip = call.deadline or call.members or call.is_cancelled
            if not may_skip or self._dispatcher.recheck(instance, group, call):
                await self._calls.execute_async(instance, call, running, method)
        finally:
            if write_back is not None:
                write_back()
            running.task = None
            del self._tasks[call]
            current_task.local.set(None)  # The next synchronous methods run in this context.
            self._start_calls(instance, group, call)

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

    # -- ending ----------------------------------------------------------------------------------

    def abandon(self, instance: Instance) -> None:
        """Cancel the calls and the background tasks of an actor that has ended (any thread)."""
        for call in instance.running_calls():
            if call.execution is not None:
                call.execution.cancel_task()
        if (tasks := instance.info.tasks) and (value := instance.value) is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(self._cancel_background, value, tasks)

    def _cancel_background(self, value: Any, tasks: Iterable[asyncio.Task[Any]]) -> None:
        """Spare the tasks of a library, which the other actors of a shared worker may use."""
        running = [each for each in tasks if each.get_loop() is self.loop and not each.done()]
        for task in owned_by(value, running, is_shared=True):
            cast("asyncio.Task[Any]", task).cancel()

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
