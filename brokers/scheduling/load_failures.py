"""Moves tasks that a node cannot load to the other nodes, and fails them after the last.

The worker returns such tasks before they start, so they use up no retry. A failure of the code
counts against the node for all tasks of that class: otherwise the node that fails fastest would
get the most. A failure of arguments counts only for the tasks that have them.
"""

from collections.abc import Callable
from dataclasses import replace

from zray.protocol import messages

from .feasibility import Feasibility
from .state import SchedulerState
from .types import Fail, Range


def avoid_nodes(work: Range, nodes: frozenset[bytes]) -> None:
    """Keep a range away from these nodes, for as long as another node can run it."""
    key = work.scheduling_key
    where = replace(key.where, failed_nodes=key.where.failed_nodes | nodes)
    work.scheduling_key = key.with_constraints(where.without_failed_affinity())


class LoadRetries:
    """The retry policy for load failures.

    Args:
        queue: puts a range at the front of its queue.
    """

    def __init__(
        self, state: SchedulerState, feasibility: Feasibility, queue: Callable[[Range], None]
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        self._queue = queue

    def returned(self, work: Range, node: bytes, failure: messages.LoadFailed) -> None:
        """Requeue or fail a range that a worker on `node` has returned."""
        if failure.failed_high < work.high:
            self._queue(work.tail(max(work.low, failure.failed_high)))
            if failure.failed_high <= work.low:
                return
            work = work.head(failure.failed_high)
        task_class, earlier_key = work.task_class, work.scheduling_key
        avoid_nodes(work, task_class.failed_nodes | {node})
        key = work.scheduling_key
        if self._feasibility.untried_node(key.where, key.amounts) is None:
            task_class.failed_nodes = frozenset()  # The user may repair any node for later tasks.
            self._fail(work, failure)
            return
        if failure.is_code and node not in task_class.failed_nodes:
            task_class.failed_nodes |= {node}
            for queued in reversed(self._state.queues.take_all(earlier_key)):
                self._queue(queued)  # Those of this class get their new key.
        self._queue(work)

    def _fail(self, work: Range, failure: messages.LoadFailed) -> None:
        for name, items in work.by_name(range(work.low, work.high)):
            fail = Fail(failure.client, work.first, list(items), name, failure.reason)
            fail.is_reconstruction, fail.load_error = work.is_reconstruction, failure.error
            self._state.commands.append(fail)
