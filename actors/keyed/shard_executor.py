"""Runs the keys of one shard as actors of their own, in one thread and with one journal.

_route() drops a call that its caller has sent before, and puts any other into the Mailbox of its
key, which runs one *turn* at a time (turn_runner.py). A turn that waits may let those of other
keys run (interleaving.py). The *hub* is the worker's main loop, in which no turn runs. The keys
take turns (round robin), so the shard routes ahead of them, past the backlog of a hot key.

A turn changes its key's state only at its end. A checkpoint therefore has each key's state from
between two of its calls, whichever turns are waiting, and it lists the unfinished calls. The shard
commits when it has nothing left to start, before a turn that Commits (recovery/commits.py) will not
wait for, and before a running turn sends a task or an item. The error of a call that never starts
depends on no state, so it waits for no commit. If a turn blocks, the CommitWatchdog commits.

A read-only call skips its key's mailbox. It gets a *copy* of the key, with the stored state, which
is never saved. A call without a key is one of zray's own, and runs as in any journaled actor.
"""

import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import chain
from typing import Any

from zray import errors
from zray.actor import ActorExit, ClassInfo
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.compat.legacy_calls import current_target, is_old_form
from zray.protocol import knobs
from zray.protocol.end_reasons import KILLED
from zray.protocol.method_names import (
    IF_EXISTS,
    KILL_KEY,
    LAST_CHECKPOINT,
    UPGRADE,
    WATCH_KEY,
    CallTarget,
)
from zray.protocol.rows import ShardCounts
from zray.supervision import ActorEnd

from .. import current_task
from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.deadlocks import Deadlocks
from ..methods.dispatcher import Dispatcher
from ..methods.event_loop import EventLoop
from ..methods.executor import CallQueue, NotQuiescentError, RunningCall
from ..methods.instance import Instance
from ..methods.load_shedding import Shedder
from ..methods.mailbox import CallId, Mailbox, Reason, Skip
from ..methods.stop_hook import POLL_S, Stop
from ..recovery import rng_state
from ..recovery.attempts import call_id_of
from ..recovery.commit_watchdog import CommitWatchdog
from ..recovery.commits import BATCH_MAX
from ..recovery.output_commit import restart_from_copies
from ..recovery.recorded_clocks import monotonic as _now
from ..recovery.recovery import Recovery
from .activations import Activations
from .blame import Blame
from .database import slot_of
from .deletions import Deletions
from .fences import Action, Fences
from .fibers import Fibers
from .hub import Hub
from .interleaving import Interleaving
from .items import Items
from .key_methods import KeyMethods
from .key_stops import KeyStops
from .open_calls import OpenCalls, open_row
from .pauses import Pauses
from .requests import Requests
from .run_queue import READY_MAX, RunQueue
from .running_turn import RunningTurn
from .shard import INDEPENDENT_OF_KEYS, KEY_IN_ARGUMENTS, Shard
from .subscriptions import KeySubscriptions
from .suspects import Suspects
from .timers import KeyTimers
from .turn import STOP, UNLOAD, Activation, ActiveKey, LocalCall, Turn
from .turn_hooks import TurnAttempts, TurnHooks
from .turn_runner import TurnRunner
from .turn_waits import TurnWaits

_SERIAL = {"": 1}
_SLICE_S = 0.01
_STARTING_MAX = knobs.waits(128, tiny=1)
"""The number of async turns that start before the event loop gets to run them."""
_IDLE_S = 0.05
_NO_RESTART = pickle.dumps((True,), 5)
"""The arguments of the call that zray.kill(key, no_restart=True) makes."""


class ShardExecutor:
    """The Runner and Executor of one incarnation of a shard, which also connects its parts."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        deadlocks: Deadlocks,
        make_loop: Callable[[], EventLoop],
        instance: Instance,
        recovery: Recovery,
    ) -> None:
        self.context = context = dispatcher.context
        self.dispatcher, self.instance, self.recovery = dispatcher, instance, recovery
        self.parts = parts = recovery.parts
        self.commits, self.probe_after_s = parts.commits, parts.executor.probe_after_s
        shard: Shard = instance.value
        self.store = store = shard.store
        if instance.spec.survives_node:
            store.on_unusable(partial(restart_from_copies, instance.description))
        facts = ClassInfo(store.instance_class)
        loop = make_loop().loop if facts.asynchronous else None
        self.hub = hub = Hub(context, loop)
        self.fibers = fibers = Fibers(hub, context.runtime)
        self.open_calls = calls = OpenCalls(store, instance)
        calls.recover_attempts(parts.attempts.earlier)
        if parts.attempts.earlier or parts.commits.completed or instance.incarnation:
            rng_state.reseed_rngs()  # Earlier turns may have drawn the checkpoint's numbers.
        interleaving = Interleaving[Turn](shard.interleave, has_readers=bool(facts.read_only))
        self.queue = queue = RunQueue(instance, fibers, calls, interleaving, self._run)
        suspects = Suspects(parts.attempts.earlier, calls.expected, time.time())
        self.blame = blame = Blame(parts.commits, queue, suspects)
        self.timers = timers = KeyTimers(
            context.runtime, instance, store, fibers, parts.timers, self._add_local
        )
        queue.is_tick = timers.is_tick
        self.watchdog = CommitWatchdog(context, parts.commits, self._commit_overdue)
        store.before_write = self.watchdog.reclaim
        of_turns = context, parts, store, queue, fibers, calls, blame, timers, self.watchdog
        self.hooks = hooks = TurnHooks(*of_turns, self.commit, self._new_attempts)
        self.deletions = deletions = Deletions(store, hub, queue, parts.commits, parts.timers.clock)
        items = Items(store, deletions)
        self.activations = activations = Activations(
            dispatcher,
            store,
            queue,
            fibers,
            timers,
            hooks.random,
            items,
            self._new_key,
            may_refuse=shard.has_declarations,
        )
        self.stops = stops = KeyStops(store, queue, activations)
        self.has_stopped_keys = False
        """Whether a key's __zray_stop__ has run for the latest LAST_CHECKPOINT."""
        self._end_stop = Stop(may_refuse=False)
        requests = Requests(store, deletions, shard.request_ttl)
        self.methods = KeyMethods(
            instance, dispatcher.callers, store, fibers, timers, hooks, activations, requests
        )
        self._shedder = Shedder()
        queue.no_mailbox = self._new_mailbox()
        self.runner = fibers.scheduler = TurnRunner(
            *of_turns, hooks, activations, self.methods, self.commit, self.notify_watches
        )
        self.waits = TurnWaits(
            dispatcher, deadlocks, instance, store, queue, fibers, blame, timers, hooks, self.runner
        )
        self.waits.read_only = facts.read_only
        self.pauses = Pauses(
            context,
            instance,
            store,
            hub,
            queue,
            calls,
            activations,
            stops,
            suspects,
            self._change_code,
        )
        self._watches: dict[bytes, dict[CallId, ActorCall]] = {}
        self._watched: dict[CallId, bytes] = {}
        """The key of each watch."""
        self._early_watches: set[CallId] = set()
        """Those that ignore the end of their key, because earlier calls have yet to run."""
        self._fences = Fences(queue.ready, calls.unfinished)
        self._postponed_at = 0
        self._overrun_s: float | None = None
        """The time by which the last slice has overrun, if it has scheduled the next one."""
        self._last_key: ActiveKey | None = None
        """The key of the latest turn, which queues behind the calls that have arrived meanwhile."""
        if loop is not None:
            vars(loop)["run_in_executor"] = partial(self._run_in_executor, loop.run_in_executor)
        self._install_hooks()
        self.timers.start()
        for each in self.open_calls.interrupted():
            self._add_interrupted(each)
        activations.reactivate_all()
        store.executor = self
        store.subscriptions = KeySubscriptions(
            context, instance, store, queue, fibers, calls, parts.commits, self.watchdog
        )
        store.subscriptions.start()

    def _install_hooks(self) -> None:
        hooks: Any = self.context.runtime.hooks
        hooks.recorder = self.context.journaled = self.hooks
        hooks.turns = waits = self.waits
        hooks.check_wait, hooks.check_await = waits.check_wait, waits.check_await
        self.recovery.read_for_keys = self.hooks.observe

    def _new_mailbox(self) -> Mailbox:
        mailbox = Mailbox(self.dispatcher.callers, _SERIAL, is_serial=True)
        mailbox.policy_of = self.methods.mailbox.policy_of
        mailbox.is_repeat = self.instance.mailbox.is_repeat
        mailbox.default.shedder = self._shedder
        return mailbox

    def _new_key(self, packed: bytes) -> ActiveKey:
        info = self.methods.info.for_key(packed)
        return ActiveKey(packed, slot_of(packed), self.queue.no_mailbox, info)

    def _new_attempts(self, turn: Turn) -> TurnAttempts:
        return TurnAttempts(self.context, self.methods, self.parts, self.hooks, turn)

    def _add_interrupted(self, local: LocalCall) -> None:
        call = local.call
        for each in members_of(call) if local.has_caller else ():
            self.dispatcher.add_caller(self.instance, each)
        with self.store.refs.loading(open_row(call_id_of(call))):
            packed = self._target_of(members_of(call)[0]).key
        assert packed is not None
        self.open_calls.open_keys[call_id_of(call)] = packed
        self._add_local(packed, local)
        self.queue.mark_if_awaited(self.activations.find(packed), members_of(call)[-1])

    def _run_in_executor(self, run: Any, executor: Any, *job: Any) -> Any:
        if executor is None or isinstance(executor, ThreadPoolExecutor):
            job = copy_context().run, *job  # Its calls and waits are those of this turn.
        future = run(executor, *job)
        if (turn := self.fibers.turn) is not None:
            self.blame.in_thread[turn] = None
            future.add_done_callback(lambda _future: self.blame.in_thread.pop(turn, None))
        return future

    # -- For the worker --------------------------------------------------------------------------

    def dispatch(self, instance: Instance) -> None:
        if self.hub.loop is None and self._overrun_s is None:
            self._run()
        else:  # The calls that are still in the worker's queue join the same slice.
            self.queue.run_soon()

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
            calls = chain(running, (each.call for each in key.local), key.mailbox.waiting())
            return any(IF_EXISTS not in each.target.options for each in calls)

        keys = self.activations.keys.values()
        return [key.packed for key in keys if creates(key) and not (key.turn and key.turn.end)]

    def begun_calls(self) -> list[ActorCall]:
        """Return the calls of the turns, and the interrupted calls that will run again."""
        keys = self.activations.keys.values()
        local = [each.call for key in keys for each in key.local]
        return local + [turn.call for turn in self.queue.turns]

    def cancel_watches_of(self, gone: Set[bytes]) -> None:
        for client, number in [each for each in self._watched if each[0] in gone]:
            self._cancel_watch(client, number)

    def forget(self, gone: Set[bytes]) -> None:
        """Drop the numbers and holes of callers that will never send a call again."""
        for key in self.activations.keys.values():
            key.mailbox.forget(gone)
        self.open_calls.forget(gone)

    def counts(self) -> ShardCounts:
        instance, store, now = self.instance, self.store, _now()
        starts = (each.started_at for each in self.running(instance) if each.started_at)
        return ShardCounts(
            instance.actor.hex(),
            instance.spec.name or "",
            instance.spec.namespace,
            store.instance_class.__name__,
            keys=store.anchor.key_count or 0,
            active_keys=len(self.queue.keys),
            timers=store.anchor.timer_count,
            running_s=now - min(starts, default=now),
        )

    # -- The Executor protocol -------------------------------------------------------------------

    def running(self, _instance: Instance, /) -> list[RunningCall]:
        current, turns = self.fibers.turn, [*self.queue.turns.copy()]
        turns.sort(key=lambda each: (each is not current, not each.key.mailbox.inbox))
        return [*map(self._report, turns)]

    def _report(self, turn: Turn) -> RunningCall:
        return RunningTurn(self.instance, turn, self.store, self.fibers, self.runner.entered_at)

    def queued(self, instance: Instance, /) -> list[ActorCall]:
        with instance.lock:
            keys = set(self.open_calls.unfinished.copy().values())
            routed = [call for key in keys if key is not None for call in key.mailbox.waiting()]
            return routed + instance.mailbox.waiting()

    def queues(self, instance: Instance, undelivered: list[ActorCall], /) -> Iterator[CallQueue]:
        if (turn := self.fibers.turn) is not None:  # It has the thread that all keys need.
            calls = (*self.queued(instance), *undelivered)
            if waiting := [call for call in calls if not call.is_answered]:
                yield CallQueue(self.runner.entered_at, waiting, [turn.call], turn.key.packed)
        for turn in self.queue.turns.copy():
            waiting = [call for call in turn.key.mailbox.waiting() if not call.is_answered]
            if waiting and turn.running.started_at:
                yield CallQueue(turn.running.started_at, waiting, [turn.call], turn.key.packed)

    def blockers(self, _instance: Instance, call: ActorCall, /) -> list[RunningCall]:
        is_read = call.target.name in self.methods.read_only
        key = None if is_read else self.queue.keys.get(call.target.key or b"")
        turns = dict.fromkeys((key.turn if key else None, self.waits.turn_with_thread()))
        return [self._report(each) for each in turns if each and each.call is not call]

    def mailbox_of(self, instance: Instance, client: bytes, number: int, /) -> Mailbox:
        if (client, number) in self._watched:
            self.hub.soon(partial(self._cancel_watch, client, number))
        key = self.open_calls.unfinished.get((client, number))
        return instance.mailbox if key is None else key.mailbox

    def has_run(self, call: ActorCall, /) -> bool:
        return self.parts.executor.has_run(call)

    def is_idle(self, instance: Instance, /) -> bool:
        is_busy = self.queue.turns or self.commits.is_dirty
        return not is_busy and self.parts.executor.is_idle(instance)

    def resume(self, _instance: Instance, /) -> None:
        self.pauses.resume()

    def quiesce(self, instance: Instance, timeout_s: float, /) -> bool:
        """Check the result of the pause that precedes the barrier's call (pauses.py)."""
        if not self.parts.executor.quiesce(instance, timeout_s):
            return False
        if obstacle := self.pauses.describe_open_calls():
            advice = "Upgrade again later, or end that call with zray.kill() of its key"
            raise NotQuiescentError(f"{obstacle}. {advice}")
        if obstacle := self.pauses.stop.obstacle:
            raise NotQuiescentError(obstacle)
        return True

    def save(self, instance: Instance, stop: Stop, /) -> None:
        self.parts.executor.save(instance, stop)

    # -- The loop --------------------------------------------------------------------------------

    def _run(self) -> None:
        """Route calls and start turns for one time slice, and commit when nothing is left."""
        context, mailbox = self.context, self.instance.mailbox
        fibers, fences, is_idle = self.fibers, self._fences, False
        if context.runtime.connection.transport.unsent_bytes:
            self.dispatcher.slow_callers.update()
        with self.instance.lock:
            mailbox.park(in_inbox=True)
        self.queue.is_running = True
        overrun_s, self._overrun_s = self._overrun_s, None
        if len(mailbox.inbox) > 1 or overrun_s is not None:
            self._route_ahead(_SLICE_S + (overrun_s or 0.0))  # As long as the turns have taken.
        end = _now() + _SLICE_S
        while not (is_idle or mailbox.is_closed):
            if (now := _now()) > end or fibers.starting >= _STARTING_MAX:
                if fibers.starting >= _STARTING_MAX:
                    knobs.reached("_STARTING_MAX")
                self._overrun_s = max(0.0, now - end)
                context.runtime.receiver.read_in_background()
                self.queue.run_soon()
                break
            if mailbox.inbox:
                self._route(may_upgrade=False)
            if (key := self.queue.next_key(now)) is None:
                if fences.held:
                    self._run_unfenced(fences.on_idle())
                elif mailbox.inbox:
                    self._route(may_upgrade=True)
                else:
                    is_idle = True
                continue
            if is_gated := key in fibers.gated:
                fibers.open_gate(key)
            self._last_key = key
            self._start(key, now)
            if fences.held:
                self._run_unfenced(fences.on_turn(key))
            if (is_gated or self.queue.timed) and self.hub.loop is not None:
                # Its task must take its step first: it may be exclusive again, and its time counts.
                self.queue.run_soon()
                break
        self.queue.is_running = False
        if not (mailbox.is_closed or fibers.starting) and (
            is_idle or self.pauses.drain is not None
        ):
            self._on_nothing_to_start()

    def _on_nothing_to_start(self) -> None:
        context, mailbox = self.context, self.instance.mailbox
        if self.commits.is_dirty and self._waits_for_queued_work():
            return
        self.commit()
        self.blame.record(None)
        if self.queue.turns or self.hub.loop is not None or context.runtime.session.actors.dirty:
            context.runtime.sender.flush()
        if self.hub.loop is not None and context.values.pinned:
            context.values.evict_pins(idle=not self.queue.turns)
        if self.pauses.drain is not None:
            self.pauses.advance(self.pauses.drain)
        elif (
            mailbox.is_drained
            and not any(self.open_calls.unfinished.values())
            and not self.queue.turns
            and self.stops.advance(self._end_stop, awaits_calls=True)
        ):
            self.dispatcher.on_stopped(self.instance)

    def _waits_for_queued_work(self) -> bool:
        """Let the worker's other queued work, such as woken turns, share the commit."""
        if self.hub.loop is not None or self._postponed_at == self.commits.completed:
            return False  # The event loop has read all messages, or that work has run no turn.
        self.context.runtime.receiver.read_pending(BATCH_MAX)
        if has_work := bool(self.context.queue.items):
            self._postponed_at = self.commits.completed
            self.queue.run_soon()
        return has_work

    def commit(self, *, has_output: bool = False) -> None:
        """Commit the finished turns. With `has_output`, the running one sends something next."""
        self.watchdog.reclaim()
        if not (self.commits.is_dirty or has_output):
            return
        self.parts.replies.trim()
        if self.parts.checkpointer.commit(has_output=has_output):
            self._on_calls_sent()

    def _commit_overdue(self) -> None:
        """Commit the finished turns in the watchdog's thread."""
        current_task.local.set(self.instance.running)  # The checkpoint is no part of the turn.
        # The watchdog may write many checkpoints in a row, and each repeats the untrimmed replies.
        self.context.runtime.sender.flush()
        self.parts.replies.trim()
        if self.parts.checkpointer.commit():
            self.hub.soon(self._on_calls_sent)
        self.blame.record(self.fibers.turn)

    def _on_calls_sent(self) -> None:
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

    def _route_ahead(self, budget_s: float) -> None:
        """Route calls until enough keys wait for a turn. A hot key is only one of those."""
        mailbox, ready, end = self.instance.mailbox, self.queue.ready, _now() + budget_s
        while mailbox.inbox and _now() < end:
            if len(ready) >= READY_MAX:
                knobs.reached("READY_MAX")
                break
            if not self._route(may_upgrade=False):
                break
        if self._last_key is not None and self._last_key in ready:
            ready.move_to_end(self._last_key)

    def _route(self, *, may_upgrade: bool) -> bool:
        """Route the next call, or return False. An upgrade overtakes no call that can start."""
        instance = self.instance
        call = instance.mailbox.inbox[0]
        target = self._target_of(call)
        packed, name = target.key, target.name
        is_upgrade = packed is None and name == UPGRADE
        if is_upgrade and not may_upgrade:
            return False
        find = self.activations.copy_of if name in self.methods.read_only else self.activations.find
        key = None if packed is None or name == WATCH_KEY else find(packed)
        with instance.lock:
            instance.mailbox.pop()
            is_new = self.open_calls.admit(call, key)
            # A repeat must not wait for its key, which may now be waiting for the caller.
            may_repeat = is_new and target.idempotency_key and key and key.is_busy
            has_run = may_repeat and self.parts.deduplicator.has_run(call)
            if is_new and key is not None and not has_run:
                self._enqueue(key, call, target)
        if not is_new:
            self._on_duplicate(call)
        elif has_run:
            self.open_calls.finish(call.client, call.number)
            self.commits.add(self.parts.deduplicator.admit(call) or ())
        elif is_upgrade:
            self.pauses.add_upgrade(call)
        elif packed is None:
            self._route_unkeyed(call, name)
        elif key is None:
            self._add_watch(packed, call)
        elif self.parts.replies.recovered:
            self.parts.replies.on_new_call(call)
        return True

    def _enqueue(self, key: ActiveKey, call: ActorCall, target: CallTarget) -> None:
        if target.name == KILL_KEY:
            self._kill(key, call)
        if key.mailbox is self.queue.no_mailbox:
            spares = self.queue.spare_mailboxes
            key.mailbox = spares.pop() if spares else self._new_mailbox()
        key.mailbox.put([call])
        self.queue.on_call(key, call)
        if target.is_awaited or self.queue.interleaving.waits or key.is_copy:
            self.queue.mark_if_awaited(key, call)
            self.queue.urgent[key] = None

    def _route_unkeyed(self, call: ActorCall, name: str) -> None:
        action = partial(self._stop_keys if name == LAST_CHECKPOINT else self.run_unkeyed, call)
        if not (self.queue.ready and self._fences.hold(action, self._keys_of(call, name))):
            action()

    def _stop_keys(self, call: ActorCall) -> None:
        """Run the call of a last checkpoint once the keys have had their last turns."""
        has_hooks = hasattr(self.store.instance_class, STOP) and self.stops.is_needed
        self._await_stop(call, Stop(may_refuse=False), has_hooks)

    def _await_stop(self, call: ActorCall, stop: Stop, has_hooks: bool) -> None:
        # The driver would take the call of a key that still starts for an endless one.
        keys = (turn.key for turn in self.queue.turns)
        has_starting_key = any(key.transient is None for key in keys)
        if not has_starting_key and self.stops.advance(
            stop, awaits_calls=True, skips_backlogs=True
        ):
            self.has_stopped_keys = has_hooks
            self.run_unkeyed(call)
        else:
            self.hub.at(_now() + POLL_S, partial(self._await_stop, call, stop, has_hooks))

    def _keys_of(self, call: ActorCall, name: str) -> Iterable[ActiveKey]:
        """Return the keys whose earlier calls can change the outcome of a call without a key."""
        if name in INDEPENDENT_OF_KEYS:
            return ()
        if name in KEY_IN_ARGUMENTS:
            with suppress(errors.ZrayError):  # The call itself reports that.
                arguments, _named = self.context.values.load_arguments(call.arguments)
                key = self.queue.keys.get(KEY_IN_ARGUMENTS[name](arguments))
                return () if key is None else (key,)
        return self.queue.ready

    def _run_unfenced(self, actions: list[Action]) -> None:
        for action in actions:
            if not self.instance.mailbox.is_closed:
                action()

    def _on_duplicate(self, call: ActorCall) -> None:
        """Answer a resent call, unless its turn will. A link may have lost items of a stream."""
        identity, unfinished = (call.client, call.number), self.open_calls.unfinished
        is_new_link = identity not in self.open_calls.unclaimed
        self.open_calls.unclaimed.discard(identity)
        if (
            identity not in unfinished
            or (call.returns == STREAMING and is_new_link and self.queue.turn_of(identity))
            or self._is_answered_early(call)
        ):
            self.run_unkeyed(Skip(call, Reason.DUPLICATE))

    def _is_answered_early(self, call: ActorCall) -> bool:
        """Return whether the original of a duplicate was cancelled, and still keeps its place."""
        key = self.open_calls.unfinished[call.client, call.number]
        if key is None or not self.parts.replies.is_answered_remotely(call):
            return False
        with self.instance.lock:
            original = key.mailbox.find_waiting(call.client, call.number)
        return original is not None and original.is_answered

    def _start(self, key: ActiveKey, now: float) -> None:
        mailbox, pauses = key.mailbox, self.pauses
        if key.turn is not None:
            return
        if mailbox.parked:
            with self.instance.lock:
                mailbox.park(in_inbox=True)
        if not (key.local or mailbox.inbox):
            self.queue.urgent.pop(key, None)
            return
        if (pauses.drain is not None or pauses.suspects.held) and pauses.pause_if_necessary(key):
            return
        taken: ActorCall | Skip | None
        if key.local and self.queue.takes_local(key):
            if (hold := self.dispatcher.callers.hold) is not None and pauses.is_held(key, hold):
                return
            local = key.local.pop(0)
            taken = local.call
        else:
            with self.instance.lock:
                local, taken = None, mailbox.advance(now)
        if isinstance(taken, ActorCall):
            key.activation = key.activation or Activation(key.packed, self.hub.variables_for_key())
            turn = key.turn = Turn(key, taken, local, key.activation)
            self.queue.turns[turn] = None
            is_delayed = taken.run and self.hub.loop and not taken.members
            run = self._recheck_and_run if is_delayed else self.runner.run
            self.fibers.start(turn, partial(run, turn))
        elif taken is not None:
            self.dispatcher.answer_skip(taken)
            self.open_calls.finish(taken.call.client, taken.call.number)
            self.queue.release(key)
        else:
            if (timer := mailbox.timer) is not None:
                mailbox.timer = None
                self.hub.at(timer.due_at, partial(self._on_batch_due, key, timer.first))
            if key.local:  # Its other timers may fill the batch.
                self.queue.make_ready(key)

    def _recheck_and_run(self, turn: Turn) -> None:
        """Skip a call whose time other turns have used up since its task was created."""
        call, mailbox = turn.call, turn.key.mailbox
        with self.instance.lock:
            skip = None if turn.end else mailbox.recheck(mailbox.default, call, _now())
        if skip is None:
            self.runner.run(turn)
            return
        self.watchdog.reclaim()
        self.dispatcher.answer_skip(skip)
        self.open_calls.finish(call.client, call.number)
        self.queue.on_finished(turn.key, turn)

    def _on_batch_due(self, key: ActiveKey, first: ActorCall) -> None:
        with self.instance.lock:
            key.mailbox.batch_due(first)
        self.queue.make_ready(key)
        self.queue.run_soon()

    def _add_local(self, packed: bytes, local: LocalCall) -> None:
        self.queue.add_local(self.activations.find(packed), local)

    def unload(self, packed: bytes) -> None:
        self.queue.add_own_turn(self.activations.find(packed), UNLOAD)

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
        self.context.runtime.sender.flush()  # No checkpoint has these replies.
        if (turn := key.turn) is not None and turn.end is None:
            turn.is_killed, turn.end = True, (KILLED, reason)
            turn.running.request_exit(ActorExit(reason))
            turn.running.cancel_task()
            self.runner.undo(turn)
            self.fibers.wake(turn)
            self.hub.soon(partial(self.fibers.open_gate, key))

    def notify_watches(self, packed: bytes, reason: Any, message: str) -> None:
        result = pickle.dumps(ActorEnd(self.instance.actor.hex(), reason, message), 5)
        for client, number in [*self._watches.get(packed, ())]:
            if (client, number) not in self._early_watches:
                self._remove_watch(client, number)
                self.open_calls.finish(client, number)
                self.commits.add([(client, number, result, False)])

    def _add_watch(self, packed: bytes, call: ActorCall) -> None:
        identity = call.client, call.number
        self._watches.setdefault(packed, {})[identity] = call
        self._watched[identity] = packed
        if call.is_cancelled or identity in self.dispatcher.callers.early_cancels:
            self._cancel_watch(*identity)
        elif (key := self.queue.keys.get(packed)) is not None and self._fences.hold(
            partial(self._early_watches.discard, identity), [key]
        ):
            self._early_watches.add(identity)

    def _remove_watch(self, client: bytes, number: int) -> ActorCall:
        packed = self._watched.pop((client, number))
        call = self._watches[packed].pop((client, number))
        if not self._watches[packed]:
            del self._watches[packed]
        return call

    def _cancel_watch(self, client: bytes, number: int) -> None:
        if (client, number) not in self._watched:
            return
        self.dispatcher.answer_skip(Skip(self._remove_watch(client, number), Reason.CANCELLED))
        self.open_calls.finish(client, number)
        self.queue.run_soon()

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
        self._install_hooks()
        self.stop_if_ended()

    def _change_code(self, upgrade: ActorCall | None) -> None:
        """Run the call of an upgrade after its pause, or else reload for an edit."""
        if upgrade is not None:
            self.run_unkeyed(upgrade)
            return
        with self.dispatcher.calls.entered(self.instance.running):
            self.recovery.end_for_reload()
        self.stop_if_ended()

    def stop_if_ended(self) -> None:
        if self.instance.ended:
            self.hub.is_closed = True
            self.dispatcher.on_stopped(self.instance)
