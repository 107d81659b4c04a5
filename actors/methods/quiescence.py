"""Brings an async or threaded actor to rest for an upgrade, and saves its state.

The upgrade's call is a barrier in the mailbox, and runs in a thread of its own:

1. The calls ahead of the barrier finish. So does background work that nothing would start again,
   and the consumers of queues finish their items.
2. A trial shows that the state can be saved. Up to here a failure leaves the actor as it was.
3. __ray_shutdown__ runs, and the remaining asyncio tasks are cancelled.
4. The state is saved, with everything that the background work has received until its end.
"""

import asyncio
import contextlib
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator
from concurrent.futures import Executor, Future
from typing import Any

from zray import errors
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.serialization.containers import CONTAINERS
from zray.serialization.exception_fields import one_line
from zray.serialization.start_hook import UNSET, Transient, attributes_of, has_start_hook

from .. import current_task
from ..execution_context import ExecutionContext
from .background_work import (
    describe,
    is_in_pool,
    is_running,
    live_work,
    owned_by,
    run_in_steps,
)
from .concurrency_groups import GroupLoops
from .consumers import Work, find_consumers
from .event_loop import EventLoop
from .executor import NotQuiescentError
from .instance import Instance
from .references import global_objects
from .resources import PRIMITIVES, SavedPrimitive, has_ended, held_by_loop, is_resource
from .saved_state import SavedState, codec_of, save_state
from .unfinished_work import OPEN_ENDED_S, POLL_S, some_of, unfinished_tasks, warn_of_cancelled

_STOP_S = 1.0
"""The time that cancelled tasks and signalled threads get to end."""
_START_ADVICE = "Start such work in __zray_start__, and stop it in __ray_shutdown__"


class Quiescence:
    """One attempt to stop an actor. Each wait gives up after `timeout_s` without progress."""

    def __init__(self, context: ExecutionContext, instance: Instance, timeout_s: float) -> None:
        self._context, self._instance, self._timeout_s = context, instance, timeout_s
        self._value = instance.value
        self._dropped: set[Work] = set()
        """The tasks that were cancelled although they may have had an item in progress."""

    def stop_and_save(self) -> SavedState:
        """Take the steps after await_calls() and return the state, or raise NotQuiescentError."""
        construction, hook = self._instance.construction, self._shutdown_hook()
        if construction is None and not has_start_hook(self._value):
            self._await_work()
            return self._save_while_running(is_restarted=False)[0]
        if hook is None and self._context.shared and (threads := self._threads()):
            raise NotQuiescentError(
                f"its {describe(threads[0])} would go on in the shared worker. {_START_ADVICE}"
            )
        self._await_items()
        trial, substitutes = self._save_while_running(is_restarted=True)
        self._instance.is_stopping = True
        if construction is not None:  # __init__ must bring back whatever the stop deletes.
            deleted = construction.data.difference(attributes_of(self._value))
            self._instance.construction = construction._replace(data=deleted)
        if hook is not None:  # A stop flag that the hook sets must not stop the new loop.
            flags = {name: each for name, each in self._saved().items() if type(each) is bool}
            substitutes = flags | substitutes
            self._run_shutdown_hook(hook)
        self._stop_work(waits_for_threads=hook is not None)
        if self._context.shared:
            self._close_sockets()
        try:
            return self._save(self._substitutes(is_restarted=True) | substitutes)
        except errors.ZrayError as error:
            failure = (
                f"its state can't be saved after its background work has stopped: {error}. The old"
                " class goes on with the state from just before that stop"
            )
            return trial._replace(failure=failure)

    # -- Waiting ---------------------------------------------------------------------------------

    def _wait(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        until = time.monotonic() + timeout_s
        while not is_done():
            if self._instance.ended:
                raise NotQuiescentError("it has ended")
            if time.monotonic() >= until:
                return False
            time.sleep(POLL_S)
        return True

    def await_calls(self) -> None:
        """Take step 1 for the calls, or raise NotQuiescentError."""
        instance, mailbox = self._instance, self._instance.mailbox
        left = -1

        def has_advanced() -> bool:
            with instance.lock:
                return mailbox.settle() != left

        while left:
            if not self._wait(has_advanced, self._timeout_s):
                counts = Counter(call.target.name for call in instance.running_calls())
                names = some_of([name for name, _count in counts.most_common()])
                raise NotQuiescentError(
                    f"its running calls ({names}) have not finished within {self._timeout_s:g} s."
                    " If they only take longer, raise drain_timeout. If one is a receive loop or an"
                    " open stream, or waits for a later call, end it or zray.cancel() it, upgrade,"
                    " and call it again. A loop that __zray_start__ starts needs no such step"
                )
            with instance.lock:
                left = mailbox.settle()
        if instance.ended:
            raise NotQuiescentError("it has ended")

    def _await_work(self) -> None:
        until, running = time.monotonic() + self._timeout_s, list[str]()

        def is_idle() -> bool:
            tasks, blocked = self._on_loops(self._own_tasks, max(until - time.monotonic(), _STOP_S))
            running[:] = [*map(describe, [*tasks, *self._threads()]), *blocked]
            return not running

        if not self._wait(is_idle, self._timeout_s):
            names = some_of(running)
            raise NotQuiescentError(
                f"a method has started background work ({names}) that has not ended within"
                f" {self._timeout_s:g} s, and nothing would start it again. Stop it with a call"
                f" first, or raise drain_timeout. {_START_ADVICE}"
            )

    def _await_items(self) -> None:
        def is_idle(find: Callable[[], list[Work]]) -> bool:
            tasks, blocked = self._on_loops(find, _STOP_S)
            return not (tasks or blocked or any(self._consumer_threads().values()))

        self._wait(lambda: is_idle(self._busy_tasks), self._timeout_s)
        self._wait(lambda: is_idle(self._unfinished_tasks), OPEN_ENDED_S)

    def _await_pools(self) -> None:
        """Let the executors finish their jobs, which no thread of the actor may show."""
        pools = [v for v in attributes_of(self._value).values() if isinstance(v, Executor)]
        for pool in self._unshared(pools):
            closer = threading.Thread(target=pool.shutdown, name="zray-method", daemon=True)
            start_thread(closer)
            closer.join(self._timeout_s)
            if closer.is_alive():
                self._warn(f"the unfinished jobs of its {type(pool).__name__} are lost")

    # -- Background work -------------------------------------------------------------------------

    def _loops(self) -> list[EventLoop]:
        executor = self._instance.runner
        if isinstance(executor, GroupLoops):
            return [executor.default, *executor.loops()]
        return [executor] if isinstance(executor, EventLoop) else []

    def _threads(self) -> list[Work]:
        return owned_by(self._value, live_work(()), is_shared=self._context.shared)

    def _own_tasks(self) -> list[Work]:
        return owned_by(self._value, asyncio.all_tasks(), is_shared=self._context.shared)

    def _ending_tasks(self) -> list[Work]:
        # In a dedicated worker, no task at all may change the state after it is saved.
        return self._own_tasks() if self._context.shared else [*asyncio.all_tasks()]

    def _consumer_threads(self) -> dict[Work, bool]:
        threads = live_work(())
        return find_consumers(self._threads() if self._context.shared else threads, threads)

    def _busy_tasks(self, *, with_open_ended: bool = False) -> list[Work]:
        tasks, others = self._ending_tasks(), asyncio.all_tasks()
        return unfinished_tasks(self._value, tasks, with_open_ended=with_open_ended, others=others)

    def _unfinished_tasks(self) -> list[Work]:
        return self._busy_tasks(with_open_ended=True)

    def _cancel_tasks(self) -> list[Work]:
        self._dropped.update(self._unfinished_tasks())
        tasks: list[Any] = self._ending_tasks()
        for task in tasks:
            task.cancel()
        return tasks

    def _on_loops(
        self, find: Callable[[], list[Work]], timeout_s: float
    ) -> tuple[list[Work], list[str]]:
        """Run `find` on each loop, because only a suspended task shows its variables.

        Return the tasks found, and a name for whatever blocks each loop that has not answered.
        """
        answers = {each.loop: Future[list[Work]]() for each in self._loops()}

        def answer(future: Future[list[Work]]) -> None:
            try:
                future.set_result(find())
            except Exception as error:
                future.set_exception(error)

        for loop, future in answers.items():
            with contextlib.suppress(RuntimeError):  # The actor has ended, and closed the loop.
                loop.call_soon_threadsafe(answer, future)
        self._wait(lambda: all(each.done() for each in answers.values()), timeout_s)
        tasks, blocked = list[Work](), list[str]()
        for loop, future in answers.items():
            if future.done():
                tasks += future.result()
            else:
                running = asyncio.current_task(loop)
                blocked.append("event loop callback" if running is None else describe(running))
        return tasks, blocked

    def _shutdown_hook(self) -> Any:
        return getattr(self._value, "__ray_shutdown__", None)

    def _run_shutdown_hook(self, hook: Callable[[], Any]) -> None:
        instance, has_returned = self._instance, threading.Event()
        running = Execution(b"", 0, f"{instance.class_name}.__ray_shutdown__", instance.info)

        @contextlib.contextmanager
        def noting_cancellations() -> Generator[None]:
            busy: list[Any] = self._busy_tasks()
            busy = [each for each in busy if not each.cancelling()]
            try:
                yield
            finally:
                self._dropped.update(each for each in busy if each.cancelling())

        @calls_user_code
        async def run_on_loop() -> None:
            await run_in_steps(hook, noting_cancellations)

        def ended(error: BaseException | None) -> None:
            # A hook that awaits the task which it has cancelled ends with that CancelledError.
            if error is not None and not isinstance(error, asyncio.CancelledError):
                self._context.report_failure(running.name, error)
            has_returned.set()

        @calls_user_code
        def run_in_thread() -> None:
            current_task.local.set(running)
            try:
                hook()
            except BaseException as error:
                ended(error)
            else:
                ended(None)

        if loops := self._loops():
            loops[0].start_hook(run_on_loop(), running, ended)
        else:
            start_thread(threading.Thread(target=run_in_thread, name="zray-method", daemon=True))
        if not has_returned.wait(self._timeout_s):
            self._warn(f"its __ray_shutdown__ has not returned within {self._timeout_s:g} s")

    def _stop_work(self, *, waits_for_threads: bool) -> None:
        threads = self._threads()
        tasks, blocked = self._on_loops(self._cancel_tasks, _STOP_S)
        awaited = [*tasks, *(threads if waits_for_threads else ())]
        self._wait(lambda: not any(map(is_running, awaited)), _STOP_S)
        warn_of_cancelled(self._instance.description, self._dropped)
        # An idle consumer loses nothing when it ends with its process.
        consumers = {} if self._context.shared else self._consumer_threads()
        if not any(map(is_in_pool, consumers)):
            self._await_pools()
        threads = [each for each in {*self._threads(), *consumers} if consumers.get(each, True)]
        if running := [*blocked, *map(describe, filter(is_running, [*tasks, *threads]))]:
            self._warn(
                f"its {some_of(running)} is still running, and what that receives from now on is"
                " lost. Stop it in __ray_shutdown__"
            )

    def _close_sockets(self) -> None:
        """Free the ports that the new instance needs, because a shared worker lives on."""
        for loop in self._loops()[:1]:
            for each in self._unshared(held_by_loop(attributes_of(self._value).values())):
                loop.loop.call_soon_threadsafe(each.close)

    def _unshared(self, resources: list[Any]) -> list[Any]:
        public = global_objects(type(self._value)) if resources and self._context.shared else {}
        return [each for each in resources if id(each) not in public]

    def _warn(self, text: str) -> None:
        print(f"{self._instance.description} is being upgraded, and {text}", file=sys.stderr)

    # -- Saving ----------------------------------------------------------------------------------

    def _saved(self) -> dict[str, Any]:
        """Return the attributes that neither __zray_start__ nor __getstate__ takes care of."""
        transient, state = self._instance.transient, self._value.__getstate__()
        parts = state if type(state) is tuple else (state,)
        names = {name for part in parts if type(part) is dict for name in [*part]}
        names -= {*transient.substitutes, *transient.replaced}
        return {name: each for name, each in attributes_of(self._value).items() if name in names}

    def _substitutes(self, *, is_restarted: bool) -> dict[str, Any]:
        """Return what the state has in place of the primitives and the resources."""
        construction, substitutes = self._instance.construction, dict[str, Any]()
        for name, each in self._saved().items():
            if type(each) in PRIMITIVES:
                substitutes[name] = SavedPrimitive(each)
            elif not is_resource(each):
                continue
            elif construction is not None and name in construction.attributes:
                substitutes[name] = UNSET
            elif is_restarted or has_ended(each):
                substitutes[name] = type(each)() if type(each) in CONTAINERS else None
            else:
                raise NotQuiescentError(
                    f"a method has put a {type(each).__name__} into its attribute {name!r}, and"
                    " nothing would create that again. Close it with a call first, and set the"
                    " attribute to None. Create such an attribute in __zray_start__"
                )
        return substitutes

    def _save(self, substitutes: dict[str, Any]) -> SavedState:
        transient, own = Transient(), self._instance.transient
        transient.substitutes, transient.replaced = substitutes | own.substitutes, own.replaced
        transient.shadowing = own.shadowing
        return save_state(self._instance, transient)

    def _save_while_running(self, *, is_restarted: bool) -> tuple[SavedState, dict[str, Any]]:
        """Save the state, and try again if background work changes a container meanwhile."""
        until = time.monotonic() + self._timeout_s
        substitutes: dict[str, Any] = {}
        while True:
            try:
                substitutes = self._substitutes(is_restarted=is_restarted)
                saved = self._save(substitutes)
            except NotQuiescentError:
                raise
            except Exception as error:  # It may come from the user's __getstate__.
                if "during iteration" not in str(error) or time.monotonic() >= until:
                    text = str(error) if isinstance(error, errors.ZrayError) else one_line(error)
                    reason = f"its state can't be saved: {text}{self._culprit(substitutes)}"
                    raise NotQuiescentError(reason) from None
                time.sleep(POLL_S)
                continue
            self._warn_of_dropped(substitutes)
            return saved, substitutes

    def _culprit(self, substitutes: dict[str, Any]) -> str:
        """Return advice about the first attribute that cannot be pickled, or ""."""
        codec, left_out = codec_of(self._instance), self._instance.transient.substitutes
        for name, each in attributes_of(self._value).items():
            try:
                if name not in substitutes and name not in left_out:
                    codec.dumps(each, self._value)
            except errors.SerializationError:
                return (
                    f". Clear its attribute {name!r} with a call first. Create such an attribute"
                    " in __zray_start__, or list it in __zray_transient__"
                )
        return ""

    def _warn_of_dropped(self, substitutes: dict[str, Any]) -> None:
        attributes = attributes_of(self._value)
        for name, each in substitutes.items():
            if each is None and not has_ended(attributes.get(name, ())):
                self._warn(
                    f"its attribute {name!r} becomes None, because neither __init__ nor"
                    " __zray_start__ has created it"
                )
