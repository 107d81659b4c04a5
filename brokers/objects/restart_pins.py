"""Keeps a crashed actor's object references alive until the actor has restarted or is dead.

The state of a recoverable actor may contain the only references to some objects. The references of
its dead worker are therefore released only after every such actor of that worker has restarted or
been declared dead. The worker's pending objects fail at once, because the next incarnation submits
their tasks again.

The arguments of an actor's constructor are pinned here too, so that they outlive its creator.

An actor without a journal hands its state over to an upgrade as objects. If another node owns the
actor, the worker's node pins them until the next incarnation has started here, or until the owner
node acknowledges them: it reports the actor as dead, or as placed elsewhere. That report follows
the owner node's own pins through the borrow barrier.
"""

from collections.abc import Callable

from zray.protocol import knobs, messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, node_of, owner_of
from zray.protocol.rows import ActorStatus
from zray.protocol.specs import ActorSpec

from .directory import ObjectDirectory
from .types import RESTART_HOLDER

_ENDED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The ended actors of other nodes that are remembered. If the worker of an older one has left a
journal, journal_gc.py deletes it and releases the pins."""


class RestartPins:
    """The references that one node keeps for actors that may restart."""

    def __init__(self, objects: ObjectDirectory) -> None:
        self._objects = objects
        self._dead_workers: dict[ActorId, list[ProcessId]] = {}
        self._journal_objects: dict[ActorId, list[ObjectId]] = {}
        """The objects named in the journal of each actor whose node was lost."""
        self._pending_restarts: dict[ProcessId, int] = {}
        """For each dead worker, the number of its actors that have not restarted yet."""
        self._arguments: dict[ActorId, list[ObjectId]] = {}
        self._handovers: dict[ActorId, messages.ReloadActor] = {}
        self.remote_durable: set[ActorId] = set()
        """The durable actors of other nodes that run here. Their journals may be anywhere."""
        self.remote_ended: dict[ActorId, None] = {}
        """The actors of other nodes that have ended last. Their workers may not have died yet."""

    def remote_actor_starts(self, actor: ActorId, *, is_durable: bool) -> None:
        self.remote_ended.pop(actor, None)
        if is_durable:
            self.remote_durable.add(actor)

    def remote_actor_ended(self, actor: ActorId) -> None:
        self.remote_durable.discard(actor)
        self.remote_ended[actor] = None
        if len(self.remote_ended) > _ENDED_MAX:
            knobs.reached("_ENDED_MAX")
            del self.remote_ended[next(iter(self.remote_ended))]
        self.release(actor)

    def pin_arguments(self, actor: ActorId, spec: ActorSpec) -> None:
        """Reference the objects that an actor's constructor needs, until unpin_arguments()."""
        if pins := spec.pins:
            self._arguments[actor] = pins
            self._objects.add_refs(RESTART_HOLDER, pins)
            if spec.max_restarts and spec.is_lasting:
                self._objects.replication.replicate(pins)  # It may restart after this node is lost.

    def unpin_arguments(self, actor: ActorId) -> list[tuple[ObjectId, int]]:
        """Return the references to release for an actor that will not start again."""
        return [(object_id, 1) for object_id in self._arguments.pop(actor, ())]

    def worker_died(self, process: ProcessId, actors: list[ActorId]) -> None:
        """Keep the references of a dead worker whose actors will restart."""
        objects = self._objects
        self._pending_restarts[process] = len(actors)
        for actor in actors:
            self._dead_workers.setdefault(actor, []).append(process)
        for object_id, entry in list(objects.entries.items()):
            entry.pinned.discard(process)
            has_waited = entry.waiters.pop(process, None) is not None
            is_owned = owner_of(object_id) == process and not objects.is_foreign(object_id)
            if is_owned and entry.outcome is None:
                objects.share(process, object_id, objects.owner_died_outcome, [], first=False)
            if has_waited:
                objects._drop_if_unreferenced(object_id, entry)

    def awaited_actors(self) -> list[ActorId]:
        """Return the actors for which a dead worker's references are kept."""
        return [*self._dead_workers]

    def pin_journal_objects(self, actor: ActorId, objects: list[ObjectId]) -> None:
        """Reference the objects in the journal of an actor whose executing node was lost."""
        self._journal_objects.setdefault(actor, []).extend(objects)
        self._objects.add_refs(RESTART_HOLDER, objects)

    def pin_handover(self, reload: messages.ReloadActor) -> None:
        """Reference the state that a local worker hands over for an actor of another node."""
        self._objects.add_refs(RESTART_HOLDER, reload.pins)
        self._release_handover(reload.actor)
        self._handovers[reload.actor] = reload

    def _release_handover(self, actor: ActorId) -> None:
        if (reload := self._handovers.pop(actor, None)) is not None:
            self._objects.release(RESTART_HOLDER, [(each, 1) for each in reload.pins], [])

    def on_states(self, states: list[ActorStatus]) -> None:
        """Handle the ACTOR_STATE of actors that this node watches itself."""
        for each in states:
            has_moved = each.process is not None and node_of(each.process) != self._objects.node_id
            if has_moved or each.state == "DEAD":
                self._release_handover(each.actor)

    def on_actors_started(self, message: messages.ActorStarted) -> None:
        """Handle ACTOR_STARTED for actors that other nodes own."""
        for actor, incarnation, _error in message.started:
            reload = self._handovers.get(actor)
            if reload is None or incarnation > reload.incarnation:  # RPCs overtake messages.
                self.release(actor)

    def release_ownerless(self, owner_node_of: Callable[[ActorId], NodeId | None]) -> None:
        """Release the pins of the actors that have no owner node (b"") and so cannot restart."""
        for actor in [
            each
            for each in (*self._dead_workers, *self._journal_objects, *self.remote_durable)
            if owner_node_of(each) == b""
        ]:
            self.remote_durable.discard(actor)
            self.release(actor)

    def release(self, actor: ActorId) -> None:
        """Release the pins of an actor that has restarted or is dead."""
        self._release_handover(actor)
        held = self._journal_objects.pop(actor, ())
        if held:
            self._objects.release(RESTART_HOLDER, [(object_id, 1) for object_id in held], [])
        for process in self._dead_workers.pop(actor, ()):
            self._pending_restarts[process] -= 1
            if not self._pending_restarts[process]:
                del self._pending_restarts[process]
                self._objects.process_died(process)
