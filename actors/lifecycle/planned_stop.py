"""The worker's side of a planned stop: it holds the queued calls, and reports the running ones.

The node decides which calls may start (brokers/actor_manager/quiescence.py). The I/O thread answers
while calls run. Only the thread that dequeues work reports an idle worker, because no commit can be
in progress then. The held calls have not started, so their callers send them again after a move.

An admitted call may itself wait for a held one, so the stop ends only if few calls are admitted.
Two kinds of workers' calls are seldom needed, and are *deferred* for twice as long as the others:
the worker's own calls, such as timers, and all calls behind a client's backlog in a worker that has
waited for a result in this round. They would start that backlog, because a mailbox keeps its order.
"""

import time
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from threading import Thread

from zray import errors
from zray.client.handover import BRIEF_S, Ending
from zray.net.retry import start_thread
from zray.protocol.ids import is_external_process
from zray.protocol.limits import UPGRADE_DRAIN_S
from zray.protocol.messages import Admission, Quiesce, QuiesceReply

from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.executor import RunningCall
from ..methods.stop_hook import POLL_S, report_ended
from .actor_executor import ActorExecutor
from .last_saves import LastSaves
from .one_way_work import await_one_way_work

_now = time.monotonic
_RELEASE = Quiesce(b"", hold_s=0.0)


def _is_external(call: ActorCall) -> bool:
    """A shard's own steps, such as the firing of a timer, have no actor and a hash as client."""
    return bool(call.actor) and is_external_process(call.client)


class PlannedStop:
    """The Hold of all mailboxes of one worker."""

    def __init__(self, actors: ActorExecutor) -> None:
        self._actors = actors
        self._context = actors.context
        self._runtime = actors.context.runtime
        self._request = _RELEASE
        self._expires_at = 0.0
        self._round_at = 0.0
        self._deferred_until = inf
        self._has_waited = False
        self._ahead: list[RunningCall] = []
        self._is_step_queued = False
        self._was_busy = False
        self._handover: Thread | None = None
        self._last_saves = LastSaves(actors)

    def on_quiesce(self, request: Quiesce) -> None:
        """Handle QUIESCE (I/O thread)."""
        if request.round != self._request.round:
            self._round_at, self._deferred_until, self._has_waited = _now(), inf, False
        if request.admission is Admission.WORKERS:
            self._deferred_until = min(self._deferred_until, 2 * _now() - self._round_at)
        self._request = request
        is_held = request.hold_s or self._last_saves.stopped
        self._actors.dispatcher.callers.hold = self if is_held else None
        running = self._running() if request.hold_s else []
        if request.admission is Admission.NONE:
            self._ahead = running
        if request.hold_s:
            self._expires_at = _now() + request.hold_s
            self._expire()
            if running or not self._actors.instances:  # No stop waits for a constructor.
                self._report(request, running)
        else:
            self._handover, self._expires_at = None, 0.0
        if not self._is_step_queued:
            self._is_step_queued = True
            self._context.call_soon(self._step)

    def _expire(self) -> None:
        if _now() >= self._expires_at:
            self.on_quiesce(_RELEASE)
        else:
            with self._runtime.lock:
                self._runtime.timers.set_alarm(self._expire, self._expires_at)

    def _running(self) -> list[RunningCall]:
        instances = [*self._actors.instances.values()]
        calls = (call for each in instances for call in each.executor.running(each))
        return [*calls, *self._last_saves.hooks.copy().values()]

    def _has_ahead(self) -> bool:
        return not all(each.is_finished for each in self._ahead)

    def _report(self, request: Quiesce, running: list[RunningCall]) -> None:
        runtime, now = self._runtime, _now()
        waits = (
            runtime.receiver.awaited or runtime.session.callbacks or runtime.session.streams.open
        )
        oldest = min(running, key=lambda each: each.started_at or now, default=None)
        reply = QuiesceReply(
            request.round,
            is_idle=not running,
            has_ahead=self._has_ahead(),
            is_waiting=any(waits or each.parked_for is not None for each in running),
            refuses=self._last_saves.refuses,
        )
        if oldest is not None:
            reply.longest_call_s = max(0.0, now - (oldest.started_at or now))
            reply.longest_call = f"{oldest.label} in {oldest.instance.description}"
        self._was_busy = True
        self._has_waited |= reply.is_waiting
        runtime.sender.notify(reply)

    def _step(self) -> None:
        """Commit the finished calls, start the admitted ones, and report if none runs."""
        self._is_step_queued = False
        request, instances = self._request, [*self._actors.instances.values()]
        saves = self._last_saves
        if saves.stopped and not request.hold_s:
            saves.restart()
            with self._runtime.lock:  # The calls go on once no actor is stopped.
                self._runtime.timers.set_alarm(self._expire, _now() + POLL_S)
            return
        for instance in instances:
            self._actors.commit(instance)
            if request.admission is not Admission.NONE or not request.hold_s:
                instance.executor.resume(instance)
        if request.stop_s:
            saves.advance(request.stop_s, may_refuse=request.may_refuse)
        if not request.hold_s or self._running():
            return
        is_idle = all(each.executor.is_idle(each) for each in instances)
        self._runtime.sender.flush()
        is_idle = is_idle and self._context.has_sent_all
        # The callers get one poll to read the last replies, which the restart could overtake.
        is_idle, self._was_busy = is_idle and not self._was_busy, not is_idle
        has_work = saves.has_work
        if is_idle and request.hands_over and not has_work:
            is_idle = self._hand_over(has_journal=any(each.recovery for each in instances))
        self._runtime.sender.notify(
            QuiesceReply(request.round, is_idle, has_work=has_work, refuses=saves.refuses)
        )

    def _hand_over(self, *, has_journal: bool) -> bool:
        """Return whether a node has this worker's calls, whose receivers may be moving too."""
        if self._handover is None:
            ending = Ending(wait_s=BRIEF_S, will_repeat=has_journal, keeps_timers=True)
            self._handover = Thread(
                target=self._finish_work, args=(ending,), name="zray-handover", daemon=True
            )
            start_thread(self._handover)
        return not self._handover.is_alive()

    def _finish_work(self, ending: Ending) -> None:
        """Let the one-way tasks finish, which end with this worker, and hand the calls over."""
        with suppress(errors.NodeDiedError):
            left = await_one_way_work(self._runtime, UPGRADE_DRAIN_S)
            if self._handover is None:
                return  # The node has called the stop off.
            if left:
                cause = f"none has finished within {UPGRADE_DRAIN_S:g} s"
                report_ended("a worker", f"{left} unfinished tasks", cause)
        self._runtime.hand_over(ending)

    # -- The Hold protocol -----------------------------------------------------------------------

    def first_admitted(self, calls: Iterable[ActorCall], *, has_groups: bool) -> ActorCall | None:
        admission = self._request.admission
        if admission is not Admission.NONE and not (self._request.is_needed or self._has_ahead()):
            admission = Admission.NONE
        is_deferring = admission is Admission.WORKERS and _now() < self._deferred_until
        if is_deferring and self._has_waited:
            calls = [*calls]
            if any(_is_external(each) and not self._may_await(each) for each in calls):
                admission = Admission.AWAITED
        for call in calls if admission is not Admission.NONE or has_groups else ():
            if self._has_stopped_for_good(call):
                return None
            for each in members_of(call):
                if self._class_of(each) <= admission or (has_groups and self._is_overtaken(each)):
                    return call
        return None

    def _has_stopped_for_good(self, call: ActorCall) -> bool:
        instance = self._actors.instances.get(call.actor)
        return instance is not None and instance.recovery is None and instance.is_stopping

    def _class_of(self, call: ActorCall) -> Admission:
        if call.target.is_awaited:
            return Admission.AWAITED
        is_own = not call.actor or call.client == self._runtime.connection.process
        if is_own and _now() < self._deferred_until and not self._may_await(call):
            return Admission.ALL
        return Admission.ALL if _is_external(call) else Admission.WORKERS

    def _may_await(self, call: ActorCall) -> bool:
        """Return whether a call that is ahead may need this actor. Keys mark what they await."""
        return call.target.key is None and self._has_ahead()

    def _is_overtaken(self, call: ActorCall) -> bool:
        """Return whether a restart would count a call as started, because a later one has."""
        instance, started = self._actors.instances.get(call.actor), self._context.started_calls
        return instance is not None and call.number < started.numbers[instance.slots[call.client]]
