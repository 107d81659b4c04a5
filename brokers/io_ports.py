"""What of a node reaches out of its process, by name: who makes a node opens it and hands it in.

What    Outside is what each node has, Ways what one among others has besides. node_process.py opens
        the real ones; tests/sim has a world of its own.
Never   does anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from zray._records import define

if TYPE_CHECKING:
    from zray.host.resources import NodeResources
    from zray.net.node_sockets import Context, Inbox, Peers
    from zray.net.peer_dealers import Links
    from zray.net.peer_router import LinkInbox
    from zray.net.relay_sender import Deliveries
    from zray.net.unix_stream import Listener
    from zray.protocol.ids import NodeId
    from zray.store.segment import Segment

    from .lineage.local_tables import Catalog
    from .objects.spill import SpillStore
    from .objects.spill_thread import SpillThread
    from .processes.log_rotation import OutputLog
    from .processes.loop import Loop
    from .processes.worker_pool import Workers
    from .transfer.io_thread import Bulk


@define
class Outside:
    """Of one node, which closes it."""

    process: NodeId
    secret: bytes
    """Known to the processes of this node alone: by it they believe each other."""
    random_bytes: Callable[[int], bytes]
    clock: Callable[[], float]
    """The time of day, as time.time() has it."""
    resources: NodeResources
    loop: Loop
    context: Context
    """Of the sockets of inbox and peers."""
    inbox: Inbox
    peers: Peers
    """The mailboxes of this node's processes."""
    listener: Listener
    """Where they connect."""
    workers: Workers
    segment: Segment
    spill: SpillStore
    spill_thread: SpillThread
    catalog: Catalog
    output_log: OutputLog | None
    """None: nobody reads it when the node is gone."""


@define
class Ways:
    """Between one node and the others; Cluster closes them."""

    context: Context
    """Of the sockets of the inbox and the links."""
    inbox: LinkInbox
    links: Links
    deliveries: Deliveries
    """To processes of this node, of what those of others say to them."""
    bulk: Bulk
    bulk_address: str
    """Where others reach the bulk port."""
