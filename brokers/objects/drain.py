"""Moves the primary copies on a draining node to their owner nodes.

The draining node sends each owner node the objects that it stores for it, with their nested
references (EVACUATE). The owner node takes those references and pulls the value, and only then
releases the primary copy, so the object is referenced at every moment. The objects that the
draining node itself owns go to its successor instead (ownership_transfer.py).
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol.ids import NodeId, ObjectId

from .types import ObjectEntry, RemoveRemoteRef

if TYPE_CHECKING:
    from .directory import ObjectDirectory

EvacuationRow = tuple[ObjectId, list[ObjectId]]
"""An object and the references nested in its value."""


class Evacuation:
    """Both sides of the evacuation, for one directory."""

    def __init__(
        self, directory: ObjectDirectory, owner_node: Callable[[ObjectId], NodeId]
    ) -> None:
        self._owner_node = owner_node
        self._directory = directory
        self._draining: dict[ObjectId, set[NodeId]] = {}
        """The objects that are being pulled, with the draining nodes that store them until then."""

    def stored_for(self, nodes: set[NodeId]) -> dict[NodeId, list[EvacuationRow]]:
        """Return the objects that this node stores for these nodes, by owner node."""
        rows: dict[NodeId, list[EvacuationRow]] = {}
        for object_id, entry in self._directory.entries.items():
            owner_node = self._owner_node(object_id)
            if (
                owner_node in nodes
                and owner_node in entry.holders
                and self._directory.is_foreign(object_id)
            ):
                rows.setdefault(owner_node, []).append((object_id, list(entry.contained)))
        return rows

    def on_evacuate(self, node: NodeId, rows: list[EvacuationRow]) -> None:
        """Handle EVACUATE: pull the objects, then release the node's copies. Idempotent."""
        directory = self._directory
        for object_id, contained in rows:
            entry = directory.entries.get(object_id)
            if entry is None or node not in entry.primary_nodes:
                continue  # Already released.
            # The value of an earlier execution may have contained other references.
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.add_nested_refs(object_id, entry, missing)
            if not entry.primary_nodes[node] or entry.offset >= 0 or entry.file is not None:
                self._release_copy(object_id, entry, node)
            else:
                self._draining.setdefault(object_id, set()).add(node)
                directory.pull(object_id, entry)

    def arrived(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Release the draining nodes' copies of an object that is now in local memory."""
        for node in sorted(self._draining.pop(object_id, ())):
            if node in entry.primary_nodes:
                self._release_copy(object_id, entry, node)

    def dropped(self, object_id: ObjectId) -> None:
        """Forget an object that was dropped or could not be pulled."""
        self._draining.pop(object_id, None)

    def _release_copy(self, object_id: ObjectId, entry: ObjectEntry, node: NodeId) -> None:
        del entry.primary_nodes[node]
        entry.locations.pop(node, None)
        self._directory.commands.append(RemoveRemoteRef(node, object_id))
