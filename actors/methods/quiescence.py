"""Brings an async or threaded actor to rest for an upgrade, and saves its state.

The upgrade's call is a barrier in the mailbox, and runs in a thread of its own:

1. The calls ahead of the barrier finish.
2. A trial shows that the state can be saved.
3. __zray_stop__ runs. A class without it must have no background work left (stop_hook.py). Up to
   here a failure leaves the actor in its process.
4. __ray_shutdown__ runs, and the remaining asyncio tasks are cancelled.
5. The state is saved, with everything that the background work has received until its end.

A planned stop and the end of such an actor save nothing, and take only step 3.
"""

import asyncio
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Executor
from contextlib import contextmanager
from functools import partial
from inspect import isawaitable
from typing import Any

from zray import errors
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.protocol.method_names import STOP_HOOK
from zray.serialization.containers import CONTAINERS
from zray.serialization.exception_fields import one_line
from zray.serialization.start_hook import (
    START_HOOK,
    UNSET,
    Transient,
    attributes_of,
    has_start_hook,
    has_stop_hook,
    saved_names,
)

from .. import current_task
from ..execution_context import ExecutionContext
from .background_work import Work, work_of
from .concurrency_groups import GroupLoops
from .event_loop import EventLoop
from .executor import NotQuiescentError
from .instance import Instance
from .references import global_objects
from .resources import PRIMITIVES, SavedPrimitive, has_ended, held_by_loop, is_resource
from .saved_state import SavedState, codec_of, save_state
from .stop_hook import END_S, POLL_S, Stop, Stopper, run_now, some_of


@calls_user_code
async def _call(hook: Callable[[], Any]) -> None:
    if isawaitable(result := hook()):
        await result


class Quiescence:
    """One attempt to stop an actor. Each wait gives up after `stop.timeout_s` without progress."""

    def __init__(self, context: ExecutionContext, instance: Instance, stop: Stop) -> None:
        self._context, self._instance, self._stop = context, instance, stop
        self._value, self._timeout_s = instance.value, stop.timeout_s
        self.stopper = Stopper(context, instance.description, self._value, self._work, self._retry)

    def stop_and_save(self) -> SavedState:
        """Take the steps after await_calls() and return the state, or raise NotQuiescentError."""
        instance, stopper = self._instance, self.stopper
        construction = instance.construction
        if construction is None and not (has_start_hook(self._value) or has_stop_hook(self._value)):
            self._settle()
            self._run("a stop", stopper.cancel_tasks, END_S)
            return self._save_while_running(is_restarted=not self._stop.may_refuse)[0]
        trial, substitutes = self._save_while_running(is_restarted=True)
        deleted = construction and construction.data.difference(attributes_of(self._value))
        if construction is not None:
            stopper.around_hook = partial(self._keeping_flags, substitutes)
        self._settle()
        if construction is not None:  # __init__ must bring back whatever the stop deletes.
            instance.construction = construction._replace(data=deleted or frozenset())
        if (hook := getattr(self._value, "__ray_shutdown__", None)) is not None:
            substitutes = self._flags() | substitutes  # A stop flag must not stop the new loop.
            if not self._run("__ray_shutdown__", partial(_call, hook), self._timeout_s):
                self._warn(f"its __ray_shutdown__ has not returned within {self._timeout_s:g} s")
        self._run("a stop", stopper.cancel_tasks, END_S)
        self._await_pools()
        if self._context.shared:
            self._close_sockets()
        try:
            saved = self._save(self._substitutes(is_restarted=True) | substitutes)
        except errors.ZrayError as error:
            failure = (
                f"its state can't be saved after its background work has stopped: {error}. The old"
                " class goes on with the state from just before that stop"
            )
            return trial._replace(failure=failure)
        return saved._replace(failure=self._stop.obstacle)

    def _flags(self) -> dict[str, bool]:
        return {name: each for name, each in self._saved().items() if type(each) is bool}

    @contextmanager
    def _keeping_flags(self, substitutes: dict[str, Any]) -> Generator[None]:
        """Leave a hook's stop flags out of the state, because a second __init__ resets nothing."""
        before = self._flags()
        try:
            yield
        finally:
            for name, _value in before.items() - self._flags().items():
                substitutes.setdefault(name, before[name])

    def _settle(self) -> None:
        stop, self._instance.is_stopping = self._stop, True
        limit_s = max(stop.timeout_s, stop.patience_s)
        if not self._run(STOP_HOOK, partial(self.stopper.settle, stop), limit_s):
            cause = f"its {STOP_HOOK} or its event loop is blocked after {limit_s:g} s"
            if stop.may_refuse:
                stop.refusal = cause
            else:
                self._warn(cause)
        if stop.refusal:
            self._instance.is_stopping = False
            raise NotQuiescentError(stop.obstacle)

    def stop_work(self) -> None:
        """Stop the background work, and save nothing."""
        self._instance.is_stopping = True
        self._instance.restart = self._restart
        self._run(STOP_HOOK, partial(self.stopper.stop, self._stop), self._timeout_s + END_S)

    @calls_user_code
    async def stop_before(self, shutdown_hook: Callable[[], Any] | None) -> None:
        """Stop the background work of an actor that has ended, in the thread of its loop."""
        self._instance.is_stopping = True
        await self.stopper.stop(self._stop)
        if shutdown_hook is not None:
            await _call(shutdown_hook)

    def _retry(self) -> None:
        def stop_and_start() -> None:
            instance, stop = self._instance, Stop(may_refuse=True)
            Quiescence(self._context, instance, stop).stop_work()
            if stop.refusal:
                instance.restart, instance.is_stopping = None, False
            else:
                self._restart()

        if self._instance.may_stop and not self._instance.ended:
            self._instance.is_stopping = True
            start_thread(threading.Thread(target=stop_and_start, name="zray-method", daemon=True))

    def _restart(self) -> None:
        """Start the work again after stop_work(), because the actor goes on."""
        instance = self._instance

        @calls_user_code
        async def start() -> None:
            if (hook := getattr(self._value, "__ray_shutdown__", None)) is not None:
                await _call(hook)
            instance.reset_transients()
            await instance.await_start_hook()

        instance.restart = None
        if has_start_hook(self._value):
            self._run(START_HOOK, start, self._timeout_s)
        if instance.construction is not None:
            text = "goes on after a stop, but without the work that __init__ has started"
            print(f"zray: {instance.description} {text}. Use {START_HOOK}", file=sys.stderr)
        instance.is_stopping = False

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
                names = some_of(name for name, _count in counts.most_common())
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

    def _work(self) -> list[Work]:
        return work_of(self._value, [each.loop for each in self._loops()], self._context.shared)

    def _run(self, name: str, step: Callable[[], Coroutine[Any, Any, Any]], limit_s: float) -> bool:
        """Run a step on the actor's loop, or else in a thread. Return False if it is blocked."""
        instance, has_returned = self._instance, threading.Event()
        running = Execution(b"", 0, f"{instance.class_name}.{name}", instance.info)

        def ended(error: BaseException | None) -> None:
            # A hook that awaits the task which it has cancelled ends with that CancelledError.
            if error is not None and not isinstance(error, asyncio.CancelledError):
                self._context.report_failure(running.name, error)
            has_returned.set()

        @calls_user_code
        def run_in_thread() -> None:
            current_task.local.set(running)
            try:
                run_now(step())
            except BaseException as error:
                ended(error)
            else:
                ended(None)

        if loops := self._loops():
            loops[0].start_hook(step(), running, ended)
        else:
            start_thread(threading.Thread(target=run_in_thread, name="zray-method", daemon=True))
        return self._wait(has_returned.is_set, limit_s + END_S)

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
        transient = self._instance.transient
        names = saved_names(self._value) - {*transient.substitutes, *transient.replaced}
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
        transient.may_refuse = own.may_refuse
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
