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

from zray._records import define
from zray.errors import RemoteProtocolError
from zray.protocol.peer_messages import WANTED_BACK

from ..processes.jobs import Environment
from ..resources.bundles import group_of
from ..resources.node_resources import Grant
from .feasibility import Places
from .idle_offers import Offering
from .state import Books
from .types import RUNNING, Claim, Kill, Lend, LoanLost

_PATIENCE_S = 0.005
"""Leases of busy workers are revoked after work has waited here for this long."""
_IDLE_ASKED_S = 0.01
"""The minimum interval between two revocations of idle workers."""
_WAIT_S = 1.0
"""A request that has waited this long is refused, so that its node considers other nodes again."""


Missing = dict[bytes, Counter[bytes]]
"""The number of missing workers by placement group and then by the node that needs them (b"" for
this node). Groups count separately, because a worker in a bundle is of no use outside it."""
_OURS = b""


@define
class Asked:
    """Another node's request that waits for a worker."""

    borrower: bytes
    number: int
    until: float
    for_actor: bool
    was_lost: bool


@define
class Loan:
    """The lease of a local worker to another node."""

    borrower: bytes
    for_actor: bool
    group: bytes
    """The placement group whose bundle the worker draws from, or b""."""
    wanted_back: bool = False
    last_words: tuple[bytes, ...] = ()
    """The worker's ACTOR_EXIT messages. They are kept because the owner node may die before it
    receives them."""

    def would_help(self, missing: Missing) -> bool:
        """Return whether ending this lease would help a node other than its holder."""
        requesters = missing.get(self.group)
        return (
            not self.for_actor and requesters is not None and requesters.keys() != {self.borrower}
        )


class _Returned(Protocol):
    def __call__(self, worker: bytes, /, *, spent: bool) -> None: ...


class Lending:
    """The workers that this node has leased to other nodes, and the requests that still wait.

    Args:
        offers: is notified of each grant and each refusal.
        schedule: runs a scheduling pass.
        on_returned: called with each returned worker. If `spent`, the worker must exit.
    """

    def __init__(
        self,
        state: Books,
        feasibility: Places,
        *,
        offering: Offering,
        pump: Callable[[], None],
        returned: _Returned,
    ) -> None:
        self._books = state
        self._places = feasibility
        self._offering = offering
        self._pump = pump
        self._returned = returned
        self.lent: dict[bytes, Loan] = {}
        """By worker id."""
        self.asked: dict[bytes, Asked] = {}
        """By the name of the WorkerRequest that represents each one in the scheduler."""
        self._short_since = 0.0
        self._idle_asked_at = 0.0

    # -- requests --------------------------------------------------------------------------------

    def borrow(
        self,
        requester: bytes,
        number: int,
        placement: dict[str, int],
        resources: dict[str, int],
        env: Environment,
        *,
        for_actor: bool,
        patient: bool,
        now: float,
        was_lost: bool = False,
    ) -> None:
        """Handle REQUEST_WORKER: grant a worker, queue the request, or refuse it.

        Raises RemoteProtocolError if a request with this number is still pending.
        """
        state = self._books
        name = requester + number.to_bytes(8, "big")
        if name in self.asked:
            raise RemoteProtocolError(
                f"REQUEST_WORKER {number} of {requester.hex()} is already pending"
            )
        if patient:
            waits = any(
                pending.borrower == requester
                and pending.was_lost == was_lost
                and not self._fits(pending_name)
                for pending_name, pending in self.asked.items()
            )
            infeasible = state.resources.shortage
            refused = waits or bool(infeasible(placement)) or bool(infeasible(resources))
        else:
            fits = state.resources.fits(placement) and state.resources.fits(resources)
            # Other waiting work does not compete for the resources of a placement group.
            waits = not group_of(resources) and state.is_wanted
            refused = waits or not fits
        # A request without an alternative may wait for memory.
        refused |= state.is_short and not patient
        if refused or state.is_stopping or not state.takes_work:
            state.commands.append(Lend(requester, number, None))
            self._offering.refused(requester, now)
            self._ask_for_idle({group_of(resources): Counter([requester])}, now)
            return
        self.asked[name] = Asked(requester, number, now + _WAIT_S, for_actor, was_lost)
        request = Claim(name, placement, resources, env, is_loan=True, was_lost=was_lost)
        state.claims.append(request)
        self._pump()

    def _ask_for_idle(self, missing: Missing, now: float) -> None:
        """Revoke the leases of idle workers that other work could use at once."""
        if now < self._idle_asked_at + _IDLE_ASKED_S:
            return
        self._idle_asked_at = now
        for worker, lease in self.lent.items():
            if not lease.wanted_back and lease.would_help(missing):
                self._want_back(worker, lease, if_idle=True)

    def _fits(self, name: bytes) -> bool:
        return any(
            request.actor == name and self._places.claim_fits_here(request)
            for request in self._books.claims
        )

    def lend(self, request: Claim, worker: bytes, grant: Grant) -> None:
        """Grant the worker that the scheduler has found for a remote request."""
        pending = self.asked.pop(request.actor)
        self._offering.taken()
        self.lent[worker] = Loan(pending.borrower, pending.for_actor, group_of(request.resources))
        self._books.commands.append(Lend(pending.borrower, pending.number, worker, grant.gpu_ids))

    def leave(self, *, leaving: bool) -> None:
        """Start or cancel draining. After a cancellation, queued work may run here again."""
        self._books.is_leaving = leaving
        if not leaving:
            for lease in self.lent.values():
                lease.wanted_back = False
            self._pump()

    def recall_all(self) -> None:
        """Revoke all leases. An actor gives up its worker by restarting on another node."""
        for worker, lease in self.lent.items():
            if not lease.wanted_back:
                self._want_back(worker, lease, if_idle=False)

    def _want_back(self, worker: bytes, lease: Loan, *, if_idle: bool) -> None:
        """Ask the requester to return a worker. With `if_idle`, a busy worker may stay."""
        lease.wanted_back |= not if_idle
        self._books.commands.send(lease.borrower, WANTED_BACK, worker, if_idle)

    def runs_tasks(self, worker: bytes) -> bool:
        """Return whether a local worker is leased to another node for tasks."""
        lease = self.lent.get(worker)
        return lease is not None and not lease.for_actor

    # -- ending a lease --------------------------------------------------------------------------

    def is_lent_to(self, requester: bytes, worker: bytes) -> bool:
        lease = self.lent.get(worker)
        return lease is not None and lease.borrower == requester

    def given_back(self, requester: bytes, worker: bytes, *, spent: bool) -> None:
        """Handle RETURN_WORKER. If `spent`, the worker must exit instead of rejoining the pool."""
        if self.is_lent_to(requester, worker):
            del self.lent[worker]
            self._returned(worker, spent=spent)

    def end(self, requester: bytes, worker: bytes) -> None:
        """Handle KILL_WORKER: kill a worker for its requester. The lease ends when the worker
        dies."""
        if self.is_lent_to(requester, worker):
            self._kill(worker, "the node that had leased it ended it")

    def node_lost(self, node: bytes, *, keeps_actors: bool = False) -> list[bytes]:
        """Kill the workers leased to a lost node, because their tasks are in an unknown state.

        With `keeps_actors`, actor workers stay alive for a successor and are returned.
        """
        actor_workers: list[bytes] = []
        for worker, lease in list(self.lent.items()):
            if lease.borrower != node:
                continue
            if keeps_actors and lease.for_actor:
                actor_workers.append(worker)
            else:
                self.abandon(worker, "the node that had leased it is gone")
        for name, pending in list(self.asked.items()):
            if pending.borrower == node:
                del self.asked[name]
                self._books.withdraw(name)
        return actor_workers

    def abandon(self, worker: bytes, reason: str) -> None:
        """Kill a worker whose requester is gone."""
        if self.lent.pop(worker, None) is not None:
            self._kill(worker, reason)

    def _kill(self, worker: bytes, reason: str) -> None:
        worker_state = self._books.workers.get(worker)
        if worker_state is not None:
            worker_state.blameless = worker_state.retiring = True
            self._books.commands.append(Kill(worker, reason))

    def worker_died(self, worker: bytes, reason: str, *, lacks_memory: bool = False) -> None:
        """Notify the requester if the dead worker was leased to another node."""
        lease = self.lent.pop(worker, None)
        if lease is not None:
            self._books.commands.append(LoanLost(lease.borrower, worker, reason, lacks_memory))

    # -- timeouts --------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether any remote request waits, or local tasks wait while workers are leased out."""
        return bool(self.asked) or bool(self.lent and self._books.queues.task_count)

    def tick(self, now: float) -> None:
        """Refuse expired requests, and revoke leases that waiting work needs."""
        for name, pending in list(self.asked.items()):
            if now > pending.until:
                del self.asked[name]
                self._books.withdraw(name)
                self._books.commands.append(Lend(pending.borrower, pending.number, None))
        missing = self._missing() if self.lent else None
        if not missing:
            self._short_since = now
            return
        self._ask_for_idle(missing, now)
        if now - self._short_since >= _PATIENCE_S:
            self._recall(missing)

    def _missing(self) -> Missing:
        """Count the workers that local work and pending requests could use at once."""
        state = self._books
        missing: Missing = {}
        for request in state.claims:
            if not self._places.claim_fits_here(request):
                requester = self.asked[request.actor].borrower if request.is_loan else _OURS
                missing.setdefault(group_of(request.resources), Counter())[requester] += 1
        for key in state.queues.shapes_waiting():
            may_run_here = self._places.may_run_here(key.where, key.amounts)
            if may_run_here and not state.resources.fits(key.amounts):
                count = state.queues.counts[key]
                missing.setdefault(key.where.group, Counter())[_OURS] += count
        return missing

    def _recall(self, missing: Missing) -> None:
        still_missing = {group: requesters.total() for group, requesters in missing.items()}
        for lease in self.lent.values():
            if lease.wanted_back and lease.group in still_missing:
                still_missing[lease.group] -= 1
        for worker, lease in self.lent.items():
            is_useful = not lease.wanted_back and lease.would_help(missing)
            if is_useful and still_missing[lease.group] > 0:
                still_missing[lease.group] -= 1
                self._want_back(worker, lease, if_idle=False)

    def check(self) -> None:
        workers = self._books.workers
        for worker in self.lent:
            worker_state = workers[worker]
            assert worker_state.state == RUNNING
            assert worker_state.grant is not None, "a granted worker has no resources"
            assert not worker_state.pooled, "a granted worker is in the pool"
            assert not worker_state.outstanding, "a granted worker has a local task"
        waiting = {request.actor for request in self._books.claims if request.is_loan}
        assert waiting == set(self.asked), "the pending requests differ from the scheduler's"
