"""Work taken back from workers that do not get to it.

What    A worker gets several tasks ahead. Where one of them turns out long, where the worker waits
        in get, is stopped, or its own node wants it back, what it has not begun goes to others.
Never   takes a task that has begun, unless it may run twice.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from zray.protocol import messages
from zray.protocol.limits import RECLAIM_TIMEOUT_S, WORKER_BACKLOG_US

from .feasibility import Places
from .state import Books
from .types import LEASED, Range, Shape, Suspect, Withdrawn, WorkerState

_STUCK_S = 0.005
"""A worker that has not reported for this long is inside a task longer than its estimate."""
_FAR_STUCK_S = 2 * _STUCK_S
"""The same of a borrowed one: its reports wait for company, and pass two nodes."""
LONG_STUCK_S = 4 * _STUCK_S
"""Then it gets nothing new, and other nodes are asked to help."""
_PAUSE_MAX_S = 1.0
"""A worker that had nothing to give back is asked again after this at the latest."""


class Rebalancing:
    """What is being taken back at one node."""

    def __init__(self, books: Books, places: Places) -> None:
        self._books = books
        self._places = places

    @property
    def needs_tick(self) -> bool:
        """Whether a worker has tasks behind its running one while others could run them."""
        return any(
            len(worker.outstanding) > 1
            or (worker.outstanding and worker.outstanding[0].high - worker.outstanding[0].low > 1)
            for worker in self._books.workers.values()
            if worker.pooled
        )

    def run(self, now: float) -> None:
        """Take tasks back from workers that don't get to them while resources are free."""
        books = self._books
        for shape, workers in books.running.items():
            queue_is_empty = not books.queues.counts.get(shape)
            spare = queue_is_empty and (
                self._places.fits_here(shape)
                or any(_is_free(worker) for worker in workers.values())
            )
            for worker in workers.values():
                waiting = _behind(worker)
                if waiting < 1:
                    continue
                if worker.reclaiming:
                    self._suspect(worker, now)
                    continue
                if _had_nothing(worker, now):
                    continue
                if worker.blocked:
                    # What it has kept had not reached it when it was asked. What it waits for may
                    # be behind one of these, so nobody else would ever ask.
                    self.reclaim(worker, None)
                    continue
                stuck = now - worker.reported > (
                    _STUCK_S if worker.lender is None else _FAR_STUCK_S
                )
                if spare and (stuck or worker.backlog_us > WORKER_BACKLOG_US):
                    self.reclaim(worker, None if stuck else waiting // 2)
                elif queue_is_empty and self._others_could_help(shape, worker, now):
                    self.reclaim(worker, None)

    def _others_could_help(self, shape: Shape, worker: WorkerState, now: float) -> bool:
        return now - worker.reported > LONG_STUCK_S and (
            self._places.has_room_elsewhere(shape, now) or self._lease_could_end(shape)
        )

    def _lease_could_end(self, shape: Shape) -> bool:
        """Return whether a worker is lent to a client who would give it back for the queue."""
        return (
            not shape.where.group
            and self._places.may_run_here(shape.where, shape.amounts)
            and any(
                worker.state == LEASED and not worker.blocked
                for worker in self._books.workers.values()
            )
        )

    def _suspect(self, worker: WorkerState, now: float) -> None:
        if now - worker.reclaiming_since > RECLAIM_TIMEOUT_S:
            worker.reclaiming_since = now
            self._books.commands.append(Suspect(worker.process))

    def reclaim(self, worker: WorkerState, count: int | None) -> None:
        """Ask a worker for what it has not begun; None: all."""
        worker.reclaiming = True
        worker.reclaiming_since = self._books.now
        self._books.commands.tell(worker.process, messages.RECLAIM, count)

    def reclaim_rest(self, worker: WorkerState) -> None:
        """The same of all that is behind the task it runs, where there is any."""
        if _behind(worker) >= 1:
            self.reclaim(worker, None)

    def blocked(self, worker: WorkerState) -> None:
        """The task it runs waits: what is behind it goes to others."""
        worker.blocked_at = self._books.now
        self.reclaim_rest(worker)

    def seize(self, worker: WorkerState) -> list[Range]:
        """A worker has been stopped (SIGSTOP, a debugger): others run what it has not begun.

        It runs them as well if it goes on, so only those are seized that may run twice. Returns
        them, the last one first.
        """
        seized: list[Range] = []
        kept: deque[Range] = deque()
        for position, work in reversed(list(enumerate(worker.outstanding))):
            begun = 1 if position == 0 else 0
            if work.retries == 0 or work.high - work.low <= begun:
                kept.appendleft(work)
                continue
            seized.append(work.tail(work.low + begun))
            if begun:
                work.high = work.low + 1
                kept.appendleft(work)
        worker.outstanding = kept
        return seized

    def given_back(self, worker: WorkerState, rows: list[list[Any]]) -> list[Range]:
        """Take what the worker says it has not begun off its account, the last one first."""
        worker.reclaiming = False
        if not rows:
            worker.refused_at = self._books.now
        found: list[Range] = []
        for client, first, low, high in reversed(rows):
            work = _range_of(worker, client, first, low, high)
            if work is not None:
                found.append(self._take(worker, work, low, high))
        return found

    def _take(self, worker: WorkerState, work: Range, low: int, high: int) -> Range:
        back = work.tail(low)
        work.high = low
        if work.low >= work.high:
            worker.outstanding.remove(work)
        task_class = work.task_class
        worker.backlog_us = max(0.0, worker.backlog_us - (high - low) * task_class.estimate_us)
        if task_class.max_calls:
            worker.calls[task_class.key] -= high - low
            worker.retiring = False
        return back


def _behind(worker: WorkerState) -> int:
    """Return how many tasks wait behind the one that a worker runs; -1 where it runs none."""
    return sum(work.high - work.low for work in worker.outstanding) - 1


def _had_nothing(worker: WorkerState, now: float) -> bool:
    """Whether it gave nothing back, and has not been silent for twice as long since.

    Its tasks are on their way to it, or word of their end is on its way here: both may take long,
    and a question with each of our wakes would keep both processes busy.
    """
    since = max(worker.reported, worker.blocked_at)
    silent_s = worker.refused_at - since
    return silent_s >= 0 and now - worker.refused_at < min(_PAUSE_MAX_S, silent_s)


def _range_of(worker: WorkerState, client: bytes, first: int, low: int, high: int) -> Range | None:
    """Return what a worker has in our account that ends with these items.

    It may have a task twice, in ranges of other bounds. Then the one that is just these items is
    meant: to take them off another would leave something that no worker ever reports of.
    """
    found = None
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
            found = found or work
    return found


def _is_free(worker: WorkerState) -> bool:
    """Whether it is a borrowed worker that waits for work."""
    return (
        worker.lender is not None
        and not worker.outstanding
        and not worker.recalled
        and not worker.blameless
    )
