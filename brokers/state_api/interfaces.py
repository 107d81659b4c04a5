"""The components of a node that the query handlers read.

A value that changes, or that only a higher layer knows, is passed as a callable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray._records import define

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.peer_inbox import PeerInbox
    from zray.protocol.ids import NodeId
    from zray.protocol.roles import Role

    from ..actor_manager.journal_copies import JournalCopies
    from ..actor_manager.journal_replication import JournalReplication
    from ..actor_manager.manager import ActorManager
    from ..gcs_client.acl import AclSync
    from ..gcs_client.connection import GcsConnection
    from ..gcs_client.proxy import GcsProxy
    from ..gcs_client.shared_tables import SharedTables
    from ..lineage.local_tables import LocalTables
    from ..lineage.replicas import LineageReplicas
    from ..objects.directory import ObjectDirectory
    from ..objects.remote_objects import RemoteObjects
    from ..objects.store import Store
    from ..peers.acl_sync import KeyListSharing
    from ..peers.members import LostNode, Members
    from ..peers.membership import Membership
    from ..peers.rejections import Rejections
    from ..placement_groups.manager import PlacementGroupManager
    from ..processes.log_forwarding import LogForwarder
    from ..processes.loop import Loop
    from ..processes.registry import Process, Processes
    from ..processes.sender import ProcessSender
    from ..processes.worker_pool import WorkerPool
    from ..resources.bundles import ResourcePools
    from ..scheduling.scheduler import Scheduler
    from .autoscaler_status import AutoscalerStatus
    from .peer_queries import PeerQueries
    from .process_queries import ProcessQueries


@define
class ClusterComponents:
    """The components that a node has only in a cluster."""

    members: Members
    lost_nodes: Sequence[LostNode]
    """The most recently lost nodes, oldest first."""
    stopped_nodes: Sequence[bytes]
    """The nodes that have recently stopped on request."""
    membership: Membership
    router: PeerInbox
    keys: ClusterKeys | None
    acl_sync: KeyListSharing
    rejections: Rejections
    remote_objects: RemoteObjects
    lineage: LineageReplicas
    journals: JournalReplication
    journal_copies: JournalCopies
    gcs: Callable[[], GcsConnection]
    acl: Callable[[], AclSync | None]
    """Returns the cluster's list of authorized keys, or None if it uses no keys."""
    gcs_proxy: Callable[[], GcsProxy | None]
    """Returns the proxy of the GCS process on this node, if there is one."""
    is_settled: Callable[[], bool]
    """Returns whether joining has ended: the GCS tables are reachable, or all peers refused."""
    rejected_messages: Callable[[], int]
    """Returns the number of rejected messages from other nodes."""
    drain_blockers: Callable[[], list[str] | None]
    """Returns what blocks this node's drain, or None if it is not draining."""
    draining_nodes: Mapping[NodeId, list[str]]
    """The other draining nodes, with what blocks each."""


@define
class RetainedJournals:
    """The queries about actors that can be revived (brokers/failover/revival.py)."""

    problems: Callable[[], Iterable[str]]
    why_missing: Callable[[str, str], str]
    """Given a name and a namespace, returns why the actor of that journal is not running, or ""."""
    list_durable: Callable[[], list[list[Any]]]
    read_part: Callable[[dict[str, Any], Callable[[Any, Exception | None], None]], None]


@define
class NodeComponents:
    """The components of every node."""

    process: NodeId
    directory: str
    role: Role
    settings: dict[str, Any]
    started_at: float
    embedded: bool
    loop: Loop
    sender: ProcessSender
    processes: Processes
    workers: WorkerPool
    log_forwarder: LogForwarder
    scheduler: Scheduler
    actor_manager: ActorManager
    objects: ObjectDirectory
    store: Store
    tables: LocalTables
    resources: ResourcePools
    placement_groups: PlacementGroupManager
    process_queries: ProcessQueries
    queries: PeerQueries
    job_of: Callable[[Process], str]
    """Returns the job of a process, in hex."""
    malformed: Callable[[], int]
    """Returns the number of rejected messages and connections."""
    retained_journals: RetainedJournals
    autoscaler: AutoscalerStatus
    shared_tables: Callable[[], SharedTables]
    cluster: ClusterComponents | None = None
    """None if the node is not in a cluster."""
