"""The grantor side of spillback: leases this node's workers to other nodes.

A requester gets a free worker together with the resources that it asked for, and keeps both until
it returns the worker or one of the two nodes dies. A request is a claim like any local one
(claims.py). If it does not have the turn, it is refused unless it may wait.

This node revokes the leases that the rule of fair_share.py would give to waiting work. A revocation
is only a request: the requester returns the worker when its current task has finished.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol import messages, peer_messages
from zray.protocol.runtime_env import preload_of

from ..processes.jobs import Environment, job_of
from ..resources.bundles import group_of
from ..resources.node_resources import Grant
from .claims import Claims
from .fair_share import Claim
from .feasibility import Feasibility
from .holders import Account
from .idle_offers import IdleOffers
from .kept_grants import KeptGrant, KeptGrants
from .state import SchedulerState
from .types import RUNNING, GrantedWorkerDied, GrantWorker, Kill, WorkerRequest, WorkerState

_REVOKE_AFTER_S = 0.005
"""Leases of busy workers are revoked after work has waited here for this long."""
_REVOKE_IDLE_INTERVAL_S = 0.01
"""The minimum interval between two revocations of idle workers."""
_REQUEST_TIMEOUT_S = 1.0
"""A request that has waited this long is refused, so that its node considers other nodes again."""
_TERM_S = 1.0
"""A lease ends after this time if a claim starves. Only so does that claim get passed over and age.
"""


class PendingRequest(Struct):
    """Another node's request that waits for a worker."""

    requester: bytes
    number: int
    deadline: float
    is_standing: bool
    request: WorkerRequest


class RemoteLease(Struct):
    """The lease of a local worker to another node."""

    requester: bytes
    for_actor: bool
    group: bytes
    """The placement group whose bundle the worker draws from, or b""."""
    granted_at: float = 0.0
    is_revoked: bool = False
    exit_messages: tuple[messages.ActorExit, ...] = ()
    """The worker's ACTOR_EXIT messages. They are kept because the owner node may die before it
    receives them."""


class _OnReturned(Protocol):
    def __call__(self, worker: bytes, /, *, spent: bool) -> None: ...


class RemoteGrants:
    """The workers that this node has leased to other nodes, and the requests that still wait.

    Args:
        offers: is notified of each grant and each refusal.
        schedule: runs a scheduling pass.
        on_returned: called with each returned worker. If `spent`, the worker must exit.
    """

    def __init__(
        self,
        state: SchedulerState,
        feasibility: Feasibility,
        *,
        claims: Claims,
        kept_grants: KeptGrants,
        offers: IdleOffers,
        schedule: Callable[[], None],
        on_returned: _OnReturned,
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        self._claims, self._kept_grants, self._offers = claims, kept_grants, offers
        self._schedule = schedule
        self._on_returned = on_returned
        self.leases: dict[bytes, RemoteLease] = {}
        """By worker id."""
        self.pending: dict[bytes, PendingRequest] = {}
        """By the name of the WorkerRequest that represents each one in the scheduler."""
        self.grant_count = 0
        self._checked_at = 0.0
        self._idle_revoked_at = 0.0

    # -- requests --------------------------------------------------------------------------------

    def on_request(
        self,
        requester: bytes,
        number: int,
        placement: dict[str, int],
        resources: dict[str, int],
        env: Environment,
        *,
        for_actor: bool,
        may_wait: bool,
        now: float,
        is_recovery: bool = False,
        is_standing: bool = False,
        replaces: bytes | None = None,
        queued_s: float | None = None,
        is_awaited: bool = False,
    ) -> None:
        """Handle REQUEST_WORKER: grant a worker, queue the request, or refuse it.

        Raises RemoteProtocolError if a request with this number is still pending.
        """
        state = self._state
        name = _name_of(requester, number)
        if name in self.pending:
            raise RemoteProtocolError(
                f"REQUEST_WORKER {number} of {requester.hex()} is already pending"
            )
        state.now = now
        request = WorkerRequest(
            name, placement, resources, env, requester=requester, is_recovery=is_recovery
        )
        request.is_for_tasks, request.demand.is_awaited = not for_actor, is_awaited
        if queued_s is not None:
            request.queued_at = now - queued_s
        if replaces is not None and self._is_kept_for(requester, replaces):
            self._kept_grants.keep(name, self._kept_grants.by_name.pop(replaces))
            self._kept_grants.attach(request)
        is_possible = state.accepts_work and not (
            state.is_stopping
            or state.resources.infeasible(request.needs)
            # A request without an alternative may wait for memory.
            or (state.memory_is_low and not may_wait)
        )
        kind = _kind_of(request)
        may_wait = may_wait and not any(
            _kind_of(each.request) == kind and not self._fits(each)
            for each in self.pending.values()
        )
        pending = self.pending[name] = PendingRequest(
            requester, number, now + _REQUEST_TIMEOUT_S, is_standing, request
        )
        if is_possible and (may_wait or self._fits(pending)):
            state.worker_requests.append(request)
            self._schedule()
            if may_wait or name not in self.pending or self._fits(pending):
                return
        self._refuse(pending)
        self._offers.request_refused(requester, now)
        group = group_of(resources)
        self._revoke_idle(lambda each: each.group == group and each.requester != requester, now)

    def on_withdraw(self, requester: bytes, number: int) -> None:
        """Handle WITHDRAW_REQUEST, which may have crossed the reply."""
        if (name := _name_of(requester, number)) in self.pending:
            self._drop(name)

    def _refuse(self, pending: PendingRequest) -> None:
        self._state.commands.append(GrantWorker(pending.requester, pending.number, None))
        self._drop(pending.request.actor)

    def _drop(self, *names: bytes) -> None:
        is_changed = False
        for name in names:
            del self.pending[name]
            is_changed |= self._state.cancel_request(name) | self._kept_grants.release(name)
        if is_changed:
            self._schedule()

    def _revoke_idle(self, is_wanted: Callable[[RemoteLease], bool], now: float) -> None:
        """Revoke the leases of idle workers that other work could use at once."""
        if now < self._idle_revoked_at + _REVOKE_IDLE_INTERVAL_S:
            return
        self._idle_revoked_at = now
        for worker, lease in self.leases.items():
            if not (lease.is_revoked or lease.for_actor) and is_wanted(lease):
                self._revoke(worker, lease, if_idle=True)

    def _fits(self, pending: PendingRequest) -> bool:
        return self._feasibility.request_fits_here(pending.request)

    def _is_kept_for(self, requester: bytes, worker: bytes) -> bool:
        kept = self._kept_grants.by_name.get(worker)
        return kept is not None and kept.peer == requester

    def grant(self, request: WorkerRequest, worker: bytes, grant: Grant) -> None:
        """Grant the worker that the scheduler has found for a remote request."""
        pending = self.pending.pop(request.actor)
        self.grant_count += 1
        self._offers.worker_granted()
        self.leases[worker] = RemoteLease(
            pending.requester,
            not request.is_for_tasks,
            group_of(request.resources),
            self._state.now,
        )
        self._state.commands.append(
            GrantWorker(pending.requester, pending.number, worker, grant.gpu_ids)
        )

    def requester_of(self, worker: bytes) -> bytes | None:
        lease = self.leases.get(worker)
        return None if lease is None else lease.requester

    def set_draining(self, *, draining: bool) -> None:
        """Start or cancel draining. After a cancellation, queued work may run here again."""
        self._state.is_draining = draining
        if not draining:
            for worker, lease in self.leases.items():
                lease.is_revoked, self._state.workers[worker].revoked_at = False, float("inf")
            self._schedule()

    def revoke_all(self) -> None:
        """Revoke all leases. An actor gives up its worker by restarting on another node."""
        for worker, lease in self.leases.items():
            if not lease.is_revoked:
                self._revoke(worker, lease, if_idle=False)

    def _revoke(self, worker: bytes, lease: RemoteLease, *, if_idle: bool) -> None:
        """Ask the requester to return a worker. With `if_idle`, a busy worker may stay."""
        if not if_idle:
            lease.is_revoked, self._state.workers[worker].revoked_at = True, self._state.now
        self._state.commands.send(lease.requester, peer_messages.RevokeWorker(worker, if_idle))

    def runs_tasks(self, worker: bytes) -> bool:
        """Return whether a local worker is leased to another node for tasks."""
        lease = self.leases.get(worker)
        return lease is not None and not lease.for_actor

    # -- ending a lease --------------------------------------------------------------------------

    def is_granted_to(self, requester: bytes, worker: bytes) -> bool:
        lease = self.leases.get(worker)
        return lease is not None and lease.requester == requester

    def worker_returned(self, requester: bytes, worker: bytes, *, spent: bool) -> None:
        """Handle RETURN_WORKER. If `spent`, the worker must exit instead of rejoining the pool."""
        if self.is_granted_to(requester, worker):
            del self.leases[worker]
            self._on_returned(worker, spent=spent)
        elif self._is_kept_for(requester, worker):
            self._kept_grants.release(worker)
            self._schedule()

    def on_end_worker(self, requester: bytes, worker: bytes) -> None:
        """Handle KILL_WORKER: kill a worker for its requester. The lease ends when the worker
        dies."""
        if self.is_granted_to(requester, worker):
            self._kill(worker, "the node that had leased it ended it")

    def node_lost(self, node: bytes, *, keeps_actors: bool = False) -> list[bytes]:
        """Kill the workers leased to a lost node, because their tasks are in an unknown state.

        With `keeps_actors`, actor workers stay alive for a successor and are returned.
        """
        actor_workers: list[bytes] = []
        for worker, lease in list(self.leases.items()):
            if lease.requester != node:
                continue
            if keeps_actors and lease.for_actor:
                actor_workers.append(worker)
            else:
                self.abandon(worker, "the node that had leased it is gone")
        self._drop(*(name for name, each in self.pending.items() if each.requester == node))
        if self._kept_grants.by_name:
            self._kept_grants.node_lost(node)
            self._schedule()
        return actor_workers

    def abandon(self, worker: bytes, reason: str) -> None:
        """Kill a worker whose requester is gone."""
        if self.leases.pop(worker, None) is not None:
            self._kill(worker, reason)

    def _kill(self, worker: bytes, reason: str) -> None:
        worker_state = self._state.workers.get(worker)
        if worker_state is not None:
            worker_state.blameless = worker_state.retiring = True
            self._state.commands.append(Kill(worker, reason))

    def worker_died(self, worker: WorkerState, reason: str) -> None:
        """Notify the requester of a granted worker's death, and keep the resources of an actor."""
        if (lease := self.leases.pop(worker.process, None)) is None:
            return
        died = GrantedWorkerDied(lease.requester, worker.process, reason, bool(worker.oom_reason))
        if lease.for_actor and worker.grant is not None and worker.grant.amounts:
            died.is_kept = True
            kept, worker.grant = KeptGrant(worker.process, worker.grant, lease.requester), None
            self._kept_grants.keep(worker.process, kept)
        self._state.commands.append(died)

    # -- timeouts --------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether a lease may have to be revoked soon, for a remote request or a local task."""
        return bool(self.leases) and any(
            not (lease.for_actor or lease.is_revoked) and lease.requester != claim.requester
            for claim in self._claims.waiting()
            for lease in self.leases.values()
        )

    def tick(self, now: float) -> None:
        """Refuse expired requests, and revoke leases that waiting work needs."""
        if not (self.pending or self.leases) or now < self._checked_at + _REVOKE_AFTER_S / 2:
            return
        self._state.now = now
        for pending in list(self.pending.values()):
            if now > pending.deadline and pending.request.actor in self.pending:
                if self._may_stay(pending):
                    pending.deadline = now + _REQUEST_TIMEOUT_S
                else:
                    self._claims.request_expired(pending.request)
                    self._refuse(pending)
        waiting = list(self._claims.waiting()) if self.leases else []
        if not waiting:
            return
        self._checked_at = now
        self._revoke_idle(
            lambda lease: any(
                each.group == lease.group and each.requester != lease.requester for each in waiting
            ),
            now,
        )
        held = self._claims.holders.by_account()
        for claim in waiting:
            if now - claim.since >= _REVOKE_AFTER_S:
                self._revoke_for(claim, held, now)

    def _may_stay(self, pending: PendingRequest) -> bool:
        claim = self._claims.by_name.get(pending.request.actor)
        if self._fits(pending):
            # A request that lacks only a template's imports would wait for them anywhere.
            preloads = bool(preload_of(dict(pending.request.env)))
            has_just_won = claim is not None and pending.is_standing and not claim.is_stalled
            return preloads or pending.request.has_kept_grant or has_just_won
        if claim is None or not pending.is_standing:
            return False
        yielding = self._claims.bounded_waits(claim.job)
        if yielding and self._claims.is_served(claim):
            return False  # The requester's retry has the current age of its tasks.
        return claim in yielding or self._claims.awaits_tasks(claim)

    def _revoke_for(self, claim: Claim, held: Mapping[Account, Counter[str]], now: float) -> None:
        """Revoke the leases whose resources would go to this claim."""
        holders = self._claims.holders
        leased = [
            (worker, lease, grant.amounts)
            for worker, grant in holders.tasks().items()
            if (lease := self.leases.get(worker.process)) and claim.competes_with(grant.amounts)
        ]
        if not leased:
            return
        missing = Counter({name: units * claim.count for name, units in claim.needs.items()})
        missing -= Counter(self._state.resources.offered)
        # The first lease to be revoked may have the longest task.
        is_late, is_served = now - claim.since > _TERM_S, self._claims.is_served(claim)
        share, rest = holders.dominant_share(held[claim.account]), dict(held)
        for worker, lease, amounts in sorted(leased, key=lambda each: not each[1].is_revoked):
            account = job_of(worker.env), lease.group
            after = rest[account] - Counter(amounts)
            if account == claim.account:
                is_due = lease.requester != claim.requester
                if not is_due and amounts == claim.holds and not claim.is_lasting:
                    continue  # The requester only wants more of the same.
            else:  # Jobs take turns on a worker only if one of them would otherwise have none.
                excess = holders.dominant_share(after) - share
                is_due = excess > 0 or (excess == 0 and not is_served)
            has_expired = is_late and not is_served and now - lease.granted_at > _TERM_S
            is_useful = is_late or bool(missing and (claim.group or missing.keys() & amounts))
            if not lease.is_revoked and is_useful and (is_due or has_expired or claim.is_urgent):
                self._revoke(worker.process, lease, if_idle=False)
            if lease.is_revoked and not worker.blocked:
                rest[account], missing = after, missing - Counter(amounts)

    def check(self) -> None:
        workers = self._state.workers
        for worker in self.leases:
            worker_state = workers[worker]
            assert worker_state.state == RUNNING
            assert worker_state.grant is not None, "a granted worker has no resources"
            assert not worker_state.pooled, "a granted worker is in the pool"
            assert not worker_state.outstanding, "a granted worker has a local task"
        waiting = {request.actor for request in self._state.worker_requests if request.is_remote}
        assert waiting == set(self.pending), "the pending requests differ from the scheduler's"


def _name_of(requester: bytes, number: int) -> bytes:
    return requester + number.to_bytes(8, "big")


def _kind_of(request: WorkerRequest) -> tuple[object, ...]:
    """Return what distinguishes a request's work. Only one request of each kind may wait."""
    sizes = request.resources, request.placement
    return request.requester, job_of(request.env), request.is_recovery, request.is_for_tasks, sizes
