"""Carries out the waits of a shard's turns: the I/O layer of interleaving.py and wait_graph.py.

Every wait first releases the held calls whose references the method still has (turn_hooks.py).
"""

import sys
import time
from collections.abc import Callable, Collection, Container, Iterator
from copy import deepcopy
from threading import get_ident
from typing import Any

from greenlet import getcurrent

from zray import errors
from zray.protocol.ids import task_number_of
from zray.protocol.method_names import KILL_KEY, WATCH_KEY, key_of, name_of
from zray.session.reference_counter import RefKey

from .. import current_task
from ..actor_call import ActorCall
from ..methods.deadlocks import Deadlocks
from ..methods.dispatcher import Dispatcher
from ..methods.instance import Instance
from .blame import Blame
from .fibers import Fibers
from .interleaving import HELD_UP_S_MAX, Mode
from .run_queue import RunQueue
from .shard_store import ShardStore
from .timers import KeyTimer, KeyTimers
from .turn import Turn, refuse_if_read_only
from .turn_hooks import TurnHooks, not_sent
from .turn_runner import TurnRunner
from .wait_graph import Wait, deadlocked_keys

_CHECK_S = 0.25
"""The interval at which the I/O thread looks for what an exclusive wait holds up."""


class TurnWaits:
    """The Turns (zray/client/hooks.py) of a shard's keys."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        deadlocks: Deadlocks,
        instance: Instance,
        store: ShardStore,
        queue: RunQueue,
        fibers: Fibers,
        blame: Blame,
        timers: KeyTimers,
        hooks: TurnHooks,
        runner: TurnRunner,
    ) -> None:
        self._dispatcher, self._deadlocks, self._instance = dispatcher, deadlocks, instance
        self._store, self._queue, self._fibers = store, queue, fibers
        self._blame, self._timers, self._hooks = blame, timers, hooks
        self._runner = runner
        self._context, self._hub = dispatcher.context, fibers.hub
        self._runtime, self._thread = self._context.runtime, self._context.main_thread
        self._session, self.interleaving = self._runtime.session, queue.interleaving
        self.read_only: Collection[str] = ()
        self.blocked: Turn | None = None
        """The turn that blocks the shard's thread in a wait."""
        self._is_hub_needed = self._is_checking = False
        self._checked_at = 0.0
        self._warned: set[str] = set()

    # -- The Turns protocol ----------------------------------------------------------------------

    def before_await(self, ref_keys: Collection[RefKey]) -> None:
        if self.blocked is None or get_ident() != self._thread:
            self._hooks.release_now(ref_keys)

    def before_effect(self, action: str) -> None:
        refuse_if_read_only(action)

    def set_progress(self, value: Any) -> None:
        refuse_if_read_only("set the progress")
        if (turn := self._hooks.caller()) is None:
            raise errors.UserError(
                "set_progress() needs a running method of the key, and this code has outlived its"
                " call: keep the value in an attribute"
            )
        turn.progress = deepcopy(value)

    def progress_of(self, packed: bytes) -> Any:
        key = self._queue.keys.get(packed)
        return None if key is None or (turn := key.turn) is None else deepcopy(turn.progress)

    def pause(self, duration_s: float) -> bool:
        return self.suspend(bool, duration_s, (), True, is_for_shard=True)

    def suspend(
        self,
        is_ready: Callable[[], bool],
        timeout_s: float | None,
        ref_keys: Collection[RefKey],
        needs_all: bool,
        *,
        is_for_shard: bool = False,
    ) -> bool:
        turn = self._fibers.turn
        if turn is None or not turn.may_park or not self._may_park_here(turn, ref_keys):
            self.before_await(ref_keys)
            return False
        self._hooks.release(turn, ref_keys)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        mode = Mode.OPEN if turn.is_at_yield else self._begin(turn, ref_keys, is_for_shard)
        try:
            if mode is Mode.BLOCKING:
                self._block(turn, is_ready, timeout_s, ref_keys, needs_all)
            if mode is not Mode.BLOCKING or (self._is_hub_needed and not is_ready()):
                self._park(is_ready, deadline, ref_keys, needs_all)
        finally:
            if mode is not Mode.OPEN:
                with self._runtime.lock:
                    self.interleaving.end(turn)
                self._queue.on_wait_ended()
        if turn.is_killed:
            raise turn.running.exit_request or SystemExit()
        return True

    def _may_park_here(self, turn: Turn, ref_keys: Collection[RefKey]) -> bool:
        current, fiber = getcurrent(), self._fibers.running
        if current.parent is None or get_ident() != self._thread:
            return False
        if fiber is current or fiber is current.parent:
            return True
        # The parent may be a library's scheduler, which no other key can use during this wait
        # (Fibers.park). So the wait blocks the shard, unless it is for a shard of the same class.
        with self._runtime.lock:
            awaited = self._session.resolver.with_dependencies(ref_keys)
            numbers = (task_number_of(each) for each in awaited if type(each) is int)
            routes = filter(None, map(self._session.actors.by_number.get, numbers))
            is_sibling = any(each.class_name == self._instance.class_name for each in routes)
            return is_sibling or any(self._calls_to_keys(turn, awaited))

    def _begin(self, turn: Turn, ref_keys: Collection[RefKey], is_for_shard: bool) -> Mode:
        if self.interleaving.option:
            return Mode.OPEN
        with self._runtime.lock:
            ref_keys = self._session.resolver.with_dependencies(ref_keys)
            own = {key for _number, key in self._calls_to_keys(turn, ref_keys)}
            called = {*self._called_in_shards(ref_keys)}
            mode = self.interleaving.begin(
                turn,
                own,
                is_for_key=bool(own or called),
                is_for_shard=is_for_shard or None in called,
            )
        if mode is Mode.OPEN:
            return mode
        self._queue.hurry(own)
        if not self._is_checking:
            self._check_later()
        # The I/O thread would miss the short waits of a polling loop.
        if (now := time.monotonic()) > max(turn.running.started_at, self._checked_at) + _CHECK_S:
            self._checked_at = now
            if self._open_if_due():
                return Mode.EXCLUSIVE
        return mode

    def _called_in_shards(self, ref_keys: Collection[RefKey]) -> Iterator[bytes | None]:
        """Yield the key of each unfinished call to a shard, or None if the shard itself answers."""
        for each in ref_keys:
            number = task_number_of(each) if type(each) is int else 0
            if (route := self._session.actors.by_number.get(number)) is not None:
                key = key_of(route.pending[number].method)
                if key is not None or route.is_shard:
                    yield key

    def _block(
        self,
        turn: Turn,
        is_ready: Callable[[], bool],
        timeout_s: float | None,
        ref_keys: Collection[RefKey],
        needs_all: bool,
    ) -> None:
        """Wait as an ordinary actor does, so that a signal handler raises in the method."""
        self._hooks.commit_now(turn)
        self.blocked, self._is_hub_needed, turn.may_park = turn, False, False
        self._blame.record(None)
        try:
            self._runtime.receiver.wait_until(
                lambda: self._is_hub_needed or is_ready(),
                timeout_s,
                first=next(iter(ref_keys), None),
                keys=ref_keys,
                needs_all=needs_all,
            )
        finally:
            self.blocked, turn.may_park = None, True
            self._blame.record(turn)

    def _park(
        self,
        is_ready: Callable[[], bool],
        deadline: float | None,
        ref_keys: Collection[RefKey],
        needs_all: bool,
    ) -> None:
        worker = self._runtime.hooks.worker
        assert worker is not None
        frees_cpu = worker.blocked_after_s(False) is not None
        if frees_cpu:
            worker.on_blocked(True)
        try:
            self._fibers.park(is_ready, deadline, ref_keys, needs_all=needs_all)
        finally:
            if frees_cpu:
                worker.on_blocked(False)

    # -- Exclusive waits that last (I/O thread) --------------------------------------------------

    def _check_later(self) -> None:
        self._is_checking = True
        with self._runtime.lock:
            self._runtime.timers.set_alarm(self._check, time.monotonic() + _CHECK_S)

    def _check(self) -> None:
        self._is_checking = False
        if not (waits := self.interleaving.waits.copy()):
            return
        self._check_later()
        own = {turn.key.packed for turn in waits}
        is_killed = any(
            each.target.name == KILL_KEY and each.target.key in own for each in self._unrouted()
        )
        if (self._open_if_due() or is_killed) and self.blocked is not None:
            self._is_hub_needed = True
            self._runtime.connection.wake_waiters()

    def _open_if_due(self) -> bool:
        waits = self.interleaving.waits.copy()
        waiting = {each.key.packed for each in waits if not each.key.is_copy}
        # A read-only method may be waiting for the very turn whose wait it has interrupted.
        holds_up_others = self._has_other_work(waiting) or (
            any(each.key.is_copy for each in waits) and bool(self._fibers.gated)
        )
        with self._runtime.lock:
            turn = self.interleaving.check(time.monotonic(), holds_up_others=holds_up_others)
        if turn is None:
            return False
        if (name := turn.running.name) not in self._warned:
            self._warned.add(name)
            print(
                f"zray: {name} has held up the other keys of its shard for {HELD_UP_S_MAX:g} s, so"
                " they now run while it waits. Make the method async, or pass interleave=True to"
                " KeyedActors to allow that at once, or interleave=False to forbid it",
                file=sys.stderr,
            )
        self._hub.soon(self._queue.on_wait_ended)
        return True

    def _unrouted(self) -> list[ActorCall]:
        """Return the calls that have not reached the mailboxes of their keys."""
        return [*self._instance.mailbox.inbox.copy(), *self._context.queue.calls()]

    def _has_other_work(self, waiting: Container[bytes | None]) -> bool:
        """Return whether any but these keys have something to do."""
        keys = [*self._queue.ready.copy(), *self._queue.timed.copy(), *self._fibers.gated.copy()]
        keys += (turn.key for turn in self._queue.turns.copy())
        if self._hub.loop is not None:
            active = self._queue.keys.copy().values()
            keys += (key for key in active if key.activation and key.activation.tasks)
        targets = (each.target for each in self._unrouted())
        return (
            any(key.packed not in waiting and not key.is_copy for key in keys)
            or any(each.key not in waiting and each.name not in self.read_only for each in targets)
            or self._timers.is_due()
        )

    # -- For probes and the state API (any thread) -----------------------------------------------

    def turn_with_thread(self) -> Turn | None:
        """Return the running turn, unless it is in a wait that will let others run."""
        may_open = self.blocked is not None and self.interleaving.option is None
        return None if may_open else self._fibers.turn

    # -- Deadlocks within the shard --------------------------------------------------------------

    def check_await(self, ref_key: RefKey) -> None:
        self._check_cycle((ref_key,), None, 0)
        number = task_number_of(ref_key) if type(ref_key) is int else 0
        own = self._timers.own_route.pending.get(number)
        if own and own.returns >= 0 and self._hub.loop is None and self._fibers.turn:
            self._runtime.waiter.await_keys([ref_key], None)  # The method's own loop would block.

    def check_wait(
        self, ref_keys: Collection[RefKey], timeout_s: float | None, needed: int | None = None
    ) -> None:
        current_task.raise_if_stop_due()
        spare = 0 if needed is None else len(ref_keys) - needed
        calls, turn = self._check_cycle(ref_keys, timeout_s, spare), self._fibers.turn
        if self.interleaving.option is False and turn is not None and len(calls) > spare:
            label = self._store.label(next(iter(calls.values())))
            self._give_up(turn, calls)
            raise errors.DeadlockError(
                f"deadlock in {turn.running.name}: it waits for {label} of its own shard, which"
                " can't run meanwhile with interleave=False. Await the call in an async method, or"
                " leave that option out"
            )

    def _check_cycle(
        self, ref_keys: Collection[RefKey], timeout_s: float | None, spare: int
    ) -> dict[int, bytes]:
        """Raise if a wait closes a cycle. Otherwise return its unfinished calls to this shard."""
        turn = self._fibers.turn
        self._deadlocks.watch()
        if turn is None or get_ident() != self._thread:
            return {}
        with self._runtime.lock:
            awaited = ref_keys if spare else self._session.resolver.with_dependencies(ref_keys)
            calls = dict(self._calls_to_keys(turn, awaited))
        if not calls:
            return calls
        effects, fiber = turn.own_effects(), self._fibers.running
        # The deduplication table may answer a repeat. If it does not, a probe finds the cycle.
        queued = (n for n in calls if n not in effects.repeats and not self._is_read(n))
        effects.waits[fiber] = Wait({n: calls[n] for n in queued}, spare)
        cycle = deadlocked_keys(turn.key.packed, self._waits_of)
        closing = [number for number, key in calls.items() if key in cycle]
        # A call that has started will take effect, so a probe fails another one of the cycle.
        if not cycle or any(self._queue.turn_of((self._session.process, n)) for n in closing):
            return {n: key for n, key in calls.items() if n not in self._runner.answered}
        labels = " waits for ".join(map(self._store.label, (*cycle, cycle[0])))
        text = (
            f"deadlock in {turn.running.name}: {labels}, and a key runs one call at a time. Pass"
            " the needed values as arguments, or do not wait for one of these calls"
        )
        if timeout_s is not None and len(cycle) == 1:
            del effects.waits[fiber]
            raise errors.GetTimeoutError(text, timeout_s=timeout_s)
        self._give_up(turn, closing)
        raise errors.DeadlockError(text)

    def _is_read(self, number: int) -> bool:
        """Return whether a call to this shard is read-only, so that it waits for no key."""
        call = self._timers.own_route.pending.get(number) if self.read_only else None
        return call is not None and name_of(call.method) in self.read_only

    def _give_up(self, turn: Turn, numbers: Collection[int]) -> None:
        """Make sure that the turn's own calls among these never run."""
        effects, session = turn.own_effects(), self._session
        del effects.waits[self._fibers.running]
        own = [number for _target, number in effects.numbers if number in numbers]
        self._hooks.cancel_held(effects, numbers, "of a deadlock")
        error = not_sent("of a deadlock")
        for number in own:  # An earlier wait may have released them.
            with self._runtime.lock:
                if (route := session.actors.by_number.get(number)) is None:
                    continue
                session.references.unhandled_errors.passed_on(number)
                if session.cancel_unsent(number, error):
                    continue
                session.actors.fail(route, number, error)
                session.after_arrival()
            self._dispatcher.cancel(session.process, number, False)

    def _calls_to_keys(
        self, turn: Turn, ref_keys: Collection[RefKey]
    ) -> Iterator[tuple[int, bytes]]:
        pending = self._timers.own_route.pending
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
        key = self._queue.keys.get(packed)
        if key is None or key.turn is None or key.turn.effects is None:
            return
        pending, answered = (
            self._timers.own_route.pending,
            self._runner.answered,
        )
        for calls, spare in key.turn.effects.waits.values():
            unfinished = {
                n: each
                for n, each in calls.items()
                if (n in pending and n not in answered) or n in self._session.timers
            }
            yield Wait(unfinished, spare)
