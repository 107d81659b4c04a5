"""Workers lent and borrowed, as messages: the shell around spillback.py and remote_grants.py.

What    Carries requests and answers, work for borrowed workers and what lent workers tell of
        their work.
Never   decides who lends or gives back; lets a node speak to a worker that it has not borrowed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, cast

from zray.net.unix_stream import Channel
from zray.protocol import messages, peer_messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role
from zray.store.started_calls import Begun

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.jobs import ends_with, is_actor_id, job_of
from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..resources.load_table import read_load
from ..resources.node_resources import read_request
from . import types
from .scheduler import Scheduler

_LOAD_S = 0.1
_EARLY_ROWS_MAX = 4096
_LOAD_SOON_S = 0.01
"""News that there is room again must not wait for long: others may."""
_SEEK_S = 0.001
"""A loaded node wakes thousands of times a second: it looks around less often."""

WORK_MAIL = frozenset((messages.FINISHED, messages.MADE_AGAIN, messages.ACTOR_STARTED))
WORK_CALLS = frozenset(
    (
        *(messages.RECLAIMED, messages.ACTOR_EXIT, messages.ACTOR_KILLED),
        *(messages.BLOCKED, messages.UNBLOCKED),
    )
)
"""What a lent worker tells of its work: for who has borrowed it."""
_BOTH_CALLS = frozenset((messages.BLOCKED, messages.UNBLOCKED))
"""Of these: its own node counts the CPU, the borrower the work."""


class _Lifeline:
    """What the node writes to a borrowed worker's lifeline: through its own node."""

    def __init__(self, members: Members, worker: bytes) -> None:
        self._members = members
        self._worker = worker
        self.outbound_bytes = 0

    def queue(self, packed: bytes) -> None:
        """Send on."""
        self._members.send(node_of(self._worker), peer_messages.TELL_WORKER, self._worker, packed)


class Loans:
    """The borrowed workers as processes, and the load that others are told of.

    Args:
        node: this one.
        members: the other nodes.
        membership: which of their lives are over, and whether the GCS has taken this node in.
        loop: of this node.
        scheduler: which borrows and lends.
        processes: those of this node.
        report: tells a borrower what a worker says of its work, behind what that has sent.
        on_host: called with a worker that is lent for an actor, and the node that is to have it.
        on_death: called when a borrowed worker is gone, as ends.tell_of_death() but for the node.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        scheduler: Scheduler,
        processes: Processes,
        report: Callable[[Process, NodeId, bytes], None],
        on_host: Callable[[ProcessId, NodeId], None],
        on_death: Callable[..., None],
    ) -> None:
        self._node = node
        self._members = members
        self._membership = membership
        self._loop = loop
        self._scheduler = scheduler
        self._processes = processes
        self._report = report
        self._on_host = on_host
        self._on_death = on_death
        self.borrowed: dict[bytes, Process] = {}
        self._load_at = self._sought_at = self._swept_at = 0.0
        self._early: dict[NodeId, bytes] = {}
        """Rows that the GCS has told of nodes that are no members yet."""
        self._load: list[Any] = []
        """What was reported last, as far as it is news when it changes."""
        self._begun: dict[bytes, Begun | None] = {}
        """What had begun in lent workers of whose death the borrower is to hear."""

    # -- every wake ------------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds after_wake() wants to be called."""
        scheduler = self._scheduler
        if scheduler.borrowing.needs_tick or scheduler.lending.needs_tick:
            return 0.005
        due = scheduler.offering.due_s(self._loop.now)
        return min(due, _LOAD_S) if self._members else 60.0

    def after_wake(self) -> bytes | None:
        """What waits here may run elsewhere; what is free here others may use.

        Returns our row of the load table, where it has changed and the GCS is to tell all others.
        """
        scheduler, now = self._scheduler, self._loop.now
        scheduler.lending.tick(now)
        scheduler.offering.tick(now)
        if now >= self._sought_at + _SEEK_S:
            self._sought_at = now
            scheduler.borrowing.seek(now)
            scheduler.borrowing.sweep(now)
        if now >= self._swept_at + _LOAD_S:
            self._swept_at = now
            scheduler.borrowing.table.forget_sent(now)
        if scheduler.books.runs_work and self._members and now >= self._load_at + _LOAD_SOON_S:
            return self._changed_load(now)
        return None

    def _changed_load(self, now: float) -> bytes | None:
        if not self._membership.incarnation:
            return None  # The GCS does not know this node yet.
        scheduler = self._scheduler
        available = scheduler.resources.offered
        before: dict[str, int] = self._load[1] if self._load else {}
        more = any(units > before.get(name, 0) for name, units in available.items())
        if not more and now < self._load_at + _LOAD_S:
            return None
        row = scheduler.borrowing.report(now)
        # A wait is an estimate that moves while nothing happens: half or twice as much is news.
        wait = row.wait_us.bit_length()
        load = [row.incarnation, available, dict(row.total), row.queue_tasks, wait, row.state]
        self._load_at = now
        if load == self._load:
            return None
        self._load = load
        return packb(row.fields())

    def published(self, rows: Mapping[bytes, bytes]) -> None:
        """The GCS tells rows of the load table, by node; those of who is no member count nothing.

        Raises:
            RemoteProtocolError: one of them is malformed.
        """
        found = []
        for node, packed in rows.items():
            member = self._members.get(node)
            if member is not None and member.role is not Role.NODE:
                continue  # A client has nothing to offer, whatever it says.
            if member is not None:
                row = read_load(unpackb(packed))
                if row.node == node and self._membership.admits(node, row.incarnation):
                    found.append(row)
            elif node != self._node:
                self._early[node] = packed
        while len(self._early) > _EARLY_ROWS_MAX:
            del self._early[next(iter(self._early))]
        self._scheduler.borrowing.table.published(found)

    def node_joined(self, node: NodeId, greeted: list[Any]) -> None:
        """A node is a member now.

        Args:
            node: which.
            greeted: its row as it was when it greeted us; the GCS may have told a newer one since.
        """
        self._scheduler.borrowing.heard(read_load(greeted))
        early = self._early.pop(node, None)
        if early is not None:
            self.published({node: early})

    # -- what other nodes say --------------------------------------------------------------------

    def offered(self, _node: NodeId, row: list[Any]) -> None:
        """OFFER: a node has room for what waits here."""
        self._scheduler.borrowing.offered(read_load(row), self._loop.now)

    def asked(
        self,
        node: NodeId,
        number: int,
        placement: dict[str, int],
        resources: dict[str, int],
        environment: list[list[str]],
        for_actor: bool,
        patient: bool,
        was_lost: bool,
    ) -> None:
        """BORROW: a node wants a worker of ours."""
        self._scheduler.lending.borrow(
            node,
            number,
            read_request(placement),
            read_request(resources),
            tuple((name, value) for name, value in environment),
            for_actor=for_actor,
            patient=patient,
            was_lost=was_lost,
            now=self._loop.now,
        )

    def answered(
        self,
        node: NodeId,
        number: int,
        worker: ProcessId | None,
        pid: int,
        gpu_ids: list[str],
        load: list[Any] | None,
    ) -> None:
        """LENT: a worker, or word that there is none and what the node has."""
        if worker is not None:
            self.came(worker, pid)
        borrowing = self._scheduler.borrowing
        if load is not None:
            borrowing.heard(read_load(load))
        borrowing.lent(node, number, worker, tuple(gpu_ids), self._loop.now)

    # -- borrowed workers ------------------------------------------------------------------------

    def borrow(self, command: types.Borrow) -> None:
        """Ask for a worker."""
        job, owner = job_of(command.env), ends_with(command.env)
        if owner != job and (details := self._processes.jobs.get(job)) is not None:
            actor = bytes.fromhex(owner) if is_actor_id(owner) else None
            self._members.send(command.node, peer_messages.OWNED_JOB, actor, details)
        sent = self._members.send(
            command.node,
            peer_messages.BORROW,
            command.request,
            command.placement,
            command.resources,
            [list(pair) for pair in command.env],
            command.for_actor,
            command.patient,
            command.was_lost,
        )
        if not sent:
            self._scheduler.borrowing.lent(command.node, command.request, None, (), self._loop.now)

    def came(self, worker: bytes, pid: int) -> None:
        """A borrowed worker is ours to give work to."""
        lifeline = cast(Channel, _Lifeline(self._members, worker))  # It is only written to.
        self.borrowed[worker] = Process(worker, "borrowed", pid, lifeline, {"endpoint": ""})

    def give_back(self, command: types.GiveBack) -> None:
        """A borrowed worker is not needed any more."""
        self.borrowed.pop(command.worker, None)
        self._members.send(command.lender, peer_messages.GIVE_BACK, command.worker, command.spent)

    def worker_died(
        self,
        worker: bytes,
        reason: str,
        begun: Begun | None,
        *,
        lacks_memory: bool,
        may_run: bool = False,
    ) -> None:
        """A borrowed worker has died: its node says so, and what calls had begun there.

        Args:
            worker: the dead one.
            reason: of its death.
            begun: the calls of actors that had begun there.
            lacks_memory: its node has stopped it, since memory ran short there.
            may_run: another life of its actor may, for a moment.
        """
        reason = f"{reason}, on node {node_of(worker).hex()}"
        known = self._scheduler.workers.get(worker)
        if lacks_memory and known is not None:
            known.ended_for = reason
        self._gone(worker, reason, may_run=may_run, begun=begun)

    def worker_lost(self, worker: bytes, reason: str) -> None:
        """A borrowed worker is out of reach."""
        self._gone(worker, reason, may_run=True)

    def _gone(
        self, worker: bytes, reason: str, *, may_run: bool, begun: Begun | None = None
    ) -> None:
        process = self.borrowed.pop(worker, None)
        if process is not None:
            self._on_death(worker, reason, process, may_run=may_run, begun=begun)

    def suspect(self, worker: bytes) -> None:
        """A borrowed worker does not answer: is it stopped?"""
        self._members.send(node_of(worker), peer_messages.SUSPECTED, worker)

    # -- lent workers ----------------------------------------------------------------------------

    def lend(self, command: types.Lend) -> None:
        """Answer a request."""
        worker = command.worker
        scheduler = self._scheduler
        # Who was refused has an old row of ours: the next one asks where there is more.
        load = scheduler.borrowing.report(self._loop.now).fields() if worker is None else None
        process = None if worker is None else self._processes.by_id.get(worker)
        loan = None if worker is None else self._scheduler.lending.lent.get(worker)
        if worker is not None and loan is not None and loan.for_actor:
            self._on_host(worker, command.node)
        self._members.send(
            command.node,
            peer_messages.LENT,
            command.request,
            worker,
            0 if process is None else process.pid,
            list(command.gpu_ids),
            load,
        )

    def offer(self, command: types.Offer) -> None:
        """Somebody waits, and we have nothing to do."""
        row = self._scheduler.borrowing.report(self._loop.now).fields()
        self._members.send(command.node, peer_messages.OFFER, row)

    def hosts_for_others(self, worker: bytes) -> bool:
        """Return whether an actor of another node lives in a worker of ours."""
        loan = self._scheduler.lending.lent.get(worker)
        return loan is not None and loan.for_actor

    def had_begun(self, worker: bytes, begun: Begun | None) -> None:
        """Keep what had begun in a lent worker that has died, for lost()."""
        self._begun[worker] = begun

    def lost(self, command: types.LoanLost) -> None:
        """A lent worker has died."""
        worker = command.worker
        reason = command.reason.removeprefix(f"worker {worker.hex()} died: ")
        died = (worker, reason, self._begun.pop(worker, None), command.lacks_memory)
        self._members.send(command.node, peer_messages.WORKER_DIED, *died)

    def take_mail(self, process: Process, kind: int, header: bytes) -> bool:
        """A lent worker reports of its work: to who has borrowed it. False: it is for us."""
        return kind in WORK_MAIL and self._pass_on(process, header)

    def take_call(self, process: Process, kind: int, packed: bytes) -> bool:
        """The same of what it writes to its stream."""
        if kind == messages.ACTOR_EXIT:
            loan = self._scheduler.lending.lent.get(process.identity)
            if loan is not None:
                loan.last_words += (packed,)
        return kind in WORK_CALLS and self._pass_on(process, packed) and kind not in _BOTH_CALLS

    def _pass_on(self, process: Process, packed: bytes) -> bool:
        loan = self._scheduler.lending.lent.get(process.identity)
        if loan is None:
            return False
        self._report(process, loan.borrower, packed)
        return True
