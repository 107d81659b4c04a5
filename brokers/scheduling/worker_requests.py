"""Assigns whole workers to actors and to other nodes.

A request waits until a worker and its resources are free on this node. If no worker is idle, one is
forked for each request that could otherwise be served.
"""

from __future__ import annotations

from collections.abc import Callable

from ..processes.jobs import Environment, is_plain
from .feasibility import Feasibility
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
        remote_grants: RemoteGrants,
        fork: Callable[[Environment, int], None],
        resume_lingering: Callable[[WorkerRequest], WorkerState | None],
    ) -> None:
        self._resume_lingering = resume_lingering
        self._state = state
        self._feasibility = feasibility
        self._remote_grants = remote_grants
        self._fork = fork

    def add(self, request: WorkerRequest) -> None:
        """Queue an actor's request behind the queued tasks that could start now.

        An actor keeps its resources, so those tasks might otherwise wait forever. A restarting
        actor does not yield to them, because its callers are waiting.
        """
        if not request.is_restart:
            request.yields_until = self._state.queues.start_count + self._count_displaced_tasks(
                request
            )
        self._state.worker_requests.append(request)

    def serve(self) -> None:
        """Make one pass over the requests, and serve those that fit."""
        state, waiting, admission = (
            self._state,
            self._state.worker_requests,
            self._feasibility.admission,
        )
        for _ in range(len(waiting)):
            request = waiting.popleft()
            if request.is_for_tasks and (worker := self._resume_lingering(request)) is not None:
                self._assign(request, worker)
                continue
            if not self._feasibility.request_fits_here(request) or self._yields_to_tasks(request):
                waiting.append(request)
                continue
            if request.shared_worker is not None:
                grant = admission.acquire(request.resources, is_recovery=False)
                assert grant is not None
                state.commands.append(
                    WorkerAssigned(
                        request.actor, request.shared_worker, grant, in_shared_worker=True
                    )
                )
                continue
            worker = state.take_idle(request.env)
            if worker is None:
                waiting.append(request)
                continue
            worker.grant = admission.acquire(request.resources, is_recovery=request.is_recovery)
            self._assign(request, worker)
        self._fork_for_remaining()

    def _assign(self, request: WorkerRequest, worker: WorkerState) -> None:
        worker.state = RUNNING
        worker.known_classes.clear()
        worker.pooled = False
        worker.reported_at = self._state.now
        assert worker.grant is not None
        if request.is_remote:
            self._remote_grants.grant(request, worker.process, worker.grant)
        else:
            self._state.commands.append(WorkerAssigned(request.actor, worker.process, worker.grant))

    def _yields_to_tasks(self, request: WorkerRequest) -> bool:
        """Return whether a task that was queued before the request still goes first."""
        return (
            self._state.queues.start_count < request.yields_until
            and self._count_displaced_tasks(request) > 0
        )

    def _count_displaced_tasks(self, request: WorkerRequest) -> int:
        """Return the number of queued tasks that could start now but would not fit next to this
        actor.
        """
        queues = self._state.queues
        waiting = queues.next_keys() if request.resources else ()
        if not waiting:
            return 0
        free, before = self._state.resources.offered, 0
        for key in waiting:
            contended = [name for name in request.resources if key.amounts.get(name)]
            if not contended or not self._feasibility.fits_here(key):
                continue
            capacity = min(free.get(name, 0) // key.amounts[name] for name in contended)
            count = min(queues.counts[key], capacity)
            left = {name: free.get(name, 0) - count * key.amounts[name] for name in contended}
            if any(left[name] < request.resources[name] for name in contended):
                before += count
        return before

    def _fork_for_remaining(self) -> None:
        state = self._state
        counts: dict[Environment, int] = {}
        for request in state.worker_requests:
            if request.shared_worker is None and self._feasibility.request_fits_here(request):
                env = () if is_plain(request.env) else request.env
                counts[env] = counts.get(env, 0) + 1
        for env, count in counts.items():
            self._fork(env, count - state.forking.get(env, 0))
