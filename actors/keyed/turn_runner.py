"""Runs one turn in its fiber, and commits or undoes its effects.

A fiber is a greenlet, which lets other turns run while this one waits (fibers.py). The calls that
the method makes are *held* in the turn's Effects (turn_hooks.py). At its end, the turn changes its
key's rows in one step, and reports its replies and its held calls to Commits. So its state, its
timers and those calls commit together, also after an exception. A turn is undone if its state
cannot be pickled, if its key was killed or has failed to start, or after an exception that the
RestartPolicy lists, and if it differs from an earlier attempt. Its activation then ends, and the
next turn loads the stored state again.
"""

import asyncio
import sys
from collections.abc import Callable, Generator
from contextlib import closing
from typing import Any

from greenlet import getcurrent

from zray import errors
from zray.client.actor_client import STREAMING
from zray.interrupts.reentrancy import calls_user_code
from zray.journal.checkpoints import Reply
from zray.protocol import outcome
from zray.protocol.end_reasons import CRASHED, EXITED
from zray.protocol.method_names import MethodField
from zray.serialization.exceptions import decode_exception, encode_exception
from zray.serialization.instance_state import EncodedState
from zray.session.routes import sending_key

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods import exit_requests
from ..methods.batches import BATCHED
from ..methods.call_executor import CallExecutor
from ..methods.stop_hook import Stop
from ..recovery.attempt_log import warn_of_standing_calls
from ..recovery.commit_watchdog import CommitWatchdog
from ..recovery.components import Components
from ..recovery.recorded_clocks import monotonic as _now
from .activations import Activations
from .blame import Blame
from .fibers import Fibers
from .key_methods import KeyMethods
from .open_calls import OpenCalls, open_row
from .run_queue import RunQueue
from .shard_store import ShardStore
from .timers import END, FIRE, KeyTimers
from .turn import (
    OWN_TURNS,
    REACTIVATE,
    RESTARTS,
    SAVE,
    STOP,
    Activation,
    Effects,
    Turn,
    current_activation,
)
from .turn_hooks import TurnHooks

_ANSWERED_MIN = 64


class TurnRunner:
    """Runs the turns of one shard. It is also the CallValues of their CallExecutor."""

    def __init__(
        self,
        context: ExecutionContext,
        parts: Components,
        store: ShardStore,
        queue: RunQueue,
        fibers: Fibers,
        open_calls: OpenCalls,
        blame: Blame,
        timers: KeyTimers,
        watchdog: CommitWatchdog,
        hooks: TurnHooks,
        activations: Activations,
        methods: KeyMethods,
        commit: Callable[[], None],
        notify_watches: Callable[[bytes, str, str], None],
    ) -> None:
        self._watchdog = watchdog
        self._context, self._parts, self._store = context, parts, store
        self._queue, self._fibers, self._open_calls = queue, fibers, open_calls
        self._blame, self._timers, self._hooks = blame, timers, hooks
        self._activations, self._methods, self._commit = activations, methods, commit
        self._notify_watches = notify_watches
        self._values, self._session = context.values, context.runtime.session
        self._commits, self._deduplicator = parts.commits, parts.deduplicator
        self._hub, self._random = fibers.hub, hooks.random
        self._calls = CallExecutor(self._context, self._on_exit, values=self, reply=self._reply)
        self._calls.filter_items = self._checked_items
        self._turn: Turn
        self.entered_at = 0.0
        """The time since which the running turn has had the shard's thread."""
        self.answered: set[int] = set()
        """The shard's finished calls to itself, at least until their replies have arrived."""

    # -- Context switches ------------------------------------------------------------------------

    def may_run(self, turn: Turn) -> bool:
        return turn.is_killed or self._queue.may_run(turn.key, turn)

    def enter(self, turn: Turn) -> None:
        """Prepare to start or resume a turn. Commit first if it may be too slow to wait for."""
        fibers = self._fibers
        if turn.is_finished:  # One of its tasks has outlived it.
            self._random.enter(turn.activation)
            self._watchdog.lend()
            return
        commits = self._commits
        if commits.is_dirty and not commits.may_wait_for(turn.target.name):
            fibers.turn = None  # The checkpoint is no part of the turn.
            self._commit()
            self._context.runtime.sender.flush()
            fibers.turn = turn
        self._turn, current_task.main = turn, turn.running
        commits.blame(turn.call_id)
        if turn.is_deduplicated:
            self._deduplicator.hold_results()
        if turn.effects is not None:
            turn.effects.waits.pop(fibers.running, None)
            self._hooks.idempotent_calls.idempotency_keys.resume(turn.effects.positions)
        generators = self._random.enter(turn.activation)
        if turn.fiber is None:
            turn.found = generators
        self.entered_at = _now()
        self._watchdog.lend()

    def leave(self, turn: Turn) -> None:
        self._watchdog.reclaim()
        self._random.leave(turn.activation)
        if current_task.main is not turn.running:
            return
        self._commits.record_run(turn.target.name, _now() - self.entered_at)
        if turn.is_deduplicated:
            self._deduplicator.hold_results(is_holding=False)
        if not turn.is_finished and turn.effects is not None:
            if not self._hub.is_closed and self._context.exiting is None:
                self._hooks.release(turn)  # Otherwise the turn has stopped, and does not wait.
            self._hooks.on_suspended(turn.effects)
        current_task.main = None
        if self._blame.in_thread or not turn.is_finished:
            self._blame.record(None)  # Otherwise a crash before the commit counts against the call.
        del self._turn
        if not self._queue.is_running:
            self._queue.run_soon()

    def on_task_done(self, activation: Activation) -> None:
        """Have a turn commit what a task or a thread has changed after its call or hook."""
        key = self._queue.keys.get(activation.packed)
        if key is None or key.activation is not activation:
            return
        is_ending = key.turn is not None and key.turn.call.method == STOP
        if not (is_ending or any(each.call.method == SAVE for each in key.local)):
            self._queue.add_own_turn(key, SAVE)

    # -- For the CallExecutor --------------------------------------------------------------------

    def load_arguments(self, data: bytes, writable: bool = False) -> Any:
        turn = self._turn
        self._hooks.inputs, turn.may_park = [], False
        try:
            if not turn.is_open:
                return self._values.load_arguments(data, writable)
            with self._store.refs.loading(open_row(turn.call_id)):
                arguments = self._values.load_arguments(data, writable)
                self._values.evict_pins(idle=True)  # The pins know the objects by the stored ids.
                return arguments
        finally:
            if self._hooks.inputs:
                turn.inputs += (*self._hooks.inputs,)
            self._hooks.inputs, turn.may_park = None, True

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        turn = self._turn
        if turn.attempts is not None:
            turn.attempts.check_result()
        turn.may_park = False
        try:
            return self._deduplicator.make_outcome(value, client, number, method)
        finally:
            turn.may_park = True

    def make_error(self, error: BaseException, where: str) -> bytes:
        if self._turn.attempts is not None:
            self._turn.attempts.check_error(error)
        return self._values.make_error(error, where)

    @calls_user_code
    def _checked_items(self, generator: Any) -> Generator[Any]:
        turn = self._turn
        with closing(self._hooks.attempts_of(turn).checked_items(generator)) as items:
            for item in items:
                turn.is_at_yield = True
                try:
                    yield item
                finally:
                    turn.is_at_yield = False

    def _reply(self, reply: Reply) -> None:
        self._turn.replies.append(reply)

    def _on_exit(self, _instance: object, label: str, error: SystemExit) -> None:
        turn = self._turn
        reason, is_crash = exit_requests.describe(error, label)
        if turn.end is None:
            turn.end = CRASHED if is_crash else EXITED, reason
        turn.is_killed |= is_crash
        self._fail(turn, self.death_of(turn.key.packed, turn.end[1]))

    def death_of(self, key: bytes, reason: str) -> bytes:
        label = self._store.label(key)
        text = f"{label} has ended: {reason}. The next call starts it with its stored state"
        actor = self._methods.actor.hex()
        error = errors.ActorDiedError(text, actor_id=actor, reason=reason)
        return outcome.error(encode_exception(error, where=label))

    def _fail(self, turn: Turn, error: bytes) -> None:
        turn.replies.clear()
        turn.call.members = [*turn.members] if turn.call.returns == BATCHED else None
        self._calls.reply_all(turn.call, error)

    # -- A turn ----------------------------------------------------------------------------------

    def run(self, turn: Turn) -> None:
        call, key = turn.call, turn.key
        if not turn.was_active:
            sending_key.set(key.packed)  # Each activation has its own context.
            current_activation.set(turn.activation)
        turn.fiber = getcurrent()
        turn.first_number, turn.running.thread = (
            self._session.tasks.next_number,
            self._context.main_thread,
        )
        if self._hub.loop is not None:
            turn.running.task = asyncio.current_task()
            current_task.local.set(turn.running)
        # A call that is no repeat, and that no retry will repeat, needs none of _admit().
        is_plain = (
            turn.local is None and call.returns != BATCHED and not turn.target.idempotency_key
        )
        is_early = call.method == SAVE and self._activations.is_midway(key)
        if not is_early and ((is_plain and not self._parts.attempts.earlier) or self._admit(turn)):
            if key.is_copy:
                self._read(turn)
                encoded = None
            elif (encoded := self._execute(turn)) is None or turn.end is not None:
                self._shut_down(turn, is_undone=encoded is None and not turn.deletes)
            if self._hub.is_closed or self._context.exiting is not None:
                return  # The end of the worker has cancelled the turn.
            # Nothing waits from here to _finish(), so a checkpoint has all of it or none.
            if call.items is not None and self._may_run_again(turn, encoded):
                call.items = None
            if encoded is None and turn.effects is not None and not turn.deletes:
                self._warn_of_standing_calls(turn, turn.effects)
            self._apply(turn, encoded)
            turn.may_park = False
            if turn.is_deduplicated:
                self._deduplicator.record(call, turn.replies, self._commits.completed + 1)
        self._finish(turn)
        self._queue.on_finished(key, turn)

    def _read(self, turn: Turn) -> None:
        """Run a read-only method on a copy of the stored state. Its turn is then undone."""
        turn.activation.is_read_only = True
        self._calls.execute(self._methods, turn.call, turn.running)
        turn.end = None  # An exit has ended only the copy.

    def _warn_of_standing_calls(self, turn: Turn, effects: Effects) -> None:
        left = sum(number not in effects.held for _target, number in effects.numbers)
        steps = 0
        if turn.attempts is not None:
            steps = turn.attempts.running.count_steps()
            left = max(0, left - turn.attempts.running.count_queries())
        warn_of_standing_calls(turn.running.name, left, steps)

    def _admit(self, turn: Turn) -> bool:
        """Return False, with the replies, for a call that has already run or that must not."""
        call, deduplicator = turn.call, self._deduplicator
        if turn.local is not None:
            turn.is_open = turn.local.is_open
            if call.returns == STREAMING and not turn.local.has_caller:
                self._context.outbound.abandon_stream(call.client, call.number)
        else:
            refusal, turn.arguments = self._parts.log.pins.take_over(call)
            if refusal is not None:
                self._fail(turn, refusal)
                return False
        self._watchdog.reclaim()
        if turn.call_id in self._parts.attempts.earlier:
            attempts = self._hooks.attempts_of(turn)
            if (poison := attempts.begin(call)) is not None:
                self._fail(turn, self.make_error(poison, self._methods.class_name))
                return False
            self._open_calls.add_record(turn, attempts.running.snapshot())
            self._random.repeat(turn, is_loaded=False)
        if (earlier := deduplicator.admit(call)) is not None:
            turn.replies += earlier
            return False
        turn.is_deduplicated = deduplicator.is_holding
        if self._blame.suspects.is_watching:
            self._commits.add()  # A checkpoint lists the call before it waits.
        self._watchdog.lend()
        if turn.was_active:
            self._activations.on_loaded(turn)
        return True

    def _may_run_again(self, turn: Turn, encoded: EncodedState | None) -> bool:
        items, effects = turn.call.items, turn.effects
        if items is None or encoded is None or (effects and (effects.numbers or effects.timers)):
            return False
        if turn.key.items is not None and turn.key.items.has_changes:
            return False
        return not turn.call.outlives_caller and items.may_run_again(lambda: encoded)

    def _execute(self, turn: Turn) -> EncodedState | None:
        """Run the method. Return the new state, or None if the turn must be undone."""
        turn.newest_thread = self._activations.newest_thread
        while True:
            self._calls.execute(self._methods, turn.call, turn.running)
            if not (turn.has_crashed and self._prepare_retry(turn)):
                break
        self._activations.note_threads(turn)
        if turn.end is not None and turn.end[0] == EXITED and not turn.is_killed:
            self._activations.stop(turn, Stop(may_refuse=False))
        turn.may_park = False
        if turn.is_killed and turn.end is not None:
            self._fail(turn, self.death_of(turn.key.packed, turn.end[1]))
        elif turn.attempts is not None and not turn.has_crashed and turn.attempts.must_undo():
            error = turn.attempts.refusal_error(turn.attempts.running)
            self._fail(turn, self.make_error(error, turn.running.name))
            return None
        if turn.has_crashed or turn.is_killed or turn.deletes or turn.key.transient is None:
            return None
        try:
            return self._activations.encode(turn.key)
        except errors.SerializationError as error:
            self._fail(turn, self.make_error(error, turn.running.name))
            return None

    def _prepare_retry(self, turn: Turn) -> bool:
        attempts = self._hooks.attempts_of(turn)
        failures = attempts.running.failures
        if turn.is_killed or failures == self._methods.retries_of(turn.target):
            return False
        self._shut_down(turn, is_undone=True)
        self._apply(turn, None)
        # The next attempt has the same positions.
        self._hooks.idempotent_calls.idempotency_keys.suspend()
        turn.own_effects().thread_calls = None
        policy = self._methods.spec.restart_policy
        assert policy is not None, "only a policy's exceptions crash a key"
        backoff_s = min(policy.backoff_max_s, policy.backoff_min_s * 2 ** min(failures, 30))
        try:
            self._fibers.park(bool, _now() + backoff_s)
        except asyncio.CancelledError:
            return False
        attempts.running.rewind()
        attempts.is_repeat, turn.has_crashed = True, False
        # A running task can't change its context, so only the next activation gets a new one.
        turn.activation = turn.key.activation = Activation(
            turn.key.packed, turn.activation.variables
        )
        current_activation.set(turn.activation)
        turn.found, turn.was_active = self._random.enter(turn.activation), False
        self._random.repeat(turn, is_loaded=False)
        turn.replies.clear()
        turn.progress = None
        turn.call.members = [*turn.members] if turn.call.returns == BATCHED else None
        return True

    def _shut_down(self, turn: Turn, *, is_undone: bool) -> None:
        # The key's tasks run while the hook waits. Their calls would have no idempotency key, so
        # one that another attempt makes too would take effect twice.
        turn.activation.is_undone |= is_undone
        turn.is_journaled, turn.may_park = False, not turn.is_killed
        token = current_activation.set(None)  # The hook may send calls even after a kill.
        self._activations.shut_down(turn.key, self._fibers.drive)
        current_activation.reset(token)
        turn.is_journaled, turn.may_park = True, False

    def _apply(self, turn: Turn, encoded: EncodedState | None) -> None:
        """Write the rows of a turn, or undo it if it has no new state."""
        self._watchdog.reclaim()
        key, effects = turn.key, turn.effects
        if encoded is not None:
            ended = bool(effects and effects.timers and self._timers.commit(key, effects.timers))
            self._activations.save(turn, encoded, has_ended_timer=ended)
            self._random.save(turn)
            if turn.answer is not None:
                self._methods.requests.save(turn.answer)
            if turn.end is None:
                if key.hook_timers:
                    self._activations.record_hook_timers(turn)
                return
        else:
            self.undo(turn)
            if effects is not None:
                self._timers.roll_back(key, effects.timers)
                effects.timers.clear()
        if turn.deletes:
            self._activations.delete(key)
        self._activations.unload(key)
        if turn.end is not None and turn.end != RESTARTS:
            self._activations.record_hook_timers(turn)
            self._notify_watches(key.packed, *turn.end)

    def undo(self, turn: Turn) -> None:
        """Keep a turn that will not commit, and the tasks of its key, from sending anything."""
        turn.activation.is_undone = True
        turn.activation.cancel_tasks(self._store.instance_class, turn.key.value)
        if (effects := turn.effects) is not None:
            self._hooks.cancel_held(effects, [*effects.held], "its sender was undone")

    def _finish(self, turn: Turn) -> None:
        """Hand a turn's replies and calls to the next checkpoint."""
        self._watchdog.reclaim()
        effects, replies = turn.effects, turn.replies
        self._blame.in_thread.pop(turn, None)
        if turn.is_open or turn.record_count:
            self._open_calls.close(turn)
        if turn.attempts is not None:
            turn.attempts.end()
        if turn.local is None or turn.local.has_caller:
            for each in turn.members:
                self._open_calls.finish(each.client, each.number)
                if each.client == self._session.process:
                    self._note_answered(each.number)
        else:
            self._report_errors(turn)
            replies = []
        if effects is None:
            self._commits.add_turn(replies)
            if turn.end is not None:  # No call that a kill has ended may run again.
                self._commits.require_checkpoint()
            return
        for target, number in effects.numbers:
            self._parts.outgoing.on_sent(target, number)
        idempotency_keys = self._hooks.idempotent_calls.idempotency_keys
        if effects.thread_calls is not None:
            idempotency_keys.resume(effects.thread_calls.idempotency_keys.suspend())
        idempotency_keys.end()
        self._commits.add(replies, self._hooks.take_outbox(effects))
        turn.effects = None

    def _note_answered(self, number: int) -> None:
        pending = self._timers.own_route.pending
        if len(self.answered) > 2 * len(pending) + _ANSWERED_MIN:
            self.answered &= pending.keys()
        self.answered.add(number)

    def _report_errors(self, turn: Turn) -> None:
        for _client, _number, result, _special in turn.replies[:1]:
            if result[0] == outcome.ERROR:
                is_timer = turn.target.name in (FIRE, END, REACTIVATE)
                if is_timer:
                    what = "will try its timer again"
                elif turn.target.name in OWN_TURNS:
                    what = "has lost the changes of its background work"
                else:
                    what = "has failed in a call of its last run"
                label = self._store.label(turn.key.packed)
                print(f"{label} {what}: {decode_exception(result[1:])}", file=sys.stderr)
                if is_timer:
                    self._timers.retry(turn)
