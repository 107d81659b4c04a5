"""Workers that many actors share: which one an actor enters, and when there is to be one more.

What    SharedHosts has a few workers for each kind of actor, and lets actors take turns over them.
        Those with a journal have workers of their own, and begin each life on the node that has it.
Never   starts an actor, or asks the scheduler for a worker: the dispatcher does.
"""

from __future__ import annotations

from collections.abc import Callable

from zray._records import frozen
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of

from ..processes.jobs import Environment, job_of


@frozen
class HostKind:
    """What actors that share a worker have in common."""

    env: Environment
    """Job and variables."""
    is_journaled: bool
    """They find their process as they have left it, so nothing else may run there."""
    node: NodeId = b""
    """Where the worker is; of an actor, where it has to be, b"" for anywhere."""

    def takes(self, actor: HostKind) -> bool:
        """Return whether an actor of that kind may enter."""
        alike = self.env == actor.env and self.is_journaled == actor.is_journaled
        return alike and actor.node in (b"", self.node)


class SharedHosts:
    """Those of one node's actors.

    Args:
        count_max: workers for actors of one kind.
        claim: asks for a worker, in the name of an actor.
    """

    def __init__(self, count_max: int, claim: Callable[[ActorId, HostKind], None]) -> None:
        self.count_max = max(1, count_max)
        self._claim = claim
        self.kinds: dict[ProcessId, HostKind] = {}
        """By worker."""
        self.claimed: dict[ActorId, HostKind] = {}
        """By the actor in whose name one more is claimed."""
        self.waiting: dict[ActorId, HostKind] = {}
        self._next = 0

    def seek(self, actor: ActorId, kind: HostKind) -> ProcessId | None:
        """Return the worker that an actor is to enter; None: it waits for one."""
        hosts = [host for host, its in self.kinds.items() if its.takes(kind)]
        claimed = sum(its.takes(kind) for its in self.claimed.values())
        # One claim an actor: it names it.
        if len(hosts) + claimed < self.count_max and actor not in self.claimed:
            self.claimed[actor] = self.waiting[actor] = kind
            self._claim(actor, kind)
            return None
        if not hosts:
            self.waiting[actor] = kind
            return None
        self._next += 1
        return hosts[self._next % len(hosts)]

    def arrived(self, claimant: ActorId, worker: ProcessId) -> list[ActorId] | None:
        """A claim is served: return who enters that worker now; None: it was for no host.

        Who has claimed it may have entered another one before.
        """
        kind = self.claimed.pop(claimant, None)
        if kind is None:
            return None
        kind = HostKind(kind.env, kind.is_journaled, node_of(worker))
        self.kinds[worker] = kind
        enter = [actor for actor, its in self.waiting.items() if kind.takes(its)]
        for actor in enter:
            del self.waiting[actor]
        return enter

    def claim_lost(self, claimant: ActorId) -> list[ActorId] | None:
        """No worker comes: return who is to seek again; None: the claim was for no host.

        It would have served all who wait, even if who has claimed it is gone.
        """
        if self.claimed.pop(claimant, None) is None:
            return None
        again = [actor for actor in self.waiting if actor not in self.claimed]
        for actor in again:
            del self.waiting[actor]
        return again

    def ended(self, actor: ActorId) -> bool:
        """An actor waits no more; returns whether others count on a claim in its name."""
        self.waiting.pop(actor, None)
        return actor in self.claimed

    def without_job(self, jobs: set[str]) -> list[ProcessId]:
        """Return the workers whose job is none of these."""
        return [worker for worker, kind in self.kinds.items() if job_of(kind.env) not in jobs]
