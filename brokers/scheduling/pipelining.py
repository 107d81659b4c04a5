"""Pipelining: decides which running worker gets more tasks, and how many.

Each worker has a window, measured in estimated running time. The scheduler refills the window once
the worker's backlog has fallen to the low-water mark. The basic window holds 5 ms of tasks. If no
further worker can be had for a queue, the window widens in two ways:

- The low-water mark rises by one task and by the link's round trip, so the next tasks arrive before
  the worker runs dry (the bandwidth-delay product).
- A refill has up to eight tasks, which share one scheduling pass and one message.

A remote worker's window also has a limit in bytes, because its tasks' arguments wait for the link.

No worker gets more than its share of the queue, so the ranges shrink towards the end (guided
self-scheduling). A wide window never takes the last queued task, because spillback, fairness and
the autoscaler see demand only in the queues. Work stealing corrects wrong estimates.
"""

from itertools import islice
from math import inf

from zray.protocol import knobs
from zray.protocol.limits import (
    REFILL_US_MAX,
    REPORT_DELAY_MAX_US,
    SLACK_SHARE,
    WORKER_BACKLOG_TASKS_MAX,
    WORKER_BACKLOG_US,
)

from .feasibility import Feasibility
from .spillback import Spillback
from .state import SchedulerState
from .types import Range, SchedulingKey, WorkerState
from .work_stealing import LONG_STUCK_S

_LOW_WATER_US = WORKER_BACKLOG_US / 2
_REFILL_TASKS = 8
_ROUND_TRIPS = 1.5
"""The margin covers jitter, and the time for which a worker's node holds its reports back."""
_NEGLIGIBLE_SHARE = 0.05
"""A long task is not sent ahead if the round trip costs less than this share of its duration."""
_BLOCKS_S = 1.0
"""A function whose task has blocked gets no wide window for this long. The tasks behind a blocked
one must be stolen again."""
_SATURATED_S = 0.01
"""The time for which a search of the load table stays valid. Its rows change no faster."""
_LOOKAHEAD = 32
"""The number of queued ranges to search for one whose inputs are on a worker's node."""


class Pipelining:
    """The windows of one node's local and remote workers."""

    def __init__(
        self, state: SchedulerState, feasibility: Feasibility, spillback: Spillback
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        self._spillback = spillback
        self._saturated: SchedulingKey | None = None
        """The last key for which no other node had a further worker."""
        self._saturated_until = 0.0

    @staticmethod
    def is_supplied(worker: WorkerState) -> bool:
        """Return whether a worker has enough tasks to last beyond its next report."""
        if not worker.outstanding:
            return False
        lead_us = worker.outstanding[0].task_class.estimate_us + _ROUND_TRIPS * worker.round_trip_us
        return worker.backlog_us > _LOW_WATER_US + lead_us

    def idle_near(self, key: SchedulingKey, node: bytes) -> WorkerState | None:
        """Return an idle remote worker with this key on a node."""
        for worker in self._state.running.get(key, {}).values():
            if worker.grantor == node and not worker.outstanding and worker.takes_tasks:
                return worker
        return None

    def pick(self, key: SchedulingKey, *, local: bool, remote: bool) -> WorkerState | None:
        """Return the worker with room in its window that will run dry first, or None."""
        state = self._state
        work, now = state.queues.by_key[key][0], state.now
        mark_us = _LOW_WATER_US + work.task_class.estimate_us * (state.queues.counts[key] > 1)
        bytes_per_us = len(work.payload) / (work.count * work.task_class.estimate_us)
        is_wide: bool | None = None
        best, best_ends_at = None, inf
        for worker in state.running.get(key, {}).values():
            if worker.backlog_us > mark_us + _ROUND_TRIPS * worker.round_trip_us:
                continue
            ends_at = worker.reported_at + worker.backlog_us / 1e6 if worker.outstanding else -inf
            if ends_at >= best_ends_at:
                continue
            if not ((local if worker.grantor is None else remote) and worker.takes_tasks):
                continue
            if not worker.outstanding:
                return worker
            if worker.backlog_us * bytes_per_us > worker.window_bytes:
                continue
            if worker.backlog_us > _LOW_WATER_US:
                is_wide = self._may_widen(key, work) if is_wide is None else is_wide
                if not (is_wide and _gains_from_lead(worker, work)):
                    continue
            if not (
                worker.gets_one_at_a_time(worker.outstanding[0])
                or worker.gets_one_at_a_time(work)
                or worker.overdue_s(now) > LONG_STUCK_S
            ):
                best, best_ends_at = worker, ends_at
        return best

    def promote_near(self, key: SchedulingKey, worker: WorkerState) -> None:
        """Let a range with inputs on the worker's node pass the first one (delay scheduling)."""
        queue, node = self._state.queues.by_key[key], worker.grantor or self._feasibility.table.own
        first = queue[0]
        if first.near == node or first.passed >= _LOOKAHEAD:
            return
        for at, work in enumerate(islice(queue, _LOOKAHEAD)):
            if work.near == node and work.task_class is first.task_class and not work.one_at_a_time:
                first.passed += 1
                del queue[at]
                queue.appendleft(work)
                return

    def count(self, worker: WorkerState, work: Range, *, slots: int, others_wait: bool) -> int:
        """Return how many tasks of a range the worker gets, if `slots` workers share the queue."""
        key, task_class = work.scheduling_key, work.task_class
        queued, estimate_us = self._state.queues.counts[key], task_class.estimate_us
        least = task_class.min_dispatch_count(is_local=worker.grantor is None)
        wanted = min(max(-(-queued // slots), least), work.high - work.low)
        room = int((WORKER_BACKLOG_US - worker.backlog_us) / estimate_us)
        if (
            wanted > max(room, 1)
            and not others_wait
            and _gains_from_lead(worker, work)
            and self._may_widen(key, work)
        ):
            low_us = _LOW_WATER_US + estimate_us + _ROUND_TRIPS * worker.round_trip_us
            refill_us = min(max(_REFILL_TASKS * estimate_us, _LOW_WATER_US), REFILL_US_MAX)
            room = min(int((low_us + refill_us - worker.backlog_us) / estimate_us), queued - 1)
        if wanted > WORKER_BACKLOG_TASKS_MAX and room > WORKER_BACKLOG_TASKS_MAX:
            knobs.reached("WORKER_BACKLOG_TASKS_MAX")
        return max(1, min(wanted, room, WORKER_BACKLOG_TASKS_MAX))

    def send_by(self, worker: WorkerState) -> float:
        """Return until when further tasks for a remote worker may wait for those of others."""
        if worker.grantor is None or not worker.outstanding:
            return 0.0
        lead_us = worker.backlog_us - _ROUND_TRIPS * worker.round_trip_us - _LOW_WATER_US
        return worker.reported_at + min(lead_us * SLACK_SHARE, REPORT_DELAY_MAX_US) / 1e6

    def _may_widen(self, key: SchedulingKey, work: Range) -> bool:
        state, task_class = self._state, work.task_class
        return (
            state.queues.counts[key] > 1
            and task_class.is_measured
            and state.now - task_class.blocked_at > _BLOCKS_S
            and not (state.checks_memory or key.throttle)
            and self._is_saturated(key)
        )

    def _is_saturated(self, key: SchedulingKey) -> bool:
        if self._feasibility.fits_here(key):
            return False
        if self._state.now >= self._saturated_until or key != self._saturated:
            if self._spillback.expects_workers(key):
                return False
            self._saturated, self._saturated_until = key, self._state.now + _SATURATED_S
        return True


def _gains_from_lead(worker: WorkerState, work: Range) -> bool:
    """Return whether to send these tasks to a worker well before it can start them."""
    running = worker.outstanding[0] if worker.outstanding else work
    # To cancel a waiting task by force, the node kills the worker and with it the running task.
    if work.task_class.runs_once or running.task_class.runs_once:
        return False
    # A refill of a single task saves no message.
    longest_us = max(REFILL_US_MAX / 2, worker.round_trip_us / _NEGLIGIBLE_SHARE)
    return work.task_class.estimate_us <= longest_us
