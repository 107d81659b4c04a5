"""Stops the background work of a serial actor, and saves the state that this leaves.

methods/stop_hook.py has the rules. A stop is not always the actor's end: a move may be called off,
or another actor's hook may call it. The actor then runs __zray_start__ again.
"""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from functools import partial

from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.method_names import STOP_HOOK
from zray.serialization.start_hook import START_HOOK, has_start_hook, has_stop_hook

from ..methods.background_work import work_of
from ..methods.call_executor import CallExecutor
from ..methods.instance import Instance
from ..methods.stop_hook import END_S, Stop, Stopper, run_now
from ..recovery.recorded_clocks import monotonic
from ..recovery.recovery import Recovery, recovery_of
from ..recovery.replay.hook_runner import HookRunner
from ..recovery.state_store import HasStore


class SerialStops:
    """The stops of one worker's serial actors. They run in the thread of the actor's calls."""

    def __init__(self, calls: CallExecutor, between_calls: Callable[..., None]) -> None:
        self._context, self._calls, self._between_calls = calls.context, calls, between_calls

    def _stopper(self, instance: Instance) -> Stopper:
        loops = [] if instance.loop is None else [instance.loop.asyncio_loop]
        find = partial(work_of, instance.value, loops, self._context.shared)
        retry = partial(self._context.call_soon, partial(self._retry, instance))
        return Stopper(self._context, instance.description, instance.value, find, retry)

    def _retry(self, instance: Instance) -> None:
        def stop_and_start() -> None:
            if self.stop(instance, Stop(may_refuse=True)) and instance.restart is not None:
                instance.restart()

        def wait() -> None:
            with self._context.runtime.lock:
                due_at = monotonic() + END_S
                self._context.runtime.timers.set_alarm(self._stopper(instance).retry, due_at)

        self._between_calls(instance, stop_and_start, if_busy=wait)

    def is_needed(self, instance: Instance) -> bool:
        """Return whether a serial actor has a hook to run, or work whose changes may be unsaved."""
        value = instance.value
        if not (instance.mailbox.is_serial and instance.may_stop) or isinstance(value, HasStore):
            return False
        had_tasks = instance.info.tasks is not None
        return has_stop_hook(value) or had_tasks or bool(self._stopper(instance).find())

    @calls_user_code
    def stop(self, instance: Instance, stop: Stop) -> bool:
        """Stop an actor's work and save its state. Return False if that was not needed."""
        if not self.is_needed(instance):
            return False
        recovery = _committed(instance)
        stopper, instance.is_stopping = self._stopper(instance), True
        with self._outside_calls(instance, STOP_HOOK):
            if instance.loop is None:
                is_stopped = run_now(stopper.stop(stop))
            else:
                is_stopped = instance.loop.call(partial(stopper.stop, stop))
        instance.is_stopping = is_stopped
        if is_stopped:
            instance.restart = partial(self._restart, instance, stopper.has_stopped_work)
        if recovery is not None:
            recovery.needs_setup = True
            _save(instance, recovery)
        return True

    @calls_user_code
    def _restart(self, instance: Instance, has_stopped_work: bool) -> None:
        instance.restart, instance.is_stopping = None, False
        if not (has_stopped_work and has_start_hook(instance.value)):
            return
        recovery, timers = _committed(instance), self._context.runtime.call_timers
        try:
            with self._calls.entered(_execution(instance, START_HOOK)):
                if recovery is None:
                    instance.stop_started()
                    instance.reset_transients()
                    instance.run_start_hook()
                else:
                    HookRunner(timers, instance, recovery.parts).run_again()
        except Exception as error:
            self._context.report_failure(f"{instance.class_name}.{START_HOOK}", error)
            self._context.crash(1)
        if recovery is not None:
            _save(instance, recovery)

    @contextmanager
    def _outside_calls(self, instance: Instance, hook: str) -> Generator[None]:
        recovery = recovery_of(instance)
        unjournaled = nullcontext() if recovery is None else recovery.parts.outside_journal()
        with self._calls.entered(_execution(instance, hook)), unjournaled:
            yield


def _execution(instance: Instance, hook: str) -> Execution:
    return Execution(b"", 0, f"{instance.class_name}.{hook}", instance.info)


def _committed(instance: Instance) -> Recovery | None:
    """Return an actor's journal, once the finished calls need not wait for a hook."""
    if (recovery := recovery_of(instance)) is not None and not recovery.commits.is_in_call:
        recovery.parts.checkpointer.commit()
    return recovery


def _save(instance: Instance, recovery: Recovery) -> None:
    """Have a checkpoint follow a hook, because no replay repeats it."""
    checkpointer = recovery.parts.checkpointer
    if recovery.commits.is_in_call:
        recovery.mark_unreplayable()
    elif not checkpointer.write_optional(may_postpone=False) and checkpointer.failure:
        text = "can't save what its background work has changed"
        print(f"zray: {instance.description} {text}: {checkpointer.failure}", file=sys.stderr)
