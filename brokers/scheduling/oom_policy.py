"""The OOM policy: holds tasks back and kills a worker before the kernel's OOM killer does.

The node keeps a reserve of memory free. While little more than the reserve is left, no new task
starts. If free memory falls below the reserve, the policy kills the worker that has grown most
beyond the typical usage of its function. That task is retried in isolation (ALONE): it starts when
no other task runs here, or when twice its last size is free. Other tasks do not start while it
waits for its turn.

The policy never kills an actor, whose state would be lost. It kills nothing if the memory is used
by processes other than workers. memory_monitor.py supplies the measurements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from zray.protocol import messages

from ..resources.usage_estimates import Uses
from .feasibility import Places
from .state import Books
from .types import ALONE, LEASED, TRIAL, Kill, Shape, WorkerState

_RESERVE_SHARE, _RESERVE_BYTES_MAX = 16, 512 << 20
"""The reserve is 1/16 of the memory limit, and at most 512 MiB."""
_WORTH_SHARE = 4
"""Killing a worker that uses less than 1/4 of the reserve would not help."""
_LAST_SHARE = 4
"""A task that runs alone or cannot be retried is killed only if less than 1/4 of the reserve is
left, because the memory may be just enough for it."""
_WATCHED_SHARE = 4
"""Workers are not measured while more than 1/4 of the limit is free."""
_FILLED_S = 2e9
"""The highest rate at which one worker can fill memory."""
_LOOK_MIN_S, _LOOK_MAX_S = 0.02, 0.5
_LOOK_WAITING_S = 0.05
"""The longest sampling interval while tasks wait for memory."""
_AHEAD_MAX = 64
"""The number of ranges at the front of a queue to search for one that fits into memory."""
_DRAIN_S = 10.0
"""Other tasks yield to an isolated task for this long, and then get a turn of the same length."""
_SOON_S = 10.0
"""A small task that has run this long may run forever, so other tasks do not wait for its end."""


def reserve_of(limit_bytes: int) -> int:
    """Return the memory to keep free under a limit."""
    return min(limit_bytes // _RESERVE_SHARE, _RESERVE_BYTES_MAX)


class Shortage:
    """The OOM policy of one node.

    Args:
        feasibility: receives the callbacks that hold work back.
        is_granted: returns whether a local worker runs tasks for another node.
    """

    def __init__(
        self, state: Books, feasibility: Places, usage: Uses, *, is_lent: Callable[[bytes], bool]
    ) -> None:
        self._books = state
        self._places = feasibility
        feasibility.may_begin, feasibility.holds_claims = self.may_begin, self.holds_claims
        self._uses = usage
        self._is_lent = is_lent
        self.stopped: Counter[str] = Counter()
        """The number of killed tasks, by function name."""
        self._ending: dict[bytes, int] = {}
        """The memory of each worker that has been told to end and is still alive."""
        self._left_bytes = self._reserve_bytes = 0
        self._sizes: Mapping[bytes, int] = {}
        """The memory of each worker. Like the two values above, it is from the last sample."""
        self.is_held = False
        """A task has been held back since the last sample."""
        self._alone_bytes = 0
        """The free memory that an isolated task needs to start next to other tasks: twice its size
        when it was killed."""
        self._has_turn = False
        """An isolated task currently has priority."""
        self._waits_since: float | None = None
        """The time since which an isolated task has been waiting."""

    # -- sampling --------------------------------------------------------------------------------

    def watched(self, left_bytes: int, limit_bytes: int) -> list[bytes]:
        """Return the workers whose memory must be measured, given the free memory."""
        if left_bytes * _WATCHED_SHARE > limit_bytes and not self._books.is_careful:
            return []
        idle = [worker.process for pool in self._books.idle.values() for worker in pool]
        return [*idle, *(worker.process for worker in self._running())]

    def looked(
        self, left_bytes: int, limit_bytes: int, sizes: Mapping[bytes, int], now: float
    ) -> float:
        """Act on a sample of free memory and worker sizes. Return the seconds until the next
        sample.
        """
        state = self._books
        state.now = now
        workers = state.workers
        self._ending = {each: size for each, size in self._ending.items() if each in workers}
        self._left_bytes, self._reserve_bytes = left_bytes, reserve_of(limit_bytes)
        self._sizes = sizes
        is_short = left_bytes + sum(self._ending.values()) < self._reserve_bytes
        if is_short and not self._end_idle(sizes):
            self._stop_one(sizes)
        running = sum(1 for _worker in self._running())
        self._hold_back(is_busy=bool(self._awaited()))
        spare = max(0, left_bytes - self._reserve_bytes)
        fill_time_s = spare / (_FILLED_S * running) if running else _LOOK_MAX_S
        interval_max_s = _LOOK_WAITING_S if state.is_short or self.is_held else _LOOK_MAX_S
        self.is_held = False
        return min(interval_max_s, max(_LOOK_MIN_S, fill_time_s))

    def _running(self) -> Iterator[WorkerState]:
        """Yield the local workers that run a task and are not blocked."""
        for worker in self._books.workers.values():
            runs = worker.outstanding or worker.state == LEASED or self._is_lent(worker.process)
            if runs and worker.lender is None and not worker.blocked:
                yield worker

    def _awaited(self) -> list[WorkerState]:
        """Return the running workers whose end is worth waiting for: they are large, or will end
        soon.

        Otherwise a small task that serves or monitors forever would hold up all other tasks.
        """
        now = self._books.now
        return [
            worker
            for worker in self._running()
            if now - worker.reported < _SOON_S
            or self._sizes.get(worker.process, 0) * _WORTH_SHARE > self._reserve_bytes
            or self._expected_bytes(worker) * _WORTH_SHARE > self._reserve_bytes
        ]

    def _hold_back(self, *, is_busy: bool) -> None:
        """Update the flags that tell the scheduler whether new tasks may start."""
        state = self._books
        waits = self._waits_alone()
        if not waits:
            self._waits_since = None
        elif self._waits_since is None:
            self._waits_since = state.now
        self._has_turn = (
            self._waits_since is not None
            and (state.now - self._waits_since) % (2 * _DRAIN_S) < _DRAIN_S
        )
        alone = [worker for worker in self._running() if _is_alone(worker)]
        if not (self._to_run_alone() or alone or self._ending):
            self._alone_bytes = 0
        needed = 2 * self._reserve_bytes + self._owed(alone)
        # If no worker is worth waiting for, tasks would wait for memory that other programs hold.
        state.is_short = is_busy and (self._left_bytes < needed or self._has_turn)
        state.is_careful = state.is_short or self._uses.most_bytes > self._reserve_bytes

    def _to_run_alone(self) -> list[Shape]:
        return [key for key in self._books.queues.shapes_waiting() if key.care == ALONE]

    def _waits_alone(self) -> bool:
        """Return whether an isolated task is queued that could start once the running tasks end."""
        keys = self._to_run_alone()
        if not keys:
            return False
        held = [worker.grant for worker in self._running() if worker.grant is not None]
        return any(
            self._places.may_run_here(key.where, key.amounts)
            and self._books.resources.fits_beside(key.amounts, held)
            for key in keys
        )

    # -- holding tasks back ----------------------------------------------------------------------

    def may_begin(self, key: Shape) -> bool:
        """Return whether there is enough memory to start a task with this key."""
        state = self._books
        if key.care == TRIAL and state.is_tried(key):
            return False
        if not key.care and not state.is_short and self._is_small(key):
            # The fast path: once any task has used much memory, every batch comes here.
            return True
        running = self._awaited()
        if not running:  # Waiting would not help, because other programs hold the memory.
            return key.care == ALONE or not self._has_turn or not self._waits_alone()
        if key.care == ALONE:
            free_bytes = self._left_bytes - self._alone_bytes - 2 * self._reserve_bytes
            return free_bytes > 0 and not any(map(_is_alone, running))
        return not state.is_short and self._has_room(key, running)

    def holds_claims(self) -> bool:
        """Return whether the worker requests of actors and other nodes must wait for memory."""
        return self._books.is_short and bool(self._awaited())

    def _is_small(self, key: Shape) -> bool:
        queue = self._books.queues.by_shape.get(key)
        name = queue[0].task_class.name if queue else ""
        return self._uses.usual_bytes(name) <= self._reserve_bytes

    def _has_room(self, key: Shape, running: list[WorkerState]) -> bool:
        """Return whether a queued task fits into memory, allowing for the growth of running tasks.

        A blocked task counts only with its current size, because it may be waiting for this very
        task.
        """
        queue = self._books.queues.by_shape.get(key)
        if not queue:
            return True
        free_bytes = self._left_bytes - self._owed(running) - self._reserve_bytes
        for at, work in enumerate(islice(queue, _AHEAD_MAX)):
            needed = self._uses.usual_bytes(work.task_class.name)
            if needed <= max(free_bytes, self._reserve_bytes):
                queue.rotate(-at)  # Small tasks may overtake the large ones in front of them.
                return True
        self.is_held = True
        return False

    def _owed(self, running: Iterable[WorkerState]) -> int:
        """Return how much more memory the running tasks are expected to take."""
        return sum(
            max(0, self._expected_bytes(worker) - self._sizes.get(worker.process, 0))
            for worker in running
        )

    def _expected_bytes(self, worker: WorkerState) -> int:
        return self._alone_bytes if _is_alone(worker) else self._usual_bytes(worker)

    # -- killing workers -------------------------------------------------------------------------

    def _end_idle(self, sizes: Mapping[bytes, int]) -> bool:
        """End the largest idle worker if it exceeds the reserve. Return whether one was ended."""
        idle = [worker for pool in self._books.idle.values() for worker in pool]
        largest = max(idle, key=lambda worker: sizes.get(worker.process, 0), default=None)
        size = 0 if largest is None else sizes.get(largest.process, 0)
        if largest is None or size <= self._reserve_bytes:
            return False
        self._books.idle[largest.env].remove(largest)
        largest.blameless = True
        self._ending[largest.process] = size
        self._books.commands.tell(largest.process, messages.EXIT, "memory is short")
        return True

    def _stop_one(self, sizes: Mapping[bytes, int]) -> None:
        victims: list[tuple[bool, bool, int, bytes]] = []
        running = list(self._running())
        is_critical = self._left_bytes * _LAST_SHARE < self._reserve_bytes
        for worker in running:
            size = sizes.get(worker.process, 0)
            grown = size - self._usual_bytes(worker)
            is_retriable = self._may_run_again(worker)
            is_spared = len(running) == 1 or _is_alone(worker) or not is_retriable
            if worker.blameless or worker.ended_for or (is_spared and not is_critical):
                continue
            if size * _WORTH_SHARE > self._reserve_bytes:
                victims.append((is_retriable, not _is_alone(worker), grown, worker.process))
        if not victims:
            return
        _is_retriable, _is_not_alone, _grown, process = max(victims)
        worker, size = self._books.workers[process], sizes[process]
        self._ending[process] = size
        self._alone_bytes = max(self._alone_bytes, 2 * size)
        if worker.outstanding:
            name = worker.outstanding[0].task_class.name
            self.stopped[name] += 1
            self._uses.saw(name, [0, -1, size])  # The task needs at least this much.
        worker.ended_for = (
            f"memory ran short, and it had {size >> 20} MiB, so its node has stopped it"
        )
        self._books.commands.append(Kill(process, worker.ended_for))

    def _usual_bytes(self, worker: WorkerState) -> int:
        if not worker.outstanding:
            return 0
        return self._uses.usual_bytes(worker.outstanding[0].task_class.name)

    def _may_run_again(self, worker: WorkerState) -> bool:
        """Return whether a worker's current task may be retried.

        Only the lessee knows what a leased worker runs. Its task counts as not retriable if the
        lessee has any task class with max_retries=0.
        """
        if worker.outstanding:
            return not worker.outstanding[0].task_class.runs_once
        classes = self._books.classes.values() if worker.state == LEASED else ()
        return not any(each.runs_once and each.client == worker.lessee for each in classes)


def _is_alone(worker: WorkerState) -> bool:
    return bool(worker.outstanding) and worker.outstanding[0].shape.care == ALONE
