"""Finds the actors of this worker whose calls wait, and how long ago a call of theirs last started.

A call starts as soon as another one frees its slot, so the newest start is also the queue's last
progress. The arrival of a call would not do: a busy worker reads its sockets only when it is asked.
The node decides which of these waits are stalls (brokers/state_api/stalled_actors.py).
"""

from __future__ import annotations

import reprlib
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from zray.protocol.ids import object_id
from zray.protocol.rows import QueueWait
from zray.serialization.routing_keys import unpack_key

from ..actor_call import ActorCall
from ..methods.actor_executor import ActorExecutor
from ..methods.awaited_calls import has_thread
from ..methods.concurrency_groups import GroupLoops
from ..methods.instance import Instance
from ..methods.mailbox import Group


class _Queue(NamedTuple):
    """Calls that wait for the same slot or thread."""

    advanced_at: float
    waiting: list[ActorCall]
    running: list[ActorCall]
    key: bytes | None = None


def queue_waits(actors: ActorExecutor, now: float) -> Iterator[QueueWait]:
    """Yield a row for each actor with waiting calls, about its queue that has waited longest."""
    undelivered: defaultdict[bytes, list[ActorCall]] = defaultdict(list)
    for call in actors.context.queue.calls():
        undelivered[call.actor].append(call)
    instances = [each for each in list(actors.instances.values()) if not each.ended]
    # The actors of a shared worker take turns, so one's wait for another's call is progress too.
    by_executor: defaultdict[object, float] = defaultdict(float)
    for instance in (*instances, *list(actors.creating.values())):
        starts = (_last_start(instance, group) for group in instance.mailbox.groups.values())
        by_executor[instance.executor] = max(by_executor[instance.executor], *starts)
    for instance in instances:
        with instance.lock:
            arrived = undelivered[instance.actor]
            if instance.shard is not None:
                queues = [*_queues_of_shard(instance, arrived)]
            else:
                queues = [*_queues_of(instance, arrived, by_executor[instance.executor])]
        if queues:
            yield _row(instance, min(queues, key=lambda each: each.advanced_at), now)


def _last_start(instance: Instance, group: Group) -> float:
    is_serial = instance.mailbox.is_serial
    return max(instance.created_at, instance.running.started_at if is_serial else group.started_at)


def _queues_of(
    instance: Instance, arrived: list[ActorCall], executor_started_at: float
) -> Iterator[_Queue]:
    mailbox, is_async = instance.mailbox, instance.spec.is_async
    unadmitted = [*mailbox.unadmitted(), *arrived]
    if mailbox.inbox and mailbox.is_filling(mailbox.inbox[0]):
        unadmitted = arrived  # The others wait for their batch to fill.
    for group in mailbox.groups.values():
        # The asyncio task of a call may wait for its first step.
        waiting = [call for call in group.running if is_async and call.execution is None]
        waiting += [*group.waiting, *(unadmitted if group is mailbox.default else ())]
        if not (waiting := [call for call in waiting if not call.is_answered]):
            continue
        is_full = len(group.running) >= group.limit
        is_own = is_full or isinstance(instance.executor, GroupLoops)
        started = [call for call in group.running if call.execution is not None]
        blocking = [call for call in started if call.execution and has_thread(call.execution)]
        advanced_at = _last_start(instance, group) if is_own else executor_started_at
        yield _Queue(advanced_at, waiting, blocking or (started if is_full else []))


def _queues_of_shard(instance: Instance, arrived: list[ActorCall]) -> Iterator[_Queue]:
    executor = instance.shard
    assert executor is not None
    if (turn := executor.fibers.turn) is not None:  # It has the thread that all keys need.
        calls = (*executor.waiting(), *instance.mailbox.inbox, *arrived)
        if waiting := [call for call in calls if not call.is_answered]:
            yield _Queue(executor.runner.entered_at, waiting, [turn.call], turn.key.packed)
    for turn in executor.turns.copy():
        waiting = [call for call in turn.key.mailbox.waiting() if not call.is_answered]
        if waiting and turn.running.started_at:
            yield _Queue(turn.running.started_at, waiting, [turn.call], turn.key.packed)


def _row(instance: Instance, queue: _Queue, now: float) -> QueueWait:
    first = queue.waiting[0]
    return QueueWait(
        instance.actor.hex(),
        instance.spec.name or "",
        instance.class_name,
        key="" if queue.key is None else reprlib.repr(unpack_key(queue.key)),
        running=queue.running[0].target.name if queue.running else "",
        waiting_calls=len(queue.waiting),
        first_waiting=object_id(first.client, first.number).hex(),
        stalled_s=max(0.0, now - queue.advanced_at),
    )
