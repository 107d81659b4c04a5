"""What becomes of the tasks that a dead worker had been given.

What    The one that ran is blamed: it has one retry less and runs alone, or fails. Those behind it
        had not begun, and run elsewhere. Of tasks that must not run twice the worker has noted
        which had begun, and what came of those whose results had not left yet.
Never   guesses about a task with max_retries=0: one that may have begun does not run again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol.messages import RESULTS

from ..processes.outbox import Outbox
from .group_states import GroupStates
from .types import ALONE, Command, Fail, Range, Withdrawn, WorkerState

if TYPE_CHECKING:
    from zray.protocol.at_most_once import NotedTasks

CRASHES_BEFORE_START_MAX = 5
"""A task without retries fails once so many workers have died before they could begin it."""


class Crashes:
    """What follows for the tasks of dead workers.

    Args:
        commands: of the scheduler.
        groups: which placement groups there are.
        queue: called with a range that runs again, ahead of the others.
    """

    def __init__(
        self, commands: Outbox[Command], groups: GroupStates, queue: Callable[[Range], None]
    ) -> None:
        self._commands = commands
        self._groups = groups
        self._queue = queue

    def settle(
        self,
        worker: WorkerState,
        outstanding: list[Range],
        *,
        reason: str,
        noted: NotedTasks | None,
    ) -> None:
        """Queue again what a dead worker had, or end it where its retries are used up.

        Args:
            worker: the dead one.
            outstanding: what it had, in its order.
            reason: of its death.
            noted: what it had noted; None: it took no notes, or they can't be read.
        """
        culprit = None
        lacks_memory = bool(worker.ended_for)
        if noted is not None:
            for client, first, item, outcomes in noted.outcomes:
                # Of one task, in the form that holds for any outcome.
                self._commands.send(client, RESULTS, first, item, 1, True, 0, payloads=(outcomes,))
            outstanding, culprit = _not_begun(outstanding, noted)
        outstanding = [work for work in outstanding if not isinstance(work, Withdrawn)]
        if noted is None and worker.takes_notes:
            for work in [work for work in outstanding if work.task_class.runs_once]:
                outstanding.remove(work)
                self._fail(work, range(work.low, work.high), reason, lacks_memory)
        if culprit is not None:
            if self._has_lost_its_group(culprit):
                self._queue(culprit)  # It is refused there, and told why.
            else:
                self._fail(culprit, [culprit.low], reason, lacks_memory)
        for position, work in reversed(list(enumerate(outstanding))):
            is_blamed = position == 0 and culprit is None and not worker.blameless
            runs_once = work.task_class.runs_once
            if noted is not None and runs_once:
                # An error between two tasks may kill every worker that is given this range.
                work.crashes += is_blamed and not lacks_memory
                if work.crashes < CRASHES_BEFORE_START_MAX:
                    self._queue(work)
                else:
                    self._fail(work, range(work.low, work.high), reason, lacks_memory)
            elif is_blamed and lacks_memory and not runs_once and work.shape.care != ALONE:
                self._run_alone(work)
            else:
                self._again(work, is_blamed=is_blamed, reason=reason, lacks_memory=lacks_memory)

    def _run_alone(self, work: Range) -> None:
        """The first task was stopped for want of memory, which it shared: it has no retry less."""
        if work.low + 1 < work.high:
            self._queue(work.tail(work.low + 1))
        again = work.head(work.low + 1)
        again.alone = True
        again.shape = again.shape.alone()
        self._queue(again)

    def _again(self, work: Range, *, is_blamed: bool, reason: str, lacks_memory: bool) -> None:
        """The first unfinished task was running when its worker died; the others had not begun."""
        if not is_blamed or self._has_lost_its_group(work):
            self._queue(work.tail(work.low))
            return
        if work.low + 1 < work.high:
            rest = work.tail(work.low + 1)
            rest.alone = True
            self._queue(rest)
        if work.retries == 0:
            self._fail(work, [work.low], reason, lacks_memory)
            return
        again = work.head(work.low + 1)
        again.alone = True
        again.retries -= 1 if again.retries > 0 else 0
        again.shape = again.shape.lost()
        self._queue(again)

    def _has_lost_its_group(self, work: Range) -> bool:
        """Whether its worker was ended because its placement group was removed."""
        return bool(self._groups.gone_of(work.shape.where.group))

    def _fail(self, work: Range, items: list[int] | range, reason: str, lacks_memory: bool) -> None:
        for name, its in work.by_name(items):
            fail = Fail(work.task_class.client, work.first, list(its), name, reason)
            fail.is_again = work.is_again
            fail.lacks_memory = lacks_memory
            self._commands.append(fail)


def _not_begun(outstanding: list[Range], noted: NotedTasks) -> tuple[list[Range], Range | None]:
    """Return what is left without the tasks that ran once, and the one of them that ran."""
    latest = max(
        (position for position, work in enumerate(outstanding) if _is_latest(work, noted)),
        default=-1,
    )
    ended: dict[tuple[bytes, int], set[int]] = {}
    for client, first, item, _outcomes in noted.outcomes:
        ended.setdefault((client, first), set()).add(item)
    left: list[Range] = []
    culprit = None
    for position, work in enumerate(outstanding):
        if not work.task_class.runs_once or isinstance(work, Withdrawn):
            left.append(work)
            continue
        begun = work.low
        if position < latest:
            begun = work.high  # It came before the range that was worked on.
        elif position == latest:
            begun = noted.begun
            if noted.is_running:
                culprit = work.tail(begun - 1).head(begun)
        if begun < work.high:
            over = ended.get((work.task_class.client, work.first), set())
            rest = work.tail(begun)
            if begun > work.low:
                rest.crashes = 0
            left += rest.without(sorted(item for item in over if begun <= item < work.high))
    return left, culprit


def _is_latest(work: Range, noted: NotedTasks) -> bool:
    """Whether the worker may have come to this range at last, and to none behind it."""
    if work.first != noted.first or work.task_class.client != noted.client:
        return False
    # Where none ran, the end of a range and the beginning of the next one are the same.
    return work.low + noted.is_running <= noted.begun <= work.high
