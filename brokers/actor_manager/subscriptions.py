"""Relays the state of remote actors to the local processes that watch them.

This node subscribes at each actor's owner node, which sends the actor's location (ACTOR_STATE) and
the death of its worker (PROCESS_DIED). If the owner node dies, the subscription moves to its
successor. If there is no successor, the actor is reported as dead.

If only this node lacks a link to the executing node, its callers get no endpoint until the link is
back.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from zray.protocol import messages, peer_messages
from zray.protocol.end_reasons import NODE_LOST
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of

from ..peers.members import LocalNode
from ..peers.successors import Successors
from ..processes.registry import Processes
from ..processes.sender import ProcessSender
from .death_notices import death_row, send_states
from .manager import ActorManager, Death


@dataclass(eq=False)
class ActorSubscriptions:
    """The local processes that watch actors of other nodes."""

    _local: LocalNode
    _processes: Processes
    _sender: ProcessSender
    _successors: Successors
    _manager: ActorManager
    catch_up: Callable[[Callable[[], None]], None]
    """Brings the node table up to date and then calls back."""

    def __post_init__(self) -> None:
        self._subscribed_at: dict[ActorId, NodeId] = {}
        """The owner node at which each watched actor is subscribed."""
        self.awaiting_failover: set[ActorId] = set()
        """The watched actors whose owner node is currently unknown."""
        self.by_actor: dict[ActorId, set[ProcessId]] = {}
        self.by_place: dict[tuple[NodeId, ProcessId], set[ProcessId]] = {}
        """By (owner node, worker): the processes that this owner node has directed to this worker.
        """
        self._executing_nodes: dict[ActorId, NodeId] = {}
        """The executing node of each watched actor, as its owner node last reported it."""
        self._local.members.on(peer_messages.ActorState, self.on_actor_state)
        self._local.members.on(peer_messages.ProcessDied, self.on_process_died)

    def watch(self, process: ProcessId, actor: ActorId) -> None:
        """Subscribe a process to the state of a remote actor."""
        if self._local.membership.may_be_new_driver(node_of(actor)):
            # A handle may overtake its owner's row of the node table, and would look dead.
            self.catch_up(partial(self._watch, process, actor))
        else:
            self._watch(process, actor)

    def _watch(self, process: ProcessId, actor: ActorId) -> None:
        self.by_actor.setdefault(actor, set()).add(process)
        self._subscribe(actor, "the node that made it is not there")

    def _subscribe(self, actor: ActorId, cause: str) -> None:
        """Subscribe at the actor's owner node. If it has none, report the actor dead with
        `cause`."""
        owner_node = self._successors.owner_node_of(actor)
        if owner_node is None:
            self.awaiting_failover.add(actor)
            self._subscribed_at.pop(actor, None)
            self._local.membership.want_link(node_of(actor), self._local.loop.now)
            return
        self.awaiting_failover.discard(actor)
        if owner_node == b"":
            self._report_dead(actor, sorted(self._forget(actor)), cause)
        elif owner_node in self._local.members:
            self._subscribed_at[actor] = owner_node
            self._local.members.send(owner_node, peer_messages.WatchActor(actor))
        else:
            for process in sorted(self._forget(actor)):
                self._manager.watch(process, actor)

    def _forget(self, actor: ActorId) -> set[ProcessId]:
        self._executing_nodes.pop(actor, None)
        self._subscribed_at.pop(actor, None)
        self.awaiting_failover.discard(actor)
        return self.by_actor.pop(actor, set())

    def tick(self) -> None:
        """Retry the subscriptions that wait for a failover. Called a few times a second."""
        for actor in sorted(self.awaiting_failover):
            self._subscribe(actor, "its owner node is dead, and no node has taken it over")

    def on_actor_state(self, _owner_node: NodeId, message: peer_messages.ActorState) -> None:
        """Handle ACTOR_STATE from an owner node: forward each row to the actor's watchers."""
        for row in message.states:
            actor, worker, started = row.actor, row.process, row.started
            endpoint = None
            if worker is not None:
                local_worker = self._processes.by_id.get(worker)
                if local_worker is not None:
                    endpoint = local_worker.details["endpoint"]
                elif node_of(worker) in self._local.members:
                    endpoint = ""
                if actor in self.by_actor:
                    self._executing_nodes[actor] = node_of(worker)
            for process in sorted(self.by_actor.get(actor, ())):
                if worker is not None:
                    owner_node = self._subscribed_at.get(actor, node_of(actor))
                    self.by_place.setdefault((owner_node, worker), set()).add(process)
                last = started  # The node itself watches for the callers whose calls it keeps.
                if isinstance(started, dict) and process != node_of(process):
                    last = started.get(process, 0)
                send_states(self._sender, process, [replace(row, endpoint=endpoint, started=last)])
            if row.state == "DEAD":
                self._forget(actor)

    def node_joined(self, node: NodeId) -> None:
        """Refresh the state of the actors that run on a node that has become reachable."""
        for actor in [
            each for each, executing_node in self._executing_nodes.items() if executing_node == node
        ]:
            self._subscribe(actor, "its owner node is gone")
        self.tick()

    def on_process_died(self, peer: NodeId, message: peer_messages.ProcessDied) -> None:
        self.worker_died(peer, message.process, message.reason)

    def worker_died(self, sender: NodeId, worker: ProcessId, reason: str) -> None:
        """Handle PROCESS_DIED from the worker's own node, or from the node that had leased it.

        A report from the latter goes only to the watchers of actors that it owns.
        """
        if node_of(worker) == sender:
            places = [(node, each) for node, each in self.by_place if each == worker]
        else:
            places = [each for each in ((sender, worker),) if each in self.by_place]
        watchers: set[ProcessId] = set()
        for place in places:
            watchers |= self.by_place.pop(place)
        for process in sorted(watchers):
            self._sender.send(process, messages.ProcessDied(worker, reason))

    def node_lost(self, node: NodeId, cause: str) -> None:
        """Report the workers of a lost node as dead, and resubscribe to the actors that it
        owned."""
        for worker in sorted(
            {each for _owner_node, each in self.by_place if node_of(each) == node}
        ):
            self.worker_died(node, worker, cause)
        for actor in sorted(
            actor for actor, owner_node in self._subscribed_at.items() if owner_node == node
        ):
            self._subscribe(actor, cause)
        # No node will report the death of those actors' workers any more.
        self.by_place = {
            place: watchers for place, watchers in self.by_place.items() if place[0] != node
        }

    def process_left(self, process: ProcessId) -> None:
        """Remove a dead local process from all subscriptions."""
        for watching in (*self.by_actor.values(), *self.by_place.values()):
            watching.discard(process)

    def _report_dead(self, actor: ActorId, processes: Iterable[ProcessId], cause: str) -> None:
        row = death_row(actor, Death(cause, "", "", 0, crashed=False, reason=NODE_LOST))
        for process in processes:
            self._sender.send(process, messages.ActorState([row]))
