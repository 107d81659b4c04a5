"""Workers of this node that run the tasks and actors of other nodes.

What    A node that asks for a worker gets one that is free, with the resources it needs, and has
        it until it gives it back, or one of the two dies. Where only this node can do what it
        wants, it may wait its turn here. What our own tasks wait for is wanted back.
Never   takes a worker from its borrower by itself: it asks for it.
Spec    docs/explanation/cluster.md.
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
"""Our own tasks have waited for so long: what is lent is wanted back."""
_IDLE_ASKED_S = 0.01
"""What others could use is asked of its borrowers at most so often."""
_WAIT_S = 1.0
"""A request that could not be met by then is refused: its node looks around again."""


Missing = dict[bytes, Counter[bytes]]
"""How many workers are missing: by the placement group they are of, since what is lent of a bundle
helps nobody outside of it, and by who could use them: other nodes, or (b"") this one."""
_OURS = b""


@define
class Asked:
    """A request that waits for a worker."""

    borrower: bytes
    number: int
    until: float
    for_actor: bool
    was_lost: bool


@define
class Loan:
    """A worker of ours that works for another node."""

    borrower: bytes
    for_actor: bool
    group: bytes
    """The placement group whose bundle it draws from, b"" for none."""
    wanted_back: bool = False
    last_words: tuple[bytes, ...] = ()
    """That an actor has ended itself, as its worker has said it: a home may die before it hears."""

    def would_help(self, missing: Missing) -> bool:
        """Return whether its end is of use to somebody else than who has it."""
        askers = missing.get(self.group)
        return not self.for_actor and askers is not None and askers.keys() != {self.borrower}


class _Returned(Protocol):
    def __call__(self, worker: bytes, /, *, spent: bool) -> None: ...


class Lending:
    """What this node has lent, and was asked for.

    Args:
        books: of the node's scheduler.
        places: where something may run.
        offering: is told who got a worker, and who got none.
        pump: hands out what can be handed out now.
        returned: called with a worker that is back; spent: it is to do nothing else.
    """

    def __init__(
        self,
        books: Books,
        places: Places,
        *,
        offering: Offering,
        pump: Callable[[], None],
        returned: _Returned,
    ) -> None:
        self._books = books
        self._places = places
        self._offering = offering
        self._pump = pump
        self._returned = returned
        self.lent: dict[bytes, Loan] = {}
        """By the worker."""
        self.asked: dict[bytes, Asked] = {}
        """By the name of the claim that stands for it."""
        self._short_since = 0.0
        self._idle_asked_at = 0.0

    # -- requests --------------------------------------------------------------------------------

    def borrow(
        self,
        borrower: bytes,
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
        """BORROW: a worker, now or in a moment, or no.

        Raises RemoteProtocolError where the number is that of a request that still waits.
        """
        books = self._books
        name = borrower + number.to_bytes(8, "big")
        if name in self.asked:
            raise RemoteProtocolError(f"BORROW {number} of {borrower.hex()}, which waits already")
        if patient:
            waits = any(
                asked.borrower == borrower
                and asked.was_lost == was_lost
                and not self._fits(asked_name)
                for asked_name, asked in self.asked.items()
            )
            shortage = books.resources.shortage
            refused = waits or bool(shortage(placement)) or bool(shortage(resources))
        else:
            fits = books.resources.fits(placement) and books.resources.fits(resources)
            # What is reserved for a placement group is nobody's turn to wait for.
            waits = not group_of(resources) and books.is_wanted
            refused = waits or not fits
        refused |= books.is_short and not patient  # Who can go nowhere else waits for its turn.
        if refused or books.is_stopping or not books.takes_work:
            books.commands.append(Lend(borrower, number, None))
            self._offering.refused(borrower, now)
            self._ask_for_idle({group_of(resources): Counter([borrower])}, now)
            return
        self.asked[name] = Asked(borrower, number, now + _WAIT_S, for_actor, was_lost)
        claim = Claim(name, placement, resources, env, is_loan=True, was_lost=was_lost)
        books.claims.append(claim)
        self._pump()

    def _ask_for_idle(self, missing: Missing, now: float) -> None:
        """Somebody could use at once what lies idle with those who have borrowed it."""
        if now < self._idle_asked_at + _IDLE_ASKED_S:
            return
        self._idle_asked_at = now
        for worker, loan in self.lent.items():
            if not loan.wanted_back and loan.would_help(missing):
                self._want_back(worker, loan, if_idle=True)

    def _fits(self, name: bytes) -> bool:
        return any(
            claim.actor == name and self._places.claim_fits_here(claim)
            for claim in self._books.claims
        )

    def lend(self, claim: Claim, worker: bytes, grant: Grant) -> None:
        """The scheduler has a worker for a request."""
        asked = self.asked.pop(claim.actor)
        self._offering.taken()
        self.lent[worker] = Loan(asked.borrower, asked.for_actor, group_of(claim.resources))
        self._books.commands.append(Lend(asked.borrower, asked.number, worker, grant.gpu_ids))

    def leave(self, *, leaving: bool) -> None:
        """This node drains, or stays after all: then what waits may run here again."""
        self._books.is_leaving = leaving
        if not leaving:
            for loan in self.lent.values():
                loan.wanted_back = False
            self._pump()

    def recall_all(self) -> None:
        """Ask for all that is lent; an actor comes back by starting again elsewhere."""
        for worker, loan in self.lent.items():
            if not loan.wanted_back:
                self._want_back(worker, loan, if_idle=False)

    def _want_back(self, worker: bytes, loan: Loan, *, if_idle: bool) -> None:
        """Ask the borrower for a worker of ours; if_idle: only where it has nothing to do now."""
        loan.wanted_back |= not if_idle
        self._books.commands.send(loan.borrower, WANTED_BACK, worker, if_idle)

    def runs_tasks(self, worker: bytes) -> bool:
        """Return whether a worker of ours is lent for tasks."""
        loan = self.lent.get(worker)
        return loan is not None and not loan.for_actor

    # -- the end of a loan -----------------------------------------------------------------------

    def is_lent_to(self, borrower: bytes, worker: bytes) -> bool:
        """Return whether this node is who this worker works for."""
        loan = self.lent.get(worker)
        return loan is not None and loan.borrower == borrower

    def given_back(self, borrower: bytes, worker: bytes, *, spent: bool) -> None:
        """GIVE_BACK: it has nothing to do; spent: and is to do nothing else."""
        if self.is_lent_to(borrower, worker):
            del self.lent[worker]
            self._returned(worker, spent=spent)

    def end(self, borrower: bytes, worker: bytes) -> None:
        """END_WORKER: its borrower wants it dead. The loan ends with the worker."""
        if self.is_lent_to(borrower, worker):
            self._kill(worker, "the node that had borrowed it ended it")

    def node_lost(self, node: bytes, *, keeps_actors: bool = False) -> list[bytes]:
        """Nobody knows what the workers of a dead borrower are in the middle of: they end.

        Returns (keeps_actors) those that stay, because another node may take on their actors.
        """
        kept: list[bytes] = []
        for worker, loan in list(self.lent.items()):
            if loan.borrower != node:
                continue
            if keeps_actors and loan.for_actor:
                kept.append(worker)
            else:
                self.abandon(worker, "the node that had borrowed it is gone")
        for name, asked in list(self.asked.items()):
            if asked.borrower == node:
                del self.asked[name]
                self._books.withdraw(name)
        return kept

    def abandon(self, worker: bytes, reason: str) -> None:
        """End a worker whose borrower is gone."""
        if self.lent.pop(worker, None) is not None:
            self._kill(worker, reason)

    def _kill(self, worker: bytes, reason: str) -> None:
        state = self._books.workers.get(worker)
        if state is not None:
            state.blameless = state.retiring = True
            self._books.commands.append(Kill(worker, reason))

    def worker_died(self, worker: bytes, reason: str, *, lacks_memory: bool = False) -> None:
        """A worker of ours has died: who has borrowed it is told."""
        loan = self.lent.pop(worker, None)
        if loan is not None:
            self._books.commands.append(LoanLost(loan.borrower, worker, reason, lacks_memory))

    # -- time ------------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether somebody waits."""
        return bool(self.asked) or bool(self.lent and self._books.queues.task_count)

    def tick(self, now: float) -> None:
        """Refuse what has waited for too long; ask for what our own work waits for."""
        for name, asked in list(self.asked.items()):
            if now > asked.until:
                del self.asked[name]
                self._books.withdraw(name)
                self._books.commands.append(Lend(asked.borrower, asked.number, None))
        missing = self._missing() if self.lent else None
        if not missing:
            self._short_since = now
            return
        self._ask_for_idle(missing, now)
        if now - self._short_since >= _PATIENCE_S:
            self._recall(missing)

    def _missing(self) -> Missing:
        """Return what our own work, and who waits here, could use at once."""
        books = self._books
        missing: Missing = {}
        for claim in books.claims:
            if not self._places.claim_fits_here(claim):
                asker = self.asked[claim.actor].borrower if claim.is_loan else _OURS
                missing.setdefault(group_of(claim.resources), Counter())[asker] += 1
        for shape in books.queues.shapes_waiting():
            may = self._places.may_run_here(shape.where, shape.amounts)
            if may and not books.resources.fits(shape.amounts):
                count = books.queues.counts[shape]
                missing.setdefault(shape.where.group, Counter())[_OURS] += count
        return missing

    def _recall(self, missing: Missing) -> None:
        left = {group: askers.total() for group, askers in missing.items()}
        for loan in self.lent.values():
            if loan.wanted_back and loan.group in left:
                left[loan.group] -= 1
        for worker, loan in self.lent.items():
            wanted = not loan.wanted_back and loan.would_help(missing)
            if wanted and left[loan.group] > 0:
                left[loan.group] -= 1
                self._want_back(worker, loan, if_idle=False)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        workers = self._books.workers
        for worker in self.lent:
            state = workers[worker]
            assert state.state == RUNNING
            assert state.grant is not None, "lent without resources"
            assert not state.pooled, "lent, and in the pool"
            assert not state.outstanding, "a task of ours at a worker that is lent"
        waiting = {claim.actor for claim in self._books.claims if claim.is_loan}
        assert waiting == set(self.asked), "a request that nobody waits for, or the other way"
