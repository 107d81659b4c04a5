"""Sends and answers the probes of a worker's actors: the I/O layer of edge_chasing.py.

Everything here runs in the I/O thread, because the calls in question hold the others.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs, messages, outcome
from zray.protocol.ids import ProcessId, task_number_of
from zray.protocol.rows import Probe, Waiter
from zray.serialization.exceptions import encode_exception

from ..actor_call import ActorCall
from .awaited_calls import AwaitedObjects
from .batches import members_of
from .edge_chasing import Verdict, verdict_of
from .executor import RunningCall
from .instance import Instance

if TYPE_CHECKING:
    from .dispatcher import Dispatcher

_TICK_S, _TICK_S_PER_CALL = 1.0, 0.001
"""The interval of the search, which visits every running call, and behind an old one every queued
call too."""
_QUEUE_S_MAX = knobs.tunes(30.0)
"""The most that queued calls add to the interval."""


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
        old = {each.execution for each in holders if _is_old(each, now)}
        waiting = self._dispatcher.waiting_calls() if old else []
        queue_s = min(_TICK_S_PER_CALL * len(waiting), _QUEUE_S_MAX)
        self.watch(_TICK_S + _TICK_S_PER_CALL * len(holders) + queue_s)
        if old:
            queued = filter(self._may_fail, waiting)
            ahead = {each.execution: each for call in queued for each in self._blockers(call)}
            self._send([(holder, ()) for running, holder in ahead.items() if running in old])

    def _answer(self) -> None:
        with self._runtime.lock:
            arrived, self._arrived = self._arrived, []
        queued = {(each.client, each.number): each for each in self._dispatcher.waiting_calls()}
        running = {(c.client, c.number): h for h in self._running() for c in members_of(h.call)}
        passed = list[tuple[RunningCall, Sequence[Waiter]]]()
        for sender, (number, path) in arrived:
            call, own = queued.get((sender, number)), running.get((sender, number))
            may_fail = own is None and call is not None and self._may_fail(call)
            if own is not None:
                holders = [own, *own.instance.executor.blockers(own.instance, own.call)]
            else:
                holders = [] if call is None or call.is_answered else self._blockers(call)
            for holder in holders:
                verdict = verdict_of(path, holder.execution.task_id, may_fail=may_fail)
                if verdict is Verdict.DEADLOCK and call is not None and not call.is_answered:
                    self._fail(call, path, holder)
                step = path[0].call, holder.execution.task_id
                if verdict is Verdict.PASS_ON and step not in self._passed:
                    self._passed.add(step)
                    passed.append((holder, path))
        self.watch()
        self._send(passed)

    def _send(self, probes: list[tuple[RunningCall, Sequence[Waiter]]]) -> None:
        """Extend each path by its holder, and send it along the calls that this one waits for."""
        runtime, session = self._runtime, self._runtime.session
        awaited, by_process = AwaitedObjects(runtime), defaultdict[ProcessId, list[Probe]](list)
        for holder, path in probes:
            running, ref_keys = holder.execution, holder.parked_for
            if ref_keys is None:
                ref_keys = awaited.of(running)
            path = (*path, Waiter(running.task_id, holder.label))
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

    def _fail(self, call: ActorCall, path: Sequence[Waiter], holder: RunningCall) -> None:
        labels = " waits for ".join(each.label for each in (path[-1], *path))
        advice = "Pass the needed values as arguments, or do not wait for one of these calls"
        if call.target.key != holder.call.target.key:
            advice = (
                f"{holder.label} keeps the thread that all keys of its shard need. Let it wait"
                " with await, or with zray.get() in its own thread and without interleave=False"
            )
        error = errors.DeadlockError(
            f"deadlock: {labels}, so this call of {call.target.name} can never start. {advice}"
        )
        call.is_cancelled = call.is_answered = True
        result = outcome.error(encode_exception(error, where=path[0].label))
        self._dispatcher.calls.reply_all(call, result)

    # -- The calls of this process ---------------------------------------------------------------

    def _running(self) -> Iterator[RunningCall]:
        for instance in list(self._instances.values()):
            yield from instance.executor.running(instance)

    def _may_fail(self, call: ActorCall) -> bool:
        """Return whether a queued call has never run. The table answers a repeat in its turn."""
        instance = self._instances.get(call.actor)
        if instance is None or call.is_answered or call.must_finish:
            return False
        return not instance.executor.has_run(call)

    def _blockers(self, call: ActorCall) -> list[RunningCall]:
        instance = self._instances.get(call.actor)
        return [] if instance is None else instance.executor.blockers(instance, call)


def _is_old(holder: RunningCall, now: float) -> bool:
    return 0 < holder.execution.started_at < now - holder.instance.executor.probe_after_s
