"""Finds the callers that are gone for good, and drops what this process keeps for them.

The process polls its node (brokers/handlers/liveness.py) with exponential backoff, which a new
caller resets. A notification would not do: a restarted actor has callers in its checkpoint that
died while it was down, or in an earlier cluster.

Two kinds of id can be gone:

- A process. Its call numbers and replies serve only to recognize a call that it sends again, or
  that a keeper sends in its name. A retried task or a restarted actor is another process.
- The *origin* of a parent (recovery/idempotency_keys.py), which is a process or an actor. The
  parent's entries and attempts serve its retries, and none follows the end of its origin.

An id is forgotten after the node has reported it twice, and after its last call here has finished.
The second report follows the calls of workers that were still being killed at the first one.
"""

import time
from collections.abc import Callable, Iterable, Set
from functools import partial
from typing import TYPE_CHECKING

from zray.protocol import knobs, messages
from zray.protocol.method_names import clear_parent_cache

from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..recovery.idempotency_keys import origin_of
from ..recovery.recovery import recovery_of

if TYPE_CHECKING:
    from .actor_executor import ActorExecutor

_POLL_S_MIN = knobs.tunes(0.5)
_POLL_S_MAX = knobs.tunes(120.0)
"""The bounds of the interval at which a worker asks which of its callers are gone."""
_IDS_MAX = knobs.tunes(10_000, tiny=1)
"""The number of ids in one such question."""


class DeadCallers:
    """The garbage collector for one process's state about its callers."""

    def __init__(self, actors: ActorExecutor) -> None:
        self._actors, self._context = actors, actors.context
        self.submitters: Callable[[], Iterable[bytes]] = tuple
        """Returns the processes whose task classes a worker has."""
        self.deferred_calls: Callable[[], Iterable[ActorCall]] = tuple
        """Returns the calls that an embedding program holds back from their mailboxes."""
        self._outliving = {b"", actors.context.runtime.connection.process}
        """The ids that cannot end before this process, and need no question."""
        self._interval_s = _POLL_S_MIN
        self._unanswered = 0
        self._reported: set[bytes] = set()
        """The ids that the node has reported as gone, and that are not forgotten yet."""

    def watch(self, caller: bytes | None = None, owner: bytes = b"") -> None:
        """Ask soon, because a caller is new, or because an actor has recovered its callers.

        Args:
            owner: the process or actor with which this worker ends, if that is known.
        """
        self._outliving.add(owner)
        if caller not in self._outliving:
            self._interval_s = _POLL_S_MIN
            self._schedule()

    def _schedule(self) -> None:
        runtime, at = self._context.runtime, time.monotonic() + self._interval_s
        if runtime.timers.alarms.get(self._ask, at) >= at:
            with runtime.lock:
                runtime.timers.set_alarm(self._ask, at)

    def _ask(self) -> None:
        """Send FIND_GONE (I/O thread). Each table is copied in one step, so it needs no lock."""
        if self._unanswered:
            return  # The main thread is busy. The answer schedules the next question.
        known = {*self.submitters(), *self._context.outbound.reply_cache.running}
        for instance in [*self._actors.instances.values()]:
            known.update(instance.slots, instance.mailbox.callers())
            if (recovery := recovery_of(instance)) is not None:
                known.update(recovery.callers())
        if (shard := self._actors.shard) is not None:
            known.update(client for client, _number in [*shard.open_calls.expected])
        ids = sorted(known - self._outliving)
        self._reported &= known
        self._interval_s = min(2 * self._interval_s, _POLL_S_MAX)
        starts = range(0, len(ids), _IDS_MAX)
        self._unanswered = len(starts)
        for at in starts:
            self._context.runtime.sender.notify(messages.FindGone(ids[at : at + _IDS_MAX]))

    def on_gone(self, message: messages.Gone) -> None:
        """Handle GONE. The forgetting is queued behind the calls that have arrived before it."""
        confirmed = self._reported.intersection(message.ids)
        if len(confirmed) < len(message.ids):
            self._reported.update(message.ids)
            self._interval_s = _POLL_S_MIN
        if confirmed and (self._actors.instances or self._context.outbound.reply_cache.running):
            self._context.call_soon(partial(self._forget, confirmed))
        self._unanswered = max(0, self._unanswered - 1)
        self._schedule()

    def _forget(self, gone: set[bytes]) -> None:
        context = self._context
        if self._actors.creating:
            return  # An actor that is being recovered may have calls of these callers.
        # A keeper's last message follows all its calls, so this check precedes that of the queue.
        gone -= context.outbound.kept_callers.keepers.keys()
        instances = [*self._actors.instances.values()]
        if (shard := self._actors.shard) is not None:
            shard.cancel_watches_of(gone)
        with context.dequeue_lock:
            gone -= self._with_unfinished_calls(instances)
            for instance in instances:
                self._forget_numbers(instance, gone)
        with context.runtime.connection.send_lock, context.runtime.lock:
            for each in sorted(gone & context.outbound.reply_cache.running.keys()):
                context.runtime.session.outbox.disconnect(each)  # Its last message may be cut off.
            context.outbound.reply_cache.forget(gone)
        for instance in instances:
            if (recovery := recovery_of(instance)) is not None and gone & recovery.callers():
                self._actors.between_calls(instance, partial(recovery.forget, gone))
        clear_parent_cache()

    def _with_unfinished_calls(self, instances: list[Instance]) -> set[bytes]:
        calls = [*self.deferred_calls(), *self._actors.dispatcher.waiting_calls()]
        callers: set[bytes] = set()
        for instance in instances:
            calls += instance.running_calls()
        if (shard := self._actors.shard) is not None:
            calls += shard.begun_calls()
            callers.update(client for client, _number in shard.open_calls.unfinished)
        members = [each for call in calls for each in members_of(call)]
        keys = (each.target.idempotency_key for each in members if type(each.method) is bytes)
        callers.update(each.client for each in members)
        return callers | {origin_of(key.parent) for key in keys if key}

    def _forget_numbers(self, instance: Instance, gone: Set[bytes]) -> None:
        started_calls, process = (
            self._context.started_calls,
            self._context.runtime.connection.process,
        )
        with instance.lock:
            if instance.ended:
                return  # Its slots are free already.
            instance.mailbox.forget(gone)
            if self._actors.shard is not None:
                self._actors.shard.forget(gone)
            if instance.handed_over:
                handed_over = instance.handed_over.items()
                instance.handed_over = {
                    each: last for each, last in handed_over if each not in gone
                }
            if gone.isdisjoint(instance.slots):
                return
            slots = instance.slots
            instance.slots = {each: slot for each, slot in slots.items() if each not in gone}
            if not instance.slots:  # The node keeps a dead worker's objects for actors with a slot.
                instance.slots[process] = started_calls.open(instance.actor, process)
            for each in slots.keys() & gone:
                started_calls.close(slots[each])
