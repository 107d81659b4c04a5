"""Sends and answers the probes of a worker's actors: the I/O layer of edge_chasing.py.

Everything here runs in the I/O thread, because the calls in question hold the others.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from zray import errors
from zray.client.task_context import Execution
from zray.protocol import messages, outcome
from zray.protocol.ids import ProcessId, task_number_of
from zray.protocol.rows import Probe, Waiter
from zray.serialization.exceptions import encode_exception

from ..actor_call import ActorCall
from .awaited_calls import AwaitedObjects, has_thread
from .batches import members_of
from .edge_chasing import Verdict, verdict_of
from .event_loop import EventLoop
from .instance import Instance

if TYPE_CHECKING:
    from .dispatcher import Dispatcher

_TICK_S, _TICK_S_PER_CALL = 1.0, 0.001
"""The interval of the search, which visits every running call."""
_JOURNALED_AFTER_S, _PLAIN_AFTER_S = 1.0, 10.0
"""The age at which a call sends probes. Until then, `zray-node why` shows a plain actor's cycle."""


class Holder(NamedTuple):
    """A running call."""

    instance: Instance
    call: ActorCall
    running: Execution


class Deadlocks:
    """The detector of one process."""

    def __init__(self, dispatcher: Dispatcher, instances: dict[bytes, Instance]) -> None:
        self._dispatcher, self._instances = dispatcher, instances
        self._runtime = dispatcher.context.runtime
        self._is_watching = False
        self._arrived: list[tuple[ProcessId, Probe]] = []
        self._passed: set[tuple[bytes, bytes]] = set()
        """The origin and the holder of each probe since the last tick. Paths may join again."""

    def watch(self, delay_s: float = _TICK_S) -> None:
        """Look for long waits from now on, as long as any call runs (any thread)."""
        if not self._is_watching:
            self._is_watching = True
            with self._runtime.lock:
                self._runtime.timers.set_alarm(self._tick, time.monotonic() + delay_s)

    def on_probes(self, sender: ProcessId, message: messages.WaitProbes) -> None:
        with self._runtime.lock:
            self._arrived += [(sender, each) for each in message.probes]
            self._runtime.timers.set_alarm(self._answer, time.monotonic())

    def _tick(self) -> None:
        self._is_watching, now = False, time.monotonic()
        self._passed.clear()
        if not (holders := [*self._running()]):
            return
        self.watch(_TICK_S + _TICK_S_PER_CALL * len(holders))
        old = {each.running for each in holders if _is_old(each, now)}
        if old:
            queued = (each for each in self._dispatcher.waiting_calls() if self._may_fail(each))
            ahead = {each.running: each for call in queued for each in self._ahead_of(call)}
            self._send([(holder, ()) for running, holder in ahead.items() if running in old])

    def _answer(self) -> None:
        with self._runtime.lock:
            arrived, self._arrived = self._arrived, []
        queued = {(each.client, each.number): each for each in self._dispatcher.waiting_calls()}
        running = {(c.client, c.number): h for h in self._running() for c in members_of(h.call)}
        for holder in [*running.values()]:
            if holder.instance.recovery is not None and holder.instance.shard is None:
                withheld = holder.instance.recovery.commits.withheld  # They wait for its end.
                running |= {(client, number): holder for client, number, *_rest in [*withheld]}
        passed = list[tuple[Holder, Sequence[Waiter]]]()
        for sender, (number, path) in arrived:
            call, own = queued.get((sender, number)), running.get((sender, number))
            may_fail = own is None and call is not None and self._may_fail(call)
            if own is not None:
                holders = [own, *self._with_thread(own.instance, other_than=own.running)]
            else:
                holders = [] if call is None or call.is_answered else self._ahead_of(call)
            for holder in holders:
                verdict = verdict_of(path, holder.running.task_id, may_fail=may_fail)
                if verdict is Verdict.DEADLOCK and call is not None and not call.is_answered:
                    self._fail(call, path, holder)
                step = path[0].call, holder.running.task_id
                if verdict is Verdict.PASS_ON and step not in self._passed:
                    self._passed.add(step)
                    passed.append((holder, path))
        self.watch()
        self._send(passed)

    def _send(self, probes: list[tuple[Holder, Sequence[Waiter]]]) -> None:
        """Extend each path by its holder, and send it along the calls that this one waits for."""
        runtime, session = self._runtime, self._runtime.session
        awaited, by_process = AwaitedObjects(runtime), defaultdict[ProcessId, list[Probe]](list)
        for holder, path in probes:
            shard, running = holder.instance.shard, holder.running
            ref_keys = None if shard is None else shard.waits.parked_for(running)
            if ref_keys is None:
                ref_keys = awaited.of(running)
            path = (*path, Waiter(running.task_id, _label_of(holder)))
            with runtime.lock:
                for ref_key in session.resolver.with_dependencies(ref_keys):
                    number = task_number_of(ref_key) if type(ref_key) is int else 0
                    route = session.actors.by_number.get(number)
                    # A deadline would end the wait.
                    if route and route.process and route.pending[number].deadline is None:
                        by_process[route.process].append(Probe(number, path))
        with runtime.lock:
            for process, each in by_process.items():
                session.outbox.message(process, messages.WaitProbes(each))
        runtime.sender.flush()

    def _fail(self, call: ActorCall, path: Sequence[Waiter], holder: Holder) -> None:
        labels = " waits for ".join(each.label for each in (path[-1], *path))
        advice = "Pass the needed values as arguments, or do not wait for one of these calls"
        if call.target.key != holder.call.target.key:
            advice = (
                f"{_label_of(holder)} keeps the thread that all keys of its shard need. Let it wait"
                " with await, or with zray.get() in its own thread and without interleave=False"
            )
        error = errors.DeadlockError(
            f"deadlock: {labels}, so this call of {call.target.name} can never start. {advice}"
        )
        call.is_cancelled = call.is_answered = True
        result = outcome.error(encode_exception(error, where=path[0].label))
        self._dispatcher.calls.reply_all(call, result)

    # -- The calls of this process ---------------------------------------------------------------

    def _running(self) -> Iterator[Holder]:
        for instance in list(self._instances.values()):
            if instance.shard is not None:
                turns = instance.shard.turns.copy()
                yield from (Holder(instance, each.call, each.running) for each in turns)
            else:
                yield from _running_in(instance)

    def _may_fail(self, call: ActorCall) -> bool:
        """Return whether a queued call has never run. The table answers a repeat in its turn."""
        instance = self._instances.get(call.actor)
        if instance is None or call.is_answered or call.must_finish:
            return False
        return instance.recovery is None or not instance.recovery.parts.deduplicator.has_run(call)

    def _ahead_of(self, call: ActorCall) -> list[Holder]:
        """Return the running calls that must end before a queued one can start."""
        if (instance := self._instances.get(call.actor)) is None:
            return []
        if (shard := instance.shard) is not None:
            key = shard.activations.keys.get(call.target.key or b"")
            turn = None if key is None else key.turn
            own = [] if turn is None else [Holder(instance, turn.call, turn.running)]
            return own + self._with_thread(instance, other_than=own[0].running if own else None)
        groups = instance.mailbox.groups
        group = groups.get(call.target.group, instance.mailbox.default)
        if group.limit > 1:
            return self._with_thread(instance, other_than=None)
        return [each for each in _running_in(instance) if each.call in group.running]

    def _with_thread(self, instance: Instance, other_than: Execution | None) -> list[Holder]:
        """Return the call that keeps the actor's only thread from all its others, if one does."""
        if instance.shard is not None:
            turn = instance.shard.waits.turn_with_thread()
            found = [] if turn is None else [Holder(instance, turn.call, turn.running)]
        elif isinstance(instance.executor, EventLoop):
            found = [each for each in _running_in(instance) if has_thread(each.running)]
        else:
            found = []
        return [each for each in found if each.running is not other_than]


def _running_in(instance: Instance) -> list[Holder]:
    calls = instance.running_calls()
    return [Holder(instance, each, each.execution) for each in calls if each.execution is not None]


def _is_old(holder: Holder, now: float) -> bool:
    after_s = _PLAIN_AFTER_S if holder.instance.recovery is None else _JOURNALED_AFTER_S
    return 0 < holder.running.started_at < now - after_s


def _label_of(holder: Holder) -> str:
    shard, running = holder.instance.shard, holder.running
    if shard is None or running.info.key is None:
        return running.name
    return f"{shard.activations.label(running.info.key)}.{holder.call.target.name}"
