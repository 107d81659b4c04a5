"""The I/O resources that are injected into Node and Cluster.

node_process.py opens the real ones, and tests/sim supplies simulated ones.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from zray.host.resources import NodeResources
    from zray.journal.journal_store import JournalStore
    from zray.net.link_port import LinkPort
    from zray.net.node_sockets import Context, NodeRouter, ProcessDealers
    from zray.net.peer_inbox import PeerInbox
    from zray.net.peer_links import PeerLinks
    from zray.net.relay_sender import RelaySender
    from zray.net.unix_stream import Listener
    from zray.protocol.ids import NodeId
    from zray.store.segment import Segment

    from .failover.lost_jobs import Restart
    from .lineage.local_tables import LocalTables
    from .objects.spill import SpillStore
    from .objects.spill_thread import SpillThread
    from .processes.log_rotation import OutputLog
    from .processes.loop import Loop
    from .processes.worker_pool import WorkerPool
    from .transfer.io_thread import TransferThread


class NodeIO(Struct):
    """The sockets, memory, files and clocks of one node. Node closes them."""

    node_id: NodeId
    secret: bytes
    """The key with which this node's processes authenticate each other. Only they know it."""
    random_bytes: Callable[[int], bytes]
    clock: Callable[[], float]
    """Returns the wall-clock time, like time.time()."""
    resources: NodeResources
    loop: Loop
    context: Context
    """The ZeroMQ context of `inbox` and `peers`."""
    inbox: NodeRouter
    peers: ProcessDealers
    """The sockets to the transports of this node's processes."""
    listener: Listener
    """The unix socket that processes connect to."""
    open_workers: Callable[..., WorkerPool]
    """Takes the three callbacks of WorkerPool."""
    segment: Segment
    spill: SpillStore
    spill_thread: SpillThread
    local_tables: LocalTables
    output_log: OutputLog | None
    """None on a simulated node."""
    journal_store: JournalStore | None = None
    """None if the node retains no journals."""
    restart_jobs: Restart | None = None
    """None if the node restarts no detached jobs."""


class ClusterIO(Struct):
    """The sockets and threads for talking to other nodes. Cluster closes them."""

    context: Context
    """The ZeroMQ context of `inbox` and `links`."""
    inbox: PeerInbox
    links: PeerLinks
    deliveries: RelaySender
    """The streams that deliver relayed messages to local processes."""
    bulk: TransferThread
    bulk_address: str
    """The address at which other nodes reach the object transfer port."""
    has_room_for_peer: Callable[[], bool]
    """Returns whether the process has the descriptors for one more peer."""
    link_port: LinkPort | None = None
    """None if the node's processes get no direct links."""
