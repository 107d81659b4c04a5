"""Workers for actors, and for other nodes: who gets one of those that are idle, and who one more.

What    A claim waits in the books until a worker and its resources are free here. Where no worker
        is idle, so many are forked as claims could be served.
Never   hands out tasks.
"""

from __future__ import annotations

from collections.abc import Callable

from ..processes.jobs import Environment, is_plain
from .feasibility import Places
from .remote_grants import Lending
from .state import Books
from .types import RUNNING, Claim, Claimed


class Claims:
    """Those of one node.

    Args:
        books: in which they wait.
        places: say what fits here.
        lending: has those of other nodes.
        fork: called with an environment, and how many workers to fork for it.
    """

    def __init__(
        self,
        books: Books,
        places: Places,
        *,
        lending: Lending,
        fork: Callable[[Environment, int], None],
    ) -> None:
        self._books = books
        self._places = places
        self._lending = lending
        self._fork = fork

    def add(self, claim: Claim) -> None:
        """An actor needs a worker: after the tasks that wait for one, as far as there is room now.

        It keeps what it holds, and they might wait for that for ever. One that comes back has its
        place before them: its callers wait.
        """
        if not claim.is_again:
            claim.turn = self._books.queues.begun + self._count_before(claim)
        self._books.claims.append(claim)

    def serve(self) -> None:
        """Serve those that can be served, each once."""
        books, waiting, room = self._books, self._books.claims, self._places.room
        for _ in range(len(waiting)):
            claim = waiting.popleft()
            if not self._places.claim_fits_here(claim) or self._gives_way(claim):
                waiting.append(claim)
                continue
            if claim.shared_host is not None:
                grant = room.take(claim.resources, was_lost=False)
                assert grant is not None
                books.commands.append(Claimed(claim.actor, claim.shared_host, grant, in_host=True))
                continue
            worker = books.take_idle(claim.env)
            if worker is None:
                waiting.append(claim)
                continue
            grant = room.take(claim.resources, was_lost=claim.was_lost)
            worker.state = RUNNING
            worker.pooled = False
            worker.reported = books.now
            worker.grant = grant
            assert grant is not None
            if claim.is_loan:
                self._lending.lend(claim, worker.process, grant)
            else:
                books.commands.append(Claimed(claim.actor, worker.process, grant))
        self._fork_for_those_left()

    def _gives_way(self, claim: Claim) -> bool:
        """Return whether a task still goes first that was there before."""
        return self._books.queues.begun < claim.turn and self._count_before(claim) > 0

    def _count_before(self, claim: Claim) -> int:
        """Return how many of the queued tasks may begin now, and find no room beside this actor."""
        queues = self._books.queues
        waiting = queues.shapes_waiting() if claim.resources else ()
        if not waiting:
            return 0
        free, before = self._books.resources.offered, 0
        for shape in waiting:
            both = [name for name in claim.resources if shape.amounts.get(name)]
            if not both or not self._places.fits_here(shape):
                continue
            room = min(free.get(name, 0) // shape.amounts[name] for name in both)
            count = min(queues.counts[shape], room)
            left = {name: free.get(name, 0) - count * shape.amounts[name] for name in both}
            if any(left[name] < claim.resources[name] for name in both):
                before += count
        return before

    def _fork_for_those_left(self) -> None:
        books = self._books
        wanted: dict[Environment, int] = {}
        for claim in books.claims:
            if claim.shared_host is None and self._places.claim_fits_here(claim):
                env = () if is_plain(claim.env) else claim.env
                wanted[env] = wanted.get(env, 0) + 1
        for env, count in wanted.items():
            self._fork(env, count - books.forking.get(env, 0))
