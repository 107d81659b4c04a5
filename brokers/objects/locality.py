"""Data locality: the sizes and locations of a task's inputs.

The scheduler uses them to estimate how long each node would need to fetch the missing inputs.
"""

from collections.abc import Iterable

from zray.protocol.ids import NodeId, ObjectId

from ..resources.node_selection import Locality
from .directory import ObjectDirectory


def inputs_at(objects: ObjectDirectory, inputs: Iterable[ObjectId], local_node: NodeId) -> Locality:
    """Return the total size of these objects, and how many of those bytes each node has.

    An object that is listed twice counts once. An object of unknown size does not count.
    """
    total, by_node = 0, dict[bytes, int]()
    for object_id in dict.fromkeys(inputs):
        entry = objects.entries.get(object_id)
        if entry is None or entry.nbytes <= 0:
            continue
        total += entry.nbytes
        nodes = set(entry.locations)
        if entry.offset >= 0 or entry.file is not None:
            nodes.add(local_node)
        for node in nodes:
            by_node[node] = by_node.get(node, 0) + entry.nbytes
    return Locality(total, by_node)
