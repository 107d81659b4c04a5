"""Fate sharing with actors: ends the actors, groups and workers that belong to a dead actor.

A detached actor owns what it creates, as a driver does (brokers/processes/jobs.py). That may be on
any node, so each node watches the owners of its own work. A watch follows the owner through a
failover of its node, and also reports an owner that had died before the watch began.
"""

from typing import TYPE_CHECKING

from zray.protocol.ids import ActorId

from ..processes.jobs import SHARED_WORKER, ends_with, is_actor_id
from ..processes.loop import SWEEP_S
from ..processes.registry import Process
from .process_death import end_owned_work

if TYPE_CHECKING:
    from ..node import Node


class FateSharing:
    """The actors that own work on one node."""

    def __init__(self, node: Node) -> None:
        self._node, self._scheduler, self._actor_manager = node, node.scheduler, node.actor_manager
        self._watched: set[ActorId] = set()
        node.loop.call_every(SWEEP_S, self.tick)

    def owner_of(self, process: Process, creator: ActorId = b"") -> str:
        """Return the owner of what a process creates, in hex, and watch that owner.

        Args:
            process: a driver or a worker of this node.
            creator: the actor that runs there. It is needed only where actors share the worker.
        """
        worker = self._scheduler.workers.get(process.process_id)
        owner = process.process_id.hex() if worker is None else ends_with(worker.env)
        if owner == SHARED_WORKER:
            owner = (creator or process.process_id).hex()
        self.watch(owner)
        return owner

    def watch(self, owner: str) -> None:
        """Watch an owner if it is an actor. The end of a process is announced without a watch."""
        if not is_actor_id(owner) or (actor := bytes.fromhex(owner)) in self._watched:
            return
        self._watched.add(actor)
        if self._node.cluster is not None and actor not in self._actor_manager.actors:
            self._node.cluster.actor_subscriptions.watch(self._node.node_id, actor)

    def tick(self) -> None:
        """End the work of the owners that have died since the last tick."""
        # The subscriptions drop an actor when it dies, or when this node becomes its owner node.
        remote = (
            () if self._node.cluster is None else self._node.cluster.actor_subscriptions.by_actor
        )
        local = self._actor_manager.actors
        dead = [each for each in self._watched if each not in local and each not in remote]
        for actor in sorted(dead):
            self._watched.remove(actor)
            end_owned_work(self._node, actor.hex())
