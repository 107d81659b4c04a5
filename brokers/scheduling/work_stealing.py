"""Work stealing: takes unstarted tasks away from a worker that will not reach them soon.

Tasks are pipelined, so a worker has several at a time. If its current task turns out to be long or
blocks, if the worker is stopped, or if its grantor revokes it, the scheduler requeues the tasks
that it has not started. The worker itself says which those are (STEAL_REQUEST, STEAL_REPLY). Only a
stopped worker cannot be asked; it loses just the tasks that may run twice.
"""

from collections import deque

from zray.protocol import knobs, messages
from zray.protocol.limits import (
    REFILL_US_MAX,
    STEAL_TIMEOUT_S,
    WORKER_BACKLOG_US,
)

from .feasibility import Feasibility
from .state import SchedulerState
from .types import LEASED, ProbeWorker, Range, SchedulingKey, Withdrawn, WorkerState

_STUCK_S = 0.005
"""A worker whose report is overdue by this time is in a task that takes longer than estimated."""
_REMOTE_STUCK_S = 2 * _STUCK_S
"""The same limit for a remote worker, whose reports are coalesced and pass through two nodes."""
LONG_STUCK_S = 4 * _STUCK_S
"""After this long the worker gets no new tasks, and its tasks may be stolen for other nodes."""
_ABANDONED_S = REFILL_US_MAX / 1e6
"""After this long its tasks return to the queue even if no other worker is idle."""
_BACKOFF_MAX_S = knobs.tunes(1.0)
"""The longest backoff after an attempt to steal that found no task."""


class WorkStealing:
    """The work stealing of one node."""

    def __init__(self, state: SchedulerState, feasibility: Feasibility) -> None:
        self._state = state
        self._feasibility = feasibility

    @property
    def needs_tick(self) -> bool:
        """Whether any worker has tasks queued behind its current one."""
        pipelined = self._state.pipelined
        while pipelined:
            worker = next(reversed(pipelined.values()))
            if _has_unstarted(worker):
                return True
            del pipelined[worker.process]
        return False

    def tick(self, now: float) -> None:
        """Steal tasks from stuck or overloaded workers if other resources are free to run them."""
        state = self._state
        has_spare: dict[SchedulingKey, bool] = {}
        has_help: dict[SchedulingKey, bool] = {}
        overloaded: dict[SchedulingKey, list[WorkerState]] = {}
        for worker in list(state.pipelined.values()):
            key = worker.scheduling_key
            if key is None or not _has_unstarted(worker):
                del state.pipelined[worker.process]
                continue
            if worker.is_being_stolen_from:
                self._probe_if_unresponsive(worker, now)
                continue
            overdue_s = worker.overdue_s(now)
            # A blocked worker's tasks had not reached it when it was last asked. It may be blocked
            # on one of them, and then no other event would free them.
            must_steal = worker.blocked or overdue_s > _ABANDONED_S
            if (state.queues.counts.get(key) and not must_steal) or _is_backing_off(worker, now):
                continue
            if key not in has_spare:
                has_spare[key] = self._spare_count(key, now) > 0
            is_stuck = overdue_s > (_STUCK_S if worker.grantor is None else _REMOTE_STUCK_S)
            gain_us = _gain_us(worker, now)
            is_long = max(overdue_s, gain_us / 1e6) > LONG_STUCK_S
            if is_long and key not in has_help:
                has_help[key] = self._others_could_help(key, now)
            if must_steal or (is_stuck and has_spare[key]) or (is_long and has_help[key]):
                self.steal(worker, None)
            elif has_spare[key] and gain_us > WORKER_BACKLOG_US:
                overloaded.setdefault(key, []).append(worker)
        for key, workers in overloaded.items():
            self._steal_halves(key, workers, now)

    def _steal_halves(self, key: SchedulingKey, workers: list[WorkerState], now: float) -> None:
        """Take half of the longest backlogs, from one victim for each idle worker."""
        asked = sum(each.is_being_stolen_from for each in self._state.running[key].values())
        # A caller often answers a result with the next task, which needs no stealing.
        spare = self._spare_count(key, now - _STUCK_S)
        workers.sort(key=lambda worker: -_gain_us(worker, now))
        for worker in workers[: max(0, spare - asked)]:
            self.steal(worker, max(1, _unstarted_count(worker) // 2))

    def _spare_count(self, key: SchedulingKey, since: float) -> int:
        """Count the remote workers idle since a time. Free local resources count as one."""
        workers = self._state.running[key].values()
        idle = [each for each in workers if each.idle_since <= since and _is_idle_remote(each)]
        return len(idle) + self._feasibility.fits_here(key)

    def shorten_other_pipelines(self, key: SchedulingKey | None) -> None:
        """Empty the wide windows of the local workers with other keys, because work waits."""
        now = self._state.now
        for worker in self._state.pipelined.values():
            if (
                worker.grantor is None
                and worker.scheduling_key != key
                and not worker.is_being_stolen_from
                and _has_unstarted(worker)
                and _gain_us(worker, now) > 2 * WORKER_BACKLOG_US
                and not _is_backing_off(worker, now)
            ):
                self.steal(worker, None)

    def _others_could_help(self, key: SchedulingKey, now: float) -> bool:
        return self._feasibility.fits_on_other_node(key, now) or self._lease_could_end(key)

    def _lease_could_end(self, key: SchedulingKey) -> bool:
        """Return whether a leased worker could be revoked to run tasks with this key."""
        return (
            not key.where.group
            and self._feasibility.may_run_here(key.where, key.amounts)
            and any(
                worker.state == LEASED and not worker.blocked
                for worker in self._state.workers.values()
            )
        )

    def _probe_if_unresponsive(self, worker: WorkerState, now: float) -> None:
        if now - worker.steal_requested_at > STEAL_TIMEOUT_S:
            worker.steal_requested_at = now
            self._state.commands.append(ProbeWorker(worker.process))

    def steal(self, worker: WorkerState, count: int | None) -> None:
        """Ask a worker to give up `count` unstarted tasks, or all of them if `count` is None."""
        worker.is_being_stolen_from = True
        worker.steal_requested_at = self._state.now
        self._state.commands.notify(worker.process, messages.StealRequest(count))

    def steal_rest(self, worker: WorkerState) -> None:
        """Ask a worker to give up all tasks behind its current one, if it has any."""
        if _has_unstarted(worker):
            self.steal(worker, None)

    def worker_blocked(self, worker: WorkerState) -> None:
        """Steal the tasks behind a task that has blocked."""
        worker.blocked_at = self._state.now
        self.steal_rest(worker)

    def steal_from_stopped(self, worker: WorkerState) -> list[Range]:
        """Take the unstarted tasks of a stopped worker (SIGSTOP, a debugger) without asking it.

        The worker runs them too if it resumes, so only retriable tasks are taken. Returns the
        ranges in reverse order.
        """
        stolen: list[Range] = []
        remaining: deque[Range] = deque()
        for position, work in reversed(list(enumerate(worker.outstanding))):
            started = 1 if position == 0 else 0
            if work.retries == 0 or work.high - work.low <= started:
                remaining.appendleft(work)
                continue
            stolen.append(work.tail(work.low + started))
            if started:
                work.high = work.low + 1
                remaining.appendleft(work)
        worker.outstanding = remaining
        return stolen

    def take_stolen(
        self, worker: WorkerState, rows: list[tuple[bytes, int, int, int]]
    ) -> list[Range]:
        """Remove the ranges that a worker has given up from its state. Return them in reverse
        order.
        """
        worker.is_being_stolen_from = False
        if not rows:
            worker.empty_steal_at = self._state.now
        stolen: list[Range] = []
        for client, first, low, high in reversed(rows):
            work = _range_of(worker, client, first, low, high)
            if work is not None:
                stolen.append(self._take(worker, work, low, high))
        return stolen

    def take_returned(
        self, worker: WorkerState, client: bytes, first: int, low: int, high: int
    ) -> list[Range]:
        """Remove the items that a worker has returned by itself. Return those that must still run.

        They may be in the middle of a range, whose end a STEAL_REPLY in transit gives up.
        """
        returned = []
        for work in list(worker.outstanding):
            start, end = max(low, work.low), min(high, work.high)
            if (work.task_class.client, work.first) != (client, first) or start >= end:
                continue
            is_withdrawn = isinstance(work, Withdrawn)
            if end < work.high:
                rest = Withdrawn(work.tail(end)) if is_withdrawn else work.tail(end)
                worker.outstanding.insert(worker.outstanding.index(work) + 1, rest)
                work.high = end
            taken = self._take(worker, work, start, end)
            returned += [] if is_withdrawn else [taken]
        return returned

    def _take(self, worker: WorkerState, work: Range, low: int, high: int) -> Range:
        stolen = work.tail(low)
        work.high = low
        if work.low >= work.high:
            worker.outstanding.remove(work)
        task_class = work.task_class
        worker.backlog_us = max(0.0, worker.backlog_us - (high - low) * task_class.estimate_us)
        if task_class.max_calls:
            worker.calls[task_class.key] -= high - low
            worker.retiring = worker.blameless  # It may have been killed meanwhile.
        return stolen


def _has_unstarted(worker: WorkerState) -> bool:
    ranges = worker.outstanding
    return len(ranges) > 1 or (bool(ranges) and ranges[0].high - ranges[0].low > 1)


def _gain_us(worker: WorkerState, now: float) -> float:
    """Return how much sooner a worker's last task would start if an idle worker stole it."""
    before_us = worker.backlog_us - worker.outstanding[-1].task_class.estimate_us
    return before_us - (now - worker.reported_at) * 1e6 - 2 * worker.round_trip_us


def _unstarted_count(worker: WorkerState) -> int:
    """Return the number of tasks behind a worker's current task, or -1 if it has no task."""
    return sum(work.high - work.low for work in worker.outstanding) - 1


def _is_backing_off(worker: WorkerState, now: float) -> bool:
    """Return whether the last attempt to steal found nothing and the next one is not due yet.

    The worker's tasks or its report are then in transit, which may take long, and asking in every
    event loop iteration would keep both processes busy. The next attempt is due when the worker's
    silence has doubled.
    """
    since = max(worker.reported_at, worker.blocked_at)
    silent_s = worker.empty_steal_at - since
    return silent_s >= 0 and now - worker.empty_steal_at < min(_BACKOFF_MAX_S, silent_s)


def _range_of(worker: WorkerState, client: bytes, first: int, low: int, high: int) -> Range | None:
    """Return the worker's outstanding range that ends with these items.

    A worker may have a task twice, in ranges with different bounds. An exact match then wins:
    cutting the items from the other range would leave a remainder that no worker ever reports.
    """
    candidate = None
    for work in worker.outstanding:
        if (
            work.first == first
            and work.high == high
            and work.low <= low
            and work.task_class.client == client
            and not isinstance(work, Withdrawn)
        ):
            if work.low == low:
                return work
            candidate = candidate or work
    return candidate


def _is_idle_remote(worker: WorkerState) -> bool:
    """Return whether this is a remote worker that waits for work."""
    return (
        worker.grantor is not None
        and not worker.outstanding
        and not worker.is_revoked
        and not worker.blameless
    )
