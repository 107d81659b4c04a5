"""What the last life of an actor had held stays until its next one has it.

What    An actor that comes back as it was has references in its state, to objects that nobody else
        may hold. So the holds of its dead worker go only when the next life has started, or the
        actor is dead; where several such actors shared the worker, when that is so of each. What
        that worker was to make is lost at once: its next life begins it anew.
        The constructor's arguments are pinned here too, so that they outlive the actor's creator.
Never   decides whether an actor has another life.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, owner_of
from zray.protocol.specs import ActorSpec

from .directory import ObjectDirectory
from .types import ESTATE


class Estates:
    """The holds of dead workers.

    Args:
        objects: where they are counted.
    """

    def __init__(self, objects: ObjectDirectory) -> None:
        self._objects = objects
        self._left: dict[ActorId, list[ProcessId]] = {}
        self._recorded: dict[ActorId, list[ObjectId]] = {}
        """What the journals of actors name that have lived on lost nodes."""
        self._heirs: dict[ProcessId, int] = {}
        """How many actors have not started."""
        self._arguments: dict[ActorId, list[ObjectId]] = {}

    def pin_arguments(self, actor: ActorId, details: ActorSpec) -> None:
        """Hold the objects that an actor's constructor needs, until unpin_arguments()."""
        if pins := details.get("pins"):
            self._arguments[actor] = pins
            self._objects.hold(ESTATE, pins)
            if details["restarts"] and (details["detached"] or details.get("survives") == "node"):
                self._objects.copies.replicate(pins)  # It may restart after this node is lost.

    def unpin_arguments(self, actor: ActorId) -> list[tuple[ObjectId, int]]:
        """Return the holds to release for an actor that will not start again."""
        return [(object_id, 1) for object_id in self._arguments.pop(actor, ())]

    def left(self, process: ProcessId, actors: list[ActorId]) -> None:
        """A worker is dead whose actors have another life."""
        objects = self._objects
        self._heirs[process] = len(actors)
        for actor in actors:
            self._left.setdefault(actor, []).append(process)
        for identity, entry in list(objects.entries.items()):
            entry.pinned.discard(process)
            entry.waiters.pop(process, None)
            is_its_own = owner_of(identity) == process and not objects.is_foreign(identity)
            if is_its_own and entry.outcome is None:
                objects.share(process, identity, objects.owner_died_outcome, [], first=False)

    def recorded(self, actor: ActorId, objects: list[ObjectId]) -> None:
        """The node that an actor has lived on is lost, and what its worker held there."""
        self._recorded.setdefault(actor, []).extend(objects)
        self._objects.hold(ESTATE, objects)

    def started(self, rows: list[list[Any]]) -> None:
        """ACTOR_STARTED, of actors whose homes are other nodes."""
        for actor, _incarnation, _error in rows:
            self.settled(actor)

    def look(self, home: Callable[[ActorId], NodeId | None]) -> None:
        """None of the actors whose books nobody has any more (b"") has another life."""
        for actor in [each for each in (*self._left, *self._recorded) if home(each) == b""]:
            self.settled(actor)

    def settled(self, actor: ActorId) -> None:
        """An actor has started, or is dead: what it needs it holds itself."""
        held = self._recorded.pop(actor, ())
        if held:
            self._objects.release(ESTATE, [(identity, 1) for identity in held], [])
        for process in self._left.pop(actor, ()):
            self._heirs[process] -= 1
            if not self._heirs[process]:
                del self._heirs[process]
                self._objects.process_died(process)
