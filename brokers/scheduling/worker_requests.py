"""Assigns whole workers to actors and to other nodes.

A request waits until a worker and its resources are free on this node. If no worker is idle, one is
forked for each request that could otherwise be served.
"""

from __future__ import annotations

from collections.abc import Callable

from ..processes.jobs import Environment, is_plain
from .feasibility import Places
from .remote_grants import Lending
from .state import Books
from .types import RUNNING, Claim, Claimed


class Claims:
    """Serves the worker requests in the scheduler's state.

    Args:
        remote_grants: receives the workers that are assigned to other nodes.
        fork: called with an environment and the number of workers to fork for it.
    """

    def __init__(
        self,
        state: Books,
        feasibility: Places,
        *,
        lending: Lending,
        fork: Callable[[Environment, int], None],
    ) -> None:
        self._books = state
        self._places = feasibility
        self._lending = lending
        self._fork = fork

    def add(self, request: Claim) -> None:
        """Queue an actor's request behind the queued tasks that could start now.

        An actor keeps its resources, so those tasks might otherwise wait forever. A restarting
        actor does not yield to them, because its callers are waiting.
        """
        if not request.is_again:
            request.turn = self._books.queues.begun + self._count_before(request)
        self._books.claims.append(request)

    def serve(self) -> None:
        """Make one pass over the requests, and serve those that fit."""
        state, waiting, admission = self._books, self._books.claims, self._places.room
        for _ in range(len(waiting)):
            request = waiting.popleft()
            if not self._places.claim_fits_here(request) or self._gives_way(request):
                waiting.append(request)
                continue
            if request.shared_host is not None:
                grant = admission.take(request.resources, was_lost=False)
                assert grant is not None
                state.commands.append(
                    Claimed(request.actor, request.shared_host, grant, in_host=True)
                )
                continue
            worker = state.take_idle(request.env)
            if worker is None:
                waiting.append(request)
                continue
            grant = admission.take(request.resources, was_lost=request.was_lost)
            worker.state = RUNNING
            worker.pooled = False
            worker.reported = state.now
            worker.grant = grant
            assert grant is not None
            if request.is_loan:
                self._lending.lend(request, worker.process, grant)
            else:
                state.commands.append(Claimed(request.actor, worker.process, grant))
        self._fork_for_those_left()

    def _gives_way(self, request: Claim) -> bool:
        """Return whether a task that was queued before the request still goes first."""
        return self._books.queues.begun < request.turn and self._count_before(request) > 0

    def _count_before(self, request: Claim) -> int:
        """Return the number of queued tasks that could start now but would not fit next to this
        actor.
        """
        queues = self._books.queues
        waiting = queues.shapes_waiting() if request.resources else ()
        if not waiting:
            return 0
        free, before = self._books.resources.offered, 0
        for key in waiting:
            contended = [name for name in request.resources if key.amounts.get(name)]
            if not contended or not self._places.fits_here(key):
                continue
            capacity = min(free.get(name, 0) // key.amounts[name] for name in contended)
            count = min(queues.counts[key], capacity)
            left = {name: free.get(name, 0) - count * key.amounts[name] for name in contended}
            if any(left[name] < request.resources[name] for name in contended):
                before += count
        return before

    def _fork_for_those_left(self) -> None:
        state = self._books
        counts: dict[Environment, int] = {}
        for request in state.claims:
            if request.shared_host is None and self._places.claim_fits_here(request):
                env = () if is_plain(request.env) else request.env
                counts[env] = counts.get(env, 0) + 1
        for env, count in counts.items():
            self._fork(env, count - state.forking.get(env, 0))
