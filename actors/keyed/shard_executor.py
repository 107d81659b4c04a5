"""Runs the keys of one shard as actors of their own, in one thread and with one journal.

_route() drops a call that its caller has sent before, and puts any other into the Mailbox of its
key, which runs one *turn* at a time (turn_runner.py). A turn that waits may let those of other
keys run (interleaving.py). The *hub* is the worker's main loop, in which no turn runs.

A turn changes its key's state only at its end. A checkpoint therefore has each key's state from
between two of its calls, whichever turns are waiting, and it lists the unfinished calls. The shard
commits when it has nothing left to start, before a turn that Commits (recovery/commits.py) will not
wait for, and before a running turn sends a task or an item. The error of a call that never starts
depends on no state, so it waits for no commit.

A call without a key is one of zray's own, and runs as in any journaled actor.
"""

from __future__ import annotations

import pickle
from collections import OrderedDict
from collections.abc import Iterable, Set
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from zray.actor import ActorExit, ClassInfo
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.compat.legacy_calls import current_target, is_old_form
from zray.protocol import knobs
from zray.protocol.end_reasons import KILLED
from zray.protocol.method_names import IF_EXISTS, KILL_KEY, UPGRADE, WATCH_KEY, CallTarget
from zray.supervision import ActorEnd

from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..methods.mailbox import CallId, Mailbox, Reason, Skip
from ..recovery import rng_state
from ..recovery.attempts import call_id_of
from ..recovery.components import Components
from ..recovery.recorded_clocks import monotonic as _now
from .activations import Activations
from .fibers import Fibers
from .hub import Hub
from .key_methods import UNLOAD, KeyMethods
from .key_random import KeyRandom
from .open_calls import OpenCalls, open_row
from .pauses import Pauses
from .timers import KeyTimers
from .turn import Activation, ActiveKey, LocalCall, Turn
from .turn_hooks import TurnHooks
from .turn_runner import TurnRunner
from .turn_waits import TurnWaits

if TYPE_CHECKING:
    from ..methods.actor_executor import ActorExecutor
    from .shard_store import ShardStore

_SLICE_S = 0.01
_STARTING_MAX = knobs.waits(128, tiny=1)
"""The number of async turns that start before the event loop gets to run them."""
_CONGESTED_S = 0.01
_IDLE_S = 0.05
_NO_RESTART = pickle.dumps((True,), 5)
"""The arguments of the call that zray.kill(key, no_restart=True) makes."""


class ShardExecutor:
    """The Executor of one incarnation of a shard, which also connects its parts."""

    def __init__(self, actors: ActorExecutor, instance: Instance, store: ShardStore) -> None:
        self.context, self.dispatcher = actors.context, actors.dispatcher
        self.instance, self.store = instance, store
        assert instance.recovery is not None
        self.recovery = instance.recovery
        self.parts: Components = instance.recovery.parts
        self.commits = self.parts.commits
        loop = actors.make_loop().loop if ClassInfo(store.instance_class).asynchronous else None
        self.hub = Hub(self.context, loop)
        self.methods, self.runner = KeyMethods(self), TurnRunner(self)
        self.deadlocks = actors.deadlocks
        self.fibers = Fibers(self.hub, self.context.runtime, self.runner)
        self.activations, self.timers = Activations(self), KeyTimers(self)
        self.hooks, self.waits = TurnHooks(self), TurnWaits(self, instance.value.interleave)
        self.open_calls = OpenCalls(store, instance)
        self.open_calls.recover_attempts(self.parts.attempts.earlier)
        if self.parts.attempts.earlier:
            rng_state.reseed_rngs()  # A repeated turn may draw the checkpoint's numbers.
        self.random = KeyRandom(store, self.hooks.running_attempts)
        self.turns: dict[Turn, None] = {}
        self.is_running = False
        self.ready: OrderedDict[ActiveKey, None] = OrderedDict()
        """The keys that may be able to start a turn."""
        self._urgent: dict[ActiveKey, None] = {}
        """The keys that another key may wait for, which go on during an exclusive wait."""
        self._watches: dict[bytes, list[ActorCall]] = {}
        self.pauses = Pauses(self)
        if loop is not None:
            vars(loop)["run_in_executor"] = partial(self._run_in_executor, loop.run_in_executor)
        self.hooks.install()
        self.timers.start()
        for each in self.open_calls.interrupted():
            self._add_interrupted(each)

    def _add_interrupted(self, local: LocalCall) -> None:
        call = local.call
        for each in members_of(call) if local.has_caller else ():
            self.dispatcher.add_caller(self.instance, each)
        with self.store.refs.loading(open_row(call_id_of(call))):
            packed = self._target_of(members_of(call)[0]).key
        assert packed is not None
        self.open_calls.open_keys[call_id_of(call)] = packed
        self.add_local(packed, local)
        self._mark_if_awaited(self.activations.find(packed), members_of(call)[-1])

    def _run_in_executor(self, run: Any, executor: Any, *job: Any) -> Any:
        if executor is None or isinstance(executor, ThreadPoolExecutor):
            job = copy_context().run, *job  # Its calls and waits are those of this turn.
        future = run(executor, *job)
        if (turn := self.fibers.turn) is not None:
            self.runner.in_thread[turn] = None
            future.add_done_callback(lambda _future: self.runner.in_thread.pop(turn, None))
        return future

    # -- For the worker --------------------------------------------------------------------------

    def dispatch(self, instance: Instance) -> None:
        if self.hub.loop is None:
            self._run()
        else:
            self.run_soon()

    def abandon(self, _instance: Instance, /) -> None:
        self.hub.is_closed = True

    def close(self) -> None:
        """Let the idle instances release their resources, because the incarnation ends."""
        self.hub.is_closed, loop = True, self.hub.loop
        wait = None if loop is None else loop.run_until_complete
        for key in [each for each in self.activations.keys.values() if each.turn is None]:
            if hasattr(key.value, "__ray_shutdown__"):
                with self.dispatcher.calls.entered(Execution(b"", 0, "__ray_shutdown__", key.info)):
                    self.activations.shut_down(key, wait)

    def busy_keys(self) -> list[bytes]:
        """Return the keys with an unfinished call that creates their instance."""

        def creates(key: ActiveKey) -> bool:
            running = () if key.turn is None else (key.turn.call,)
            calls = chain(running, (each.call for each in key.local), key.mailbox.inbox)
            return any(IF_EXISTS not in each.target.options for each in calls)

        keys = self.activations.keys.values()
        return [key.packed for key in keys if creates(key) and not (key.turn and key.turn.end)]

    def mailbox_of(self, client: bytes, number: int) -> Mailbox:
        """Return the mailbox in which a call is cancelled (I/O thread)."""
        if self._watches:
            self.hub.soon(partial(self._cancel_watch, client, number))
        key = self.open_calls.unfinished.get((client, number))
        return self.instance.mailbox if key is None else key.mailbox

    def waiting(self) -> list[ActorCall]:
        """Return the calls in the mailboxes of keys (any thread, with the instance's lock)."""
        keys = set(self.open_calls.unfinished.copy().values())
        return [call for key in keys if key is not None for call in key.mailbox.waiting()]

    def running(self) -> list[ActorCall]:
        """Return the calls of the turns, and the interrupted calls that will run again."""
        keys = self.activations.keys.values()
        local = [each.call for key in keys for each in key.local]
        return local + [turn.call for turn in self.turns]

    def cancel_watches_of(self, gone: Set[bytes]) -> None:
        for call in [call for calls in self._watches.values() for call in calls]:
            if call.client in gone:
                self._cancel_watch(call.client, call.number)

    def forget(self, gone: Set[bytes]) -> None:
        """Drop the numbers and holes of callers that will never send a call again."""
        for key in self.activations.keys.values():
            key.mailbox.forget(gone)
        self.open_calls.forget(gone)

    def turn_of(self, identity: CallId | None) -> Turn | None:
        """Return the turn of a call that has started."""
        for turn in self.turns if identity else ():
            if any((each.client, each.number) == identity for each in turn.members):
                return turn
        return None

    # -- Exclusive waits -------------------------------------------------------------------------

    def may_run(self, key: ActiveKey, turn: Turn | None) -> bool:
        interleaving = self.waits.interleaving
        if not interleaving.waits:
            return True
        if interleaving.option is None and key.last_awaited in self.open_calls.unfinished:
            return True
        return interleaving.may_run(turn, key.packed)

    def _mark_if_awaited(self, key: ActiveKey, call: ActorCall) -> None:
        if call.target.is_awaited:
            key.last_awaited = call.client, call.number
            self._urgent[key] = None

    def hurry(self, keys: Iterable[bytes]) -> None:
        """Let these keys go on, because an exclusive wait needs them."""
        active = self.activations.keys
        self._urgent.update((active[each], None) for each in keys if each in active)

    def on_wait_ended(self) -> None:
        if self.fibers.gated or self.ready:
            if self.waits.interleaving.waits:
                self._urgent[next(reversed(self.waits.interleaving.waits)).key] = None
            self.run_soon()

    def _next_key(self) -> ActiveKey | None:
        """Remove and return a key that may be able to start or resume a turn."""
        if (interleaving := self.waits.interleaving).waits and interleaving.is_exclusive:
            while self._urgent:
                key, _none = self._urgent.popitem()
                if self.may_run(key, key.turn):
                    self.ready.pop(key, None)
                    return key
            return None
        if self.fibers.gated:
            return next(iter(self.fibers.gated))
        return self.ready.popitem(last=False)[0] if self.ready else None

    # -- The loop --------------------------------------------------------------------------------

    def run_soon(self) -> None:
        self.hub.soon(self._run)

    def _run(self) -> None:
        """Route calls and start turns for one time slice, and commit when nothing is left."""
        context, mailbox, end = self.context, self.instance.mailbox, _now() + _SLICE_S
        fibers, is_idle = self.fibers, False
        if context.is_congested:
            self.hub.at(_now() + _CONGESTED_S, self._run)
            return
        self.is_running = True
        while not (is_idle or mailbox.is_closed):
            if (now := _now()) > end or fibers.starting >= _STARTING_MAX:
                if fibers.starting >= _STARTING_MAX:
                    knobs.reached("_STARTING_MAX")
                context.runtime.receiver.read_in_background()
                self.run_soon()
                break
            if mailbox.inbox:
                self._route()
            if (key := self._next_key()) is None:
                is_idle = not mailbox.inbox
                continue
            if is_gated := key in fibers.gated:
                fibers.open_gate(key)
            self._start(key, now)
            if is_gated and self.hub.loop is not None:
                self.run_soon()  # Its task must take its step first, which may be exclusive again.
                break
        self.is_running = False
        if not (mailbox.is_closed or fibers.starting) and (
            is_idle or self.pauses.drain is not None
        ):
            self._on_nothing_to_start()

    def _on_nothing_to_start(self) -> None:
        context, mailbox = self.context, self.instance.mailbox
        self.commit()
        self.runner.blame(None)
        if self.turns or self.hub.loop is not None or context.runtime.session.actors.dirty:
            context.runtime.sender.flush()
        if self.hub.loop is not None and context.values.pinned:
            context.values.evict_pins(idle=not self.turns)
        if self.pauses.drain is not None:
            self.pauses.advance(self.pauses.drain)
        elif mailbox.is_drained and not any(self.open_calls.unfinished.values()) and not self.turns:
            self.dispatcher.on_stopped(self.instance)

    def commit(self, *, has_output: bool = False) -> None:
        """Commit the finished turns. With `has_output`, the running one sends something next."""
        if not self.commits.is_dirty:
            return
        self.parts.replies.trim()
        has_sent = self.parts.checkpointer.commit(has_output=has_output)
        if has_sent:
            self.hooks.idempotent_calls.has_unreported = True
            if self.hub.loop is not None:  # The worker's other loop does this itself.
                self.hub.at(_now() + _IDLE_S, self._report_finished)

    def _report_finished(self) -> None:
        calls = self.hooks.idempotent_calls
        calls.report_finished()
        if calls.has_unreported:
            self.hub.at(_now() + _IDLE_S, self._report_finished)

    def _target_of(self, call: ActorCall) -> CallTarget:
        target = call.target
        if target.key is None and is_old_form(target):
            load = self.context.values.load_arguments
            target = call.decoded = current_target(target, lambda: load(call.arguments)[0])
        return target

    def _route(self) -> None:
        instance = self.instance
        call = instance.mailbox.inbox[0]
        target = self._target_of(call)
        packed, name = target.key, target.name
        key = None if packed is None or name == WATCH_KEY else self.activations.find(packed)
        with instance.lock:
            instance.mailbox.inbox.popleft()
            is_new = self.open_calls.admit(call, key)
            # A repeat must not wait for its key, which may now be waiting for the caller.
            may_repeat = is_new and target.idempotency_key and key and key.is_busy
            has_run = may_repeat and self.parts.deduplicator.has_run(call)
            if is_new and key is not None and not has_run:
                if name == KILL_KEY:
                    self._kill(key, call)
                key.mailbox.inbox.append(call)
                self.ready[key] = None
                if target.is_awaited or self.waits.interleaving.waits:
                    self._mark_if_awaited(key, call)
                    self._urgent[key] = None
        if not is_new:
            self._on_duplicate(call)
        elif has_run:
            self.open_calls.finish(call.client, call.number)
            self.commits.add(self.parts.deduplicator.admit(call) or ())
        elif packed is None and name == UPGRADE:
            self.pauses.add_upgrade(call)
        elif packed is None:
            self.run_unkeyed(call)
        elif key is None:
            self._watches.setdefault(packed, []).append(call)
            if (
                call.is_cancelled
                or (call.client, call.number) in self.dispatcher.callers.early_cancels
            ):
                self._cancel_watch(call.client, call.number)
        elif self.parts.replies.recovered:
            self.parts.replies.on_new_call(call)

    def _on_duplicate(self, call: ActorCall) -> None:
        """Answer a resent call, unless its turn will. A running stream may have lost items."""
        identity, unfinished = (call.client, call.number), self.open_calls.unfinished
        if identity not in unfinished or (call.returns == STREAMING and self.turn_of(identity)):
            self.run_unkeyed(Skip(call, Reason.DUPLICATE))

    def _start(self, key: ActiveKey, now: float) -> None:
        mailbox, pauses = key.mailbox, self.pauses
        if key.turn is not None:
            return
        if not (key.local or mailbox.inbox):
            self._urgent.pop(key, None)
            return
        if (pauses.drain is not None or pauses.suspects.held) and pauses.pause_if_necessary(key):
            return
        taken: ActorCall | Skip | None
        if key.local:
            local = key.local.pop(0)
            taken = local.call
        else:
            with self.instance.lock:
                local, taken = None, mailbox.advance(now)
        if isinstance(taken, ActorCall):
            key.activation = key.activation or Activation(self.hub.variables_for_key())
            turn = key.turn = Turn(key, taken, local, key.activation)
            self.turns[turn] = None
            self.fibers.start(turn, partial(self.runner.run, turn))
        elif taken is not None:
            self.dispatcher.answer_skip(taken)
            self.open_calls.finish(taken.call.client, taken.call.number)
            self.make_ready(key)
        elif (timer := mailbox.timer) is not None:
            mailbox.timer = None
            self.hub.at(timer.due_at, partial(self._on_batch_due, key, timer.first))

    def make_ready(self, key: ActiveKey) -> None:
        self.ready[key] = None
        if self.waits.interleaving.waits or key.last_awaited in self.open_calls.unfinished:
            self._urgent[key] = None

    def _on_batch_due(self, key: ActiveKey, first: ActorCall) -> None:
        with self.instance.lock:
            key.mailbox.batch_due(first)
        self.make_ready(key)
        self.run_soon()

    def add_local(self, packed: bytes, local: LocalCall) -> None:
        key = self.activations.find(packed)
        key.local.append(local)
        self.make_ready(key)
        self.run_soon()

    def unload_in_turn(self, key: ActiveKey) -> None:
        """Evict an instance whose __ray_shutdown__ may wait."""
        call = ActorCall(bytes(8), 0, b"", 1, UNLOAD, 1, pickle.dumps((), 5))
        self.add_local(key.packed, LocalCall(call))

    def on_finished(self, key: ActiveKey, turn: Turn) -> None:
        """Let a key start its next turn."""
        turn.is_finished, key.turn, self.fibers.turn = True, None, None
        del self.turns[turn]
        with self.instance.lock:
            key.mailbox.default.running.clear()
        if key.local or key.mailbox.inbox:
            self.make_ready(key)
            return
        if self._urgent:
            self._urgent.pop(key, None)
        if key.transient is None:
            del self.activations.keys[key.packed]

    # -- The end of a key ------------------------------------------------------------------------

    def _kill(self, key: ActiveKey, call: ActorCall) -> None:
        """Fail the calls ahead of a zray.kill(), unless the key is only to restart."""
        if call.arguments != _NO_RESTART:
            return
        reason = "zray.kill() ended it"
        for each in key.mailbox.waiting():
            if not each.is_answered:
                each.is_cancelled = each.is_answered = True
                self.dispatcher.calls.reply_all(each, self.runner.death_of(key.packed, reason))
        if (turn := key.turn) is not None and turn.end is None:
            turn.is_killed, turn.end = True, (KILLED, reason)
            turn.running.request_exit(ActorExit(reason))
            turn.running.cancel_task()
            self.runner.undo(turn)
            self.fibers.wake(turn)
            self.hub.soon(partial(self.fibers.open_gate, key))

    def notify_watches(self, packed: bytes, reason: Any, message: str) -> None:
        result = pickle.dumps(ActorEnd(self.instance.actor.hex(), reason, message), 5)
        for call in self._watches.pop(packed, ()):
            self.open_calls.finish(call.client, call.number)
            self.commits.add([(call.client, call.number, result, False)])

    def _cancel_watch(self, client: bytes, number: int) -> None:
        for packed, calls in self._watches.items():
            for call in calls:
                if (call.client, call.number) == (client, number):
                    calls.remove(call)
                    if not calls:
                        del self._watches[packed]
                    self.dispatcher.answer_skip(Skip(call, Reason.CANCELLED))
                    self.open_calls.finish(client, number)
                    self.run_soon()
                    return

    # -- Calls without a key ---------------------------------------------------------------------

    def run_unkeyed(self, taken: ActorCall | Skip) -> None:
        instance = self.instance
        self.commit()
        if isinstance(taken, ActorCall):
            self.open_calls.finish(taken.client, taken.number)
        self.recovery.install_hooks()
        with self.dispatcher.calls.entered(instance.running):
            self.dispatcher.run_journaled(instance, taken, None)
        self.hooks.idempotent_calls.idempotency_keys.end()
        self.hooks.install()
        self.stop_if_ended()

    def stop_if_ended(self) -> None:
        if self.instance.ended:
            self.hub.is_closed = True
            self.dispatcher.on_stopped(self.instance)
