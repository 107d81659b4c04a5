"""Assigns whole workers to actors and to other nodes.

A request waits for its turn (claims.py) and for a worker. If no worker is idle, one is forked for
each request that could otherwise be served.
"""

from collections.abc import Callable

from ..processes.jobs import Environment, is_plain, job_of
from ..resources.node_resources import Grant
from .claims import Claims
from .feasibility import Feasibility
from .kept_grants import KeptGrants
from .remote_grants import RemoteGrants
from .state import SchedulerState
from .types import RUNNING, WorkerAssigned, WorkerRequest, WorkerState


class WorkerRequestQueue:
    """Serves the worker requests in the scheduler's state.

    Args:
        remote_grants: receives the workers that are assigned to other nodes.
        fork: called with an environment and the number of workers to fork for it.
        resume_lingering: returns an idle worker that still has the devices for a request.
    """

    def __init__(
        self,
        state: SchedulerState,
        feasibility: Feasibility,
        *,
        claims: Claims,
        kept_grants: KeptGrants,
        remote_grants: RemoteGrants,
        fork: Callable[[Environment, int], None],
        resume_lingering: Callable[[WorkerRequest], WorkerState | None],
    ) -> None:
        self._resume_lingering = resume_lingering
        self._state, self._claims, self._kept_grants = state, claims, kept_grants
        self._feasibility = feasibility
        self._remote_grants = remote_grants
        self._fork = fork

    def serve(self) -> None:
        """Make one pass over the requests, and serve those that fit."""
        waiting = self._state.worker_requests
        missing: dict[Environment, int] = {}
        for _ in range(len(waiting)):
            request = waiting.popleft()
            if self._serve(request, missing):
                self._claims.started(request.actor)
            else:
                waiting.append(request)
        for env, count in missing.items():
            self._fork(env, count - self._state.forking.get(env, 0))

    def _serve(self, request: WorkerRequest, missing: dict[Environment, int]) -> bool:
        """Return whether a request was served. Count it in `missing` if it lacks only a worker."""
        state = self._state
        may_resume = request.is_for_tasks and state.allowances.get(request.actor, 1)
        if may_resume and (worker := self._resume_lingering(request)) is not None:
            self._assign(request, worker)
            return True
        if not self._feasibility.request_fits_here(request):
            return False
        if request.has_kept_grant and not self._kept_grants.is_ready(request.actor):
            return False
        request.is_admitted = True
        if request.shared_worker is not None:
            grant = self._acquire(request)
            state.commands.append(
                WorkerAssigned(request.actor, request.shared_worker, grant, in_shared_worker=True)
            )
            return True
        if (worker := state.take_idle(request.env)) is None:
            env = () if is_plain(request.env) else request.env
            missing[env] = missing.get(env, 0) + 1
            return False
        worker.grant = self._acquire(request)
        self._assign(request, worker)
        return True

    def _acquire(self, request: WorkerRequest) -> Grant:
        if request.has_kept_grant:
            grant = self._kept_grants.take(request.actor)
        else:
            admission = self._feasibility.admission
            grant = admission.acquire(request.resources, is_recovery=request.is_recovery)
        assert grant is not None
        if not request.is_for_tasks:
            self._state.resources.charge(grant, job_of(request.env))
        return grant

    def _assign(self, request: WorkerRequest, worker: WorkerState) -> None:
        worker.state, worker.hosts_actors = RUNNING, not request.is_for_tasks
        worker.known_classes.clear()
        worker.pooled = False
        worker.reported_at = self._state.now
        assert worker.grant is not None
        if request.is_remote:
            self._remote_grants.grant(request, worker.process, worker.grant)
        else:
            self._state.commands.append(WorkerAssigned(request.actor, worker.process, worker.grant))
