"""Finds the actors of this worker whose calls wait, and how long ago a call of theirs last started.

A call starts as soon as another one frees its slot, so the newest start is also the queue's last
progress. The arrival of a call would not do: a busy worker reads its sockets only when it is asked.
The node decides which of these waits are stalls (brokers/state_api/stalled_actors.py).
"""

from __future__ import annotations

import reprlib
from collections import defaultdict
from collections.abc import Iterator

from zray.protocol.ids import object_id
from zray.protocol.rows import QueueWait
from zray.serialization.routing_keys import unpack_key

from ..actor_call import ActorCall
from ..lifecycle.actor_executor import ActorExecutor
from ..methods.executor import CallQueue
from ..methods.instance import Instance
from ..methods.plain_executor import last_start


def queue_waits(actors: ActorExecutor, now: float) -> Iterator[QueueWait]:
    """Yield a row for each actor with waiting calls, about its queue that has waited longest."""
    undelivered: defaultdict[bytes, list[ActorCall]] = defaultdict(list)
    for call in actors.context.queue.calls():
        undelivered[call.actor].append(call)
    instances = [each for each in list(actors.instances.values()) if not each.ended]
    # The actors of a shared worker take turns, so one's wait for another's call is progress too.
    by_runner: defaultdict[object, float] = defaultdict(float)
    for instance in (*instances, *list(actors.creating.values())):
        starts = (last_start(instance, group) for group in instance.mailbox.groups.values())
        by_runner[instance.runner] = max(by_runner[instance.runner], *starts)
    for instance in instances:
        with instance.lock:
            queues = [*instance.executor.queues(instance, undelivered[instance.actor])]
        shared = by_runner[instance.runner]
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
