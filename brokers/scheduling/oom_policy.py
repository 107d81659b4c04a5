"""When memory runs short: who waits, and who is stopped before the kernel chooses somebody.

What    The worker that has grown most beyond what its function mostly takes is stopped, and its
        task runs again alone: when nobody else runs here, or with room for twice as much. While
        there is little left, or such a task waits for its turn, nothing else begins.
Never   stops an actor, whose state would be lost, or anybody where others have the memory; reads
        how much there is.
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
"""Of the limit: while less than this part of it is left somebody is stopped."""
_WORTH_SHARE = 4
"""Of that reserve: to stop who has less would not help."""
_LAST_SHARE = 4
"""Of that reserve: only below it who runs alone, or can't run again. It may just have enough."""
_WATCHED_SHARE = 4
"""Of the limit: while more than this part of it is left, nobody asks who has it."""
_FILLED_S = 2e9
"""Bytes that one worker can fill in a second, at most."""
_LOOK_MIN_S, _LOOK_MAX_S = 0.02, 0.5
_LOOK_WAITING_S = 0.05
"""While others wait for memory."""
_AHEAD_MAX = 64
"""So many ranges of a queue are looked through for one that has room."""
_DRAIN_S = 10.0
"""Others make room for a task that is to run alone for so long, and then have their turn."""
_SOON_S = 10.0
"""Who has run for so long, and has little memory, is not waited for: it may run for ever."""


def reserve_of(limit_bytes: int) -> int:
    """Return how much of a limit is to be left."""
    return min(limit_bytes // _RESERVE_SHARE, _RESERVE_BYTES_MAX)


class Shortage:
    """The memory of one node's workers.

    Args:
        books: of its scheduler.
        places: are told who may begin.
        uses: what functions mostly take.
        is_lent: whether a worker of ours runs tasks of another node.
    """

    def __init__(
        self, books: Books, places: Places, uses: Uses, *, is_lent: Callable[[bytes], bool]
    ) -> None:
        self._books = books
        self._places = places
        places.may_begin, places.holds_claims = self.may_begin, self.holds_claims
        self._uses = uses
        self._is_lent = is_lent
        self.stopped: Counter[str] = Counter()
        """How many tasks of each function were stopped."""
        self._ending: dict[bytes, int] = {}
        """What workers had that were stopped, and are not dead yet."""
        self._left_bytes = self._reserve_bytes = 0
        self._sizes: Mapping[bytes, int] = {}
        """All as of the last look."""
        self.is_held = False
        """Somebody was told to wait since then."""
        self._alone_bytes = 0
        """Room for such a task beside others: twice what one had when it was stopped."""
        self._has_turn = False
        """A task that is to run alone goes first."""
        self._waits_since: float | None = None
        """Since when one waits that is to run alone."""

    # -- looks -----------------------------------------------------------------------------------

    def watched(self, left_bytes: int, limit_bytes: int) -> list[bytes]:
        """Return the workers whose memory is to be read, where so much is left."""
        if left_bytes * _WATCHED_SHARE > limit_bytes and not self._books.is_careful:
            return []
        idle = [worker.process for pool in self._books.idle.values() for worker in pool]
        return [*idle, *(worker.process for worker in self._running())]

    def looked(
        self, left_bytes: int, limit_bytes: int, sizes: Mapping[bytes, int], now: float
    ) -> float:
        """So much is left, and the workers have this: returns in how many seconds to look again."""
        books = self._books
        books.now = now
        workers = books.workers
        self._ending = {each: size for each, size in self._ending.items() if each in workers}
        self._left_bytes, self._reserve_bytes = left_bytes, reserve_of(limit_bytes)
        self._sizes = sizes
        is_short = left_bytes + sum(self._ending.values()) < self._reserve_bytes
        if is_short and not self._end_idle(sizes):
            self._stop_one(sizes)
        running = sum(1 for _worker in self._running())
        self._hold_back(is_busy=bool(self._awaited()))
        spare = max(0, left_bytes - self._reserve_bytes)
        soon = spare / (_FILLED_S * running) if running else _LOOK_MAX_S
        longest = _LOOK_WAITING_S if books.is_short or self.is_held else _LOOK_MAX_S
        self.is_held = False
        return min(longest, max(_LOOK_MIN_S, soon))

    def _running(self) -> Iterator[WorkerState]:
        """Yield the workers of this node that run tasks, and do not wait in get."""
        for worker in self._books.workers.values():
            runs = worker.outstanding or worker.state == LEASED or self._is_lent(worker.process)
            if runs and worker.lender is None and not worker.blocked:
                yield worker

    def _awaited(self) -> list[WorkerState]:
        """Return those of them that others wait for: they have memory to give back, or end soon.

        Else a task that serves or watches for ever, and takes little, would hold up all others.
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
        """Say whether others than those that run now may begin."""
        books = self._books
        waits = self._waits_alone()
        if not waits:
            self._waits_since = None
        elif self._waits_since is None:
            self._waits_since = books.now
        self._has_turn = (
            self._waits_since is not None
            and (books.now - self._waits_since) % (2 * _DRAIN_S) < _DRAIN_S
        )
        alone = [worker for worker in self._running() if _is_alone(worker)]
        if not (self._to_run_alone() or alone or self._ending):
            self._alone_bytes = 0
        needed = 2 * self._reserve_bytes + self._owed(alone)
        # Where nothing of ours runs, to wait for memory would be to wait for strangers.
        books.is_short = is_busy and (self._left_bytes < needed or self._has_turn)
        books.is_careful = books.is_short or self._uses.most_bytes > self._reserve_bytes

    def _to_run_alone(self) -> list[Shape]:
        return [shape for shape in self._books.queues.shapes_waiting() if shape.care == ALONE]

    def _waits_alone(self) -> bool:
        """Return whether others are to make room for a task: it could begin here without them."""
        shapes = self._to_run_alone()
        if not shapes:
            return False
        held = [worker.grant for worker in self._running() if worker.grant is not None]
        return any(
            self._places.may_run_here(shape.where, shape.amounts)
            and self._books.resources.fits_beside(shape.amounts, held)
            for shape in shapes
        )

    # -- who waits -------------------------------------------------------------------------------

    def may_begin(self, shape: Shape) -> bool:
        """Return whether a task of this shape may begin, as far as memory goes."""
        books = self._books
        if shape.care == TRIAL and books.is_tried(shape):
            return False
        if not shape.care and not books.is_short and self._is_small(shape):
            return True  # Each batch comes by here once tasks have taken much.
        running = self._awaited()
        if not running:  # To wait for memory would be to wait for strangers.
            return shape.care == ALONE or not self._has_turn or not self._waits_alone()
        if shape.care == ALONE:
            room = self._left_bytes - self._alone_bytes - 2 * self._reserve_bytes
            return room > 0 and not any(map(_is_alone, running))
        return not books.is_short and self._has_room(shape, running)

    def holds_claims(self) -> bool:
        """Return whether actors, and what other nodes ask for, wait for memory."""
        return self._books.is_short and bool(self._awaited())

    def _is_small(self, shape: Shape) -> bool:
        queue = self._books.queues.by_shape.get(shape)
        name = queue[0].task_class.name if queue else ""
        return self._uses.usual_bytes(name) <= self._reserve_bytes

    def _has_room(self, shape: Shape, running: list[WorkerState]) -> bool:
        """Return whether the next task has room beside what runs here, as that is likely to grow.

        Who waits in get counts with what it has, and no more: it may wait for this very task.
        """
        queue = self._books.queues.by_shape.get(shape)
        if not queue:
            return True
        room = self._left_bytes - self._owed(running) - self._reserve_bytes
        for at, work in enumerate(islice(queue, _AHEAD_MAX)):
            needed = self._uses.usual_bytes(work.task_class.name)
            if needed <= max(room, self._reserve_bytes):
                queue.rotate(-at)  # Small ones need not wait for the large ones before them.
                return True
        self.is_held = True
        return False

    def _owed(self, running: Iterable[WorkerState]) -> int:
        """Return how much more tasks that run are likely to take."""
        return sum(
            max(0, self._expected_bytes(worker) - self._sizes.get(worker.process, 0))
            for worker in running
        )

    def _expected_bytes(self, worker: WorkerState) -> int:
        return self._alone_bytes if _is_alone(worker) else self._usual_bytes(worker)

    # -- who is stopped --------------------------------------------------------------------------

    def _end_idle(self, sizes: Mapping[bytes, int]) -> bool:
        """End the idle worker that has kept most of what its tasks have left, if that helps."""
        idle = [worker for pool in self._books.idle.values() for worker in pool]
        most = max(idle, key=lambda worker: sizes.get(worker.process, 0), default=None)
        size = 0 if most is None else sizes.get(most.process, 0)
        if most is None or size <= self._reserve_bytes:
            return False
        self._books.idle[most.env].remove(most)
        most.blameless = True
        self._ending[most.process] = size
        self._books.commands.tell(most.process, messages.EXIT, "memory is short")
        return True

    def _stop_one(self, sizes: Mapping[bytes, int]) -> None:
        found: list[tuple[bool, bool, int, bytes]] = []
        running = list(self._running())
        is_last = self._left_bytes * _LAST_SHARE < self._reserve_bytes
        for worker in running:
            size = sizes.get(worker.process, 0)
            grown = size - self._usual_bytes(worker)
            may_run_again = self._may_run_again(worker)
            is_spared = len(running) == 1 or _is_alone(worker) or not may_run_again
            if worker.blameless or worker.ended_for or (is_spared and not is_last):
                continue
            if size * _WORTH_SHARE > self._reserve_bytes:
                found.append((may_run_again, not _is_alone(worker), grown, worker.process))
        if not found:
            return
        _again, _others, _grown, process = max(found)
        worker, size = self._books.workers[process], sizes[process]
        self._ending[process] = size
        self._alone_bytes = max(self._alone_bytes, 2 * size)
        if worker.outstanding:
            name = worker.outstanding[0].task_class.name
            self.stopped[name] += 1
            self._uses.saw(name, [0, -1, size])  # It needs so much at least.
        worker.ended_for = (
            f"memory ran short, and it had {size >> 20} MiB, so its node has stopped it"
        )
        self._books.commands.append(Kill(process, worker.ended_for))

    def _usual_bytes(self, worker: WorkerState) -> int:
        if not worker.outstanding:
            return 0
        return self._uses.usual_bytes(worker.outstanding[0].task_class.name)

    def _may_run_again(self, worker: WorkerState) -> bool:
        """Return whether what a worker runs may; of one that is leased only its caller knows what.

        Then it may not where the caller has any function that must not run twice.
        """
        if worker.outstanding:
            return not worker.outstanding[0].task_class.runs_once
        classes = self._books.classes.values() if worker.state == LEASED else ()
        return not any(each.runs_once and each.client == worker.lessee for each in classes)


def _is_alone(worker: WorkerState) -> bool:
    return bool(worker.outstanding) and worker.outstanding[0].shape.care == ALONE
