"""Waits for the tasks that an actor has submitted without keeping their references.

A task ends with the process that has submitted it. If nobody holds its reference, no `get` would
report that, and no later incarnation would submit it again.
"""

import time
from collections.abc import Callable
from math import inf

from zray.client.core_worker import CoreWorker
from zray.session.routes import ActorRoute

_POLL_S = 0.05


def await_one_way_work(
    runtime: CoreWorker,
    timeout_s: float,
    is_lost: Callable[[ActorRoute], bool] = lambda _route: False,
) -> int:
    """Wait until those tasks have finished, or none has for `timeout_s`. Return how many are left.

    Args:
        is_lost: selects the actors whose one-way calls count too, while they lack an argument.
    """
    fewest, until = inf, 0.0
    while left := _count(runtime, is_lost):
        if left < fewest:
            fewest, until = left, time.monotonic() + timeout_s
        elif time.monotonic() >= until:
            break
        runtime.receiver.wait_until(bool, _POLL_S)
    return left


def _count(runtime: CoreWorker, is_lost: Callable[[ActorRoute], bool]) -> int:
    session = runtime.session
    runtime.sender.flush()
    with runtime.lock:
        session.references.collect()
        work = [(n, each.task_class.returns) for n, each in session.resolver.tasks.items()]
        map_items = 0
        for batch in session.tasks.batches.values():
            if batch.abandoned:
                map_items += batch.done.count(0)
            elif batch.values is None:
                items = (item for span in batch.missing() for item in range(*span))
                work += ((batch.first + item, batch.task_class.returns) for item in items)
        for route in filter(is_lost, {*session.actors.by_number.values()}):
            queues = route.wait_queues.values()
            work += ((call.number, call.returns) for queue in queues for call in queue)
        return map_items + sum(session.references.is_dropped(*each) for each in work)
