"""Lists the running and queued work of this worker, with stacks, for the state API.

The information is read on request from the threads' frames and from the queues, so it costs a run
nothing. This depends on the names of some local variables in the executors. It never runs user code
or waits for a thread that does.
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
from zray.session.debug_state import counted_rows

from ..execution_context import ExecutionContext
from ..methods.actor_executor import ActorExecutor
from ..methods.call_executor import CallExecutor
from ..tasks.task_executor import TaskExecutor
from ..work_queue import ActorCall, ActorStart, TaskRange

_TASK_CODES = (
    TaskExecutor._step_calls.__code__,
    TaskExecutor._step_map.__code__,
    TaskExecutor._run_single.__code__,
)
_CALL_CODE = CallExecutor.execute.__code__
_INIT_CODE = ActorExecutor._construct.__code__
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
        running: list[dict[str, Any]] = []
        for thread, frame in threads.items():
            running.extend(self._thread_rows(thread, frame, stacks))
        running.extend(self._loop_rows(stacks))
        queued = self._queued()
        return {
            "running": fold_rows(running, ROWS_MAX, ("name", "actor")),
            "queued": queued,
            "queued_count": sum(row["count"] for row in queued),
            "unread": self._context.outbound.stalled()[:ROWS_MAX],
        }

    # -- Running work ----------------------------------------------------------------------------

    def _thread_rows(self, thread: int, frame: FrameType, stacks: bool) -> Iterator[dict[str, Any]]:
        """Yield the innermost task or call that a thread is running, if any."""
        innermost: FrameType | None = frame
        while frame is not None:
            code = frame.f_code
            if code is _CALL_CODE or code in _TASK_CODES or code is _INIT_CODE:
                row = self._frame_row(code, frame.f_locals)
                if row is not None:
                    if stacks:
                        row["stack"] = stack_of(innermost)
                        row["waits_for"] = awaited_ids(self._context.runtime, thread)
                    yield row
                return
            if frame.f_back is None:
                return
            frame = frame.f_back

    def _frame_row(self, code: Any, frame_locals: dict[str, Any]) -> dict[str, Any] | None:
        running = frame_locals.get("running")
        now = time.monotonic()
        if code in _TASK_CODES:
            step, work = frame_locals.get("step"), frame_locals["work"]
            began = frame_locals["started"] if step is None else step.started
            return _running_row(frame_locals["running"], now - began, direct=work.direct)
        if code is _INIT_CODE:
            start = frame_locals["start"]
            instance = frame_locals["instance"].running
            return {
                **_running_row(instance, None, direct=True),
                "task": start.actor,
                "actor": start.actor,
            }
        if not isinstance(running, Execution):
            return None  # The call is about to start.
        span, began = frame_locals.get("span"), frame_locals.get("began", 0.0)
        since = span.began if span is not None and span.count else began
        return _running_row(running, now - since if since else None, direct=True)

    def _loop_rows(self, stacks: bool) -> Iterator[dict[str, Any]]:
        for task, execution in [
            run for loop in self._actors.loops() for run in loop.running_calls()
        ]:
            row = _running_row(execution, None, direct=True)
            if stacks:
                frames = task.get_stack()
                row["stack"] = [line for frame in frames for line in stack_of(frame)[-1:]]
                row["waits_for"] = []
            yield row

    # -- Queued work -----------------------------------------------------------------------------

    def _queued(self) -> list[dict[str, Any]]:
        actors = self._actors
        names = {actor: each.class_name for actor, each in list(actors.instances.items())}
        rows: list[dict[str, Any]] = []
        queue = self._context.queue
        items = list(queue.items)
        for item in (queue.running, *(each for each in items if type(each) is not ActorCall)):
            if type(item) is TaskRange and item.direct:
                low, high = item.next, item.high
                if low < high:
                    row = {"task": object_id(item.client, item.first + low), "actor": b""}
                    rows.append({**row, "name": item.name_of(low), "count": high - low})
            elif type(item) is ActorStart:
                name = f"{item.details['class']}.__init__"
                rows.append({"task": item.actor, "name": name, "actor": item.actor, "count": 1})
        calls = [each for each in items if type(each) is ActorCall] + actors.waiting_calls()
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
