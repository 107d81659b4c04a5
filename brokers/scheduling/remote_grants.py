"""The grantor side of spillback: leases this node's workers to other nodes.

A requester gets a free worker together with the resources that it asked for, and keeps both until
it returns the worker or one of the two nodes dies. A request that cannot be met at once is refused,
unless the requester has no alternative; then it may wait here for its turn.

If local work or another requester waits, this node revokes leases. A revocation is only a request:
the requester returns the worker when its current task has finished.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol import messages, peer_messages
from zray.protocol.runtime_env import preload_of

from ..processes.jobs import Environment
from ..resources.bundles import group_of
from ..resources.node_resources import Grant
from .feasibility import Feasibility
from .idle_offers import IdleOffers
from .state import SchedulerState
from .types import RUNNING, GrantedWorkerDied, GrantWorker, Kill, WorkerRequest

_REVOKE_AFTER_S = 0.005
"""Leases of busy workers are revoked after work has waited here for this long."""
_REVOKE_IDLE_INTERVAL_S = 0.01
"""The minimum interval between two revocations of idle workers."""
_REQUEST_TIMEOUT_S = 1.0
"""A request that has waited this long is refused, so that its node considers other nodes again."""


MissingWorkers = dict[bytes, Counter[bytes]]
"""The number of missing workers by placement group and then by the node that needs them (b"" for
this node). Groups count separately, because a worker in a bundle is of no use outside it."""
_THIS_NODE = b""


class PendingRequest(Struct):
    """Another node's request that waits for a worker."""

    requester: bytes
    number: int
    deadline: float
    for_actor: bool
    is_recovery: bool
    preloads: bool


class RemoteLease(Struct):
    """The lease of a local worker to another node."""

    requester: bytes
    for_actor: bool
    group: bytes
    """The placement group whose bundle the worker draws from, or b""."""
    is_revoked: bool = False
    exit_messages: tuple[messages.ActorExit, ...] = ()
    """The worker's ACTOR_EXIT messages. They are kept because the owner node may die before it
    receives them."""

    def would_help(self, missing: MissingWorkers) -> bool:
        """Return whether ending this lease would help a node other than its holder."""
        requesters = missing.get(self.group)
        return (
            not self.for_actor and requesters is not None and requesters.keys() != {self.requester}
        )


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
        offers: IdleOffers,
        schedule: Callable[[], None],
        on_returned: _OnReturned,
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        self._offers = offers
        self._schedule = schedule
        self._on_returned = on_returned
        self.leases: dict[bytes, RemoteLease] = {}
        """By worker id."""
        self.pending: dict[bytes, PendingRequest] = {}
        """By the name of the WorkerRequest that represents each one in the scheduler."""
        self.grant_count = 0
        self._missing_since = 0.0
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
    ) -> None:
        """Handle REQUEST_WORKER: grant a worker, queue the request, or refuse it.

        Raises RemoteProtocolError if a request with this number is still pending.
        """
        state = self._state
        name = requester + number.to_bytes(8, "big")
        if name in self.pending:
            raise RemoteProtocolError(
                f"REQUEST_WORKER {number} of {requester.hex()} is already pending"
            )
        if may_wait:
            waits = any(
                pending.requester == requester
                and pending.is_recovery == is_recovery
                and not self._fits(pending_name)
                for pending_name, pending in self.pending.items()
            )
            infeasible = state.resources.infeasible
            refused = waits or bool(infeasible(placement)) or bool(infeasible(resources))
        else:
            fits = state.resources.fits(placement) and state.resources.fits(resources)
            # Other waiting work does not compete for the resources of a placement group.
            waits = not group_of(resources) and state.has_demand
            refused = waits or not fits
        # A request without an alternative may wait for memory.
        refused |= state.memory_is_low and not may_wait
        if refused or state.is_stopping or not state.accepts_work:
            state.commands.append(GrantWorker(requester, number, None))
            self._offers.request_refused(requester, now)
            self._revoke_idle({group_of(resources): Counter([requester])}, now)
            return
        preloads = bool(preload_of(dict(env)))
        self.pending[name] = PendingRequest(
            requester, number, now + _REQUEST_TIMEOUT_S, for_actor, is_recovery, preloads
        )
        request = WorkerRequest(
            name, placement, resources, env, is_remote=True, is_recovery=is_recovery
        )
        request.is_for_tasks = not for_actor
        state.worker_requests.append(request)
        self._schedule()

    def _revoke_idle(self, missing: MissingWorkers, now: float) -> None:
        """Revoke the leases of idle workers that other work could use at once."""
        if now < self._idle_revoked_at + _REVOKE_IDLE_INTERVAL_S:
            return
        self._idle_revoked_at = now
        for worker, lease in self.leases.items():
            if not lease.is_revoked and lease.would_help(missing):
                self._revoke(worker, lease, if_idle=True)

    def _fits(self, name: bytes) -> bool:
        return any(
            request.actor == name and self._feasibility.request_fits_here(request)
            for request in self._state.worker_requests
        )

    def grant(self, request: WorkerRequest, worker: bytes, grant: Grant) -> None:
        """Grant the worker that the scheduler has found for a remote request."""
        pending = self.pending.pop(request.actor)
        self.grant_count += 1
        self._offers.worker_granted()
        self.leases[worker] = RemoteLease(
            pending.requester, pending.for_actor, group_of(request.resources)
        )
        self._state.commands.append(
            GrantWorker(pending.requester, pending.number, worker, grant.gpu_ids)
        )

    def set_draining(self, *, draining: bool) -> None:
        """Start or cancel draining. After a cancellation, queued work may run here again."""
        self._state.is_draining = draining
        if not draining:
            for lease in self.leases.values():
                lease.is_revoked = False
            self._schedule()

    def revoke_all(self) -> None:
        """Revoke all leases. An actor gives up its worker by restarting on another node."""
        for worker, lease in self.leases.items():
            if not lease.is_revoked:
                self._revoke(worker, lease, if_idle=False)

    def _revoke(self, worker: bytes, lease: RemoteLease, *, if_idle: bool) -> None:
        """Ask the requester to return a worker. With `if_idle`, a busy worker may stay."""
        lease.is_revoked |= not if_idle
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
        for name, pending in list(self.pending.items()):
            if pending.requester == node:
                del self.pending[name]
                self._state.cancel_request(name)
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

    def worker_died(self, worker: bytes, reason: str, *, lacks_memory: bool = False) -> None:
        """Notify the requester if the dead worker was leased to another node."""
        lease = self.leases.pop(worker, None)
        if lease is not None:
            self._state.commands.append(
                GrantedWorkerDied(lease.requester, worker, reason, lacks_memory)
            )

    # -- timeouts --------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether a lease may have to be revoked soon, for a remote request or a local task."""
        if not self.leases:
            return False
        if self._state.queues.task_count:
            return True
        waiting = {each.requester for each in self.pending.values()}
        return (
            bool(waiting) and len(waiting | {each.requester for each in self.leases.values()}) > 1
        )

    def tick(self, now: float) -> None:
        """Refuse expired requests, and revoke leases that waiting work needs."""
        for name, pending in list(self.pending.items()):
            # A request that lacks only a template's imports would wait for them anywhere.
            if now > pending.deadline and not (pending.preloads and self._fits(name)):
                del self.pending[name]
                self._state.cancel_request(name)
                self._state.commands.append(GrantWorker(pending.requester, pending.number, None))
        has_local_requests = len(self._state.worker_requests) > len(self.pending)
        is_contended = self.needs_tick or (has_local_requests and bool(self.leases))
        missing = self._missing_workers() if is_contended else None
        if not missing:
            self._missing_since = now
            return
        self._revoke_idle(missing, now)
        if now - self._missing_since >= _REVOKE_AFTER_S:
            self._revoke_busy(missing)

    def _missing_workers(self) -> MissingWorkers:
        """Count the workers that local work and pending requests could use at once."""
        state = self._state
        missing: MissingWorkers = {}
        for request in state.worker_requests:
            if not self._feasibility.request_fits_here(request):
                requester = (
                    self.pending[request.actor].requester if request.is_remote else _THIS_NODE
                )
                missing.setdefault(group_of(request.resources), Counter())[requester] += 1
        for key in state.queues.next_keys():
            may_run_here = self._feasibility.may_run_here(key.where, key.amounts)
            if may_run_here and not state.resources.fits(key.amounts):
                count = state.queues.counts[key]
                missing.setdefault(key.where.group, Counter())[_THIS_NODE] += count
        return missing

    def _revoke_busy(self, missing: MissingWorkers) -> None:
        still_missing = {group: requesters.total() for group, requesters in missing.items()}
        for lease in self.leases.values():
            if lease.is_revoked and lease.group in still_missing:
                still_missing[lease.group] -= 1
        for worker, lease in self.leases.items():
            is_useful = not lease.is_revoked and lease.would_help(missing)
            if is_useful and still_missing[lease.group] > 0:
                still_missing[lease.group] -= 1
                self._revoke(worker, lease, if_idle=False)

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
