"""Runs the keys of one shard as actors of their own, in one thread and with one journal.

_route() drops a call that its caller has sent before, and puts any other into the Mailbox of its
key, which runs one *turn* at a time (turn_runner.py). A turn that waits lets those of other keys
run. The *hub* is the worker's main loop, in which no turn runs.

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
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.actor import ActorExit, ClassInfo
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.compat.legacy_calls import current_target, is_old_form
from zray.protocol import knobs
from zray.protocol.end_reasons import KILLED
from zray.protocol.method_names import KILL_KEY, WATCH_KEY, CallTarget
from zray.supervision import ActorEnd

from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..methods.mailbox import Mailbox, Reason, Skip
from ..recovery import rng_state
from ..recovery.attempts import call_id_of
from ..recovery.components import Components
from ..recovery.recorded_clocks import monotonic as _now
from .activations import Activations
from .fibers import Fibers
from .hub import Hub
from .key_methods import UNLOAD, KeyMethods
from .open_calls import OpenCalls, open_row
from .timers import KeyTimers
from .turn import ActiveKey, LocalCall, Turn
from .turn_hooks import TurnHooks
from .turn_random import TurnRandom
from .turn_runner import TurnRunner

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
        followers = self.context.runtime.connection.followers
        self.fibers = Fibers(self.hub, followers, self.runner.enter, self.runner.leave)
        self.activations, self.timers = Activations(self), KeyTimers(self)
        self.hooks = TurnHooks(self)
        self.open_calls = OpenCalls(store, instance)
        self.open_calls.recover_attempts(self.parts.attempts.earlier)
        if self.parts.attempts.earlier:
            rng_state.reseed_rngs()  # A repeated turn may draw the checkpoint's numbers.
        self.random = TurnRandom(self.hooks.running_attempts)
        self.turns: dict[Turn, None] = {}
        self.starting = 0
        """The number of turns whose asyncio tasks have yet to run."""
        self.is_running = False
        self._ready: OrderedDict[ActiveKey, None] = OrderedDict()
        """The keys that may be able to start a turn."""
        self._watches: dict[bytes, list[ActorCall]] = {}
        self._upgrades: list[ActorCall] = []
        self._upgrade_at = 0.0
        self._paused: dict[ActiveKey, None] = {}
        """The keys whose next calls are left to the new code."""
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
        self.add_local(packed, local)

    def _run_in_executor(self, run: Any, *args: Any) -> Any:
        future = run(*args)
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
        return [
            key.packed
            for key in self.activations.keys.values()
            if key.is_busy and not (key.turn and key.turn.end)
        ]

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

    # -- The loop --------------------------------------------------------------------------------

    def run_soon(self) -> None:
        self.hub.soon(self._run)

    def _run(self) -> None:
        """Route calls and start turns for one time slice, and commit when nothing is left."""
        context, mailbox, ready, end = (
            self.context,
            self.instance.mailbox,
            self._ready,
            _now() + _SLICE_S,
        )
        if context.is_congested:
            self.hub.at(_now() + _CONGESTED_S, self._run)
            return
        self.is_running = True
        while (ready or mailbox.inbox) and not mailbox.is_closed:
            if (now := _now()) > end or self.starting >= _STARTING_MAX:
                if self.starting >= _STARTING_MAX:
                    knobs.reached("_STARTING_MAX")
                context.runtime.receiver.read_in_background()
                self.run_soon()
                break
            if mailbox.inbox:
                self._route()
            if ready:
                self._start(ready.popitem(last=False)[0], now)
        self.is_running = False
        if mailbox.is_closed or self.starting or ((ready or mailbox.inbox) and not self._upgrades):
            return
        self._on_nothing_to_start()

    def _on_nothing_to_start(self) -> None:
        context, mailbox = self.context, self.instance.mailbox
        self.commit()
        self.runner.blame(None)
        if self.turns or self.hub.loop is not None or context.runtime.session.actors.dirty:
            context.runtime.sender.flush()
        if self.hub.loop is not None and context.values.pinned:
            context.values.evict_pins(idle=not self.turns)
        if self._upgrades and (not self.turns or _now() >= self._upgrade_at):
            self._upgrade()
        elif mailbox.is_drained and not any(self.open_calls.unfinished.values()) and not self.turns:
            self.dispatcher.on_stopped(self.instance)

    def commit(self, *, has_output: bool = False) -> None:
        """Commit the finished turns. With `has_output`, the running one sends something next."""
        if not self.commits.is_dirty:
            return
        self.parts.replies.trim()
        has_sent = self.parts.checkpointer.commit(has_output=has_output)
        self.random.on_checkpoint(self.parts.checkpointer.rng.last)
        if has_sent:
            self.fibers.poll_soon()  # A call to a dead actor has failed.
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
            if is_new and key is not None:
                if name == KILL_KEY:
                    self._kill(key, call)
                key.mailbox.inbox.append(call)
                self._ready[key] = None
        if not is_new:
            identity, unfinished = (call.client, call.number), self.open_calls.unfinished
            if identity not in unfinished or (call.returns == STREAMING and unfinished[identity]):
                self._run_unkeyed(Skip(call, Reason.DUPLICATE))
        elif packed is None and name == "__zray_upgrade__":
            self._upgrades.append(call)
            # After this wait for the running turns, the new code runs them again.
            (spec,), _kwargs = self.context.values.load_arguments(call.arguments)
            self._upgrade_at = _now() + spec.drain_timeout_s
            self.hub.at(self._upgrade_at, self._run)
        elif packed is None:
            self._run_unkeyed(call)
        elif key is None:
            self._watches.setdefault(packed, []).append(call)
            if (
                call.is_cancelled
                or (call.client, call.number) in self.dispatcher.callers.early_cancels
            ):
                self._cancel_watch(call.client, call.number)
        elif self.parts.replies.recovered:
            self.parts.replies.on_new_call(call)

    def _start(self, key: ActiveKey, now: float) -> None:
        mailbox = key.mailbox
        if key.turn is not None:
            return
        if self._upgrades and not self._precedes_upgrade(key):
            self._paused[key] = None
            return
        taken: ActorCall | Skip | None
        if key.local:
            local = key.local.pop(0)
            taken = local.call
        else:
            with self.instance.lock:
                local, taken = None, mailbox.advance(now)
        if isinstance(taken, ActorCall):
            turn = key.turn = Turn(key, taken, local)
            self.turns[turn] = None
            self.starting += self.hub.loop is not None
            self.fibers.start(turn, partial(self.runner.run, turn))
        elif taken is not None:
            self.dispatcher.answer_skip(taken)
            self.open_calls.finish(taken.call.client, taken.call.number)
            self._ready[key] = None
        elif (timer := mailbox.timer) is not None:
            mailbox.timer = None
            self.hub.at(timer.due_at, partial(self._on_batch_due, key, timer.first))

    def _on_batch_due(self, key: ActiveKey, first: ActorCall) -> None:
        with self.instance.lock:
            key.mailbox.batch_due(first)
        self._ready[key] = None
        self.run_soon()

    def add_local(self, packed: bytes, local: LocalCall) -> None:
        key = self.activations.find(packed)
        key.local.append(local)
        self._ready[key] = None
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
            self._ready[key] = None
        elif key.transient is None:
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
            self.fibers.poll_soon()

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

    def _run_unkeyed(self, taken: ActorCall | Skip) -> None:
        instance = self.instance
        self.commit()
        if isinstance(taken, ActorCall):
            self.open_calls.finish(taken.client, taken.number)
        self.recovery.install_hooks()
        with self.dispatcher.calls.entered(instance.running):
            self.dispatcher.run_journaled(instance, taken, None)
        self.hooks.idempotent_calls.idempotency_keys.end()
        self.hooks.install()
        if instance.ended:
            self.hub.is_closed = True
            self.dispatcher.on_stopped(instance)

    def _precedes_upgrade(self, key: ActiveKey) -> bool:
        if any(each.call.method == UNLOAD for each in key.local):
            return True
        # A running turn may need a call with an idempotency key, and those ahead of it.
        is_needed = any(each.target.idempotency_key for each in key.mailbox.inbox)
        return is_needed and bool(self.turns) and _now() < self._upgrade_at

    def _upgrade(self) -> None:
        idle = [key for key in self.activations.keys.values() if key.turn is None]
        if started := [key for key in idle if hasattr(key.value, "__ray_shutdown__")]:
            for key in started:
                self.unload_in_turn(key)
            return
        self._run_unkeyed(self._upgrades.pop(0))
        self._ready.update(self._paused)
        self._paused.clear()
        self.run_soon()
