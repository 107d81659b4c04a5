"""The one rule by which a node hands out its resources: dominant resource fairness (DRF).

Whatever waits at a node is a *claim*: a queue of tasks, a lease, an actor, another node's request
or the bundles of a placement group. The job with the smallest dominant share goes next, and the
claims of one job take turns. See Ghodsi et al., "Dominant Resource Fairness" (NSDI 2011).

DRF alone would starve two kinds of claims:

- A large claim never fits if smaller ones take each freed unit. It therefore makes a *reservation*
  against the claims behind it, and keeps its turn until it fits. It collects its resources in a
  fixed order with CPUs last, so no CPU stays idle for a claim that still lacks a GPU.
- A claim of a job whose actors have a large share never has the turn. After it has been passed
  over often enough, it is *overdue* and goes first (aging).

A reservation leaves resources idle, and may hold back the partner that a running task waits for. A
claim therefore holds back other jobs only after a whole node's worth of work has passed it, and its
own job only once it is overdue. It reserves nothing unless the end of running tasks will let it fit
(holders.py). Work that is much shorter than those tasks passes it too (backfilling), because that
delays it little.
"""

import heapq
from collections import Counter, deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from math import inf

from msgspec import Struct

from ..processes.jobs import Environment
from ..resources.bundles import group_of, is_cpu, without_group
from ..resources.node_resources import ResourceSet
from .epochs import Epochs
from .holders import Account, Holders

_BACKFILL_TASKS, _REPORT_DELAY_S = 8, 0.05
"""A job's tasks pass its own reservation while that awaits a task of this many times their length.
"""
_STAGE_TASKS = 2
"""The same, if only its later stage lets a claim hold them back."""


class Claim(Struct, eq=False):
    """Work that waits for resources of this node."""

    name: Hashable
    job: str
    needs: Mapping[str, int]
    """The units that must be free for one start."""
    holds: Mapping[str, int]
    """The units that the work then takes."""
    turn: int
    """The claim's place in the round robin. The lowest goes first."""
    since: float
    """The time of the claim's arrival, or of its last start."""
    env: Environment = ()
    parts: Sequence[Mapping[str, int]] = ()
    """The single bundles, if `needs` is their sum."""
    count: int = 1
    """The number of starts that the work could use. It is 0 while something else stops it."""
    task_s: float = inf
    """The measured duration of its tasks, if this node knows it."""
    requester: bytes = b""
    """The other node that asks, or b""."""
    is_lasting: bool = False
    """An actor or a bundle does not give its resources back by itself."""
    is_restart: bool = False
    is_recovery: bool = False
    is_nested: bool = False
    """A worker has submitted the tasks, and may be waiting for them."""
    stage: int = 0
    """Within a job, consumers of stored results go before earlier stages (queues.py)."""
    is_yielding: bool = False
    """The work would shut out tasks of its own job, so it takes only what they leave."""
    is_stalled: bool = False
    """Its worker is slow to start, so other work may use its resources meanwhile."""
    is_reserving: bool = False
    is_overdue: bool = False
    passed: int = 0
    """The weighted number of starts that have taken resources which the claim needs."""
    passed_share: float = 0.0
    """The sum of the shares of those resources that these starts have taken."""
    yielded_at: float = 0.0
    """The time of the last such start of its own job."""
    epochs: Epochs | None = None
    """Set once the claim has shut out tasks by resources other than CPUs."""
    allotted_at: float = inf
    """The time since which the claim has lacked only a worker."""
    can_fit: bool | None = None
    """A cache of Holders.can_fit()."""
    group: bytes = b""

    def __post_init__(self) -> None:
        self.group = group_of(self.needs)

    @property
    def account(self) -> Account:
        return self.job, self.group

    @property
    def precedence(self) -> int:
        """The class of the claim, which counts before its job's share. The lowest goes first."""
        if self.is_yielding:
            return _YIELDING
        if self.is_restart or not self.holds:  # Neither raises its job's share.
            return 0
        return 1 if self.is_reserving or self.is_overdue else _BY_SHARE

    @property
    def is_urgent(self) -> bool:
        return self.precedence < _BY_SHARE

    def competes_with(self, amounts: Mapping[str, int]) -> bool:
        if self.group:  # A bundle has two sets of names: with its index, and without.
            return self.group == group_of(amounts)
        return not self.needs.keys().isdisjoint(amounts)


_BY_SHARE, _YIELDING = 2, 3


class Allotment:
    """The division of a node's free resources among its claims, by progressive filling."""

    def __init__(self, claims: Iterable[Claim], resources: ResourceSet, holders: Holders) -> None:
        self._resources, self._holders = resources, holders
        self._left = resources.offered
        self._ahead: dict[Hashable, Claim] = {}
        """The claims that had their turn and did not fit, one for each job and size."""
        self.starts: dict[Hashable, int] = {}
        """How often each claim may start now, by name."""
        queues: dict[Account, deque[Claim]] = {}
        for claim in sorted(
            claims, key=lambda c: (c.precedence, not c.is_recovery, -c.stage, c.turn)
        ):
            self.starts[claim.name] = 0
            queues.setdefault(claim.account, deque()).append(claim)
        self._held = holders.by_account() if len(queues) > 1 else None
        heap = [self._rank(queue[0]) for queue in queues.values()]
        heapq.heapify(heap)
        while len(heap) > 1:
            queue = queues[heapq.heappop(heap)[-1]]
            if not (queue[0].count and self._offer(queue[0])):
                queue.popleft()
            if queue:
                heapq.heappush(heap, self._rank(queue[0]))
        for claim in queues[heap[0][-1]] if heap else ():  # The last job has no rival.
            while claim.count and self._offer(claim):
                pass

    def _rank(self, claim: Claim) -> tuple[int, float, int, Account]:
        precedence, account, share = claim.precedence, claim.account, 0.0
        if self.starts[claim.name]:
            precedence = _BY_SHARE  # Urgency is good for one start.
        if self._held is not None and precedence >= _BY_SHARE:
            share = self._holders.dominant_share(self._held[account])
        return precedence, share, claim.turn, account

    def _offer(self, claim: Claim) -> bool:
        """Give a claim its turn. Return whether it wants another."""
        left = self._left
        fitted = all(map(self._resources.fits, claim.parts or (claim.needs,)))
        if not (fitted and all(units <= left.get(name, 0) for name, units in claim.needs.items())):
            if claim.is_recovery and not fitted:
                self.starts[claim.name] = 1  # Admission decides whether it may overcommit.
            # A claim that has only lost this round to others waits for what they free.
            is_ahead = not fitted or claim.is_urgent or len(claim.parts) > 1
            is_satisfied = fitted and self.starts[claim.name]
            if is_ahead and not (is_satisfied or claim.is_yielding or claim.is_stalled):
                self._ahead.setdefault((claim.job, *claim.needs.items()), claim)
            return False
        if any(self._holds_back(first, claim) for first in self._ahead.values()):
            return False
        self.starts[claim.name] += 1
        if claim.is_stalled:
            return False
        for name, units in claim.holds.items():
            left[name] -= units
        if self._held is not None:
            self._held[claim.account].update(claim.holds)
        return self.starts[claim.name] < claim.count

    def _holds_back(self, first: Claim, later: Claim) -> bool:
        """Return whether a claim that does not fit reserves what a later one would take."""
        is_due = first.is_urgent or (first.job != later.job and first.passed_share >= 1)
        if not (is_due or (first.job == later.job and first.stage > later.stage)):
            return False
        left, holders = self._left, self._holders
        if not any(
            left[name] - later.holds[name] < units
            for name, units in self._awaited(first).items()
            if name in later.holds
        ):
            return False
        age_max_s = holders.patience_s(later.job)
        if first.job == later.job:
            age_max_s = min(age_max_s, _BACKFILL_TASKS * later.task_s + _REPORT_DELAY_S)
        if not is_due:  # A stage waits only for tasks that look like the ones it holds back.
            known_s = later.task_s if later.task_s < inf else 0.0
            age_max_s = min(age_max_s, _STAGE_TASKS * known_s + _REPORT_DELAY_S)
        if not holders.fits_soon(first.needs, first.parts, age_max_s):
            return False
        may_be_awaited = later.is_nested or later.is_recovery
        if may_be_awaited and not holders.fits_without_parents(first.needs, first.parts):
            return False
        first.is_reserving |= is_due  # A stage gives no precedence over other jobs.
        return True

    def _awaited(self, claim: Claim) -> dict[str, float]:
        """Return the units to keep for a claim: its resources up to the first that it lacks."""
        awaited: dict[str, float] = {}
        names = [name for name in claim.needs if without_group({name: 1})]
        for name in sorted(names, key=lambda each: (is_cpu(each), each)):
            awaited[name] = claim.needs[name]
            if claim.needs[name] > self._left.get(name, 0):
                return awaited
            parts = (part for part in claim.parts or (claim.needs,) if name in part)
            if not all(self._resources.fits({name: part[name]}) for part in parts):
                return {**awaited, name: inf}  # The units are split over devices or bundles.
        return dict.fromkeys(awaited, inf)

    def reserved(self) -> dict[str, int]:
        """Return the free units that stay idle for larger claims."""
        units: Counter[str] = Counter()
        for claim in self._ahead.values():
            if claim.is_reserving and not self._holders.fits_soon(claim.needs, claim.parts):
                claim.is_reserving = False
            if claim.is_reserving:
                for name, awaited in self._awaited(claim).items():
                    units[name] = int(min(self._left.get(name, 0), units[name] + awaited))
        return +units
