"""Presents the waiting work of a node as claims, and records which of them may start.

Before each scheduling pass, allot() applies the rule of fair_share.py and writes the result to
`SchedulerState.allowances`. The queues, the leases and the worker requests then start only what it
allows, and report each start. A claim that lacks only a worker keeps its allowance meanwhile.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from math import inf

from msgspec import Struct

from zray.protocol.ids import number_of, owner_of
from zray.protocol.units import CPU, RESOURCE_UNITS

from ..processes.jobs import Environment, job_of
from ..resources.bundles import is_cpu
from ..resources.node_resources import Grant
from .epochs import IN_TRANSIT_S, Epochs
from .exiting_workers import ExitingWorkers
from .fair_share import Allotment, Claim
from .feasibility import Feasibility
from .holders import PATIENCE_S, Holders
from .state import SchedulerState
from .types import Range, SchedulingKey, WorkerRequest, WorkerState

OVERDUE_ROUNDS = 16
"""A claim is overdue after its own job has passed it this often for each CPU. A reservation wastes
about half a round, so a job that is alone loses about 3 % to its larger tasks."""
_OTHER_JOB_WEIGHT = 4
"""A start of another job counts this many times."""
_WORKER_START_S = 1.0
"""Resources stay idle this long for a worker that starts. Packages may take minutes to install."""


class BundleRequest(Struct, eq=False):
    """The bundles of a placement group that wait for their turn."""

    job: str
    parts: Sequence[Mapping[str, int]]
    settle: Callable[[bool], None]
    """Called once: with True at the request's turn, or with False if it cannot expect one."""


class _Renewal(Struct):
    """An expired request of another node, whose tasks still count until that node can ask again."""

    request: WorkerRequest
    due_at: float


class Claims:
    """The claims on one node's resources."""

    def __init__(
        self, state: SchedulerState, feasibility: Feasibility, exiting_workers: ExitingWorkers
    ) -> None:
        self._state, self._feasibility, self._exiting_workers = state, feasibility, exiting_workers
        self.holders = Holders(state, exiting_workers.held)
        self.by_name: dict[Hashable, Claim] = {}
        self.bundles: dict[bytes, BundleRequest] = {}
        """By placement group."""
        self.reserved: dict[str, int] = {}
        """The free units that stay idle for larger claims."""
        self._passed_shares: dict[Hashable, float] = {}
        """Those of the last claims. Work that waits alone has no claim, but must keep its age."""
        self._renewals: list[_Renewal] = []
        self._has_started = self._is_outdated = False
        self._turns = itertools.count()
        cpus = max(1, state.resources.total.get(CPU, 0) // RESOURCE_UNITS)
        self._overdue_after = OVERDUE_ROUNDS * cpus

    # -- a scheduling pass -----------------------------------------------------------------------

    def allot(self, keys: list[SchedulingKey], *, has_remote_leases: bool) -> None:
        """Decide what may start in this pass, given the keys that have queued tasks."""
        state = self._state
        self._has_started = self._is_outdated = False
        rivals = len(state.lease_requests) + has_remote_leases
        has_requests = bool(state.worker_requests or self.bundles)
        if has_requests or len(keys) + rivals > 1:
            keys = [key for key in keys if self._feasibility.may_run_here(key.where, key.amounts)]
        if not (state.runs_work and (has_requests or len(keys) + rivals > 1)):
            if self.by_name or self.reserved:
                self._passed_shares = {name: c.passed_share for name, c in self.by_name.items()}
                self.by_name, state.allowances, self.reserved = {}, {}, {}
            return
        self.by_name = {claim.name: claim for claim in self._collect(keys) if claim.needs}
        allotment = Allotment(self.by_name.values(), state.resources, self.holders)
        state.allowances, self.reserved = allotment.starts, allotment.reserved()
        for name, claim in self.by_name.items():
            claim.allotted_at = min(claim.allotted_at, state.now) if allotment.starts[name] else inf

    def _collect(self, keys: list[SchedulingKey]) -> Iterator[Claim]:
        state, feasibility = self._state, self._feasibility
        for key in keys:
            if state.unread and key.env in state.unread.values():
                continue
            has_memory = not (state.checks_memory or key.throttle) or feasibility.memory_allows(key)
            needs = self._still_needed(key, key.amounts)
            claim = self._claim(key, key.env, needs, needs)
            work = state.queues.by_key[key][0]
            task_class, claim.stage = work.task_class, work.stage
            claim.count = state.queues.counts[key] if has_memory else 0
            claim.is_recovery, claim.is_nested = key.is_recovery, task_class.client in state.workers
            claim.task_s = task_class.estimate_us / 1e6 if task_class.is_measured else inf
            yield claim
        for task_class in () if state.memory_is_low else state.lease_requests:
            key = task_class.scheduling_key
            claim = self._claim(task_class, key.env, key.amounts, key.amounts)
            claim.is_nested = task_class.client in state.workers
            yield claim
        has_memory = not (state.memory_is_low and feasibility.memory_blocks_requests())
        for claim in self._collect_requests(keys):
            # A task that polls for the actor blocks again and again, but starts nothing.
            is_advancing = state.now - max(claim.since, claim.yielded_at) < PATIENCE_S
            workers = self._workers_of(claim.job) if claim.is_yielding and is_advancing else ()
            blocked = {each.process for each in workers if self._has_just_blocked(each)}
            is_held = (blocked and blocked - self._creators()) or self._awaits_renewal(claim)
            claim.count = int(has_memory and not is_held)
            yield claim
        yield from self._collect_bundles(keys)

    def _creators(self) -> set[bytes]:
        """Return the creators that wait only for their actors, and the ancestors of their tasks."""
        state = self._state
        creators: set[bytes] = set()
        for request in state.worker_requests:
            process = owner_of(request.actor) if request.demand.has_all_tasks else None
            while process and process not in creators:
                creators.add(process)
                if (worker := state.workers.get(process)) is not None:
                    work = worker.outstanding
                    process = work[0].task_class.client if work else worker.lessee
        return creators

    def _collect_bundles(self, keys: list[SchedulingKey]) -> Iterator[Claim]:
        state = self._state
        for request in self.bundles.values():
            if (claim := self.by_name.get(request)) is None:
                needs = sum(map(Counter, request.parts), Counter[str]())
                claim = Claim(request, request.job, needs, needs, next(self._turns), state.now)
                claim.parts, claim.is_lasting = request.parts, True
            claim.is_yielding = self._must_yield(claim, keys, is_awaited=True)
            claim.count = int(not self._awaits_renewal(claim))
            yield claim

    def _collect_requests(self, keys: list[SchedulingKey]) -> Iterator[Claim]:
        state = self._state
        full: set[Hashable] = set()
        for request in state.worker_requests:
            needs = request.remaining_needs
            if not needs or request.has_kept_grant:
                continue
            # Of a thousand equal actors that do not fit, only the first matters.
            sizes = *needs.items(), *request.resources.items()
            kind = request.env, request.is_restart, request.is_for_tasks, sizes
            if kind in full and not request.is_remote:
                continue
            if not self._feasibility.may_run_here(request.where, needs):
                continue
            if not state.resources.fits(needs):
                full.add(kind)
            holds = self._still_needed(request, request.resources)
            claim = self._claim(
                request.actor, request.env, self._still_needed(request, needs), holds
            )
            claim.requester, claim.is_lasting = request.requester, not request.is_for_tasks
            claim.is_restart, claim.is_recovery = request.is_restart, request.is_recovery
            may_yield = request.follows_tasks and not (request.is_restart or request.is_admitted)
            claim.is_yielding = (
                may_yield
                and claim.is_lasting
                and self._must_yield(claim, keys, is_awaited=request.demand.is_awaited)
            )
            yield claim

    def _claim(
        self, name: Hashable, env: Environment, needs: Mapping[str, int], holds: Mapping[str, int]
    ) -> Claim:
        state = self._state
        claim = self.by_name.get(name)
        if claim is None:
            claim = Claim(name, job_of(env), needs, holds, next(self._turns), state.now, env)
            claim.passed_share = self._passed_shares.pop(name, 0.0)
            return claim
        claim.needs, claim.holds = needs, holds
        is_late = claim.is_stalled or state.now - claim.allotted_at > _WORKER_START_S
        claim.is_stalled = is_late and not state.has_idle(env)
        return claim

    def _still_needed(
        self, work: SchedulingKey | WorkerRequest, amounts: Mapping[str, int]
    ) -> Mapping[str, int]:
        """Return the amounts without those that a lingering worker has kept for this work."""
        held = self._exiting_workers.held
        if held and any(each.suits(work) for each in held.values()):
            return {CPU: amounts[CPU]} if CPU in amounts else {}
        return amounts

    def _must_yield(self, claim: Claim, keys: list[SchedulingKey], *, is_awaited: bool) -> bool:
        """Return whether a lasting claim waits for tasks that fit this node only without it.

        They might otherwise wait for ever. Later tasks count too, because a task arrives only after
        its arguments. Nearly all tasks need CPUs, so only the wait for other resources is bounded.
        The bound begins once the claim is awaited, because an actor may be created long before its
        use.
        """
        state = self._state
        if not claim.holds:
            return False
        if not claim.parts and state.resources.fits(claim.needs):
            blocked = {each.process for each in self._workers_of(claim.job) if each.blocked}
            if blocked and blocked - {client for client, _number in state.classes}:
                return False  # A task without children may be waiting for this very actor.
        sizes = {tuple(each.items()): each for each in self.task_sizes(claim.job, keys)}
        shut_out = []
        for amounts in sizes.values():
            if self._shuts_out(claim, amounts):
                if not self._shuts_out(claim, {k: n for k, n in amounts.items() if not is_cpu(k)}):
                    return True
                shut_out.append(amounts)
        if not (shut_out and is_awaited):
            return bool(shut_out)
        claim.epochs = claim.epochs or Epochs(state.now)
        return claim.epochs.must_wait(self._watermark(claim.job, shut_out, keys), state.now)

    def _shuts_out(self, claim: Claim, amounts: Mapping[str, int]) -> bool:
        if claim.holds.keys().isdisjoint(amounts) or not self.holders.can_fit(amounts):
            return False
        parts = [*(claim.parts or (claim.holds,)), amounts]
        return not self.holders.can_fit(Counter(claim.holds) + Counter(amounts), parts)

    def _watermark(
        self, job: str, sizes: list[Mapping[str, int]], keys: list[SchedulingKey]
    ) -> float:
        """Return the arrival time of the job's oldest unfinished task of one of these sizes."""
        times = [
            self.queued_at(key) for key in keys if _is_of(job, key.env) and key.amounts in sizes
        ]
        times += [each.queued_at for each in self._remote_tasks(job) if each.resources in sizes]
        for worker, grant in self._workers_of(job).items():
            if worker.outstanding and not worker.blocked and grant.amounts in sizes:
                times.append(self._arrived_at(worker.outstanding[0]))
        return min(times, default=inf)

    def queued_at(self, key: SchedulingKey) -> float:
        """Return the arrival time of a key's oldest queued task, or inf if it has none."""
        queue = self._state.queues.by_key.get(key)
        # Nested tasks go to the front, so the oldest task may be at the back.
        return min(self._arrived_at(queue[0]), self._arrived_at(queue[-1])) if queue else inf

    def _arrived_at(self, work: Range) -> float:
        """Return -inf for tasks from before a waiting actor, whose arguments may have been late."""
        for request in self._state.worker_requests:
            is_rival = not request.resources.keys().isdisjoint(work.scheduling_key.amounts)
            if is_rival and owner_of(request.actor) == work.task_class.client:
                # One counter numbers the tasks and the actors of a process.
                return -inf if work.first < number_of(request.actor) else work.submitted_at
        return work.submitted_at

    def task_sizes(self, job: str, keys: list[SchedulingKey]) -> list[Mapping[str, int]]:
        """Return the amounts of a job's waiting and running tasks."""
        state = self._state
        waiting = (*keys, *(each.scheduling_key for each in state.lease_requests))
        return [
            *(key.amounts for key in waiting if _is_of(job, key.env)),
            *(each.resources for each in self._remote_tasks(job)),
            *(
                grant.amounts
                for worker, grant in self._workers_of(job).items()
                if not worker.blocked or self._has_just_blocked(worker)
            ),
        ]

    def _remote_tasks(self, job: str) -> list[WorkerRequest]:
        """Return the requests that stand for a job's queued tasks on other nodes."""
        pending = (each for each in self._state.worker_requests if each.is_for_tasks)
        return [each for each in pending if _is_of(job, each.env)] + self._expired(job)

    def _expired(self, job: str) -> list[WorkerRequest]:
        requests = (each.request for each in self._renewals if each.due_at > self._state.now)
        return [each for each in requests if _is_of(job, each.env)]

    def _awaits_renewal(self, claim: Claim) -> bool:
        """Return whether a claim yields to tasks that have no claim just now."""
        return claim.is_yielding and bool(self._expired(claim.job))

    def request_expired(self, request: WorkerRequest) -> None:
        if request.is_for_tasks:
            self._renewals.append(_Renewal(request, self._state.now + IN_TRANSIT_S))

    def _workers_of(self, job: str) -> dict[WorkerState, Grant]:
        return {
            each: grant for each, grant in self.holders.tasks().items() if _is_of(job, each.env)
        }

    def _has_just_blocked(self, worker: WorkerState) -> bool:
        return worker.blocked and self._state.now - worker.blocked_at < IN_TRANSIT_S

    def serve_bundles(self) -> None:
        """Settle the bundle requests that have their turn, or that cannot fit any more."""
        for group, request in list(self.bundles.items()):
            claim = self.by_name.get(request)  # Empty bundles and a client's node make none.
            if self._state.allowances.get(request):
                self.started(request)
                request.settle(True)
            elif claim is None or not self.holders.fits_soon(claim.needs, claim.parts):
                self.withdraw(request)
                request.settle(False)
            else:
                continue
            self.bundles.pop(group, None)

    def started(self, name: Hashable) -> None:
        """Record that a claim has taken its resources once."""
        if (claim := self.by_name.get(name)) is None:
            self._passed_shares.pop(name, None)
            return
        allowances, self._has_started = self._state.allowances, True
        self._age_others(claim)
        claim.count -= 1
        allowances[name] = max(0, allowances[name] - 1)
        # Tasks that had room on arrival keep their turn while their workers start.
        if claim.passed or claim.is_overdue or not allowances[name]:
            claim.turn = next(self._turns)
        claim.since, claim.allotted_at, claim.passed = self._state.now, inf, 0
        claim.is_reserving = claim.is_overdue = False
        claim.passed_share = 0.0
        if not claim.count:
            self.withdraw(name)

    def withdraw(self, name: Hashable) -> None:
        """Remove a claim. The next pass hands on what was allotted to it."""
        if (claim := self.by_name.pop(name, None)) is not None:
            self._is_outdated |= bool(self._state.allowances.pop(name)) or claim.is_reserving

    def _age_others(self, winner: Claim) -> None:
        for claim in self.by_name.values() if winner.holds else ():
            if claim is winner or not claim.competes_with(winner.holds):
                continue
            claim.can_fit = None if winner.is_lasting else claim.can_fit
            if winner.is_overdue and claim.job == winner.job and claim.turn > winner.turn:
                claim.passed, claim.is_overdue = 0, False  # Many claims must not defeat DRF.
            if claim.job == winner.job:
                claim.yielded_at = self._state.now
            claim.passed += 1 if claim.job == winner.job else _OTHER_JOB_WEIGHT
            taken = {name: winner.holds.get(name, 0) for name in claim.needs}
            claim.passed_share += self.holders.dominant_share(taken)
            if claim.passed >= self._overdue_after and not claim.is_overdue:
                claim.passed, claim.is_overdue = 0, not self.is_served(claim)

    @property
    def needs_another_pass(self) -> bool:
        """Whether this pass may have allotted resources to work that no longer wants them."""
        return self._is_outdated or (self._has_started and any(self._state.allowances.values()))

    def sweep(self) -> None:
        self.holders.forget_jobs()
        self._renewals = [each for each in self._renewals if each.due_at > self._state.now]
        for claim in self.by_name.values():
            claim.can_fit = None

    # -- queries ---------------------------------------------------------------------------------

    def waiting(self) -> Iterator[Claim]:
        """Yield the claims that wait for resources which tasks hold."""
        return filter(self.awaits_tasks, self.by_name.values())

    def awaits_tasks(self, claim: Claim) -> bool:
        is_allotted = self._state.allowances[claim.name] and (
            not claim.is_recovery or self._state.resources.fits(claim.needs)
        )
        if is_allotted or claim.is_yielding:
            return False
        if claim.can_fit is None:
            claim.can_fit = self.holders.can_fit(claim.needs, claim.parts)
        return claim.can_fit

    def bounded_waits(self, job: str) -> list[Claim]:
        """Return the claims of a job that yield to its tasks until their epochs end."""
        return [
            c for c in self.by_name.values() if c.is_yielding and c.epochs and c.job in ("", job)
        ]

    def others_wait(self, key: SchedulingKey) -> bool:
        """Return whether the workers with this key must free their resources after each range."""
        return bool(self.by_name) and any(
            claim.name != key and claim.competes_with(key.amounts) and self.awaits_tasks(claim)
            for claim in self.by_name.values()
        )

    def is_served(self, claim: Claim) -> bool:
        """Return whether tasks like those of the claim are running, so that it does not starve."""
        return not claim.is_lasting and self.holders.runs(claim.job, claim.holds)

    def is_spare(self, amounts: Mapping[str, int]) -> bool:
        """Return whether these units are free, and neither reserved nor allotted."""
        left = Counter(self._state.resources.offered) - Counter(self.reserved)
        for claim in self.by_name.values():
            for name, units in () if claim.is_stalled else claim.holds.items():
                left[name] -= units * self._state.allowances[claim.name]
        return all(units <= left[name] for name, units in amounts.items())


def _is_of(job: str, env: Environment) -> bool:
    return job in ("", job_of(env))  # The job of a detached group may be unknown.
