"""Retries or fails the tasks that a dead worker had been given.

The first unfinished task is blamed for the crash: it loses one retry, or fails if it has none left.
That task and the rest of its range then run one at a time, so a task that kills its worker cannot
take other tasks with it. Later ranges had not started and are simply requeued.

Tasks with max_retries=0 run at most once. Dispatching them one at a time would make them twenty
times slower, so the worker keeps a log in shared memory instead (zray/store/at_most_once.py). The
log says which tasks have started, and holds the outcomes that were not sent yet. A task that may
have started is never retried.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol import knobs
from zray.protocol.messages import Results

from ..processes.outbox import Outbox
from .group_states import GroupStates
from .types import ALONE, Command, Fail, Range, Withdrawn, WorkerState

if TYPE_CHECKING:
    from zray.protocol.at_most_once import AtMostOnceRecord

CRASHES_BEFORE_START_MAX = knobs.raises(5)
"""A task with max_retries=0 fails once this many workers have died before they could start it."""


class TaskRetries:
    """The retry policy for the tasks of dead workers.

    Args:
        queue: puts a range at the front of its queue.
    """

    def __init__(
        self, commands: Outbox[Command], groups: GroupStates, queue: Callable[[Range], None]
    ) -> None:
        self._commands = commands
        self._groups = groups
        self._queue = queue

    def worker_died(
        self,
        worker: WorkerState,
        outstanding: list[Range],
        *,
        reason: str,
        task_log: AtMostOnceRecord | None,
    ) -> None:
        """Requeue a dead worker's tasks, or fail those that have no retries left.

        Args:
            outstanding: the worker's unfinished ranges, in dispatch order.
            reason: the cause of the death.
            task_log: the worker's at-most-once log, or None if it has none or it is unreadable.
        """
        culprit = None
        out_of_memory = bool(worker.oom_reason)
        if task_log is not None:
            for client, first, item, outcomes in task_log.outcomes:
                # Send the result of one task, in the general form that fits any outcome.
                self._commands.send(client, Results(first, item, 1, True, 0), payloads=(outcomes,))
            outstanding, culprit = _split_started(outstanding, task_log)
        outstanding = [work for work in outstanding if not isinstance(work, Withdrawn)]
        if task_log is None and worker.has_task_log:
            for work in [work for work in outstanding if work.task_class.runs_once]:
                outstanding.remove(work)
                self._fail(work, range(work.low, work.high), reason, out_of_memory)
        if culprit is not None:
            if self._is_group_removed(culprit):
                # Queueing fails the task with the reason for the group's removal.
                self._queue(culprit)
            else:
                self._fail(culprit, [culprit.low], reason, out_of_memory)
        for position, work in reversed(list(enumerate(outstanding))):
            is_blamed = position == 0 and culprit is None and not worker.blameless
            runs_once = work.task_class.runs_once
            work.is_retry = not runs_once
            if task_log is not None and runs_once:
                # Count the crashes: an error between two tasks could kill every worker that gets
                # this range.
                work.crashes += is_blamed and not out_of_memory
                if work.crashes < CRASHES_BEFORE_START_MAX:
                    self._queue(work)
                else:
                    knobs.reached("CRASHES_BEFORE_START_MAX")
                    self._fail(work, range(work.low, work.high), reason, out_of_memory)
            elif (
                is_blamed
                and out_of_memory
                and not runs_once
                and work.scheduling_key.throttle != ALONE
            ):
                self._retry_alone(work)
            else:
                self._retry(work, is_blamed=is_blamed, reason=reason, out_of_memory=out_of_memory)

    def _retry_alone(self, work: Range) -> None:
        """Retry the first task in isolation after an OOM kill.

        This costs no retry, because the task shared the memory with others.
        """
        if work.low + 1 < work.high:
            self._queue(work.tail(work.low + 1))
        retry = work.head(work.low + 1)
        retry.one_at_a_time = True
        retry.scheduling_key = retry.scheduling_key.isolated()
        self._queue(retry)

    def _retry(self, work: Range, *, is_blamed: bool, reason: str, out_of_memory: bool) -> None:
        """Requeue a range. If it is blamed, its first task was running and loses a retry."""
        if not is_blamed or self._is_group_removed(work):
            self._queue(work.tail(work.low))
            return
        if work.low + 1 < work.high:
            rest = work.tail(work.low + 1)
            rest.one_at_a_time = True
            self._queue(rest)
        if work.retries == 0:
            self._fail(work, [work.low], reason, out_of_memory)
            return
        retry = work.head(work.low + 1)
        retry.one_at_a_time = True
        retry.retries -= 1 if retry.retries > 0 else 0
        retry.scheduling_key = retry.scheduling_key.for_recovery()
        self._queue(retry)

    def _is_group_removed(self, work: Range) -> bool:
        """Return whether the worker was killed because its placement group was removed."""
        return bool(self._groups.if_removed(work.scheduling_key.where.group))

    def _fail(
        self, work: Range, items: list[int] | range, reason: str, out_of_memory: bool
    ) -> None:
        for name, named_items in work.by_name(items):
            fail = Fail(work.task_class.client, work.first, list(named_items), name, reason)
            fail.is_reconstruction = work.is_reconstruction
            fail.out_of_memory = out_of_memory
            self._commands.append(fail)


def _split_started(
    outstanding: list[Range], task_log: AtMostOnceRecord
) -> tuple[list[Range], Range | None]:
    """Remove the at-most-once tasks that had started.

    Returns the remaining ranges, and the at-most-once task that was running, if any.
    """
    latest = max(
        (position for position, work in enumerate(outstanding) if _is_latest(work, task_log)),
        default=-1,
    )
    ended: dict[tuple[bytes, int], set[int]] = {}
    for client, first, item, _outcomes in task_log.outcomes:
        ended.setdefault((client, first), set()).add(item)
    remaining: list[Range] = []
    culprit = None
    for position, work in enumerate(outstanding):
        if not work.task_class.runs_once or isinstance(work, Withdrawn):
            remaining.append(work)
            continue
        started = work.low
        if position < latest:
            started = work.high  # The worker had finished this range.
        elif position == latest:
            started = task_log.started
            if task_log.is_running:
                culprit = work.tail(started - 1).head(started)
        if started < work.high:
            finished = ended.get((work.task_class.client, work.first), set())
            rest = work.tail(started)
            if started > work.low:
                rest.crashes = 0
            remaining += rest.without(
                sorted(item for item in finished if started <= item < work.high)
            )
    return remaining, culprit


def _is_latest(work: Range, task_log: AtMostOnceRecord) -> bool:
    """Return whether this may be the last range that the worker had reached."""
    if work.first != task_log.first or work.task_class.client != task_log.client:
        return False
    # Between two tasks, the end of one range cannot be told from the start of the next.
    return work.low + task_log.is_running <= task_log.started <= work.high
