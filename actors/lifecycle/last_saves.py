"""The last step of a planned stop: the idle actors of a worker stop their background work.

The node polls, so each call of advance() starts what is due. A journaled actor that gets another
call starts its work again, and is stopped once more. An actor without a journal takes no call then.
"""

import time
from collections.abc import Callable
from functools import partial
from threading import Thread

from zray.client.task_context import Execution
from zray.net.retry import start_thread
from zray.protocol.method_names import STOP_HOOK
from zray.serialization.start_hook import has_stop_hook

from ..actor_call import ActorCall
from ..methods.background_work import describe
from ..methods.executor import RunningCall
from ..methods.instance import Instance
from ..methods.quiescence import Quiescence
from ..methods.stop_hook import Stop, report_ended, some_of
from ..recovery.recovery import recovery_of
from .actor_executor import ActorExecutor

_now = time.monotonic


class _RunningHook(RunningCall):
    """Reports the hook of a single actor as a call, because it may wait for a held one."""

    def __init__(self, instance: Instance) -> None:
        execution = Execution(b"", 0, f"{instance.class_name}.{STOP_HOOK}", instance.info)
        execution.started_at, self.has_returned = _now(), False
        super().__init__(instance, ActorCall(b"", 0, b"", 1, STOP_HOOK, 1, b""), execution)

    @property
    def is_finished(self) -> bool:
        return self.has_returned


class LastSaves:
    """The stops of one worker's actors. Its methods run in the thread that dequeues work."""

    def __init__(self, actors: ActorExecutor) -> None:
        self._actors, self._context = actors, actors.context
        self.hooks: dict[Instance, RunningCall] = {}
        """Those that are running (any thread)."""
        self.stopped: set[Instance] = set()
        """The actors for which this hold has begun a stop."""
        self.refuses = False
        self._shard_stop: Stop | None = None

    @property
    def has_work(self) -> bool:
        """Whether an actor has yet to stop."""
        return self._shard_stop is not None or any(map(self._is_needed, self._instances()))

    def _instances(self) -> list[Instance]:
        return [each for each in [*self._actors.instances.values()] if not each.ended]

    def _is_needed(self, instance: Instance) -> bool:
        if (shard := self._actors.shard) is not None:
            return shard.stops.is_needed
        if instance.recovery is not None:
            return self._actors.stops.is_needed(instance)
        if not instance.may_stop or instance in self.stopped:
            return False
        is_own = type(instance.value).__module__.startswith("zray.")
        return has_stop_hook(instance.value) or bool(not is_own and self._work_of(instance))

    def _work_of(self, instance: Instance) -> str:
        stopper = Quiescence(self._context, instance, Stop(False)).stopper
        return some_of(map(describe, stopper.find()))

    def advance(self, stop_s: float, *, may_refuse: bool) -> None:
        stop = Stop(may_refuse, stop_s, deadline=_now() + stop_s)
        for instance in self._instances():
            if self._actors.shard is not None:
                self._advance_shard(instance, stop)
            elif instance.executor.is_idle(instance) and self._is_needed(instance):
                self.stopped.add(instance)
                self._stop(instance, stop)

    def _advance_shard(self, instance: Instance, stop: Stop) -> None:
        shard = self._actors.shard
        assert shard is not None
        if self._shard_stop is None and (self.refuses or not shard.stops.is_needed):
            return
        self.stopped.add(instance)
        self._shard_stop = stop = self._shard_stop or stop
        if shard.stops.advance(stop, awaits_calls=True):
            self._shard_stop, self.refuses = None, bool(stop.refusal)
            shard.commit()
            shard.parts.checkpointer.sync_copies()

    def _stop(self, instance: Instance, stop: Stop) -> None:
        if instance.recovery is None and not has_stop_hook(instance.value):
            cause = f"its class has no {STOP_HOOK}"  # Its work may go on until the process ends.
            report_ended(instance.description, self._work_of(instance), cause)
        elif instance.mailbox.is_serial:
            self._run(instance, partial(self._stop_serial, instance, stop))
        else:
            self._run(instance, Quiescence(self._context, instance, stop).stop_work)

    def _stop_serial(self, instance: Instance, stop: Stop) -> None:
        self._actors.stops.stop(instance, stop)
        if (recovery := recovery_of(instance)) is not None:
            recovery.parts.checkpointer.sync_copies()

    def _run(self, instance: Instance, work: Callable[[], None]) -> None:
        hook = self.hooks[instance] = _RunningHook(instance)

        def run(job: Callable[[], None]) -> None:
            try:
                job()
            finally:
                hook.has_returned = True
                del self.hooks[instance]

        if instance.mailbox.is_serial:
            run(partial(self._actors.between_calls, instance, work))
        else:
            start_thread(Thread(target=run, args=(work,), name="zray-method", daemon=True))

    def restart(self) -> None:
        """Start the stopped work again after the hold. Call it until `stopped` is empty."""
        shard, stop = self._actors.shard, self._shard_stop
        if shard and stop and not shard.stops.advance(stop, awaits_calls=False):
            return
        self._shard_stop, self.refuses = None, False
        for instance in self.stopped - self.hooks.keys():
            if shard is not None:
                shard.activations.reactivate_all()
            if instance.restart is None or instance.ended:
                self.stopped.remove(instance)
            else:
                self._run(instance, instance.restart)
