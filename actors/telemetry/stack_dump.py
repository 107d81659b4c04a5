"""Lists the running and queued work of this worker, with stacks, for the state API.

The information is read on request from the executions, mailboxes and queues. This never runs user
code or waits for a thread that does.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from operator import attrgetter
from types import FrameType
from typing import Any

from zray.client.debug_state import ROWS_MAX, awaited_ids, fold_rows, stack_of
from zray.client.task_context import Execution
from zray.protocol.ids import object_id
from zray.protocol.method_names import name_of
from zray.protocol.rows import ActorStart, ShardCounts
from zray.session.debug_state import counted_rows

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.actor_executor import ActorExecutor
from ..work_queue import TaskRange

_READ_S = 0.2
"""The time limit for reading the transport. The node waits PROCESS_STATE_S for the reply."""


class WorkerInspector:
    """Describes the work of one worker."""

    def __init__(self, context: ExecutionContext, actors: ActorExecutor) -> None:
        self._context = context
        self._actors = actors

    def details(self, threads: dict[int, FrameType], stacks: bool) -> dict[str, Any]:
        """Return the running and the queued work (I/O thread).

        Args:
            threads: the innermost frame of each thread.
            stacks: whether to include the stack of each run.
        """
        # Unread messages count as queued work too.
        runtime, until = self._context.runtime, time.monotonic() + _READ_S
        while not runtime.receiver.read_pending(ROWS_MAX) and time.monotonic() < until:
            continue
        running = [
            {**row, **self._stack(execution, threads)} if stacks else row
            for execution, row in self._running()
        ]
        queued = self._queued()
        return {
            "running": fold_rows(running, ROWS_MAX, ("name", "actor")),
            "queued": queued,
            "queued_count": sum(row["count"] for row in queued),
            "unread": self._context.outbound.stalled()[:ROWS_MAX],
            "shards": [*self._shards()],
        }

    def _shards(self) -> Iterator[ShardCounts]:
        for instance in list(self._actors.instances.values()):
            if (scheduler := instance.keys) is not None:
                yield ShardCounts(
                    instance.actor.hex(),
                    instance.details["name"] or "",
                    instance.details["namespace"] or "",
                    scheduler.shard.instance_class.__name__,
                    keys=scheduler.shard.anchor.key_count,
                    active_keys=len(scheduler.activations.keys),
                    timers=scheduler.shard.anchor.timer_count,
                )

    # -- Running work ----------------------------------------------------------------------------

    def _running(self) -> Iterator[tuple[Execution, dict[str, Any]]]:
        work, running, now = self._context.queue.running, current_task.main, time.monotonic()
        if work is not None and running is not None and running.started_at:
            yield running, _running_row(running, now - running.started_at, direct=work.direct)
        for instance in list(self._actors.creating.values()):
            row = _running_row(instance.running, now - (instance.created_at or now), direct=True)
            row["name"] = row["name"] or f"{instance.class_name}.__init__"
            yield instance.running, {**row, "task": instance.actor}
        for instance in list(self._actors.instances.values()):
            barrier = instance.mailbox.barrier
            for call in (*instance.running_calls(), *([barrier.call] if barrier else ())):
                if (running := call.execution) is not None and running.started_at:
                    yield running, _running_row(running, now - running.started_at, direct=True)

    def _stack(self, running: Execution, threads: dict[int, FrameType]) -> dict[str, Any]:
        if (task := running.task) is not None:
            stack = [line for frame in task.get_stack() for line in stack_of(frame)[-1:]]
            return {"stack": stack, "waits_for": []}
        thread = running.thread or self._context.main_thread
        waits_for = awaited_ids(self._context.runtime, thread)
        return {"stack": stack_of(threads.get(thread)), "waits_for": waits_for}

    # -- Queued work -----------------------------------------------------------------------------

    def _queued(self) -> list[dict[str, Any]]:
        actors = self._actors
        instances = [*actors.creating.values(), *actors.instances.values()]
        names = {each.actor: each.class_name for each in instances}
        rows: list[dict[str, Any]] = []
        queue = self._context.queue
        for item in (queue.running, *list(queue.items)):
            if isinstance(item, TaskRange) and item.direct:
                low, high = item.next, item.high
                if low < high:
                    row = {"task": object_id(item.client, item.first + low), "actor": b""}
                    rows.append({**row, "name": item.name_of(low), "count": high - low})
            elif isinstance(item, ActorStart):
                names[item.actor] = item.details["class"]
                name = f"{item.details['class']}.__init__"
                rows.append({"task": item.actor, "name": name, "actor": item.actor, "count": 1})
        calls = actors.dispatcher.waiting_calls()
        kind_of = attrgetter("actor", "method")
        return rows + counted_rows(calls, ROWS_MAX, lambda call: _waiting_row(call, names), kind_of)


def _running_row(running: Execution, since_s: float | None, *, direct: bool) -> dict[str, Any]:
    return {
        "task": running.task_id,
        "name": running.name,
        "actor": running.info.actor_id,
        "since_s": since_s,
        "direct": direct,
    }


def _waiting_row(call: ActorCall, names: dict[bytes, str]) -> dict[str, Any]:
    return {
        "task": object_id(call.client, call.number),
        "name": f"{names.get(call.actor, '?')}.{name_of(call.method)}",
        "actor": call.actor,
        "since_s": None if call.since is None else time.monotonic() - call.since,
    }
