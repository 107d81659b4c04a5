"""Assigns actors with isolation="shared" to workers.

Each kind of actor gets a few workers, which are filled round robin. Actors with a journal do not
share a worker with actors that have none, and they restart on the node that has their journal.
"""

from collections.abc import Callable

from msgspec import Struct

from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of

from ..processes.jobs import Environment, job_of


class SharedWorkerKind(Struct, frozen=True):
    """The properties that actors must have in common to share a worker."""

    env: Environment
    """The job and the environment variables."""
    is_journaled: bool
    """Journaled actors must find their process as they left it, so no other actor may run in it."""
    node: NodeId = b""
    """For a worker, its node. For an actor, the node that it requires, or b"" for any node."""

    def accepts(self, actor: SharedWorkerKind) -> bool:
        """Return whether an actor of the given kind may join a worker of this kind."""
        matches = self.env == actor.env and self.is_journaled == actor.is_journaled
        return matches and actor.node in (b"", self.node)


class SharedWorkers:
    """The shared workers of one node's actors.

    Args:
        count_max: the number of workers for each kind.
        request_worker: requests a worker under the id of an actor.
    """

    def __init__(
        self, count_max: int, request_worker: Callable[[ActorId, SharedWorkerKind], None]
    ) -> None:
        self.count_max = max(1, count_max)
        self._request_worker = request_worker
        self.kinds: dict[ProcessId, SharedWorkerKind] = {}
        """The kind of each worker."""
        self.requested: dict[ActorId, SharedWorkerKind] = {}
        """The pending worker requests, by the actor whose id each one bears."""
        self.waiting: dict[ActorId, SharedWorkerKind] = {}
        self._next = 0

    def assign(self, actor: ActorId, kind: SharedWorkerKind) -> ProcessId | None:
        """Return the worker for an actor, or None if the actor must wait for a new one."""
        workers = [
            worker for worker, worker_kind in self.kinds.items() if worker_kind.accepts(kind)
        ]
        requested = sum(worker_kind.accepts(kind) for worker_kind in self.requested.values())
        # The actor id identifies the request, so each actor can have only one.
        if len(workers) + requested < self.count_max and actor not in self.requested:
            self.requested[actor] = self.waiting[actor] = kind
            self._request_worker(actor, kind)
            return None
        if not workers:
            self.waiting[actor] = kind
            return None
        self._next += 1
        return workers[self._next % len(workers)]

    def worker_assigned(self, requester: ActorId, worker: ProcessId) -> list[ActorId] | None:
        """Add the worker for a request, and return the actors that join it now.

        The requesting actor may have joined another worker meanwhile. Returns None if the request
        was not for a shared worker.
        """
        kind = self.requested.pop(requester, None)
        if kind is None:
            return None
        kind = SharedWorkerKind(kind.env, kind.is_journaled, node_of(worker))
        self.kinds[worker] = kind
        joining = [actor for actor, actor_kind in self.waiting.items() if kind.accepts(actor_kind)]
        for actor in joining:
            del self.waiting[actor]
        return joining

    def request_failed(self, requester: ActorId) -> list[ActorId] | None:
        """Drop a failed request, and return the actors that must look for a worker again.

        All waiting actors relied on the request, even if the requesting actor is gone. Returns None
        if the request was not for a shared worker.
        """
        if self.requested.pop(requester, None) is None:
            return None
        retrying = [actor for actor in self.waiting if actor not in self.requested]
        for actor in retrying:
            del self.waiting[actor]
        return retrying

    def actor_died(self, actor: ActorId) -> bool:
        """Stop an actor's wait. Return whether other actors rely on a request under its id."""
        self.waiting.pop(actor, None)
        return actor in self.requested

    def without_job(self, jobs: set[str]) -> list[ProcessId]:
        """Return the workers that belong to none of these jobs."""
        return [worker for worker, kind in self.kinds.items() if job_of(kind.env) not in jobs]
