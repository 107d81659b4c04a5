"""Holds the calls of a method with `batch_size` until their batch is full or `batch_wait` is over.

Nothing blocks meanwhile. The held calls then return to the front of the work queue, marked as one
group, and ActorExecutor makes a batch of those that may still run. A call of any other method ends
the wait, so all calls keep their order.
"""

from __future__ import annotations

import time
from functools import partial

from ..execution_context import ExecutionContext
from ..replay.idempotency_keys import split_key
from ..work_queue import ActorCall, Item
from .batches import BATCHED
from .instance import Instance, Method


def plain_name(call: ActorCall) -> str | bytes:
    """Return a call's wire name without its idempotency key."""
    name, _key = split_key(call.method)
    return name


def _batched_method(instance: Instance, call: ActorCall) -> Method | None:
    try:
        method = instance.method(plain_name(call))
    except Exception:  # The call raises it again when it runs.
        return None
    return method if method.batch_size else None


class BatchWindow:
    """The waiting batches of one worker. Only a thread that dequeues work may use it."""

    def __init__(self, context: ExecutionContext) -> None:
        self._context, self._items = context, context.queue.items

    def hold(self, instance: Instance, call: ActorCall) -> bool:
        """Return whether a dequeued call must wait, in which case it is queued again later."""
        if call.batch is not None or call.returns == BATCHED:
            return False
        method, held = _batched_method(instance, call), instance.held
        if held and plain_name(call) != plain_name(held[0]):
            self.release(instance, then=call)
        elif method is None:
            return False
        else:
            held.append(call)
            if len(held) >= method.batch_size:
                self.release(instance)
            elif len(held) == 1:
                due_at = (call.since or time.monotonic()) + method.batch_wait_s
                self._items.append(partial(self._read_more, instance, held, due_at))
        return True

    def release(self, instance: Instance, then: Item | None = None) -> None:
        """Put the held calls at the front of the queue, followed by another item."""
        held, instance.held = instance.held, []
        for call in held:
            call.batch = held
        self._items.extendleft(reversed(held if then is None else [*held, then]))

    def _read_more(self, instance: Instance, held: list[ActorCall], due_at: float) -> None:
        """Let the calls that have arrived join a batch, even if its wait is over."""
        if instance.held is held:
            self._context.runtime.receiver.read_pending()
            self._items.append(partial(self._release_if_due, instance, held, due_at))

    def _release_if_due(self, instance: Instance, held: list[ActorCall], due_at: float) -> None:
        context = self._context
        with context.dequeue_lock:
            if instance.held is not held:
                return
            if time.monotonic() >= due_at:
                self.release(instance)
                return
        again = partial(self._release_if_due, instance, held, due_at)
        with context.runtime.lock:
            context.runtime.timers.set_alarm(partial(context.call_soon, again), due_at)
