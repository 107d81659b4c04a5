"""Garbage collection of the journals in a node's directory.

A journal outlives its actor if the notice of the actor's death does not reach this node: the owner
node died, a link was down, or this node ran an earlier incarnation or was an earlier successor. The
collector goes through the journals a few at a time and asks each actor's owner node whether the
actor is dead.

An unreachable owner node is never a reason to delete a journal, which may be the last copy.
"""

from dataclasses import dataclass

from zray.errors import ActorUnavailableError
from zray.protocol import knobs
from zray.protocol.ids import ActorId

from ..actor_manager.manager import ActorManager
from ..actor_manager.remote_actors import RemoteActors
from ..objects.restart_pins import RestartPins
from ..peers.members import LocalNode
from ..peers.successors import Successors
from ..processes.loop import SWEEP_S
from .journal_replication import JournalReplication

ROUND_S = 2.0
"""The pause between two passes over the directory."""

_BATCH = knobs.waits(25, tiny=1)
"""The number of journals checked at once, so that thousands of them cause no burst of requests."""


@dataclass(eq=False)
class JournalCollector:
    """The journal collector of one node."""

    _local: LocalNode
    _successors: Successors
    _restart_pins: RestartPins
    _manager: ActorManager
    _remote_actors: RemoteActors
    _journals: JournalReplication

    def __post_init__(self) -> None:
        self._pending: set[ActorId] = set()
        self._local.loop.spawn(self._run())

    async def _run(self) -> None:
        loop = self._local.loop
        while True:
            await loop.sleep(ROUND_S)
            # A deletion of its state may have removed the journal of an actor that was moving.
            actors = {*self._journals.stored(), *self._restart_pins.awaited_actors()}
            for count, actor in enumerate(sorted(actors), 1):
                loop.spawn(self._collect(actor))
                if count % _BATCH == 0:
                    knobs.reached("_BATCH")
                    await loop.sleep(SWEEP_S)

    async def _collect(self, actor: ActorId) -> None:
        if await self._is_dead(actor):
            self._journals.on_actor_died(actor)
            self._restart_pins.release(actor)  # The journal made its worker keep them.

    async def _is_dead(self, actor: ActorId) -> bool:
        membership = self._local.membership
        if membership.is_dead(membership.owner_node_of(actor)):
            return True  # The owner node died without a successor.
        owner_node = self._successors.owner_node_of(actor)
        if owner_node == membership.own:
            return actor not in self._manager.actors
        if not owner_node or actor in self._pending:
            return False
        self._pending.add(actor)
        try:
            incarnations = await self._remote_actors.incarnations(owner_node, actor)
        except ActorUnavailableError:
            return False
        finally:
            self._pending.remove(actor)
        # A lost link to the owner node is also reported as "dead", and proves nothing.
        return not incarnations and self._successors.owner_node_of(actor) == owner_node
