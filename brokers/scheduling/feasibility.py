"""Decides whether work may run on this node, and whether another node has capacity for it.

All knowledge of other nodes comes from the load table.
"""

from collections.abc import Callable, Mapping

from zray.protocol.units import CPU

from ..resources.load_table import ALIVE, LoadTable
from ..resources.node_selection import ANYWHERE, NodeConstraints
from .admission import Admission
from .state import SchedulerState
from .types import SchedulingKey, WorkerRequest


class Feasibility:
    """The placement checks of one node."""

    def __init__(
        self, state: SchedulerState, node: bytes, labels: Mapping[str, str], admission: Admission
    ) -> None:
        self._state = state
        self.labels = dict(labels)
        self.admission = admission
        self.table = LoadTable(node)
        self.memory_allows: Callable[[SchedulingKey], bool] = lambda _key: True
        """Returns whether there is memory for one more task. Set by the OOM policy."""
        self.memory_blocks_requests: Callable[[], bool] = lambda: False
        """Returns whether worker requests must wait for memory. Set by the OOM policy."""
        self.refused_until: dict[bytes, float] = {}
        """The nodes that have refused a worker request, and when each may be asked again."""

    def fits_here(self, key: SchedulingKey) -> bool:
        """Return whether a task with this key may start here now, given an idle worker."""
        if (self._state.checks_memory or key.throttle) and not self.memory_allows(key):
            return False
        if self._state.allowances and not self._state.allowances.get(key, 1):
            return False
        if self._state.unread and key.env in self._state.unread.values():
            return False
        # The common case comes first, because this runs for every batch.
        return (
            self._state.resources.fits(key.amounts)
            or (key.is_recovery and self.admission.fits(key.amounts, is_recovery=True))
        ) and (key.where is ANYWHERE or self.may_run_here(key.where, key.amounts))

    def request_fits_here(self, request: WorkerRequest) -> bool:
        """Return whether a worker request may be served on this node now."""
        state, needs = self._state, request.remaining_needs
        return (
            state.allowances.get(request.actor, 1) > 0
            and not (state.memory_is_low and self.memory_blocks_requests())
            and (
                request.has_kept_grant
                or self.admission.fits(needs, is_recovery=request.is_recovery)
            )
            and self.may_run_here(request.where, needs)
        )

    def may_run_here(self, where: NodeConstraints, amounts: Mapping[str, int]) -> bool:
        """Return whether this node meets the constraints and would have the resources if it were
        idle.
        """
        state = self._state
        if not state.accepts_work and (not state.runs_work or self.table.has_others()):
            return False
        is_remote = where.node not in (b"", self.table.own)
        # Soft affinity to a dead or draining node is ignored.
        row = self.table.rows.get(where.node) if is_remote else None
        if is_remote and (not where.soft or (row is not None and row.state == ALIVE)):
            return False
        if where.rules and not all(rule.matches(self.labels) for rule in where.rules):
            return False
        if where.preferred and self._prefers_other_node(where, amounts):
            return False
        if where.failed_nodes and where.request(amounts).avoids(self.table, self.table.own):
            return False
        return not state.resources.infeasible(amounts)

    def untried_node(self, where: NodeConstraints, amounts: Mapping[str, int]) -> bytes | None:
        """Return a node that may run the work and has not failed to load it, if there is one."""
        if where.node and not where.soft:
            return None
        request, table = where.request(amounts), self.table
        untried = (node for node in table.candidates if node not in where.failed_nodes)
        return next((node for node in untried if request.may_run_on(table, node)), None)

    def is_feasible(self, key: SchedulingKey) -> bool:
        """Return whether any current node could run a task with this key if it were idle."""
        request, table = key.where.request(key.amounts), self.table
        return (
            # The placement group manager decides whether a group is feasible.
            bool(key.where.group)
            or self.may_run_here(key.where, key.amounts)
            or any(request.may_run_on(table, node) for node in table.candidates)
        )

    def cpus_exhausted(self, key: SchedulingKey) -> bool:
        """Return whether this key waits for a CPU, so that the many other keys need not be
        tried."""
        state = self._state
        return (
            state.queues.shortlist is not None
            and CPU in key.amounts
            and not (key.is_recovery or key.where.group or state.resources.fits({CPU: 1}))
            and self.may_run_here(key.where, key.amounts)
            and all(worker.grantor is None for worker in state.workers.values())
        )

    def _prefers_other_node(self, where: NodeConstraints, amounts: Mapping[str, int]) -> bool:
        if all(rule.matches(self.labels) for rule in where.preferred):
            return False
        request, table = where.request(amounts), self.table
        return any(
            request.prefers(table, node) and request.may_run_on(table, node)
            for node in table.candidates
        )

    def fits_on_other_node(self, key: SchedulingKey, now: float) -> bool:
        """Return whether another node could start a task with this key at once."""
        table = self.table
        if not table.has_others():
            return False
        request = key.where.request(key.amounts)
        return any(
            node != table.own
            and (not request.node or request.node == node)
            and now >= self.refused_until.get(node, 0.0)
            and table.fits_now(node, key.amounts)
            and request.may_run_on(table, node)
            for node in table.candidates
        )
