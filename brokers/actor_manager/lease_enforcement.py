"""Actors under leases: what this node hosts, what others host for it, and who is stopped when.

What    Brings together leases.py (until when), fencing.py (what must wait), the table of
        leases that the zygote enforces, and the messages between hosts and homes.
Never   decides: the machines do. Sends a signal: the zygote does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from zray.net.node_sockets import Peers
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.store.lease_table import SLOTS, LeaseTable

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from ..processes.worker_pool import Workers
from .fencing import ActorFences, FreeName
from .leases import HostLeases
from .manager import Dispatcher, Start

_TICK_S = 0.1
_UNGUARDED = 0
"""The slot of workers that may run for ever."""
_HELD_MAIL_MAX = 64
"""Messages for a worker whose home has not answered yet; it is told little before it starts."""


class Hosting:
    """The leases of one node.

    Args:
        node: this one.
        members: the other nodes.
        membership: until when this node may act.
        loop: of this node.
        dispatcher: of its actors.
        workers: its own.
        peers: their mailboxes.
        table: until when actors may run, for the zygote.
        free_name: called with an actor whose name another one may take now.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        dispatcher: Dispatcher,
        workers: Workers,
        peers: Peers,
        table: LeaseTable,
        free_name: Callable[[ActorId], None],
    ) -> None:
        self._node = node
        self._members = members
        self._membership = membership
        self._loop = loop
        self._dispatcher = dispatcher
        self._workers = workers
        self._peers = peers
        self._free_name = free_name
        self.leases = HostLeases(node)
        self.fences = ActorFences()
        self.table = table
        self.table.set_end(_UNGUARDED, float("inf"))
        self._slots: dict[NodeId, int] = {}
        self._tick_at = 0.0
        self._held_mail: dict[ProcessId, list[tuple[bytes, list[bytes]]]] = {}
        self._held_starts: dict[ActorId, Start] = {}
        self._suspended_since: float | None = None
        self._settled_at: dict[ProcessId, float] = {}
        """Workers elsewhere whose actors were taken on, and when nothing else of these can run."""

    # -- as time goes ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called."""
        now = self._loop.now
        due = self.fences.next_due - now
        return max(0.0, min(due, self._tick_at - now)) if self._is_used else max(0.0, due)

    @property
    def _is_used(self) -> bool:
        return bool(self.leases.hosted or self._held_starts)

    def serve(self) -> None:
        """Renew what is due, and let go of what has waited long enough: before any message."""
        now = self._loop.now
        self.leases.own_until = self._membership.lease_until
        self.fences.tick(now)
        if now >= self._tick_at and self._is_used:
            self._tick_at = now + _TICK_S
            self.leases.tick(now)
            self._write_ends()
            self._note_suspension(now)
        self._perform()
        if self._held_starts and self.may_run(self._node):
            starts, self._held_starts = self._held_starts, {}
            self._dispatcher.commands.extend(starts.values())

    def _perform(self) -> None:
        fences, members = self.fences, self._members
        for line in self.leases.outbox.take():
            if line.peer in members:
                members.send(line.peer, line.kind, *line.fields)
        over, fences.commands = fences.commands, []
        for each in over:
            if isinstance(each, FreeName):
                self._free_name(each.actor)
            else:
                self._dispatcher.stopped(each.worker)

    def _write_ends(self) -> None:
        for home, slot in self._slots.items():
            self.table.set_end(slot, self.leases.until(home))

    def _note_suspension(self, now: float) -> None:
        if now >= self.leases.own_until:
            if self._suspended_since is None:
                self._suspended_since = now
                print("the lease of this node is over: its actors stand still", flush=True)
        elif self._suspended_since is not None:
            lasted_s = now - self._suspended_since
            self._suspended_since = None
            print(f"the lease stands again: actors go on after {lasted_s:.1f} s", flush=True)

    def may_run(self, home: NodeId) -> bool:
        """Return whether actors of a home may run here now."""
        return self._loop.now < self.leases.until(home)

    # -- workers of this node --------------------------------------------------------------------

    def lent(self, worker: ProcessId, home: NodeId) -> None:
        """A worker of ours is to host an actor of another node's."""
        self._host(worker, home)
        self._perform()

    def _host(self, worker: ProcessId, home: NodeId) -> None:
        leases = self.leases
        if leases.hosted.get(worker) == home:
            return
        leases.hosts(worker, home, self._loop.now)
        slot = self._slots.get(home)
        if slot is None:
            free = set(range(_UNGUARDED + 1, SLOTS)) - set(self._slots.values())
            if not free:
                print(f"worker {worker.hex()} ends: {SLOTS} homes have actors here", flush=True)
                self._workers.kill(worker)
                return
            slot = self._slots[home] = min(free)
        self.table.set_end(slot, leases.until(home))
        self._workers.guard(worker, slot, self.table)

    def worker_gone(self, worker: ProcessId) -> None:
        """A worker of ours is dead, or hosts nothing any more."""
        self._held_mail.pop(worker, None)
        home = self.leases.hosted.get(worker)
        self.leases.worker_gone(worker)
        if home is not None and home not in self.leases.hosted.values():
            self._slots.pop(home, None)

    def rehost(self, worker: ProcessId, home: NodeId) -> None:
        """The actor in a worker of ours has another home: it runs on under a lease of that one."""
        self.worker_gone(worker)
        self._host(worker, home)
        self._perform()

    def given_back(self, worker: ProcessId) -> None:
        """A worker that was lent for an actor is free again: it never had it."""
        if worker in self.leases.hosted:
            self.worker_gone(worker)
            self._workers.guard(worker, _UNGUARDED, self.table)

    def take_mail(self, worker: ProcessId, header: bytes, payloads: list[bytes]) -> bool:
        """Keep what a home tells a worker that may not run yet; False: let it have it."""
        home = self.leases.hosted.get(worker)
        if home is None or (worker not in self._held_mail and self.may_run(home)):
            return False
        held = self._held_mail.setdefault(worker, [])
        held.append((header, payloads))
        if len(held) > _HELD_MAIL_MAX:
            print(f"worker {worker.hex()} ends: its home does not renew its lease", flush=True)
            self._workers.kill(worker)
        return True

    def _pass_on_mail(self, home: NodeId) -> None:
        for worker in [each for each in self._held_mail if self.leases.hosted[each] == home]:
            for header, payloads in self._held_mail.pop(worker):
                self._peers.send(worker, header, payloads)

    # -- actors of this node ---------------------------------------------------------------------

    def starts(self, command: Start) -> bool:
        """An actor of ours is to start; False: not before our own lease stands again."""
        actor = self._dispatcher.actors[command.actor]
        worker = actor.worker
        assert worker is not None
        if not self.may_run(self._node):
            self._held_starts[command.actor] = command
            return False
        if actor.is_served:
            return True  # No lease: nobody stops the program that it lives in.
        if node_of(worker) == self._node:
            self._host(worker, self._node)
        else:
            self.fences.started(command.actor, worker, is_shared=actor.shared)
        return True

    def inherit(self, home: NodeId, actors: Iterable[ActorId]) -> None:
        """Actors of a dead home are this node's now: where they were they may run for a moment.

        The leases that the home gave, and its own, end with the one it had of the GCS.
        """
        for actor in actors:
            self.fences.started(actor, home, is_shared=False)
        self.fences.lost(home, self._membership.dead_leases_end_at, self._loop.now)

    def adopt(self, actor: ActorId, worker: ProcessId) -> None:
        """An actor of a dead home lives on in its worker, under a lease of this node."""
        host, now = node_of(worker), self._loop.now
        if host == self._node:
            self.rehost(worker, self._node)
            return
        self.fences.started(actor, worker, is_shared=False)
        # The former home may have started another incarnation, which stops only with its lease.
        lent_until = self.leases.extends(host, now)
        self._settled_at[worker] = max(lent_until, self._membership.dead_leases_end_at)

    def is_settled(self, worker: ProcessId) -> bool:
        """Return whether no other life than the one in this worker may run of its actor."""
        return self._loop.now >= self._settled_at.get(worker, 0.0)

    def borrowed_lost(self, worker: ProcessId) -> None:
        """The node of a borrowed worker is out of reach."""
        until = max(self._settled_at.pop(worker, 0.0), self.leases.stands_still_at(node_of(worker)))
        self.fences.lost(worker, until, self._loop.now)

    def borrowed_died(self, worker: ProcessId) -> None:
        """Its node says that a borrowed worker is dead."""
        self.fences.lost(worker, self._settled_at.pop(worker, 0.0), self._loop.now)

    def died(self, actor: ActorId) -> bool:
        """An actor of ours is dead; returns whether its name is free now."""
        self._held_starts.pop(actor, None)
        return self.fences.ended(actor)

    # -- what other nodes say --------------------------------------------------------------------

    def renew(self, host: NodeId, stamp: float) -> None:
        """HOST_RENEW."""
        self.leases.renew(host, stamp, self._loop.now)
        self._perform()

    def renewed(self, home: NodeId, stamp: float, lease_s: float) -> None:
        """HOST_RENEWED."""
        self.leases.granted(home, stamp, lease_s, self._loop.now)
        slot = self._slots.get(home)
        if slot is not None:
            self.table.set_end(slot, self.leases.until(home))
        if self._held_mail and self.may_run(home):
            self._pass_on_mail(home)

    def hosts_ended(self, host: NodeId) -> None:
        """HOSTS_ENDED: nothing runs there any more."""
        self.leases.promised_until.pop(host, None)

    def close(self, *, all_ended: bool) -> None:
        """The workers of this node are dead (all_ended), or told to die."""
        for member in self._members if all_ended else ():
            self._members.send(member, peer_messages.HOSTS_ENDED)
        self.table.close()
