"""Finds the actors of this worker whose calls wait, and how long ago a call of theirs last started.

A call starts as soon as another one frees its slot, so the newest start is also the queue's last
progress. The arrival of a call would not do: a busy worker reads its sockets only when it is asked.
The node decides which of these waits are stalls (brokers/state_api/stalled_actors.py).

The worker also reports by itself the stalls that may be deadlocks, which the node then examines
(brokers/state_api/stall_warnings.py). A timer finds them, so calls pay nothing. The same timer
finds the methods that run on long after their deadlines.
"""

import logging
import reprlib
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property

from zray.client.debug_state import ROWS_MAX
from zray.errors import OptionError
from zray.protocol import knobs, messages
from zray.protocol.deadlines import local_time, slack_of
from zray.protocol.ids import object_id
from zray.protocol.limits import STALL_S
from zray.protocol.rows import BlockedCall, QueueWait
from zray.serialization.routing_keys import unpack_key

from ..actor_call import ActorCall
from ..lifecycle.actor_executor import ActorExecutor
from ..method_warnings import warn_once
from ..methods.awaited_calls import other_stacks
from ..methods.batches import members_of
from ..methods.executor import CallQueue, RunningCall
from ..methods.instance import Instance
from ..methods.plain_executor import last_start
from .signals import SignalWait
from .wait_edges import WaitEdges, id_of

_TICK_S = knobs.tunes(4.0)
"""The interval at which a worker looks for old calls. It grows with their number."""
_TICK_S_PER_CALL = 0.002
_OLD_S = knobs.tunes(12.0)
"""The age at which a call is examined. By then, probes have broken a cycle of actors alone."""
_BACKOFF_S_MAX = knobs.tunes(30.0)
"""The longest interval between two reports of one call."""
_REPORTED_MAX = knobs.tunes(8)
"""The number of calls in one report. The others come first in the next one."""


class StallWatch:
    """Reports the old calls that hold up others while they wait for objects or for a signal."""

    def __init__(self, actors: ActorExecutor) -> None:
        self._actors, self._runtime = actors, actors.context.runtime
        self._due_at: dict[bytes, float] = {}
        """The time of each old call's next report, with exponential backoff."""

    def start(self) -> None:
        delay_s = _TICK_S + _TICK_S_PER_CALL * len(self._due_at)
        with self._runtime.lock:
            self._runtime.timers.set_alarm(self._tick, time.monotonic() + delay_s)

    def _tick(self) -> None:
        now, calls = time.monotonic(), list[BlockedCall]()
        try:
            instances = list(self._actors.instances.values())
            running = [call for each in instances for call in each.executor.running(each)]
            self._warn_of_overruns(running, now)
            calls = self._blocked(self._due(running, now), now)
        except Exception:  # Running code changes the stacks, and the I/O thread must survive.
            logging.getLogger("zray").debug("the search for stalls has failed", exc_info=True)
        if calls:
            self._runtime.sender.notify(messages.CallsBlocked(calls))
        self.start()

    def _warn_of_overruns(self, running: list[RunningCall], now: float) -> None:
        """Warn of the methods that no deadline stops, and that are far beyond theirs."""
        for each in running:
            call, node = each.call, self._runtime.connection.node
            if call.deadline is None or not call.outlives_caller or call.is_cancelled:
                continue
            deadline_at = local_time(call.deadline, node, call.since or each.started_at)
            if each.execution.abandoned_at:  # Without the caller's notice, it may be one-way.
                deadline_at += slack_of(call.deadline)
            if now > deadline_at and now - deadline_at >= self._stall_s > 0:
                warn_once(
                    f"{each.name} is still running {self._stall_s:g} s after its deadline. A method"
                    " that has called a journaled actor or begun a step runs to its end: stop it"
                    " with zray.cancel(), or give its wait a timeout of its own"
                )

    @cached_property
    def _stall_s(self) -> float:
        from zray.launch.config import stall_threshold_s  # Few workers need it.

        try:
            return stall_threshold_s()
        except OptionError as error:
            warn_once(f"this worker uses the default of stall_s: {error}")
            return STALL_S

    def _due(self, running: list[RunningCall], now: float) -> list[RunningCall]:
        old = {id_of(each.call): each for each in running if 0 < each.started_at < now - _OLD_S}
        due_at = self._due_at = {each: self._due_at.get(each, 0.0) for each in old}
        return [old[each] for each in sorted(old, key=due_at.__getitem__) if due_at[each] <= now]

    def _blocked(self, due: list[RunningCall], now: float) -> list[BlockedCall]:
        threads = other_stacks() if due else {}
        on_signal = {each for each in due if SignalWait(each, threads).signals}
        if on_signal:  # Nothing reads the queued calls during such a wait.
            self._runtime.receiver.read_in_background(ROWS_MAX)
        edges, found = WaitEdges(self._actors, threads), list[BlockedCall]()
        behind = defaultdict[ActorCall, set[bytes]](set)
        for instance in dict.fromkeys(each.instance for each in due):
            for queue in edges.queues_of(instance):
                clients = {each.client for each in queue.waiting}
                for call in queue.running:
                    behind[call] |= clients
        for each in due:
            # The actors that a detached one calls cannot know which job waits for it.
            if len(found) == _REPORTED_MAX or not (
                behind[each.call] or each.instance.spec.detached
            ):
                continue
            if each in on_signal or edges.objects_of(each.execution, each):
                callers = behind[each.call] | {member.client for member in members_of(each.call)}
                found.append(
                    BlockedCall(id_of(each.call), each.instance.actor, each.name, sorted(callers))
                )
                self._due_at[id_of(each.call)] = now + min(
                    (now - each.started_at) / 4, _BACKOFF_S_MAX
                )
        return found


def queue_waits(actors: ActorExecutor, now: float) -> Iterator[QueueWait]:
    """Yield a row for each actor with waiting calls, about its queue that has waited longest."""
    edges = WaitEdges(actors, {})
    instances = [each for each in list(actors.instances.values()) if not each.ended]
    # The actors of a shared worker take turns, so one's wait for another's call is progress too.
    by_runner: defaultdict[object, float] = defaultdict(float)
    for instance in (*instances, *list(actors.creating.values())):
        starts = (last_start(instance, group) for group in instance.mailbox.groups.values())
        by_runner[instance.runner] = max(by_runner[instance.runner], *starts)
    for instance in instances:
        queues, shared = edges.queues_of(instance), by_runner[instance.runner]
        if timed := [(each.advanced_at or shared, each) for each in queues]:
            advanced_at, queue = min(timed, key=lambda pair: pair[0])
            yield _row(instance, queue, now - advanced_at)


def _row(instance: Instance, queue: CallQueue, stalled_s: float) -> QueueWait:
    first = queue.waiting[0]
    return QueueWait(
        instance.actor.hex(),
        instance.spec.name or "",
        instance.class_name,
        key="" if queue.key is None else reprlib.repr(unpack_key(queue.key)),
        running=queue.running[0].target.name if queue.running else "",
        waiting_calls=len(queue.waiting),
        first_waiting=object_id(first.client, first.number).hex(),
        stalled_s=max(0.0, stalled_s),
    )
