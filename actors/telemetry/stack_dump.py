"""Lists the running and queued work of this worker, with stacks, for the state API.

The information is read on request from the executions, mailboxes and queues. This never runs user
code or waits for a thread that does.
"""

import asyncio
import reprlib
import time
from collections.abc import Iterator
from heapq import nlargest
from operator import attrgetter
from types import FrameType
from typing import Any, NamedTuple

from zray.client.debug_state import (
    ROWS_MAX,
    awaited_by,
    describe_wait,
    fold_rows,
    is_user_code,
    stack_of,
)
from zray.client.task_context import Execution
from zray.protocol import knobs
from zray.protocol.ids import object_id
from zray.protocol.rows import ActorStart
from zray.serialization.routing_keys import unpack_key
from zray.session.debug_state import counted_rows

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..lifecycle.actor_executor import ActorExecutor
from ..methods.awaited_calls import AwaitedObjects, has_thread
from ..methods.concurrency_groups import GroupLoops
from ..methods.event_loop import EventLoop
from ..methods.executor import RunningCall
from ..work_queue import TaskRange
from .stalls import queue_waits
from .wait_edges import WaitEdges

_READ_S = 0.2
"""The time limit for reading the transport. The node waits PROCESS_STATE_S for the reply."""
_WAITS_MAX = knobs.counts(200)
"""The number of actors whose waits a worker reports, longest first. It counts the others."""


class _Run(NamedTuple):
    execution: Execution
    row: dict[str, Any]
    call: RunningCall | None = None


class WorkerInspector:
    """Describes the work of one worker."""

    def __init__(self, context: ExecutionContext, actors: ActorExecutor) -> None:
        self._context = context
        self._actors = actors
        self._awaited: AwaitedObjects

    def details(self, threads: dict[int, FrameType], about: bytes | None) -> dict[str, Any]:
        """Return the running and the queued work (I/O thread).

        Args:
            threads: the innermost frame of each thread.
            about: None for no stacks. With an id, the result also has that item's edges.
        """
        # Unread messages count as queued work too.
        runtime, until = self._context.runtime, time.monotonic() + _READ_S
        while not runtime.receiver.read_pending(ROWS_MAX) and time.monotonic() < until:
            continue
        stacks = about is not None
        runs, self._awaited = [*self._running()], AwaitedObjects(runtime)
        running = [run.row | self._stack(run, threads) if stacks else run.row for run in runs]
        queued, waits = self._queued(), [*queue_waits(self._actors, time.monotonic())]
        longest = nlargest(_WAITS_MAX, waits, key=attrgetter("stalled_s"))
        if len(waits) > _WAITS_MAX:
            knobs.reached("_WAITS_MAX")
            longest[-1] = longest[-1]._replace(unlisted=len(waits) - _WAITS_MAX)
        return {
            "running": fold_rows(running, ROWS_MAX, ("name", "actor")),
            "queued": queued,
            "queued_count": sum(row["count"] for row in queued),
            "unread": self._context.outbound.stalled()[:ROWS_MAX],
            "shards": self._actors.shard_counts(),
            "edges": WaitEdges(self._actors, threads).describe(about) if about else {},
            "queue_waits": longest,
            "loop_stack": self._loop_stack(runs, threads) if stacks and waits else [],
        }

    # -- Running work ----------------------------------------------------------------------------

    def _running(self) -> Iterator[_Run]:
        """Yield the running work. Of each actor, the call that holds up others comes first."""
        work, running, now = self._context.queue.running, current_task.main, time.monotonic()
        if work is not None and running is not None and running.started_at:
            yield _Run(running, _running_row(running, now - running.started_at, direct=work.direct))
        for instance in list(self._actors.creating.values()):
            row = _running_row(instance.running, now - (instance.created_at or now), direct=True)
            row["name"] = row["name"] or f"{instance.class_name}.__init__"
            yield _Run(instance.running, {**row, "task": instance.actor})
        for instance in list(self._actors.instances.values()):
            for call in instance.executor.running(instance):
                if call.started_at:
                    row = _running_row(call.execution, now - call.started_at, direct=True)
                    key = {} if call.key is None else {"key": reprlib.repr(unpack_key(call.key))}
                    yield _Run(call.execution, {**row, "name": call.name, **key}, call)

    def _stack(self, run: _Run, threads: dict[int, FrameType]) -> dict[str, Any]:
        running = run.execution
        if run.call is not None and (suspension := run.call.suspension) is not None:
            frame, steps, _ref_keys = suspension
            ref_keys = run.call.parked_for or self._awaited.of(running)
            stack = _coroutine_stack(steps) if steps else stack_of(frame)
            return {"stack": stack, **describe_wait(self._context.runtime, ref_keys)}
        thread = running.thread or self._context.main_thread
        if (task := running.task) is not None and running.info.key is None:
            if not has_thread(running):
                return {"stack": _coroutine_stack(task.get_coro()), "waits_for": []}
            thread = _thread_of(task.get_loop()) or thread
        return {"stack": stack_of(threads.get(thread)), **awaited_by(self._context.runtime, thread)}

    def _loop_stack(self, runs: list[_Run], threads: dict[int, FrameType]) -> list[str]:
        """Return the stack of an event loop that background work keeps from its waiting calls."""
        busy = {run.execution.thread for run in runs if run.execution.task is None}
        for instance in list(self._actors.instances.values()):
            runner = instance.runner
            loops = runner.loops() if isinstance(runner, GroupLoops) else [runner]
            for loop in (each.loop for each in loops if isinstance(each, EventLoop)):
                task, thread = asyncio.current_task(loop), _thread_of(loop)
                is_call = thread in busy or any(run.execution.task is task for run in runs)
                if task is not None and not is_call:
                    return stack_of(threads.get(thread or 0))
        return []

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
                names[item.actor] = item.spec.class_name
                name = f"{item.spec.class_name}.__init__"
                rows.append({"task": item.actor, "name": name, "actor": item.actor, "count": 1})
        calls = actors.dispatcher.waiting_calls()
        kind_of = attrgetter("actor", "method")
        return rows + counted_rows(calls, ROWS_MAX, lambda call: _waiting_row(call, names), kind_of)


def _thread_of(loop: asyncio.AbstractEventLoop) -> int | None:
    return getattr(loop, "_thread_id", None)


def _coroutine_stack(coroutine: Any) -> list[str]:
    """Return the user's frames in a chain of suspended coroutines, innermost last."""
    stack: list[str] = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        stack += stack_of(frame) if is_user_code(frame) else ()
        coroutine = coroutine.cr_await
    return stack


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
        "name": f"{names.get(call.actor, '?')}.{call.target.name}",
        "actor": call.actor,
        "since_s": None if call.since is None else time.monotonic() - call.since,
    }
