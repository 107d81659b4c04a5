"""Intercepts what the running turn does to the world: its calls, timers, clocks and waits.

An outgoing call is *held* in the session until the turn commits (a transactional outbox). A wait
releases the calls that it needs: the awaited ones, those whose results were passed on, and all
earlier ones to the same targets. The turn is then open (open_calls.py) before they leave.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterator
from hashlib import blake2b
from threading import get_ident
from typing import TYPE_CHECKING, Any

from greenlet import getcurrent

from zray import errors
from zray.protocol import outcome
from zray.protocol.ids import task_number_of
from zray.protocol.method_names import KILL_KEY, WATCH_KEY, MethodField, key_of, name_of
from zray.serialization.exceptions import encode_exception
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorRoute, HeldCall

from .. import current_task
from ..execution_context import CallForm
from ..recovery.attempt_log import AttemptLog
from ..recovery.attempts import Attempts
from ..recovery.checksums import checksum_of_output
from ..recovery.idempotency_keys import parent_id_of
from ..recovery.idempotent_calls import IdempotentCalls
from .timers import KeyTimer
from .turn import Effects, Turn
from .wait_graph import Wait, deadlocked_keys

if TYPE_CHECKING:
    from .shard_executor import ShardExecutor

_HELD_WARNING_S = 10.0


class TurnAttempts(AttemptLog):
    """The attempts of one turn. They are rows, because checkpoints are written while it runs."""

    def __init__(self, executor: ShardExecutor, turn: Turn) -> None:
        super().__init__(executor.context, executor.methods, executor.parts.log, None)
        self._hooks, self.earlier = executor.hooks, executor.parts.attempts.earlier
        self.call = turn.call
        self.first_number = turn.first_number

    def before_output(self, *, has_record: bool = False) -> None:
        self._hooks.before_output()


class TurnHooks:
    """The Recorder, the Journaled and the Turns (zray/client/hooks.py) of a shard's keys."""

    is_skipping = False

    def __init__(self, executor: ShardExecutor) -> None:
        self._executor, self._fibers, self._parts = executor, executor.fibers, executor.parts
        self._runtime, self._thread = executor.context.runtime, executor.context.main_thread
        self._session = self._runtime.session
        self._commits = executor.commits
        worker: Any = self._runtime.hooks.worker
        self.idempotent_calls: IdempotentCalls = worker.idempotent_calls
        self.idempotent_calls.of_thread = self._calls_of_thread
        self._checksum = 0

    def install(self) -> None:
        hooks: Any = self._runtime.hooks
        hooks.recorder = hooks.turns = self._executor.context.journaled = self
        hooks.check_wait, hooks.check_await = self.check_wait, self.check_await
        self._executor.recovery.read_for_keys = self.observe

    def turn(self) -> Turn | None:
        """Return the turn whose effects the calling code is a part of."""
        turn = self._fibers.turn
        is_own = turn is not None and turn.is_journaled and get_ident() == self._thread
        return turn if is_own else None

    def _caller(self) -> Turn | None:
        """Return the running turn, or the one that has started the calling thread."""
        if get_ident() == self._thread:
            return self._fibers.turn
        running = current_task.current()
        key = running and self._executor.activations.keys.get(running.info.key or b"")
        turn = key.turn if key else None
        return turn if turn is not None and turn.running is running else None

    def _calls_of_thread(self) -> IdempotentCalls | None:
        if get_ident() == self._thread:
            return None
        calls, turn = IdempotentCalls(self._executor.context), self._caller()
        with self._runtime.lock:
            effects = Effects() if turn is None else turn.own_effects()
            effects.thread_calls = effects.thread_calls or calls
            return effects.thread_calls

    def attempts_of(self, turn: Turn) -> TurnAttempts:
        if turn.attempts is None:
            turn.attempts = TurnAttempts(self._executor, turn)
        return turn.attempts

    def running_attempts(self, turn: Turn) -> Attempts:
        return self.attempts_of(turn).running

    # -- The Recorder protocol -------------------------------------------------------------------

    def is_in_actor(self) -> bool:
        return self.turn() is not None

    is_in_call = is_in_actor

    def is_recording(self) -> bool:
        return False

    def track(self, ref: Any) -> None:
        if self._parts.log.archive.nested is not None:
            self._parts.recorder.track(ref)
        elif self._executor.runner.inputs is not None:
            self._executor.runner.inputs.append((ref.id, ref))

    def set_timer(self, payload: Any, delay_s: float, period_s: float | None) -> Any:
        assert self._fibers.turn is not None
        return self._executor.timers.add(self._fibers.turn, payload, delay_s, period_s)

    def observe(self, label: str, read: Callable[[], Any]) -> Any:
        turn = self.turn()
        return read() if turn is None else self.running_attempts(turn).read(label, read)

    def hold_call(self) -> dict[int, HeldCall] | None:
        turn = self.turn()
        return None if turn is None else turn.own_effects().held

    def before_output(self) -> None:
        if (turn := self.turn()) is not None:
            self._log_attempt(turn)
            self._commit_now(turn)

    def _log_attempt(self, turn: Turn) -> None:
        self._executor.random.claim(turn)
        if turn.attempts is not None and turn.attempts.running.unlogged:
            self._executor.open_calls.add_record(turn, turn.attempts.running.take_record(0.0))
            self._commits.add()

    def _commit_now(self, turn: Turn) -> None:
        self._fibers.turn = None  # The checkpoint is no part of the turn.
        try:
            self._executor.commit(has_output=True)
        finally:
            self._fibers.turn = turn
        self._executor.runner.blame(turn)

    # -- The Journaled protocol ------------------------------------------------------------------

    @property
    def parent_id(self) -> bytes:
        turn = self._caller()
        if turn is None or not turn.is_journaled:
            return b""
        turn.own_effects()
        call, identity = turn.call, self._parts.deduplicator.identity
        parent = parent_id_of(identity, call.client, call.number, turn.target.idempotency_key)
        return parent if get_ident() == self._thread else blake2b(parent, digest_size=16).digest()

    @property
    def call_form(self) -> CallForm | None:
        turn = self._fibers.turn
        return None if turn is None or turn.local is None else turn.local.call_form

    @property
    def has_pending(self) -> bool:
        return self._parts.outgoing.has_pending

    def before_outgoing_call(
        self, _route: ActorRoute, _method: MethodField, arguments: object, /
    ) -> None:
        if get_ident() == self._thread:
            self._checksum = checksum_of_output(arguments)

    def on_sent(self, actor: bytes, number: int) -> None:
        if (turn := self._caller()) is not None:
            effects = turn.own_effects()
            effects.numbers.append((actor, number))
            effects.checksums[number] = self._checksum

    def may_repeat(self, number: int) -> bool:
        return self._parts.outgoing.is_unsettled(number)

    def on_idle(self) -> None:
        self._executor.commit()
        self._parts.outgoing.on_idle()

    # -- Held calls ------------------------------------------------------------------------------

    def compare(self, turn: Turn, calls: Collection[HeldCall]) -> bool:
        """Add calls to the turn's attempt, and return whether any goes to a journaled actor."""
        checksums, count = turn.own_effects().checksums, len(turn.own_effects().checksums)
        for route, call in calls:
            if call.number in checksums:
                self.attempts_of(turn).add_call(route, call.method, checksums.pop(call.number))
        return len(checksums) < count

    def _take_needed(self, effects: Effects, ref_keys: Collection[RefKey]) -> list[HeldCall]:
        references, passed = self._session.references, self._session.resolver.waiting
        awaited = {
            task_number_of(each) for each in (*ref_keys, *passed.copy()) if type(each) is int
        }
        needed, targets = list[HeldCall](), set[tuple[ActorRoute, bytes | None]]()
        for number, each in reversed([*effects.held.items()]):
            target = each.route, key_of(each.call.method)
            if number in awaited or references.is_shared(number) or target in targets:
                targets.add(target)
                needed.append(effects.held.pop(number, each))
        return needed[::-1]

    def _release(self, turn: Turn, ref_keys: Collection[RefKey]) -> None:
        effects, executor = turn.effects, self._executor
        if effects is None or not effects.held:
            return
        if needed := self._take_needed(effects, ref_keys):
            if self.compare(turn, needed):
                executor.open_calls.open(turn)
            self._log_attempt(turn)
            if self._commits.is_dirty and not all(each.route.is_journaled for each in needed):
                self._commit_now(turn)  # Such a call leaves ahead of the next checkpoint.
            self._commits.add_awaited(needed)

    def on_suspended(self, effects: Effects) -> None:
        effects.positions = self.idempotent_calls.idempotency_keys.suspend()
        if effects.held:
            self._executor.hub.at(time.monotonic() + _HELD_WARNING_S, self._warn_of_held)

    def _warn_of_held(self) -> None:
        for turn in self._executor.turns:
            if turn.effects is not None and turn.effects.held:
                due_at = turn.running.started_at + _HELD_WARNING_S
                if due_at > time.monotonic():
                    self._executor.hub.at(due_at, self._warn_of_held)
                    continue
                method = name_of(next(iter(turn.effects.held.values())).call.method)
                print(
                    f"zray: {turn.running.name} has run for {_HELD_WARNING_S:g} s, and its call of"
                    f" {method} leaves only when it returns. Wait for that call to send it earlier",
                    file=sys.stderr,
                )
                return

    def cancel_held(self, effects: Effects, numbers: Collection[int], reason: str) -> None:
        error = errors.TaskCancelledError(f"this call was not sent, because {reason}")
        result, session = outcome.error(encode_exception(error, where="a key")), self._session
        with self._runtime.lock:
            for number in [each for each in numbers if each in effects.held]:
                del effects.held[number]
                session.references.unhandled_errors.passed_on(number)
                session.cancel_unsent(number, result)

    # -- The Turns protocol ----------------------------------------------------------------------

    def before_await(self, ref_keys: Collection[RefKey]) -> None:
        turn = self._caller()
        if get_ident() != self._thread:
            # The turn may be blocking the main thread, and no other one may write to the journal.
            if turn is not None and (effects := turn.effects) is not None:
                self._parts.checkpointer.send_calls(self._take_needed(effects, ref_keys))
                self._fibers.poll_soon()  # A call to a dead actor has failed.
        elif turn is not None:
            self._release(turn, ref_keys)
            if self._executor.hub.loop is None:
                self._commit_now(turn)  # The method may block on a future next.

    def suspend(
        self, is_ready: Callable[[], bool], timeout_s: float | None, ref_keys: Collection[RefKey]
    ) -> bool:
        turn, worker = self._fibers.turn, self._runtime.hooks.worker
        if turn is None or not turn.may_park or getcurrent() is not self._fibers.running:
            self.before_await(ref_keys)
            return False
        self._release(turn, ref_keys)
        assert worker is not None
        frees_cpu = worker.blocked_after_s(False) is not None
        if frees_cpu:
            worker.on_blocked(True)
        try:
            self._fibers.park(is_ready, None if timeout_s is None else time.monotonic() + timeout_s)
        finally:
            if frees_cpu:
                worker.on_blocked(False)
        if turn.is_killed:
            raise turn.running.exit_request or SystemExit()
        return True

    # -- Deadlocks -------------------------------------------------------------------------------

    def check_await(self, ref_key: RefKey) -> None:
        self.check_wait((ref_key,), None)
        own = (
            self._executor.timers.own_route.pending.get(task_number_of(ref_key))
            if type(ref_key) is int
            else None
        )
        if own and own.returns >= 0 and self._executor.hub.loop is None and self.turn():
            self._runtime.waiter.await_keys([ref_key], None)  # The method's own loop would block.

    def check_wait(
        self, ref_keys: Collection[RefKey], timeout_s: float | None, needed: int | None = None
    ) -> None:
        turn = self._fibers.turn
        if turn is None or get_ident() != self._thread:
            return
        spare = 0 if needed is None else len(ref_keys) - needed
        calls = dict(
            self._calls_to_keys(turn, ref_keys if spare else self._with_dependencies(ref_keys))
        )
        if not calls:
            return
        effects, fiber = turn.own_effects(), self._fibers.running
        effects.waits[fiber] = Wait(calls, spare)
        if not (cycle := deadlocked_keys(turn.key.packed, self._waits_of)):
            return
        del effects.waits[fiber]
        labels = " waits for ".join(map(self._executor.activations.label, (*cycle, cycle[0])))
        text = (
            f"deadlock in {turn.running.name}: {labels}, and a key runs one call at a time. Pass"
            " the needed values as arguments, or do not wait for one of these calls"
        )
        if timeout_s is not None and len(cycle) == 1:
            raise errors.GetTimeoutError(text, timeout_s=timeout_s)
        self.cancel_held(effects, [n for n, key in calls.items() if key in cycle], "of a deadlock")
        raise errors.DeadlockError(text)

    def _with_dependencies(self, ref_keys: Collection[RefKey]) -> Collection[RefKey]:
        """Add the unresolved arguments that keep these tasks and calls from being sent."""
        resolver, found, stack = self._session.resolver, set[RefKey](), [*ref_keys]
        if not resolver.waiting:
            return ref_keys
        with self._runtime.lock:
            arguments = {each.origin.first: each.ref_args for each in resolver.calls()}
            while stack:
                ref_key = stack.pop()
                if type(ref_key) is int and ref_key not in found:
                    found.add(ref_key)
                    needs = arguments.get(task_number_of(ref_key), {})
                    stack += [each for each, positions in needs.items() if positions]
        return found

    def _calls_to_keys(
        self, turn: Turn, ref_keys: Collection[RefKey]
    ) -> Iterator[tuple[int, bytes]]:
        pending = self._executor.timers.own_route.pending
        for each in ref_keys:
            number = task_number_of(each) if type(each) is int else 0
            timer = self._session.timers.get(number)
            if isinstance(timer, KeyTimer) and timer.result is None:
                yield number, timer.key  # It fires in a turn of that key.
            elif (call := pending.get(timer.tick if timer else number)) is not None:
                key, name = key_of(call.method), name_of(call.method)
                if key and name != KILL_KEY and (name != WATCH_KEY or key == turn.key.packed):
                    yield call.number, key

    def _waits_of(self, packed: bytes) -> Iterator[Wait]:
        """Yield a key's waits, without the calls that have run and whose replies are in flight."""
        key = self._executor.activations.keys.get(packed)
        if key is None or key.turn is None or key.turn.effects is None:
            return
        pending, answered = (
            self._executor.timers.own_route.pending,
            self._executor.runner.answered,
        )
        for calls, spare in key.turn.effects.waits.values():
            unfinished = {
                n: each
                for n, each in calls.items()
                if (n in pending and n not in answered) or n in self._session.timers
            }
            yield Wait(unfinished, spare)
