"""Intercepts what the running turn does to the world: its calls, timers and clocks.

An outgoing call is *held* in the session until the turn commits (a transactional outbox). A wait
releases the calls that the method may need: those whose references it still has or has passed on,
and all earlier ones to the same targets. The turn is then open (open_calls.py) before they leave.
"""

import sys
import time
from collections.abc import Callable, Collection
from hashlib import blake2b
from itertools import takewhile
from threading import get_ident
from typing import Any, Protocol

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.hooks import is_unmetered
from zray.journal.journal_reader import ATTEMPT
from zray.protocol import outcome
from zray.protocol.deadlines import without_inherited
from zray.protocol.ids import task_number_of
from zray.protocol.method_names import MethodField, as_awaited, key_of, name_of
from zray.protocol.packing import packb
from zray.serialization.exceptions import encode_exception
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorRoute, HeldCall, HeldCalls

from .. import current_task
from ..execution_context import CallForm, ExecutionContext
from ..methods.instance import Instance
from ..recovery.attempt_log import AttemptLog, NewCall
from ..recovery.attempts import Attempts
from ..recovery.commit_watchdog import CommitWatchdog
from ..recovery.components import Components
from ..recovery.idempotency_keys import parent_id_of
from ..recovery.idempotent_calls import IdempotentCalls
from ..recovery.steps import refuse_thread
from .blame import Blame
from .fibers import Fibers
from .key_random import KeyRandom
from .open_calls import OpenCalls
from .run_queue import RunQueue
from .shard_store import ShardStore
from .stored_refs import Ref
from .timers import KeyTimers
from .turn import Effects, Turn, current_activation, refuse_if_read_only
from .turn_steps import TurnSteps

_HELD_WARNING_S = 10.0


def not_sent(reason: str) -> bytes:
    error = errors.TaskCancelledError(f"this call was not sent, because {reason}")
    return outcome.error(encode_exception(error, where="a key"))


class Commit(Protocol):
    """Commits the finished turns of the shard."""

    def __call__(self, *, has_output: bool = False) -> None: ...


class TurnAttempts(AttemptLog):
    """The attempts of one turn. They are rows, because checkpoints are written while it runs."""

    def __init__(
        self,
        context: ExecutionContext,
        methods: Instance,
        parts: Components,
        hooks: TurnHooks,
        turn: Turn,
    ) -> None:
        super().__init__(context, methods, parts.log, None, parts.attempts.outlive_caller)
        self._hooks, self.earlier = hooks, parts.attempts.earlier
        self.call = turn.call
        self.has_caller = turn.local is None
        self.first_number = turn.first_number

    def before_output(self, *, has_record: bool = False) -> None:
        self._hooks.commit_before_output()


class TurnHooks:
    """The Recorder (zray/client/hooks.py) and the Journaled of a shard's keys."""

    is_skipping = False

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
        commit: Commit,
        new_attempts: Callable[[Turn], TurnAttempts],
    ) -> None:
        self._watchdog = watchdog
        self._context, self._parts, self._queue = context, parts, queue
        self._fibers, self._open_calls, self._blame = fibers, open_calls, blame
        self._timers, self._commit, self._new_attempts = timers, commit, new_attempts
        self._runtime, self._thread = context.runtime, context.main_thread
        self._session, self._commits, self._hub = context.runtime.session, parts.commits, fibers.hub
        self.turn = fibers.journaled_turn
        self.random = KeyRandom(store, self.running_attempts)
        self._codec = store.codec
        self._synced = 0
        """The last change of the rows that a step has seen on the disk and the replica."""
        self.inputs: list[tuple[bytes, Ref]] | None = None
        """Collects the references of the arguments that are being loaded."""
        worker: Any = self._runtime.hooks.worker
        self.idempotent_calls: IdempotentCalls = worker.idempotent_calls
        self.idempotent_calls.of_thread = self._calls_of_thread
        self._placed: tuple[NewCall | None, bool] = None, False
        """The entry of the call that is being submitted, and whether that is a repeat."""

    def caller(self) -> Turn | None:
        """Return the running turn, or the one that has started the calling thread."""
        if get_ident() == self._thread:
            return self._fibers.turn
        running = current_task.current()
        key = running and self._queue.keys.get(running.info.key or b"")
        turn = key.turn if key else None
        return turn if turn is not None and turn.running is running else None

    def _calls_of_thread(self) -> IdempotentCalls | None:
        if get_ident() == self._thread:
            return None
        calls, turn = IdempotentCalls(self._context), self.caller()
        with self._runtime.lock:
            effects = Effects() if turn is None else turn.own_effects()
            effects.thread_calls = effects.thread_calls or calls
            return effects.thread_calls

    def attempts_of(self, turn: Turn) -> TurnAttempts:
        if turn.attempts is None:
            turn.attempts = self._new_attempts(turn)
            if turn.key.is_copy:
                turn.attempts.advice = "A repeat reads the newest state of its key: call it again"
        return turn.attempts

    def running_attempts(self, turn: Turn) -> Attempts:
        return self.attempts_of(turn).running

    # -- The Recorder protocol -------------------------------------------------------------------

    def is_in_actor(self) -> bool:
        self._refuse_effect("call an actor or set a timer")
        return self.is_in_call()

    def is_in_call(self) -> bool:
        return self.turn() is not None

    def attempt(self) -> TurnAttempts | None:
        if (turn := self.caller()) is None:
            return None
        if get_ident() == self._thread:
            return self.attempts_of(turn)
        return turn.attempts or self._new_attempts(turn)  # A thread must not replace the turn's.

    def is_recording(self) -> bool:
        return False

    def track(self, ref: Any) -> None:
        if get_ident() in self._parts.log.archive.nested:
            self._parts.recorder.track(ref)
        elif get_ident() == self._thread and self.inputs is not None:
            self.inputs.append((ref.id, ref))

    def set_timer(self, payload: Any, delay_s: float, period_s: float | None) -> Any:
        assert self._fibers.turn is not None
        return self._timers.add(self._fibers.turn, payload, delay_s, period_s)

    def observe(self, label: str, read: Callable[[], Any]) -> Any:
        turn = self.turn()
        if (step := current_task.step()) is not None:
            label = f"{label} in step {step.position}"
        return read() if turn is None else self.running_attempts(turn).read(label, read)

    def hold_call(self, route: ActorRoute, /) -> HeldCalls | None:
        self._refuse_effect("call an actor")
        if (step := current_task.step()) is not None:
            step.calls.append(self._session.tasks.next_number)
        if (turn := self.turn()) is None:
            return self._held_for_thread() if route.is_journaled else None
        if is_unmetered.get():
            turn.own_effects().published.add(self._session.tasks.next_number)
        return turn.own_effects().held

    def _held_for_thread(self) -> HeldCalls | None:
        """Return the outbox of the turn whose context a thread has. Others may serve any key."""
        turn = None if get_ident() == self._thread else self.caller()
        if turn is None or not turn.is_journaled or turn.activation is not current_activation.get():
            return None
        with self._runtime.lock:
            return None if turn.effects is None else turn.effects.held

    def _refuse_effect(self, action: str) -> None:
        refuse_if_read_only(action)
        self._refuse_if_undone()

    def _refuse_if_undone(self) -> None:
        if (activation := current_activation.get()) is not None and activation.is_undone:
            raise errors.TaskCancelledError(
                "this code can send nothing more, because its key was killed, deleted or restarted"
            )

    def before_output(self) -> None:
        refuse_if_read_only("start a task or an actor")
        self.commit_before_output()

    def commit_before_output(self) -> None:
        self._refuse_if_undone()
        if (turn := self.turn()) is not None:
            self._log_attempt(turn)
            self.commit_now(turn)

    def before_task(self) -> None:
        self.before_output()
        if (turn := self.turn()) is not None and self.attempts_of(turn).add_task():
            # A warning is not worth a commit. The journal has the record until one has the row.
            record = self.running_attempts(turn).take_record(time.time())
            self._open_calls.add_record(turn, record)
            if turn.record_count == 1:
                self._parts.log.journal.append(ATTEMPT, packb(record))
            else:  # The earlier rows would replace that record.
                self._commits.add()
                self.commit_now(turn)

    def step_runner(self) -> Callable[[Callable[[], Any]], Any] | None:
        self._refuse_effect("take a step")
        if get_ident() != self._thread:
            refuse_thread()
        if (turn := self.turn()) is None:
            return None
        attempts = self.attempts_of(turn)
        attempts.run_step = (
            attempts.run_step or TurnSteps(self._context, self, turn, self._codec).run
        )
        return attempts.run_step

    def log_step(self, turn: Turn, calls: Collection[int]) -> int:
        """Open a turn, write its entries and release these calls. Return the change for sync()."""
        self._watchdog.reclaim()
        self._open_calls.open(turn)
        if calls:
            self.release(turn, calls)
        self._log_attempt(turn)
        self._watchdog.lend()
        return self._commits.completed

    def sync(self, turn: Turn, change: int) -> None:
        """Wait until the disk and the replica have a change. That covers the other keys' too."""
        if change > self._synced:
            self.commit_now(turn, has_output=False)
            self._synced = self._commits.completed
            self._parts.checkpointer.sync_copies()
            self._runtime.sender.flush()
        self._runtime.connection.check_usable()  # The node's death ends the wait too.

    def _log_attempt(self, turn: Turn) -> None:
        self.random.claim(turn)
        if turn.attempts is not None and turn.attempts.running.unlogged:
            self._open_calls.add_record(turn, turn.attempts.running.take_record(0.0))
            self._commits.add()

    def commit_now(self, turn: Turn, *, has_output: bool = True) -> None:
        self._fibers.turn = None  # The checkpoint is no part of the turn.
        token = current_activation.set(None)
        try:
            self._commit(has_output=has_output)
        finally:
            self._fibers.turn = turn
            current_activation.reset(token)
        self._blame.record(turn)

    # -- The Journaled protocol ------------------------------------------------------------------

    @property
    def parent_id(self) -> bytes:
        turn = self.caller()
        if turn is None or not turn.is_journaled:
            return b""
        turn.own_effects()
        call, identity = turn.call, self._parts.deduplicator.identity
        parent = parent_id_of(identity, call.client, call.number, turn.target.idempotency_key)
        if get_ident() != self._thread:
            parent = blake2b(parent, digest_size=16).digest()
        return self._parts.deduplicator.origin + parent

    @property
    def call_form(self) -> CallForm | None:
        turn = self._fibers.turn
        return None if turn is None or turn.local is None else turn.local.call_form

    @property
    def has_pending(self) -> bool:
        return self._parts.outgoing.has_pending

    def before_outgoing_call(
        self, route: ActorRoute, method: MethodField, arguments: object, position: int, /
    ) -> int:
        if (turn := self.caller()) is not None:
            self._parts.attempts.outlive_caller(turn.call)
        if (turn := self.turn()) is None:
            return position
        attempts = self.attempts_of(turn)
        position, new = attempts.place_call(route, method, arguments, position)
        self._placed = new, new is None and attempts.running.has_earlier_calls
        return position

    def on_sent(self, actor: bytes, number: int) -> None:
        if (turn := self.caller()) is None:
            return
        effects = turn.own_effects()
        effects.numbers.append((actor, number))
        if self.turn() is not None:
            self.attempts_of(turn).on_submitted()
            effects.new_calls[number], is_repeat = self._placed
            if is_repeat:
                effects.repeats.add(number)

    def may_repeat(self, number: int) -> bool:
        return self._parts.outgoing.is_unsettled(number)

    def on_idle(self) -> None:
        self._commit()
        self._parts.outgoing.on_idle()

    # -- Held calls ------------------------------------------------------------------------------

    def _take_needed(self, effects: Effects, ref_keys: Collection[RefKey]) -> list[HeldCall]:
        """Remove the held calls that a wait for these objects, or a later one, may need."""
        held, session = effects.held, self._session
        needed, targets = list[HeldCall](), set[tuple[ActorRoute, bytes | None]]()
        with self._runtime.lock:
            session.references.collect()
            checked, effects.checked = effects.checked, session.tasks.next_number - 1
            wanted = {task_number_of(each) for each in ref_keys if type(each) is int} & held.keys()
            for number in takewhile(checked.__lt__, reversed(held)):
                if number not in effects.published and self._is_wanted(held[number]):
                    wanted.add(number)
            for number, each in reversed([*held.items()]) if wanted else ():
                target = each.route, key_of(each.call.method)
                if number in wanted:
                    each.call.method = as_awaited(each.call.method)
                    targets.add(target)
                if target in targets:
                    needed.append(held.pop(number))
        return needed[::-1]

    def _is_wanted(self, held: HeldCall) -> bool:
        call, references = held.call, self._session.references
        if call.returns == STREAMING:
            return call.number in self._session.streams.open
        return bool(call.returns) and not references.is_dropped(call.number, call.returns)

    def release(self, turn: Turn, ref_keys: Collection[RefKey] = ()) -> None:
        """Let the calls that the running turn may wait for leave with the next commit."""
        effects = turn.effects
        if effects is None or not effects.held:
            return
        if not (needed := self._take_needed(effects, ref_keys)):
            return
        self._watchdog.reclaim()
        for _route, call in needed:
            if call.number in effects.new_calls:
                self._open_calls.open(turn)
                if (new := effects.new_calls.pop(call.number)) is not None:
                    self.running_attempts(turn).add_call(*new)
        self._log_attempt(turn)
        if self._commits.is_dirty and not all(each.route.is_journaled for each in needed):
            self.commit_now(turn)  # Such a call leaves ahead of the next checkpoint.
        self._commits.add_awaited(needed)

    def release_now(self, ref_keys: Collection[RefKey]) -> None:
        """Do as release() does for calling code that may block the hub next (any thread)."""
        if (turn := self.caller()) is None:
            return
        if get_ident() == self._thread:
            self.release(turn, ref_keys)
            if self._hub.loop is None or not turn.may_park:
                self.commit_now(turn)
            self._watchdog.lend()
        elif turn.effects is not None:  # No other thread may write to the journal.
            self._parts.checkpointer.send_calls(self._take_needed(turn.effects, ref_keys))

    def take_outbox(self, effects: Effects) -> Collection[HeldCall]:
        """Return the calls that commit with a turn. Only their own timeouts hold, from now on."""
        with self._runtime.lock:
            effects.held.is_closed = True
        for _route, call in effects.held.values():
            if call.deadline is not None and (own := without_inherited(call.deadline)):
                _node, _at, timeout_s, _slack_s = own
                call.deadline = self._runtime.deadlines.new(timeout_s, inherits=False)
            else:
                call.deadline = None
        return effects.held.values()

    def on_suspended(self, effects: Effects) -> None:
        effects.positions = self.idempotent_calls.idempotency_keys.suspend()
        if effects.held:
            self._hub.at(time.monotonic() + _HELD_WARNING_S, self._warn_of_held)

    def _warn_of_held(self) -> None:
        for turn in self._queue.turns:
            if turn.effects is not None and turn.effects.held:
                due_at = turn.running.started_at + _HELD_WARNING_S
                if due_at > time.monotonic():
                    self._hub.at(due_at, self._warn_of_held)
                    continue
                method = name_of(next(iter(turn.effects.held.values())).call.method)
                print(
                    f"zray: {turn.running.name} has run for {_HELD_WARNING_S:g} s, and its call of"
                    f" {method} leaves only when it returns. Wait for that call to send it earlier",
                    file=sys.stderr,
                )
                return

    def cancel_held(self, effects: Effects, numbers: Collection[int], reason: str) -> None:
        result, session = not_sent(reason), self._session
        with self._runtime.lock:
            for number in [each for each in numbers if each in effects.held]:
                del effects.held[number]
                session.references.unhandled_errors.passed_on(number)
                session.cancel_unsent(number, result)
