"""Holds the calls of keys for a change of code, a planned stop, or the search for a poison call.

This is the I/O layer of drain.py and suspects.py.
"""

import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain

from zray.protocol import knobs
from zray.protocol.limits import UPGRADE_DRAIN_S

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..methods.mailbox import CallId, Hold
from ..methods.stop_hook import POLL_S, Stop, upgrade_stop
from ..recovery.recorded_clocks import monotonic as _now
from .activations import Activations
from .drain import Drain, Step
from .hub import Hub
from .key_stops import KeyStops
from .open_calls import OpenCalls
from .run_queue import RunQueue
from .shard_store import ShardStore
from .suspects import Suspects
from .turn import OWN_TURNS, ActiveKey

_RESEND_S = knobs.tunes(2.0)
"""The time in which the callers of a restarted shard have sent their calls again."""
_REPORTED_S = 5.0
"""A shard says why it holds calls for longer than this."""


class Pauses:
    """The paused keys of one incarnation of a shard."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        store: ShardStore,
        hub: Hub,
        queue: RunQueue,
        open_calls: OpenCalls,
        activations: Activations,
        stops: KeyStops,
        suspects: Suspects,
        change_code: Callable[[ActorCall | None], None],
    ) -> None:
        self._context, self._instance, self._store = context, instance, store
        self._hub, self._queue, self._open_calls = hub, queue, open_calls
        self._activations, self._change_code = activations, change_code
        self._upgrades: list[ActorCall] = []
        self.drain: Drain | None = None
        """Set while the code is to change, for an upgrade or after an edit."""
        self.stop: Stop
        """The stop of the keys' background work for that change."""
        self._stops, self._is_stopping = stops, False
        self._begin_drain()
        self.suspects = suspects
        self._release_at = 0.0
        self._has_reported = False
        if self.suspects.is_watching:
            self._open_calls.on_finished = self._on_suspect_finished
            self._begin_trial()
            self._hub.at(_now() + _RESEND_S, self._note_resent)

    def pause_if_necessary(self, key: ActiveKey) -> bool:
        """Return whether a key's next call must wait. The key becomes ready again afterwards."""
        call = key.local[0].call if key.local else key.mailbox.inbox[0]
        held = self.suspects.held
        is_held = any((each.client, each.number) in held for each in members_of(call))
        return (is_held and not self._swap_suspects()) or self._awaits_new_code(key)

    def is_held(self, key: ActiveKey, hold: Hold) -> bool:
        """Return whether a planned stop holds a key's local call. Its mailbox holds the others."""
        calls = chain([key.local[0].call], reversed(key.mailbox.inbox))
        return not (_must_run(key) or hold.first_admitted(calls, has_groups=False))

    def resume(self) -> None:
        copies = (each for each in self._open_calls.unfinished.values() if each and each.is_copy)
        for key in chain(self._queue.keys.values(), copies):
            if key.turn is None and key.is_busy:
                self._queue.make_ready(key)
        self._queue.run_soon()

    # -- Suspects --------------------------------------------------------------------------------

    def _note_resent(self) -> None:
        unfinished, held = self._open_calls.unfinished, self.suspects.held
        # A watch has no key, and neither has an open call.
        queued = (each for each, key in unfinished.items() if key is not None or each in held)
        self._forget_after({*queued, *self._running_calls()})

    def _forget_after(self, calls: set[CallId]) -> None:
        """End the search for a poison call once these calls have finished."""
        if left := self._open_calls.unfinished.keys() & calls:
            self._hub.at(_now() + _RESEND_S / 4, partial(self._forget_after, left))
        else:
            self.suspects.forget()
            self.resume()

    def _begin_trial(self) -> None:
        self._release_at = _now() + self.suspects.trial_s
        self._hub.at(self._release_at, partial(self._end_trial, self._release_at))

    def _end_trial(self, due_at: float) -> None:
        if due_at == self._release_at:
            self.suspects.release(time.time())
            self.resume()

    def _running_calls(self) -> Iterator[CallId]:
        return ((each.client, each.number) for turn in self._queue.turns for each in turn.members)

    def _swap_suspects(self) -> bool:
        """Return whether a held call may start after all."""
        if self.suspects.swap(self._running_calls(), time.time()):
            self._begin_trial()
            return True
        if not self._has_reported and self.suspects.trial_s > _REPORTED_S:
            self._hub.at(_now() + _REPORTED_S, self._report_held)
            self._has_reported = True
        return False

    def _report_held(self) -> None:
        if self.suspects.held:
            print(
                f"zray: {self._instance.description} has died several times while its calls waited."
                f" To find the cause, it runs half of them alone, for up to"
                f" {self.suspects.trial_s:.0f} s",
                file=sys.stderr,
            )

    def _on_suspect_finished(self, identity: CallId) -> None:
        if self.suspects.held:
            self._hub.soon(self._resume_held)  # The call's turn has yet to end.
        self.suspects.on_finished(identity, time.time())

    def _resume_held(self) -> None:
        if not self.suspects.must_hold(self._running_calls()):
            self.resume()

    # -- Changes of code -------------------------------------------------------------------------

    def _awaits_new_code(self, key: ActiveKey) -> bool:
        if self.drain is None or not self.drain.is_paused or _must_run(key):
            return False
        # A running turn may need an awaited call and those ahead of it, or wait for a task that
        # makes a call. But after an edit, the tasks are those of the new program.
        targets = (each.target for each in key.mailbox.inbox)
        is_needed = any(t.is_awaited or (self._upgrades and t.idempotency_key) for t in targets)
        return not (is_needed and (self._queue.turns or self._open_calls.open_keys))

    def add_upgrade(self, call: ActorCall) -> None:
        self._upgrades.append(call)
        if len(self._upgrades) == 1:
            self._begin_drain()

    def _begin_drain(self) -> None:
        """Prepare for the next change of code, if there is one."""
        self.drain, self.stop = None, Stop(may_refuse=False)
        if self._upgrades:
            (spec, *cancels), _ = self._context.values.load_arguments(self._upgrades[0].arguments)
            self.stop = upgrade_stop(spec.drain_timeout_s, cancels_tasks=any(cancels))
            self.drain = Drain(_now(), spec.drain_timeout_s, may_give_up=True)
        elif self._instance.code_changes.next is not None:
            self.drain = Drain(_now(), UPGRADE_DRAIN_S, may_give_up=False)

    def advance(self, drain: Drain) -> None:
        """Take the next step of a change of code. The shard has just committed."""
        if self._is_stopping and not self._stop_keys():
            return
        was_paused = drain.is_paused
        is_busy = bool(self._queue.turns)
        step = drain.step(_now(), self._open_calls.open_keys.keys(), has_turns=is_busy)
        if step in (Step.PAUSE, Step.GO_ON):
            self._hub.at(drain.due_at, self._queue.run_soon)
            if was_paused and step is Step.GO_ON:
                text = f"goes on with its old code for now: {self.describe_open_calls()}"
                print(f"zray: {self._instance.description} {text}", file=sys.stderr)
                self.resume()
            return
        if step is Step.CHANGE and not self._stop_keys():
            return
        self._change_code(self._upgrades.pop(0) if self._upgrades else None)
        self._begin_drain()
        if not self._instance.ended:  # The keys have left memory for a change that has failed.
            self._activations.reactivate_all()
        self.resume()

    def _stop_keys(self) -> bool:
        """Return whether the keys have had their last turns."""
        self._is_stopping = not self._stops.advance(self.stop, awaits_calls=False)
        if self._is_stopping:
            self._hub.at(_now() + POLL_S, self._queue.run_soon)
        return not self._is_stopping

    def describe_open_calls(self) -> str:
        """Return why the code can't change yet, or ""."""
        if not (keys := [*self._open_calls.open_keys.values()]):
            return ""
        others = f" and of {len(keys) - 1} more keys" if len(keys) > 1 else ""
        return (
            f"the old code must finish the call of {self._store.label(keys[0])}"
            f"{others}, which has begun a step, or has called a key or an actor with a journal"
        )


def _must_run(key: ActiveKey) -> bool:
    return any(each.is_open or each.call.method in OWN_TURNS for each in key.local)
