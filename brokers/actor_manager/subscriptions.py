"""Who of this node watches actors of others, and what it is told of them.

What    The home of an actor tells this node where it lives (ACTOR_STATE), and that a worker which
        hosted it has died (PROCESS_DIED). ActorWatchers passes that on to each process that has
        asked. When a home is gone its successor is asked; without one its actors are dead. Where
        only this node has no link to an actor's host, its callers have no place to call until there
        is one.
Never   watches an actor of this node: the dispatcher knows who does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from zray.protocol import messages
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of

from ..peers.members import Members
from ..processes.registry import Processes
from ..processes.sender import Post
from .death_notices import of_death, tell_states
from .manager import Death


class ActorWatchers:
    """The processes of one node that watch actors of others.

    Args:
        members: the other nodes.
        post: the ways to the processes of this one.
        processes: those that are connected.
        home: returns who has the books of an actor; b"": nobody; None: that is not known yet.
        watch_here: called with a process and an actor whose books are this node's by now.
    """

    def __init__(
        self,
        members: Members,
        post: Post,
        processes: Processes,
        *,
        home: Callable[[ActorId], NodeId | None],
        watch_here: Callable[[ProcessId, ActorId], None],
    ) -> None:
        self._members = members
        self._post = post
        self._processes = processes
        self._home = home
        self._watch_here = watch_here
        self._asked: dict[ActorId, NodeId] = {}
        """Of the watched actors: who tells of each."""
        self.homeless: set[ActorId] = set()
        """Of the watched actors: those of which nobody tells at present."""
        self.by_actor: dict[ActorId, set[ProcessId]] = {}
        self.by_place: dict[tuple[NodeId, ProcessId], set[ProcessId]] = {}
        """By home and worker: who was told by that home that an actor lives in that worker."""
        self._host: dict[ActorId, NodeId] = {}
        """Of the watched actors: the node where each lives, as its home has said last."""

    def watch(self, process: ProcessId, actor: ActorId) -> None:
        """A process wants to know where an actor lives."""
        self.by_actor.setdefault(actor, set()).add(process)
        self._ask(actor, "the node that made it is not there")

    def _ask(self, actor: ActorId, cause: str) -> None:
        """Have the home of an actor tell of it; where nobody has its books it is dead."""
        home = self._home(actor)
        if home is None:
            self.homeless.add(actor)
            self._asked.pop(actor, None)
            return
        self.homeless.discard(actor)
        if home == b"":
            self._tell_dead(actor, sorted(self._forget(actor)), cause)
        elif home in self._members:
            self._asked[actor] = home
            self._members.send(home, messages.WATCH_ACTOR, actor)
        else:
            for process in sorted(self._forget(actor)):
                self._watch_here(process, actor)

    def _forget(self, actor: ActorId) -> set[ProcessId]:
        self._host.pop(actor, None)
        self._asked.pop(actor, None)
        self.homeless.discard(actor)
        return self.by_actor.pop(actor, set())

    def look(self) -> None:
        """Others may have the books of lost homes by now, or nobody will; a few times a second."""
        for actor in sorted(self.homeless):
            self._ask(actor, "its home is dead, and nobody has taken it over")

    def heard(self, rows: list[list[Any]]) -> None:
        """ACTOR_STATE: a home says where its actors live."""
        for row in rows:
            actor, state, worker, _endpoint, incarnation, cause, begun = row
            endpoint = None
            if worker is not None:
                own = self._processes.by_id.get(worker)
                if own is not None:
                    endpoint = own.details["endpoint"]
                elif node_of(worker) in self._members:
                    endpoint = ""
                if actor in self.by_actor:
                    self._host[actor] = node_of(worker)
            for process in sorted(self.by_actor.get(actor, ())):
                if worker is not None:
                    home = self._asked.get(actor, node_of(actor))
                    self.by_place.setdefault((home, worker), set()).add(process)
                last = begun.get(process, 0) if type(begun) is dict else begun
                place = (state, worker, endpoint, incarnation)
                tell_states(self._post, process, [[actor, *place, cause, last]])
            if state == "DEAD":
                self._forget(actor)

    def node_joined(self, node: NodeId) -> None:
        """A node can be reached, perhaps again: ask where the actors live that were there."""
        for actor in [each for each, host in self._host.items() if host == node]:
            self._ask(actor, "its home is gone")
        self.look()

    def worker_died(self, sender: NodeId, worker: ProcessId, reason: str) -> None:
        """PROCESS_DIED: its own node knows, and who has borrowed it.

        The latter tells those who know of it by an actor whose home is there.
        """
        if node_of(worker) == sender:
            places = [(node, each) for node, each in self.by_place if each == worker]
        else:
            places = [each for each in ((sender, worker),) if each in self.by_place]
        told: set[ProcessId] = set()
        for place in places:
            told |= self.by_place.pop(place)
        for process in sorted(told):
            self._post.send(process, messages.PROCESS_DIED, worker, reason)

    def node_lost(self, node: NodeId, cause: str) -> None:
        """A node is gone: the workers there are dead, and the actors whose home it was."""
        for worker in sorted({each for _home, each in self.by_place if node_of(each) == node}):
            self.worker_died(node, worker, cause)
        for actor in sorted(actor for actor, home in self._asked.items() if home == node):
            self._ask(actor, cause)
        # Nobody else says when the workers of those actors end.
        self.by_place = {place: who for place, who in self.by_place.items() if place[0] != node}

    def process_left(self, process: ProcessId) -> None:
        """A process of this node is gone."""
        for watching in (*self.by_actor.values(), *self.by_place.values()):
            watching.discard(process)

    def _tell_dead(self, actor: ActorId, processes: Iterable[ProcessId], cause: str) -> None:
        died = Death(cause, "", "", 0, crashed=False)
        row = [actor, "DEAD", None, None, 1 << 30, of_death(actor, died), None]
        for process in processes:
            self._post.send(process, messages.ACTOR_STATE, [row])
