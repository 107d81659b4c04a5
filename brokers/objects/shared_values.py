"""Writes a medium value that its owner shares into the object store.

The owner has received the value in a reply (zray/session/eager_results.py). In the store it is an
ordinary object: workers map it, other nodes pull it, and the node can spill it.
"""

from zray.protocol import outcome
from zray.protocol.ids import ObjectId

from .allocator import Extent
from .store import Store


def store_shared_value(store: Store, object_id: ObjectId, value: bytes, now: float) -> None:
    """Give an entry its value. If neither memory nor disk has space, the value stays inline."""
    directory = store.directory

    def allocated(extent: Extent | None, _error: Exception | None) -> None:
        if extent is not None and store.fill(directory.node_id, extent, len(value), value):
            directory.value_shared(object_id, value, extent.offset)
        else:
            directory.value_shared(object_id, value, -1)

    store.allocate(directory.node_id, len(value), now, allocated)


def store_recovered_value(store: Store, object_id: ObjectId, value: bytes) -> None:
    """Give a lost entry its value from a dead node's lineage, without waiting for space."""
    directory = store.directory
    extent = store.lease_now(directory.node_id, len(value)) if outcome.is_medium(value) else None
    if extent is not None and store.fill(directory.node_id, extent, len(value), value):
        directory.value_shared(object_id, value, extent.offset)
    else:
        directory.ownership.set_inline_value(object_id, value)
