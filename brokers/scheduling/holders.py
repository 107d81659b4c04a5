"""Resource accounting for DRF: each job's usage, and the resources that tasks will release.

Actors and bundles keep their resources, whereas tasks give theirs back. But a task may never end,
for example because it polls for the very work that a reservation holds back. A task that has run
much longer than any of its job's earlier ones therefore counts as an actor. Each task that does end
raises that limit, so long tasks delay a reservation by a bounded number of completions.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import inf

from ..processes.jobs import job_of
from ..resources.bundles import group_of
from ..resources.node_resources import Grant
from .exiting_workers import HeldGrant
from .state import SchedulerState
from .types import WorkerState

Account = tuple[str, bytes]
"""A job, and the placement group in which it competes or b""."""
_Amounts = Mapping[str, int]

PATIENCE_S = 5.0
"""A reservation counts on a task for this long, or for longer than its job's longest task."""


class Holders:
    """A view of the grants of one node."""

    def __init__(self, state: SchedulerState, exiting: Mapping[bytes, HeldGrant]) -> None:
        self._state, self._resources, self._exiting = state, state.resources, exiting
        self._patience_s: dict[str, float] = {}
        """By job, if it is more than PATIENCE_S."""

    def patience_s(self, job: str) -> float:
        return self._patience_s.get(job, PATIENCE_S)

    def task_ended(self, worker: WorkerState) -> None:
        """Learn from the duration of the task that a worker has just ended."""
        job, took_s = job_of(worker.env), self._state.now - worker.awaited_since
        # A reservation may have stalled the task until the limit, so only the excess counts twice.
        if (excess_s := took_s - self.patience_s(job)) > 0:
            self._patience_s[job] = took_s + excess_s

    def forget_jobs(self) -> None:
        """Forget the jobs that have neither workers nor tasks here."""
        if self._patience_s:
            used = {worker.env for worker in self._state.workers.values()}
            used.update(key.env for key in self._state.queues.by_key)
            for job in self._patience_s.keys() - map(job_of, used):
                del self._patience_s[job]

    def tasks(self) -> dict[WorkerState, Grant]:
        """Return the local workers that run tasks, for this node or another."""
        workers = self._state.workers.values()
        return {each: each.grant for each in workers if each.grant and not each.hosts_actors}

    def runs(self, job: str, amounts: _Amounts) -> bool:
        """Return whether a task of this job and size is making progress here."""
        return any(
            grant.amounts == amounts and job_of(worker.env) == job and not worker.blocked
            for worker, grant in self._ending().items()
        )

    # -- shares ----------------------------------------------------------------------------------

    def by_account(self) -> defaultdict[Account, Counter[str]]:
        """Return the units that each job holds."""
        held: defaultdict[Account, Counter[str]] = defaultdict(Counter)
        tasks = ((job_of(worker.env), grant) for worker, grant in self.tasks().items())
        for job, grant in (*tasks, *self._resources.charged.values()):
            account = held[job, group_of(grant.amounts)]
            for name, units in self._resources.held_by(grant).items():
                account[name] += units
        return held

    def dominant_share(self, amounts: _Amounts) -> float:
        """Return the largest fraction of any resource that these units are."""
        total = self._resources.offered_total if group_of(amounts) else self._resources.total
        return max((n / total[name] for name, n in amounts.items() if total.get(name)), default=0.0)

    # -- prospects -------------------------------------------------------------------------------

    def can_fit(self, needs: _Amounts, parts: Sequence[_Amounts] = ()) -> bool:
        """Return whether work fits beside the actors and bundles. `parts` add up to `needs`."""
        return self._fits_without(self.tasks().values(), needs, parts)

    def fits_soon(
        self, needs: _Amounts, parts: Sequence[_Amounts] = (), age_max_s: float = inf
    ) -> bool:
        """Like can_fit(), but beside the tasks that may never end or exceed `age_max_s`."""
        oldest = self._state.now - age_max_s
        grants = (grant for each, grant in self._ending().items() if each.awaited_since > oldest)
        return self._fits_without(grants, needs, parts)

    def fits_without_parents(self, needs: _Amounts, parts: Sequence[_Amounts] = ()) -> bool:
        """Like fits_soon(), but also without those of the tasks that may wait for other tasks."""
        queues = self._state.queues
        parents = {queues.by_key[key][0].task_class.client for key in queues.next_keys()}
        grants = (
            grant
            for worker, grant in self._ending().items()
            if not worker.blocked and worker.process not in parents
        )
        return self._fits_without(grants, needs, parts)

    def reclaimable(self) -> Counter[str]:
        """Return the units that fits_soon() counts on."""
        return self._sum([*self._ending().values(), *self._exiting_grants()])

    def _ending(self) -> dict[WorkerState, Grant]:
        now = self._state.now
        return {
            worker: grant
            for worker, grant in self.tasks().items()
            if (age_s := now - worker.awaited_since) < PATIENCE_S
            or age_s < self.patience_s(job_of(worker.env))
        }

    def _exiting_grants(self) -> list[Grant]:
        return [each.grant for each in self._exiting.values()]

    def _sum(self, grants: Iterable[Grant]) -> Counter[str]:
        total: Counter[str] = Counter()
        for grant in grants:
            for name, units in self._resources.held_by(grant).items():
                total[name] += units
        return total

    def _fits_without(
        self, tasks: Iterable[Grant], needs: _Amounts, parts: Sequence[_Amounts]
    ) -> bool:
        grants, resources = [*tasks, *self._exiting_grants()], self._resources
        if len(parts) > 1 and Counter(needs) - self._sum(grants) - Counter(resources.offered):
            return False
        return all(resources.fits_overcommitted(part, grants) for part in parts or (needs,))
